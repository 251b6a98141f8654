//! Parses JSON into Lua values. The error messages are those of `cjson`.

use memchr::memchr3;
use mlua::{Lua, Table, Value};

use super::{DEPTH_MAX, LibraryError};
use crate::limits::check_deadline;

/// Parses a JSON text. It keeps the open arrays and objects on a stack, instead of recursing.
pub fn decode(lua: &Lua, text: &[u8]) -> Result<Value, LibraryError> {
    let mut decoder = JsonDecoder { lexer: Lexer { lua, text, start: 0, end: 0 }, open: Vec::new() };
    let mut step = DecodeStep::Begin(decoder.lexer.next()?);
    loop {
        step = match step {
            DecodeStep::Begin(token) => decoder.begin(token)?,
            DecodeStep::Store(value) => decoder.store(value)?,
            DecodeStep::Done(value) => return Ok(value),
        };
    }
}

/// What the decoder does next.
enum DecodeStep {
    /// Read the value that starts with this token.
    Begin(JsonToken),
    /// Add this complete value to the innermost open table.
    Store(Value),
    /// Return this outermost value.
    Done(Value),
}

struct JsonDecoder<'a> {
    lexer: Lexer<'a>,
    open: Vec<OpenTable>,
}

/// An array or an object whose closing bracket has not been read yet.
struct OpenTable {
    table: Table,
    /// The key of the next value: an integer in an array, and a string in an object.
    key: Value,
}

impl JsonDecoder<'_> {
    /// Reads a scalar or an empty table, or opens a table.
    fn begin(&mut self, token: JsonToken) -> Result<DecodeStep, LibraryError> {
        let bracket = match token {
            JsonToken::Scalar(value) => return Ok(DecodeStep::Store(value)),
            JsonToken::Punctuation(bracket @ (b'[' | b'{')) => bracket,
            JsonToken::Punctuation(_) | JsonToken::End | JsonToken::Invalid(_) => {
                return Err(self.lexer.unexpected("value", &token));
            }
        };
        if self.open.len() == DEPTH_MAX {
            let depth = DEPTH_MAX + 1;
            let at = self.lexer.end;
            return Err(LibraryError::Invalid(format!(
                "Found too many nested data structures ({depth}) at character {at}"
            )));
        }

        let first = self.lexer.next()?;
        let is_empty =
            matches!((bracket, &first), (b'[', JsonToken::Punctuation(b']')) | (b'{', JsonToken::Punctuation(b'}')));
        if is_empty {
            return Ok(DecodeStep::Store(Value::Table(self.lexer.lua.create_table()?)));
        }
        let (key, token) = if bracket == b'[' { (Value::Integer(1), first) } else { self.lexer.field(first)? };
        self.open.push(OpenTable { table: self.lexer.lua.create_table()?, key });
        Ok(DecodeStep::Begin(token))
    }

    /// Stores a value, and reads the comma, the closing bracket or the end of the text after it.
    fn store(&mut self, value: Value) -> Result<DecodeStep, LibraryError> {
        let lexer = &mut self.lexer;
        let Some(OpenTable { table, key }) = self.open.last_mut() else {
            let token = lexer.next()?;
            let JsonToken::End = token else { return Err(lexer.unexpected("the end", &token)) };
            return Ok(DecodeStep::Done(value));
        };
        table.raw_set(&*key, value)?;

        match (lexer.next()?, key) {
            (JsonToken::Punctuation(b','), Value::Integer(index)) => {
                *index += 1;
                Ok(DecodeStep::Begin(lexer.next()?))
            }
            (JsonToken::Punctuation(b','), key) => {
                let token = lexer.next()?;
                let (name, first) = lexer.field(token)?;
                *key = name;
                Ok(DecodeStep::Begin(first))
            }
            (JsonToken::Punctuation(b']'), Value::Integer(_)) | (JsonToken::Punctuation(b'}'), Value::String(_)) => {
                let closed = self.open.pop().expect("a table is open");
                Ok(DecodeStep::Store(Value::Table(closed.table)))
            }
            (other, Value::Integer(_)) => Err(lexer.unexpected("comma or array end", &other)),
            (other, _) => Err(lexer.unexpected("comma or object end", &other)),
        }
    }
}

enum JsonToken {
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
    /// The offset after the last token.
    end: usize,
}

impl Lexer<'_> {
    fn next(&mut self) -> Result<JsonToken, LibraryError> {
        let is_space = |byte: &&u8| matches!(byte, b' ' | b'\t' | b'\n' | b'\r');
        self.start = self.end + self.text[self.end..].iter().take_while(is_space).count();
        match self.text.get(self.start) {
            // As in `cjson`, a NUL byte ends the text.
            None | Some(0) => Ok(JsonToken::End),
            Some(byte @ (b'[' | b']' | b'{' | b'}' | b',' | b':')) => {
                self.end = self.start + 1;
                // Checking the deadline once per element of an array or object is enough.
                if *byte == b',' {
                    check_deadline(self.lua)?;
                }
                Ok(JsonToken::Punctuation(*byte))
            }
            Some(b'"') => self.string(),
            Some(_) => Ok(self.word()),
        }
    }

    /// Reads the colon after a field's name. Returns the name, and the first token of the value.
    fn field(&mut self, name: JsonToken) -> Result<(Value, JsonToken), LibraryError> {
        let JsonToken::Scalar(name @ Value::String(_)) = name else {
            return Err(self.unexpected("object key string", &name));
        };
        let separator = self.next()?;
        let JsonToken::Punctuation(b':') = separator else { return Err(self.unexpected("colon", &separator)) };
        Ok((name, self.next()?))
    }

    /// Reads a quoted string. `start` advances through the string, so that an error reports the
    /// offset of the invalid escape.
    fn string(&mut self) -> Result<JsonToken, LibraryError> {
        let quote = self.start;
        let mut unescaped = Vec::new();
        self.start += 1;
        loop {
            let rest = &self.text[self.start..];
            let (plain, rest) = rest.split_at(memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len()));
            self.start += plain.len();
            let (character, length) = match rest {
                [b'"', ..] => {
                    self.end = self.start + 1;
                    self.start = quote;
                    let whole = if unescaped.is_empty() {
                        plain
                    } else {
                        unescaped.extend_from_slice(plain);
                        &unescaped
                    };
                    return Ok(JsonToken::Scalar(Value::String(self.lua.create_string(whole)?)));
                }
                [b'\\', b'u', ..] => match unicode_escape(rest) {
                    // Each UTF-16 unit was written as the 6 bytes `\uXXXX`.
                    Some(character) => (character, 6 * character.len_utf16()),
                    None => return Ok(JsonToken::Invalid("invalid unicode escape code")),
                },
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', byte @ (b'"' | b'/' | b'\\'), ..] => (char::from(*byte), 2),
                [b'\\', ..] => return Ok(JsonToken::Invalid("invalid escape code")),
                _ => return Ok(JsonToken::Invalid("unexpected end of string")),
            };
            unescaped.extend_from_slice(plain);
            unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            self.start += length;
        }
    }

    /// Reads a literal or a number.
    fn word(&mut self) -> JsonToken {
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
        value.map_or(JsonToken::Invalid("invalid token"), JsonToken::Scalar)
    }

    fn unexpected(&self, expected: &str, token: &JsonToken) -> LibraryError {
        let found = match token {
            JsonToken::Scalar(Value::String(_)) => "T_STRING",
            JsonToken::Scalar(Value::Number(_)) => "T_NUMBER",
            JsonToken::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            JsonToken::Scalar(_) => "T_NULL",
            JsonToken::Punctuation(b'[') => "T_ARR_BEGIN",
            JsonToken::Punctuation(b']') => "T_ARR_END",
            JsonToken::Punctuation(b'{') => "T_OBJ_BEGIN",
            JsonToken::Punctuation(b'}') => "T_OBJ_END",
            JsonToken::Punctuation(b':') => "T_COLON",
            JsonToken::Punctuation(_) => "T_COMMA",
            JsonToken::End => "T_END",
            JsonToken::Invalid(fault) => fault,
        };
        LibraryError::Invalid(format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }
}

/// Parses a number. Like `cjson`, it also accepts `inf`, `nan` and hexadecimal integers.
fn number(word: &str) -> Option<f64> {
    if let Ok(number) = word.parse() {
        return Some(number);
    }
    let (prefix, digits) = word.split_once(['x', 'X'])?;
    let magnitude = u64::from_str_radix(digits, 16).ok()? as f64;
    match prefix {
        "0" | "+0" => Some(magnitude),
        "-0" => Some(-magnitude),
        _ => None,
    }
}

/// Parses the `\uXXXX` at the start of `text`, or the two of a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<char> {
    let units = text.chunks_exact(6).map_while(|escape| {
        let mut unit = 0;
        for digit in escape.strip_prefix(b"\\u")? {
            unit = 16 * unit + char::from(*digit).to_digit(16)? as u16;
        }
        Some(unit)
    });
    char::decode_utf16(units).next()?.ok()
}
