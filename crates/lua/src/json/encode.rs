//! Writes a Lua value as JSON. The fields of an object are sorted by name.
//!
//! The encoder does not recurse. It keeps a stack of the *open* tables, whose closing bracket it
//! has not written yet.

use std::ops::RangeInclusive;
use std::vec;

use mlua::{Lua, LuaString, Table, Value};

use super::{DEPTH_MAX, LibraryError};
use crate::limits::{OutputLimit, check_deadline};
use crate::number;

pub fn encode(lua: &Lua, value: Value) -> Result<Vec<u8>, LibraryError> {
    let budget = *lua.app_data_ref::<OutputLimit>().expect("each run sets the limit");
    let mut encoder = JsonEncoder { lua, text: Vec::new(), budget, open: Vec::new() };
    let mut next = Some(value);
    while let Some(value) = next {
        check_deadline(lua)?;
        encoder.begin(value)?;
        next = encoder.advance()?;
    }
    Ok(encoder.text)
}

struct JsonEncoder<'a> {
    lua: &'a Lua,
    text: Vec<u8>,
    /// Limits the memory for `text` and for the copied keys of the open tables.
    budget: OutputLimit,
    open: Vec<(Table, RemainingKeys)>,
}

/// The keys of a table that are still to be written.
enum RemainingKeys {
    Array(RangeInclusive<i64>),
    Object(vec::IntoIter<TableKey>),
}

/// A copy of a key. A reference for each key would overflow mlua's stack of references.
struct TableKey {
    name: Vec<u8>,
    /// The original key if it is a number, to look up the value. `name` then has its text.
    number: Option<Value>,
}

impl TableKey {
    fn size_bytes(&self) -> usize {
        size_of::<TableKey>() + self.name.len()
    }
}

impl JsonEncoder<'_> {
    /// Writes a value, or only the opening bracket of a table.
    fn begin(&mut self, value: Value) -> Result<(), LibraryError> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.write(b"null"),
            Value::Boolean(value) => self.write(if value { b"true" } else { b"false" }),
            Value::String(text) => self.write_string(&text.as_bytes()),
            Value::Table(_) if self.open.len() == DEPTH_MAX => {
                Err(LibraryError::Invalid(format!("Cannot serialise, excessive nesting ({})", DEPTH_MAX + 1)))
            }
            Value::Table(table) => {
                let (bracket, keys) = match array_length(self.lua, &table)? {
                    // This includes the empty table, which becomes `{}`.
                    0 => (b"{", RemainingKeys::Object(self.fields(&table)?.into_iter())),
                    length => (b"[", RemainingKeys::Array(1..=length)),
                };
                self.open.push((table, keys));
                self.write(bracket)
            }
            other => self.write(&number_text(&other, "type not supported")?),
        }
    }

    /// Writes everything up to the next value, and returns that value.
    fn advance(&mut self) -> Result<Option<Value>, LibraryError> {
        while let Some((table, keys)) = self.open.last_mut() {
            match keys {
                RemainingKeys::Array(indexes) => {
                    if let Some(index) = indexes.next() {
                        let value = table.raw_get(index)?;
                        self.write_separator()?;
                        return Ok(Some(value));
                    }
                    self.write(b"]")?;
                }
                RemainingKeys::Object(fields) => {
                    if let Some(field) = fields.next() {
                        let value = match &field.number {
                            Some(number) => table.raw_get(number)?,
                            None => table.raw_get(LuaString::wrap(&field.name))?,
                        };
                        self.write_separator()?;
                        self.budget.refund(field.size_bytes());
                        self.write_string(&field.name)?;
                        self.write(b":")?;
                        return Ok(Some(value));
                    }
                    self.write(b"}")?;
                }
            }
            self.open.pop();
        }
        Ok(None)
    }

    /// Writes a comma, unless the next value is the first of its table.
    fn write_separator(&mut self) -> Result<(), LibraryError> {
        if matches!(self.text.last(), Some(b'[' | b'{')) { Ok(()) } else { self.write(b",") }
    }

    /// Returns copies of a table's keys, sorted by name.
    fn fields(&mut self, table: &Table) -> Result<Vec<TableKey>, LibraryError> {
        let mut fields = Vec::new();
        for pair in table.pairs::<Value, Value>() {
            check_deadline(self.lua)?;
            let field = match pair?.0 {
                Value::String(name) => TableKey { name: name.as_bytes().to_vec(), number: None },
                key => TableKey { name: number_text(&key, "table key must be a number or string")?, number: Some(key) },
            };
            self.budget.spend(field.size_bytes())?;
            fields.push(field);
        }
        fields.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(fields)
    }

    fn write_string(&mut self, mut rest: &[u8]) -> Result<(), LibraryError> {
        let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
        self.write(b"\"")?;
        while let Some(at) = rest.iter().position(|byte| matches!(byte, ..b' ' | b'"' | b'/' | b'\\' | 0x7f)) {
            self.write(&rest[..at])?;
            match rest[at] {
                0x08 => self.write(b"\\b"),
                0x0c => self.write(b"\\f"),
                b'\n' => self.write(b"\\n"),
                b'\r' => self.write(b"\\r"),
                b'\t' => self.write(b"\\t"),
                byte @ (b'"' | b'/' | b'\\') => self.write(&[b'\\', byte]),
                byte => self.write(&[b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)]),
            }?;
            rest = &rest[at + 1..];
        }
        self.write(rest)?;
        self.write(b"\"")
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), LibraryError> {
        self.budget.spend(bytes.len())?;
        self.text.extend_from_slice(bytes);
        Ok(())
    }
}

/// Returns the largest key if all keys are positive integers, and 0 otherwise.
fn array_length(lua: &Lua, table: &Table) -> Result<i64, LibraryError> {
    let mut largest = 0;
    let mut count = 0;
    for pair in table.pairs::<Value, Value>() {
        let Value::Integer(index @ 1..) = pair?.0 else { return Ok(0) };
        largest = largest.max(index);
        count += 1;
        if count % 1024 == 0 {
            check_deadline(lua)?;
        }
    }
    // These are the defaults of `cjson`'s `encode_sparse_array`.
    if largest > 10 && largest > 2 * count {
        return Err(LibraryError::Invalid("Cannot serialise table: excessively sparse array".to_owned()));
    }
    Ok(largest)
}

/// Formats a number. Any other value fails with `reason`.
fn number_text(value: &Value, reason: &str) -> Result<Vec<u8>, LibraryError> {
    let (kind, reason) = match value {
        Value::Integer(number) => return Ok(number::rounded(*number as f64).into()),
        Value::Number(number) if number.is_finite() => return Ok(number::rounded(*number).into()),
        Value::Number(_) => ("number", "must not be NaN or Inf"),
        Value::LightUserData(_) => ("userdata", reason),
        other => (other.type_name(), reason),
    };
    Err(LibraryError::Invalid(format!("Cannot serialise {kind}: {reason}")))
}
