//! Key ranges, and their form in a query and in JSON.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::field::Field;

/// A range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Range {
    /// One key.
    Key(Vec<u8>),
    /// All keys that start with these bytes. The empty prefix covers all keys.
    Prefix(Vec<u8>),
    /// From `start` (inclusive) to `end` (exclusive), or to the last key.
    Between { start: Vec<u8>, end: Option<Vec<u8>> },
}

impl Range {
    /// Returns whether the range has this key.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Range::Key(only) => key == only,
            Range::Prefix(prefix) => key.starts_with(prefix),
            Range::Between { start, end } => key >= &start[..] && end.as_deref().is_none_or(|end| key < end),
        }
    }

    /// Returns the names and values that describe the range.
    pub fn fields(&self) -> Vec<Field<'_>> {
        match self {
            Range::Key(key) => vec![Field::new("key", key)],
            Range::Prefix(prefix) => vec![Field::new("prefix", prefix)],
            Range::Between { start, end: None } => vec![Field::new("start", start)],
            Range::Between { start, end: Some(end) } => vec![Field::new("start", start), Field::new("end", end)],
        }
    }
}

impl Serialize for Range {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.fields().into_iter().map(Field::encode))
    }
}

impl<'de> Deserialize<'de> for Range {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let text = |name: &str| json[name].as_str().map(str::to_owned);
        let bytes = |name| Field::decode(name, text(name), text(&format!("{name}_base64"))).map_err(D::Error::custom);
        match (bytes("key")?, bytes("prefix")?, bytes("start")?) {
            (Some(key), None, None) => Ok(Range::Key(key)),
            (None, Some(prefix), None) => Ok(Range::Prefix(prefix)),
            (None, None, Some(start)) => Ok(Range::Between { start, end: bytes("end")? }),
            _ => Err(D::Error::custom("a range needs one of key, prefix and start")),
        }
    }
}
