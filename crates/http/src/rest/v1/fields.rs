//! Keys and values as JSON. UTF-8 is sent as a string, and other bytes in a `_base64` field.

use base64::prelude::{BASE64_STANDARD, Engine};
use raftkv_kv::{Entry, KeyValue, Revisions};
use serde::Serialize;

use crate::error::ApiError;

/// A key or a value. The variant determines the field name.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Field<'a> {
    Key(&'a str),
    KeyBase64(String),
    Value(&'a str),
    ValueBase64(String),
}

pub fn key(bytes: &[u8]) -> Field<'_> {
    str::from_utf8(bytes).map_or_else(|_| Field::KeyBase64(BASE64_STANDARD.encode(bytes)), Field::Key)
}

pub fn value(bytes: &[u8]) -> Field<'_> {
    str::from_utf8(bytes).map_or_else(|_| Field::ValueBase64(BASE64_STANDARD.encode(bytes)), Field::Value)
}

#[derive(Serialize)]
pub struct JsonEntry<'a> {
    #[serde(flatten)]
    key: Field<'a>,
    #[serde(flatten)]
    value: Option<Field<'a>>,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    lease: u64,
}

pub fn entry<'a>(key: &'a [u8], found: &'a KeyValue, with_value: bool) -> JsonEntry<'a> {
    let Revisions { create, modify, version, lease } = found.revisions;
    let value = with_value.then(|| value(&found.value));
    JsonEntry { key: self::key(key), value, create_revision: create, mod_revision: modify, version, lease }
}

pub fn entries(entries: &[Entry], with_values: bool) -> Vec<JsonEntry<'_>> {
    entries.iter().map(|listed| entry(&listed.key, &listed.found, with_values)).collect()
}

/// Returns the bytes of a field that is given as text or as base64.
pub fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, ApiError> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(text.into_bytes())),
        (None, Some(base64)) => match BASE64_STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(_) => Err(ApiError::bad_request(format!("{name}_base64 is not valid base64"))),
        },
        (Some(_), Some(_)) => Err(ApiError::bad_request(format!("use either {name} or {name}_base64"))),
    }
}

/// Appends `value` and a newline.
pub fn write_line(out: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(&mut *out, value).expect("responses serialize to JSON");
    out.push(b'\n');
}

pub fn line(value: &impl Serialize) -> Vec<u8> {
    let mut line = Vec::new();
    write_line(&mut line, value);
    line
}
