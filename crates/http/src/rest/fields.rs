//! Keys and values as JSON. UTF-8 is sent as a string, and other bytes in a `_base64` field.

use std::io::{self, Write};

use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::{Borrowed, Field, ListEntry};
use raftkv_store::{KeyEntry, KeyValue, Revisions};
use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

/// Wraps a key or a value for a JSON response, without copying it.
pub fn borrow(bytes: &[u8]) -> Borrowed<'_> {
    Some(bytes.into())
}

type JsonEntry<'a> = ListEntry<Borrowed<'a>>;

pub fn entry<'a>(key: &'a [u8], found: &'a KeyValue, with_value: bool) -> JsonEntry<'a> {
    entry_of(key, with_value.then_some(&found.value), found.revisions)
}

pub fn entry_of<'a>(key: &'a [u8], value: Option<&'a [u8]>, revisions: Revisions) -> JsonEntry<'a> {
    let Revisions { create, modify, version, lease } = revisions;
    let value = value.and_then(borrow);
    ListEntry { key: borrow(key), value, create_revision: create, mod_revision: modify, version, lease }
}

pub fn entries(entries: &[KeyEntry], with_values: bool) -> Vec<JsonEntry<'_>> {
    entries.iter().map(|listed| entry(&listed.key, &listed.found, with_values)).collect()
}

/// Returns the bytes of a field that is given as text or as base64.
pub fn bytes(name: &'static str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, ApiError> {
    Field::decode(name, text, base64).map_err(|error| ApiError::bad_request(error.to_string()))
}

/// Formats JSON that stays one line for every reader. JSON permits Unicode's line breaks in a
/// string, but Python's `splitlines` splits on them, and so do the HTTP clients that use it. This
/// formatter escapes them.
struct OneLine;

impl Formatter for OneLine {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, out: &mut W, fragment: &str) -> io::Result<()> {
        let mut written = 0;
        // This check is much faster than the search.
        if !fragment.is_ascii() {
            for (at, line_break) in
                fragment.char_indices().filter(|(_, c)| matches!(c, '\u{85}' | '\u{2028}' | '\u{2029}'))
            {
                write!(out, "{}\\u{:04x}", &fragment[written..at], u32::from(line_break))?;
                written = at + line_break.len_utf8();
            }
        }
        out.write_all(&fragment.as_bytes()[written..])
    }
}

/// Appends `value` and a newline.
pub fn write_line(out: &mut Vec<u8>, value: &impl Serialize) {
    value.serialize(&mut Serializer::with_formatter(&mut *out, OneLine)).expect("responses serialize to JSON");
    out.push(b'\n');
}

pub fn line(value: &impl Serialize) -> Vec<u8> {
    let mut line = Vec::new();
    write_line(&mut line, value);
    line
}
