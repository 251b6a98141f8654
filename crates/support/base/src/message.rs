//! Puts users' text into messages, so that neither a shell nor a terminal interprets it.

use std::ffi::OsStr;

const AGE_KEY: &str = "AGE-SECRET-KEY-";
/// The end of the lines that enclose a private key in PEM format.
const PEM_KEY: &str = "PRIVATE KEY-----";

/// Returns text as one word of a shell command. Use it for each argument of a suggested command.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref();
    match word.to_str().filter(|text| !text.contains(is_control)).map(shlex::try_quote) {
        Some(Ok(quoted)) => quoted.into_owned(),
        // Only this form can spell every byte with printable characters.
        _ => format!("$'{}'", word.as_encoded_bytes().escape_ascii()),
    }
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
