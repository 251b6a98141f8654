//! The history of changes.

use serde::{Deserialize, Serialize};

use crate::field::{FieldBytes, KeyField, ValueField};

/// A part of the history, from the newest change to the oldest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "History"))]
pub struct HistoryPage<B: FieldBytes = Vec<u8>> {
    /// The current revision.
    pub revision: u64,
    /// Where the history begins.
    pub oldest: OldestMoment,
    /// How much the history can grow before it drops a change after the request's `since`.
    pub room_bytes: u64,
    /// The size of the largest value that the member accepts.
    pub value_bytes_max: usize,
    /// The most conditions, and the most operations, that the member accepts in a transaction.
    pub txn_ops_max: usize,
    /// The changes of this page.
    pub changes: Vec<Change<B>>,
    /// Where the next page starts. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// The oldest moment that the history has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct OldestMoment {
    /// The oldest readable revision.
    pub revision: u64,
    /// Its time, in RFC 3339.
    #[cfg_attr(feature = "schema", schemars(extend("format" = "date-time")))]
    pub time: String,
}

/// A change of one key, as the history lists it. Only a put has the fields of the new value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Change<B: FieldBytes = Vec<u8>> {
    /// The revision of the change.
    pub revision: u64,
    /// When the leader appended the change, in RFC 3339.
    #[cfg_attr(feature = "schema", schemars(extend("format" = "date-time")))]
    pub time: String,
    /// The user that made the change. Absent for an expiry, and while authentication is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// `put`, `delete`, or `expire` if the lease or the TTL of the key has ended.
    #[serde(rename = "type")]
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = ["put", "delete", "expire"])))]
    pub kind: String,
    /// The key that has changed.
    #[serde(flatten, with = "KeyField")]
    pub key: B,
    /// The value that a put has written.
    #[serde(flatten)]
    pub after: Option<KeyVersion<B>>,
    /// The value before the change. Absent if the key did not exist, or the value was compacted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<KeyVersion<B>>,
}

/// A key's value before or after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct KeyVersion<B: FieldBytes = Vec<u8>> {
    /// Arbitrary bytes.
    #[serde(flatten, with = "ValueField")]
    pub value: B,
    /// The revision that wrote the value.
    pub mod_revision: u64,
    /// The number of writes since the key was created.
    pub version: u64,
    /// The ID of the key's lease, or 0.
    pub lease: u64,
}
