//! Key ranges, and their form in a query and in JSON.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::field::Field;

/// A range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(with = "RangeFields"))]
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

/// The JSON form of a range.
#[derive(Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
struct RangeFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
}

impl<'de> Deserialize<'de> for Range {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = RangeFields::deserialize(deserializer)?;
        let decode = |name, text, base64| Field::decode(name, text, base64).map_err(D::Error::custom);
        let key = decode("key", fields.key, fields.key_base64)?;
        let prefix = decode("prefix", fields.prefix, fields.prefix_base64)?;
        let start = decode("start", fields.start, fields.start_base64)?;
        let end = decode("end", fields.end, fields.end_base64)?;
        match (key, prefix, start, end) {
            (Some(key), None, None, None) => Ok(Range::Key(key)),
            (None, Some(prefix), None, None) => Ok(Range::Prefix(prefix)),
            (None, None, Some(start), end) => Ok(Range::Between { start, end }),
            (None, None, None, end @ Some(_)) => Ok(Range::Between { start: Vec::new(), end }),
            _ => Err(D::Error::custom("a range needs either key, or prefix, or start and end")),
        }
    }
}
