//! Splits an inline command into its arguments, by the quoting rules of Redis.
//!
//! Spaces separate the arguments. A quote may begin anywhere in an argument, and the closing quote
//! must end that argument:
//!
//! ```text
//! a\n        no escapes
//! 'it\'s'    only \' is an escape
//! "a\n\x00"  \n, \r, \t, \b, \a, \xHH, and a backslash before any other byte
//! ```

use bytes::Bytes;

/// Returns the arguments in a line, or `None` if its quotes are unbalanced.
pub fn split(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut arguments = Vec::new();
    while let Some(start) = line.iter().position(|byte| !is_space(*byte)) {
        let mut argument = Vec::new();
        line = read_argument(&line[start..], &mut argument)?;
        arguments.push(argument.into());
    }
    Some(arguments)
}

/// Like `isspace` in C, which includes the vertical tab.
fn is_space(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == 0x0b
}

/// Copies the first argument of `line`, and returns the rest of the line.
fn read_argument<'l>(line: &'l [u8], argument: &mut Vec<u8>) -> Option<&'l [u8]> {
    let end = line.iter().position(|byte| b" \t\r\"'".contains(byte));
    let (plain, rest) = line.split_at(end.unwrap_or(line.len()));
    argument.extend(plain);
    match rest {
        [quote @ (b'"' | b'\''), quoted @ ..] => read_quoted(*quote, quoted, argument),
        _ => Some(rest),
    }
}

/// Copies the text up to the closing `quote`, and returns the rest of the line.
fn read_quoted<'l>(quote: u8, mut text: &'l [u8], argument: &mut Vec<u8>) -> Option<&'l [u8]> {
    loop {
        let (byte, rest) = match text {
            [] => return None,
            [closing, rest @ ..] if *closing == quote => {
                return rest.first().is_none_or(|next| is_space(*next)).then_some(rest);
            }
            [b'\\', escape @ ..] if quote == b'"' => unescape(escape)?,
            [b'\\', b'\'', rest @ ..] => (b'\'', rest),
            [byte, rest @ ..] => (*byte, rest),
        };
        argument.push(byte);
        text = rest;
    }
}

/// Decodes the text after a backslash. Returns the byte and the rest of the line.
fn unescape(text: &[u8]) -> Option<(u8, &[u8])> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    if let [b'x', high, low, rest @ ..] = text
        && let (Some(high), Some(low)) = (digit(high), digit(low))
    {
        return Some(((high * 16 + low) as u8, rest));
    }
    let (escaped, rest) = text.split_first()?;
    let byte = match escaped {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => *other,
    };
    Some((byte, rest))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// `tests/e2e/redis/inline.rs` compares random lines with Redis.
        #[test]
        fn quoted_arguments_keep_any_bytes(arguments in vec(vec(any::<u8>(), 0..9), 0..4)) {
            let line = String::from_iter(arguments.iter().map(|argument| format!("\"{}\" ", argument.escape_ascii())));
            prop_assert_eq!(split(line.as_bytes()).unwrap(), arguments);
        }
    }
}
