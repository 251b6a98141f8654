//! Wraps a line of text, but never inside a command, so that an operator can copy it.

/// The indentation of all lines but the first.
const INDENT: &str = "    ";

/// Breaks `text` at spaces into lines of up to `width` characters. Text between backticks stays
/// together, even if it exceeds a whole line. Any other word of that length is split.
pub fn wrap(text: &str, width: usize) -> String {
    let mut is_quoted = false;
    let words = text.split(|c| {
        is_quoted ^= c == '`';
        c == ' ' && !is_quoted
    });

    let mut wrapped = String::new();
    let mut column = 0;
    for (position, word) in words.enumerate() {
        let chars = Vec::from_iter(word.chars());
        if position > 0 && column + 1 + chars.len() <= width {
            wrapped.push(' ');
            column += 1;
        } else if position > 0 {
            column = width;
        }
        for (at, c) in chars.into_iter().enumerate() {
            if column >= width && (at == 0 || !word.contains('`')) {
                wrapped += &format!("\n{INDENT}");
                column = INDENT.len();
            }
            wrapped.push(c);
            column += 1;
        }
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_fit_and_commands_stay_whole() {
        for (text, expected) in [
            ("  fits exactly", "  fits exactly"),
            ("does not fit in", "does not fit\n    in"),
            ("then run `ls -l` now", "then run\n    `ls -l`\n    now"),
            ("run `ls -l 0123456789` now", "run\n    `ls -l 0123456789`\n    now"),
            ("a 0123456789abcdef", "a\n    0123456789\n    abcdef"),
        ] {
            assert_eq!(wrap(text, 14), expected);
        }
    }
}
