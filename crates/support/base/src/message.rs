//! Puts users' text into messages, so that neither a shell nor a terminal interprets it.

use std::ffi::OsStr;
use std::path::Path;

use crate::typed_path::without_leading_dash;

const AGE_KEY: &str = "AGE-SECRET-KEY-";
/// The end of the lines that enclose a private key in PEM format.
const PEM_KEY: &str = "PRIVATE KEY-----";

/// No setting has a longer name.
const EXCERPT_CHARS_MAX: usize = 80;

/// Returns text as one word of a shell command. Use it for each argument of a suggested command.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    match word.to_str().filter(|text| !text.contains(is_control)).map(shlex::try_quote) {
        Some(Ok(quoted)) => quoted.into_owned(),
        // Only this form can spell every byte with printable characters.
        _ => format!("$'{}'", word.as_encoded_bytes().escape_ascii()),
    }
}

/// Returns a path as one word of a suggested command, which no program takes for a flag.
pub fn quote_path(path: impl AsRef<Path>) -> String {
    quote(without_leading_dash(path.as_ref()))
}

/// Returns a flag and its value for a suggested command. A value with a leading dash needs `=`.
pub fn flag_with_value(flag: &str, value: impl AsRef<OsStr>) -> String {
    let separator = if value.as_ref().as_encoded_bytes().starts_with(b"-") { '=' } else { ' ' };
    format!("{flag}{separator}{}", quote(value))
}

/// Returns whether a character is a control character, or one of Unicode's line separators.
pub fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}')
}

/// Escapes control characters other than `kept`, which a terminal would interpret.
pub fn escape(text: &[u8], kept: &[char]) -> String {
    let mut escaped = String::new();
    for c in String::from_utf8_lossy(text).chars() {
        if is_control(c) && !kept.contains(&c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Escapes a key or a value so that it fits into one line and loses nothing: backslashes, control
/// characters, and `\xNN` for each byte that is not UTF-8.
pub fn escape_line(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && *byte != b'\\';
    if let Ok(text) = str::from_utf8(bytes)
        && bytes.iter().all(is_plain)
    {
        return text.to_owned();
    }
    let mut line = String::new();
    for chunk in bytes.utf8_chunks() {
        let text = chunk.valid().replace('\\', "\\\\");
        line += &escape(text.as_bytes(), &[]);
        line += &chunk.invalid().escape_ascii().to_string();
    }
    line
}

/// Returns the start of a name from a file, for a message.
pub fn excerpt(name: &str) -> String {
    match name.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}

/// Returns an error message without private keys, and without control characters other than line
/// breaks. An error may repeat any argument, and a user may pass a key instead of its file.
pub fn printable(message: &str) -> String {
    let mut shown = String::new();
    let mut rest = message;
    while let Some((before, after)) = split_at_private_key(rest) {
        shown += before;
        shown += "<private key>";
        rest = after;
    }
    escape((shown + rest).as_bytes(), &['\n'])
}

pub(crate) fn has_private_key(text: &str) -> bool {
    split_at_private_key(text).is_some()
}

/// Returns the text before and after the first private key.
fn split_at_private_key(text: &str) -> Option<(&str, &str)> {
    let start = [AGE_KEY, PEM_KEY].iter().filter_map(|marker| text.find(marker)).min()?;
    let (before, key) = text.split_at(start);
    Some(match key.strip_prefix(PEM_KEY) {
        Some(body) => {
            let before = before.rsplit_once("-----BEGIN ").map_or(before, |(before, _)| before);
            let end = body.split_once("-----END ").and_then(|(_, end)| end.split_once(PEM_KEY));
            (before, end.map_or("", |(_, after)| after))
        }
        None => (before, key.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '-')),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;
    use std::process::Command;

    use proptest::prelude::*;
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    use super::*;

    #[test]
    fn shell_reads_a_quoted_word_back() {
        let byte = prop_oneof![prop::sample::select(b" '\"\\$`!~*#;a1".to_vec()), 1..=u8::MAX];
        let words = prop::collection::vec(prop::collection::vec(byte, 0..6), 500);
        let words = words.new_tree(&mut TestRunner::deterministic()).unwrap().current();
        let quoted = Vec::from_iter(words.iter().map(|word| quote(OsStr::from_bytes(word)))).join(" ");
        assert!(!quoted.contains(is_control));
        let output = Command::new("bash").arg("-c").arg(format!(r"printf '%s\0' {quoted}")).output().unwrap();
        assert_eq!(output.stdout, [words.join(&0), vec![0]].concat());
        assert_eq!(quote("/var/lib/raftkv-1"), "/var/lib/raftkv-1");
    }

    #[test]
    fn escaped_line_loses_nothing() {
        assert_eq!(escape_line(b"\xfe\\xfe\t\xc3\xa9\n"), r"\xfe\\xfe\té\n");
    }

    #[test]
    fn error_shows_no_key_and_no_control_character() {
        for (message, shown) in [
            ("cannot read AGE-SECRET-KEY-1QQ7: no file", "cannot read <private key>: no file"),
            ("'AGE-SECRET-KEY-PQ-1A' 'AGE-SECRET-KEY-1B'", "'<private key>' '<private key>'"),
            ("'-----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY-----' found", "'<private key>' found"),
            ("'-----BEGIN PRIVATE KEY-----\nMHc' or '-----BEGIN PRIVATE KEY-----\nMHc'", "'<private key>"),
            ("a\x1b[2J\r\nb", "a\\u{1b}[2J\\r\nb"),
        ] {
            assert_eq!(printable(message), shown);
        }
    }
}
