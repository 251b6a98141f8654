//! Parses JSON into Lua values. The error messages are those of `cjson`.

use memchr::memchr3;
use mlua::{Lua, Table, Value};

use super::{DEPTH_MAX, Stop};
use crate::limits::check_deadline;

pub fn decode(lua: &Lua, text: &[u8]) -> Result<Value, Stop> {
    let mut lexer = Lexer { lua, text, start: 0, end: 0 };
    // Each open table with the key of its next value, which is an integer only in an array.
    let mut open: Vec<(Table, Value)> = Vec::new();
    let mut token = lexer.next()?;
    loop {
        let mut value = match token {
            Token::Scalar(value) => value,
            Token::Punctuation(b'[' | b'{') if open.len() == DEPTH_MAX => {
                let (depth, at) = (DEPTH_MAX + 1, lexer.end);
                return Err(Stop::Invalid(format!(
                    "Found too many nested data structures ({depth}) at character {at}"
                )));
            }
            Token::Punctuation(bracket @ (b'[' | b'{')) => match (bracket, lexer.next()?) {
                (b'[', Token::Punctuation(b']')) | (b'{', Token::Punctuation(b'}')) => {
                    Value::Table(lua.create_table()?)
                }
                (_, first) => {
                    let key;
                    (key, token) = if bracket == b'[' { (Value::Integer(1), first) } else { lexer.field(first)? };
                    open.push((lua.create_table()?, key));
                    continue;
                }
            },
            other => return Err(lexer.unexpected("value", &other)),
        };
        // Stores the value, and closes the tables that end after it.
        token = loop {
            let Some((table, key)) = open.last_mut() else {
                return match lexer.next()? {
                    Token::End => Ok(value),
                    other => Err(lexer.unexpected("the end", &other)),
                };
            };
            table.raw_set(&*key, value)?;
            match (lexer.next()?, key) {
                (Token::Punctuation(b','), Value::Integer(index)) => {
                    *index += 1;
                    break lexer.next()?;
                }
                (Token::Punctuation(b','), key) => {
                    let (name, first) = lexer.next().and_then(|name| lexer.field(name))?;
                    *key = name;
                    break first;
                }
                (Token::Punctuation(b']'), Value::Integer(_)) | (Token::Punctuation(b'}'), Value::String(_)) => {
                    value = Value::Table(open.pop().expect("a table is open").0);
                }
                (other, Value::Integer(_)) => return Err(lexer.unexpected("comma or array end", &other)),
                (other, _) => return Err(lexer.unexpected("comma or object end", &other)),
            }
        };
    }
}

enum Token {
    Scalar(Value),
    Punctuation(u8),
    End,
    Invalid(&'static str),
}

struct Lexer<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    /// The offset of the last token, or of the fault in it.
    start: usize,
    end: usize,
}

impl Lexer<'_> {
    fn next(&mut self) -> Result<Token, Stop> {
        let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\n' | b'\r');
        self.start = self.end + self.text[self.end..].iter().take_while(is_space).count();
        match self.text.get(self.start) {
            None | Some(0) => Ok(Token::End),
            Some(byte @ (b'[' | b']' | b'{' | b'}' | b',' | b':')) => {
                self.end = self.start + 1;
                if *byte == b',' {
                    check_deadline(self.lua)?;
                }
                Ok(Token::Punctuation(*byte))
            }
            Some(b'"') => self.string(),
            Some(_) => Ok(self.word()),
        }
    }

    /// Reads the colon after a field's name. Returns the name, and the first token of the value.
    fn field(&mut self, name: Token) -> Result<(Value, Token), Stop> {
        let Token::Scalar(name @ Value::String(_)) = name else {
            return Err(self.unexpected("object key string", &name));
        };
        match self.next()? {
            Token::Punctuation(b':') => Ok((name, self.next()?)),
            other => Err(self.unexpected("colon", &other)),
        }
    }

    fn string(&mut self) -> Result<Token, Stop> {
        let (quote, mut unescaped) = (self.start, Vec::new());
        self.start += 1;
        loop {
            let rest = &self.text[self.start..];
            let (plain, rest) = rest.split_at(memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len()));
            self.start += plain.len();
            let (character, length) = match rest {
                [b'"', ..] => {
                    (self.start, self.end) = (quote, self.start + 1);
                    let whole = if unescaped.is_empty() {
                        plain
                    } else {
                        unescaped.extend_from_slice(plain);
                        &unescaped
                    };
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(whole)?)));
                }
                [b'\\', b'u', ..] => match unicode_escape(rest) {
                    Some(character) => (character, 6 * character.len_utf16()),
                    None => return Ok(Token::Invalid("invalid unicode escape code")),
                },
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', byte @ (b'"' | b'/' | b'\\'), ..] => (char::from(*byte), 2),
                [b'\\', ..] => return Ok(Token::Invalid("invalid escape code")),
                _ => return Ok(Token::Invalid("unexpected end of string")),
            };
            unescaped.extend_from_slice(plain);
            unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.start += length;
        }
    }

    /// Reads a literal or a number.
    fn word(&mut self) -> Token {
        let rest = &self.text[self.start..];
        let is_word = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let word = &rest[..rest.iter().take_while(is_word).count()];
        self.end = self.start + word.len();
        let value = match word {
            b"true" => Some(Value::Boolean(true)),
            b"false" => Some(Value::Boolean(false)),
            b"null" => Some(Value::NULL),
            [b'.', ..] => None,
            _ => str::from_utf8(word).ok().and_then(number).map(Value::Number),
        };
        value.map_or(Token::Invalid("invalid token"), Token::Scalar)
    }

    fn unexpected(&self, expected: &str, token: &Token) -> Stop {
        let found = match token {
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Punctuation(b'[') => "T_ARR_BEGIN",
            Token::Punctuation(b']') => "T_ARR_END",
            Token::Punctuation(b'{') => "T_OBJ_BEGIN",
            Token::Punctuation(b'}') => "T_OBJ_END",
            Token::Punctuation(b':') => "T_COLON",
            Token::Punctuation(_) => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(fault) => fault,
        };
        Stop::Invalid(format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }
}

/// Parses a number. Like `cjson`, it also accepts `inf`, `nan` and hexadecimal integers.
fn number(word: &str) -> Option<f64> {
    word.parse().ok().or_else(|| {
        let (sign, digits) = word.split_once(['x', 'X'])?;
        let magnitude = u64::from_str_radix(digits, 16).ok()? as f64;
        ["0", "+0", "-0"].contains(&sign).then_some(if sign == "-0" { -magnitude } else { magnitude })
    })
}

/// Parses the `\uXXXX` at the start of `text`, or the two of a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<char> {
    let units = text.chunks_exact(6).map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter();
        digits.try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    });
    char::decode_utf16(units).next()?.ok()
}
