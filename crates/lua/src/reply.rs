//! Converts between Redis replies and Lua values, by the rules of Redis.

use bytes::Bytes;
use mlua::{Error, Lua, LuaString, Result, Table, Value};

use crate::limits::{OutputLimit, ScriptError, check_deadline, one_line};
use crate::number;

/// Maximum nesting depth of a script's reply. The limit also stops the conversion of a cyclic
/// table.
const DEPTH_MAX: usize = 64;

/// The reply of a command to a script, or of a script to its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Nil,
    Integer(i64),
    Bulk(Bytes),
    Status(String),
    /// An error that starts with its code: `ERR ...`.
    Error(String),
    Array(Vec<Reply>),
}

/// Converts a command's reply into the result of `redis.call`.
pub fn to_lua(lua: &Lua, reply: Reply) -> Result<Value> {
    Ok(match reply {
        Reply::Nil => Value::Boolean(false),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", text)])?),
        Reply::Array(items) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                table.raw_push(to_lua(lua, item)?)?;
            }
            Value::Table(table)
        }
    })
}

/// Converts a script's return value into its reply. `depth` counts the enclosing tables.
pub fn from_lua(lua: &Lua, value: &Value, depth: usize, budget: &mut OutputLimit) -> Result<Reply> {
    check_deadline(lua)?;
    budget.spend(size_of::<Reply>())?;
    Ok(match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) if number.abs() < i64::MAX as f64 => Reply::Integer(*number as i64),
        // Redis on x86-64 replies with this value to NaN and to numbers out of range.
        Value::Number(_) => Reply::Integer(i64::MIN),
        Value::String(text) => Reply::Bulk(copy(text, budget)?),
        Value::Table(_) if depth == DEPTH_MAX => {
            return Err(Error::external(ScriptError::Error("UNSUPPORTED reached lua stack limit".to_owned())));
        }
        Value::Table(table) => match (table.raw_get("err")?, table.raw_get("ok")?) {
            (Value::String(text), _) => Reply::Error(copy_line(&text, budget)?),
            (_, Value::String(text)) => Reply::Status(copy_line(&text, budget)?),
            _ => {
                let items = table.sequence_values().map(|item| from_lua(lua, &item?, depth + 1, budget));
                Reply::Array(items.collect::<Result<_>>()?)
            }
        },
        _ => Reply::Nil,
    })
}

/// Converts the `count` arguments of `redis.call` into a command. The inner error is the reply to
/// invalid arguments.
pub fn command(
    values: &Table,
    count: usize,
    budget: &mut OutputLimit,
) -> Result<std::result::Result<Vec<Bytes>, &'static str>> {
    if count == 0 {
        return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
    }
    let mut words = Vec::with_capacity(count);
    for value in values.sequence_values().take(count) {
        let text = match value? {
            Value::String(text) => {
                words.push(copy(&text, budget)?);
                continue;
            }
            Value::Integer(number) => number.to_string(),
            Value::Number(number) => number::argument(number),
            _ => break,
        };
        budget.spend(text.len())?;
        words.push(text.into());
    }
    let is_complete = words.len() == count;
    Ok(if is_complete { Ok(words) } else { Err("ERR Lua redis lib command arguments must be strings or integers") })
}

fn copy(text: &LuaString, budget: &mut OutputLimit) -> Result<Bytes> {
    let bytes = text.as_bytes();
    budget.spend(bytes.len())?;
    Ok(Bytes::copy_from_slice(&bytes))
}

/// Copies the text of a status or an error, as UTF-8 without line breaks.
pub fn copy_line(text: &LuaString, budget: &mut OutputLimit) -> Result<String> {
    // An invalid byte becomes a replacement character of three bytes.
    budget.spend(text.as_bytes().len().saturating_mul(3))?;
    Ok(one_line(&text.to_string_lossy()))
}
