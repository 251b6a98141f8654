//! Keys and values as JSON. Text is text, and other bytes are base64 in a field of another name.

use std::io::Write;

use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};

use raftkv_kv::{KeyValue, Revisions};

/// Writes a field, such as `"key":"a"` or `"key_base64":"/w=="`.
pub fn write_bytes(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => {
            write!(out, "\"{name}\":").expect("writing to a Vec succeeds");
            serde_json::to_writer(out, text).expect("writing to a Vec succeeds");
        }
        Err(_) => {
            write!(out, "\"{name}_base64\":\"{}\"", BASE64_STANDARD.encode(bytes)).expect("writing to a Vec succeeds")
        }
    }
}

/// Writes the fields of a key, without braces.
pub fn write_entry(out: &mut Vec<u8>, key: &[u8], found: &KeyValue, with_value: bool) {
    write_bytes(out, "key", key);
    if with_value {
        out.push(b',');
        write_bytes(out, "value", &found.value);
    }
    let Revisions { create, modify, version, lease } = found.revisions;
    write!(out, ",\"create_revision\":{create},\"mod_revision\":{modify},\"version\":{version},\"lease\":{lease}")
        .expect("writing to a Vec succeeds");
}

/// Writes objects as an array.
pub fn write_array<T>(out: &mut Vec<u8>, items: impl IntoIterator<Item = T>, write: impl Fn(&mut Vec<u8>, T)) {
    out.push(b'[');
    for (nth, item) in items.into_iter().enumerate() {
        out.extend_from_slice(if nth == 0 { b"{" } else { b",{" });
        write(out, item);
        out.push(b'}');
    }
    out.push(b']');
}

/// Encodes bytes for a URL.
pub fn url_safe(bytes: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

pub fn from_url_safe(text: &[u8]) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text).ok()
}

pub fn from_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text).ok()
}
