//! The body of `POST /v1/txn`.
//!
//! These types mirror the JSON, and the server checks which fields go together. Applications use
//! the constructors in `builder`.

mod builder;
mod result;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::result::{OpResult, PrevValue, TxnResult};

/// Operations that run atomically, depending on conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Txn {
    /// The conditions.
    #[serde(rename = "if", default, skip_serializing_if = "is_default")]
    pub when: Vec<Compare>,
    /// The operations that run if all conditions hold.
    #[serde(default, skip_serializing_if = "is_default")]
    pub then: Vec<Op>,
    /// The operations that run otherwise.
    #[serde(rename = "else", default, skip_serializing_if = "is_default")]
    pub or_else: Vec<Op>,
}

impl Txn {
    /// Parses a transaction.
    ///
    /// # Errors
    ///
    /// Returns a message that says what is wrong with the JSON.
    pub fn from_json(json: &[u8]) -> Result<Self, String> {
        let txn = serde_json::from_slice(json).map_err(|error| {
            if let Err(syntax) = serde_json::from_slice::<IgnoredAny>(json) {
                return format!("invalid transaction: it is not valid JSON: {syntax}");
            }
            // serde_json reports an enum with a wrong number of fields as a syntax error.
            if error.is_syntax() && serde_json::from_slice::<Value>(json).is_ok() {
                let (line, column) = (error.line(), error.column());
                return format!(
                    "invalid transaction: unexpected value at line {line} column {column}; each operation must be an \
                     object with exactly one field, such as \"put\""
                );
            }
            format!("invalid transaction: {error}")
        })?;
        // Few transactions have a null, so most are parsed only once.
        let has_null = json.windows(4).any(|word| word == b"null");
        if has_null && serde_json::from_slice(json).is_ok_and(|txn| deletes_to_null(&txn)) {
            return Err("invalid transaction: \"start\" or \"end\" of a delete is null; give it a key, or omit it to \
                        delete all keys on that side"
                .to_owned());
        }
        Ok(txn)
    }
}

/// Returns whether a delete has a range with a null bound, as an unset variable leaves it.
fn deletes_to_null(txn: &Value) -> bool {
    let mut ops = ["then", "else"].into_iter().filter_map(|branch| txn.get(branch)?.as_array()).flatten();
    ops.any(|op| {
        let bounds = ["/delete/start", "/delete/end"].map(|bound| op.pointer(bound));
        matches!(bounds, [Some(Value::String(_)), Some(Value::Null)] | [Some(Value::Null), Some(Value::String(_))])
            || op.get("txn").is_some_and(deletes_to_null)
    })
}

/// A condition on one of `value`, `exists`, `create_revision`, `mod_revision`, `version` and
/// `lease`. It must hold for each key that is named.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Compare {
    /// The key, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// Selects all keys that start with this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The first key of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// The exclusive end of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// The relation, with the stored key on its left side. The default is `=`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is: Relation,
    /// The value, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// Whether the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// The revision that created the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub create_revision: Option<u64>,
    /// The revision of the last write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mod_revision: Option<u64>,
    /// The number of writes since the key was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The ID of the key's lease, or 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
}

/// How a condition compares.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[allow(missing_docs, reason = "the names describe the variants")]
pub enum Relation {
    #[default]
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = ">")]
    Greater,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(extend("minProperties" = 1, "maxProperties" = 1, "additionalProperties" = false)))]
#[serde(rename_all = "lowercase")]
pub enum Op {
    /// Sets a key.
    Put(OpPut),
    /// Deletes keys.
    Delete(Keys),
    /// Reads keys.
    Get(Keys),
    /// Adds to a number.
    Add(OpAdd),
    /// Appends to a value.
    Append(OpAppend),
    /// Runs a nested transaction.
    Txn(Txn),
}

/// Sets a key. It takes at most one of `ttl`, `lease` and `keep_ttl`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct OpPut {
    /// The key, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// Deletes the key after this time, such as `30s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<Duration>"))]
    pub ttl: Option<String>,
    /// Attaches the key to this lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
    /// Keeps the TTL or the lease that the key has.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_ttl: bool,
    /// Returns the previous value.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prev: bool,
}

/// One key, a prefix, or a start and an end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Range"))]
#[serde(deny_unknown_fields)]
pub struct Keys {
    /// The key, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// Selects all keys that start with this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The first key of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<String>,
    /// The exclusive end of a range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end: Option<String>,
    /// In a get, the maximum number of keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// In a delete, selects every key. An empty prefix is rejected there.
    #[serde(default, skip_serializing_if = "is_default")]
    pub all: bool,
    /// In a delete, returns the deleted keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prev: bool,
}

/// Adds to a number. A missing key counts as 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct OpAdd {
    /// The key, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The amount, which may be negative.
    pub by: i64,
}

/// Appends to a value. A missing key counts as empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct OpAppend {
    /// The key, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value, as base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
}

/// A duration, such as `30s` or `1h30m`.
#[cfg(feature = "schema")]
#[derive(schemars::JsonSchema)]
#[schemars(with = "String", extend("pattern" = "^([0-9]+(ms|s|m|h|d))+$", "example" = "30s"))]
struct Duration;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
