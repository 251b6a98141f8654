//! `cjson.encode` and `cjson.decode`, with the default settings of Redis.
//!
//! A JSON library would reject input that `cjson` accepts, such as strings that are not UTF-8. The
//! encoder and the decoder keep their unfinished tables in a list instead of recursing, because a
//! script can call them when little of the thread's stack is left.

mod decode;
mod encode;

use mlua::{Lua, LuaString, Result, Value};

/// Maximum nesting depth of arrays and objects. The limit also stops the encoding of a cyclic
/// table.
pub const DEPTH_MAX: usize = 1000;

/// Returns the JSON text of a value, or `nil` and a message.
pub fn encode(lua: &Lua, value: Value) -> Result<(Value, Option<String>)> {
    to_lua(encode::encode(lua, value).and_then(|text| Ok(Value::String(lua.create_string(text)?))))
}

/// Returns the value of a JSON text, or `nil` and a message.
pub fn decode(lua: &Lua, text: LuaString) -> Result<(Value, Option<String>)> {
    to_lua(decode::decode(lua, &text.as_bytes()))
}

type LibraryError = crate::limits::LibraryError<String>;

fn to_lua(result: std::result::Result<Value, LibraryError>) -> Result<(Value, Option<String>)> {
    match result {
        Ok(value) => Ok((value, None)),
        Err(LibraryError::Invalid(message)) => Ok((Value::Nil, Some(message))),
        Err(LibraryError::Limit(error)) => Err(error),
    }
}
