//! Keys and values as JSON. UTF-8 is sent as a string, and other bytes in a `_base64` field.

use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{Borrowed, Field, ListEntry};
use raftkv_store::{KeyEntry, KeyValue, Revisions};
use serde::Serialize;

/// Lends a key or a value to a response.
pub fn borrow(bytes: &[u8]) -> Borrowed<'_> {
    Some(bytes.into())
}

type JsonEntry<'a> = ListEntry<Borrowed<'a>>;

pub fn entry<'a>(key: &'a [u8], found: &'a KeyValue, with_value: bool) -> JsonEntry<'a> {
    let Revisions { create, modify, version, lease } = found.revisions;
    let value = if with_value { borrow(&found.value) } else { None };
    ListEntry { key: borrow(key), value, create_revision: create, mod_revision: modify, version, lease }
}

pub fn entries(entries: &[KeyEntry], with_values: bool) -> Vec<JsonEntry<'_>> {
    entries.iter().map(|listed| entry(&listed.key, &listed.found, with_values)).collect()
}

/// Returns the bytes of a field that is given as text or as base64.
pub fn bytes(name: &'static str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, ApiError> {
    Field::decode(name, text, base64).map_err(|error| ApiError::bad_request(error.to_string()))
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
