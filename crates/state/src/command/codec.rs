//! The binary encoding of commands, stored results, journal records and parts of a snapshot.
//!
//! No other file of this crate uses bincode, so another codec can replace it here. bincode writes
//! fields and variants by position, so their order is part of the format, and their names are not.

use bincode::Options;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

const INFALLIBLE: &str = "plain data can be encoded";

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().reject_trailing_bytes()
}

/// Encodes a value with fixed-width integers.
pub fn to_bytes(value: &impl Serialize) -> Bytes {
    options().serialize(value).expect(INFALLIBLE).into()
}

/// Appends what [`to_bytes`] returns.
pub fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    options().serialize_into(out, value).expect(INFALLIBLE);
}

/// Decodes the output of [`to_bytes`]. Returns `None` unless `bytes` are exactly one valid value.
#[inline]
pub fn from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    options().deserialize(bytes).ok()
}

/// Returns the length of what [`to_bytes`] returns.
pub fn size_bytes(value: &impl Serialize) -> u64 {
    options().serialized_size(value).expect(INFALLIBLE)
}

/// Returns the hash of what [`to_bytes`] returns.
pub fn hash(value: &impl Serialize) -> u64 {
    let mut hasher = Xxh3::new();
    options().serialize_into(&mut hasher, value).expect(INFALLIBLE);
    hasher.digest()
}

/// Appends a value with variable-length integers, for long sequences of small records.
pub fn append_compact(out: &mut Vec<u8>, value: &impl Serialize) {
    compact_options().serialize_into(out, value).expect(INFALLIBLE);
}

/// Removes the first value that [`append_compact`] has written from `bytes`, and returns it.
pub fn take_compact<'a, T: Serialize + Deserialize<'a>>(bytes: &mut &'a [u8]) -> Option<T> {
    let value = compact_options().deserialize(bytes).ok()?;
    // bincode does not report how many bytes it has read.
    let value_bytes = compact_options().serialized_size(&value).ok()?;
    *bytes = bytes.get(value_bytes as usize..)?;
    Some(value)
}

fn compact_options() -> impl Options {
    bincode::DefaultOptions::new().with_varint_encoding().allow_trailing_bytes()
}
