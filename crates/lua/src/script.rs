//! Compiles a script, after translating its source from Lua 5.1 to Lua 5.4.

use std::sync::Arc;

use memchr::memmem;
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, Lua, LuaOptions, StdLib, Table};

use crate::limits::one_line;

/// The name of a script in error messages.
pub const CHUNK_NAME: &str = "@user_script";

// Nothing can interrupt Lua's compiler, and its time is quadratic in the number of names, of
// constants and of the branches in one statement.
const SOURCE_BYTES_MAX: usize = 1 << 20;
const WORDS_MAX: usize = 16_384;
const BRANCHES_MAX: usize = 4096;

/// Lua makes no tail call in the scope of a to-be-closed variable, even if its value is `nil`.
const NO_TAIL_CALLS: &[u8] = b"local __no_tail_calls <close> = nil; ";

/// A compiled script. Clones share its memory.
#[derive(Clone, Debug)]
pub struct Script {
    sha1: Arc<str>,
    bytecode: Arc<[u8]>,
}

impl Script {
    /// Compiles `source`, which must be text. An error starts with a Redis error code: `ERR`, or
    /// `UNSUPPORTED` for a limit that Redis does not have.
    pub fn compile(source: &[u8]) -> Result<Script, String> {
        let bytecode = compile(&translate(source)?).map_err(syntax_error)?;
        Ok(Script { sha1: sha1_hex(source).into(), bytecode: bytecode.into() })
    }

    /// Returns the SHA-1 of the source in lowercase hexadecimal.
    pub fn sha1(&self) -> &str {
        &self.sha1
    }

    /// Returns the memory that the script holds.
    pub fn size_bytes(&self) -> usize {
        self.sha1.len() + self.bytecode.len()
    }

    /// Returns a new function, which shares nothing with earlier runs.
    pub(crate) fn load(&self, lua: &Lua, globals: Table) -> mlua::Result<Function> {
        let chunk = lua.load(&*self.bytecode).set_name(CHUNK_NAME).set_mode(ChunkMode::Binary);
        chunk.set_environment(globals).into_function()
    }
}

/// Returns the SHA-1 hash in lowercase hexadecimal digits, by which clients name a script.
pub fn sha1_hex(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}

fn syntax_error(message: impl std::fmt::Display) -> String {
    one_line(&format!("ERR Error compiling script (new function): {message}"))
}

fn compile(source: &[u8]) -> Result<Vec<u8>, String> {
    // Error messages need the line numbers.
    let strip_debug_info = false;
    let bytecode = Lua::new_with(StdLib::NONE, LuaOptions::new()).and_then(|lua| {
        Ok(lua.load(source).set_name(CHUNK_NAME).set_mode(ChunkMode::Text).into_function()?.dump(strip_debug_info))
    });
    bytecode.map_err(|error| match error {
        Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    })
}

/// Rewrites the tokens that have another meaning in Lua 5.4, and keeps the line numbers.
///
/// - Integer literals become floats, which do not wrap around.
/// - `a .. b` becomes `a .. true .. b`, because Lua 5.4 would format `10 / 2` as `5.0`. Lua never
///   calls `__concat` for strings and numbers. The dummy `true` forces the call, and the handler in
///   `library/base.lua` drops it.
/// - Unknown escapes in strings lose their backslash.
/// - The main function makes no tail calls. Otherwise `return redis.call(…)` would remove the
///   script from the stack, and an error could not name its line.
fn translate(source: &[u8]) -> Result<Vec<u8>, String> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(format!("UNSUPPORTED the script has {} bytes, and the limit is {SOURCE_BYTES_MAX}", source.len()));
    }
    let mut rest = skip_shebang(source).map_err(syntax_error)?;
    let mut output = Vec::with_capacity(NO_TAIL_CALLS.len() + source.len());
    output.extend(NO_TAIL_CALLS);
    let mut words = 0;
    let mut branches = 0;
    while !rest.is_empty() {
        let (kind, length) = next_token(rest);
        let token = &rest[..length];
        rest = &rest[length..];
        match kind {
            LuaToken::Quoted => push_quoted(token, &mut output),
            LuaToken::Word | LuaToken::Number | LuaToken::Other => output.extend(token),
        }
        match (kind, token) {
            (LuaToken::Number, [b'0', b'x' | b'X', digits @ ..]) if digits.iter().all(u8::is_ascii_hexdigit) => {
                // A binary exponent makes a hexadecimal literal a float: `0x10p0` is 16.0.
                output.extend(b"p0");
            }
            (LuaToken::Number, _) if token.iter().all(u8::is_ascii_digit) => output.extend(b".0"),
            (LuaToken::Other, b"..") => output.extend(b" true .. "),
            (LuaToken::Word, b"and" | b"or" | b"elseif" | b"break" | b"goto") => branches += 1,
            _ => {}
        }
        if kind != LuaToken::Other {
            words += 1;
        }
    }
    if words > WORDS_MAX || branches > BRANCHES_MAX {
        return Err(format!(
            "UNSUPPORTED the script has more than {WORDS_MAX} names and literals or {BRANCHES_MAX} branches; shorten it"
        ));
    }
    Ok(output)
}

fn skip_shebang(source: &[u8]) -> Result<&[u8], String> {
    let Some(line) = source.strip_prefix(b"#!") else { return Ok(source) };
    if &line[..span(line, |byte| !byte.is_ascii_whitespace())] != b"lua" {
        return Err("the shebang must be #!lua".to_owned());
    }
    Ok(&line[span(line, |byte| byte != b'\n')..])
}

#[derive(Clone, Copy, PartialEq)]
enum LuaToken {
    /// A name, a keyword or a long string.
    Word,
    Number,
    Quoted,
    Other,
}

/// Returns the kind and the length of the first token. Lua's compiler reports malformed tokens.
fn next_token(text: &[u8]) -> (LuaToken, usize) {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    match text {
        [b'-', b'-', comment @ ..] => {
            let length = long_bracket(comment).unwrap_or_else(|| span(comment, |byte| !b"\r\n".contains(&byte)));
            (LuaToken::Other, 2 + length)
        }
        [b'[', ..] => long_bracket(text).map_or((LuaToken::Other, 1), |length| (LuaToken::Word, length)),
        [quote @ (b'"' | b'\''), content @ ..] => {
            let mut is_escaped = false;
            let length = span(content, |byte| {
                let is_inside = is_escaped || byte != *quote;
                is_escaped = !is_escaped && byte == b'\\';
                is_inside
            });
            (LuaToken::Quoted, text.len().min(length + 2))
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let mut previous = 0;
            let exponent = if matches!(text, [b'0', b'x' | b'X', ..]) { b'p' } else { b'e' };
            let length = span(text, |byte| {
                let is_sign = previous == exponent && b"+-".contains(&byte);
                previous = byte.to_ascii_lowercase();
                is_word(byte) || byte == b'.' || is_sign
            });
            (LuaToken::Number, length)
        }
        [b'.', b'.', b'.', ..] => (LuaToken::Other, 3),
        [b'.', b'.', ..] => (LuaToken::Other, 2),
        [first, ..] if is_word(*first) => (LuaToken::Word, span(text, is_word)),
        _ => (LuaToken::Other, 1),
    }
}

/// Returns the length of the `[==[ ... ]==]` at the start of `text`.
fn long_bracket(text: &[u8]) -> Option<usize> {
    let level = span(text.strip_prefix(b"[")?, |byte| byte == b'=');
    let content = text[1 + level..].strip_prefix(b"[")?;
    let close = [b"]", &text[1..=level], b"]"].concat();
    Some(memmem::find(content, &close).map_or(text.len(), |length| length + 2 * close.len()))
}

/// Copies a quoted string. Lua 5.1 reads an unknown escape such as `\q` as `q`, but 5.4 rejects it.
fn push_quoted(token: &[u8], output: &mut Vec<u8>) {
    let mut bytes = token.iter().copied();
    while let Some(byte) = bytes.next() {
        let escaped = if byte == b'\\' { bytes.next() } else { None };
        match escaped {
            None => output.push(byte),
            Some(known) if b"abfnrtv0123456789\\\"'\r\n".contains(&known) => output.extend([byte, known]),
            Some(unknown) => output.push(unknown),
        }
    }
}

/// Returns the number of leading bytes that satisfy `predicate`.
fn span(text: &[u8], mut predicate: impl FnMut(u8) -> bool) -> usize {
    text.iter().take_while(|&&byte| predicate(byte)).count()
}
