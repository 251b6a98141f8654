//! Lists of keys.

use serde::{Deserialize, Serialize};

use crate::field::{FieldBytes, KeyField, ValueField};

/// A key in a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Entry"))]
pub struct ListEntry<B: FieldBytes = Vec<u8>> {
    /// 1 to 4096 arbitrary bytes.
    #[serde(flatten, with = "KeyField")]
    pub key: B,
    /// Empty if the request asked for keys only.
    #[serde(flatten, with = "ValueField")]
    pub value: B,
    /// The revision that created the key.
    #[serde(default)]
    pub create_revision: u64,
    /// The revision of the last write.
    #[serde(default)]
    pub mod_revision: u64,
    /// The number of writes since the key was created.
    #[serde(default)]
    pub version: u64,
    /// The ID of the key's lease, or 0.
    #[serde(default)]
    pub lease: u64,
}

/// A part of a list. All parts are from one revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Page<B: FieldBytes = Vec<u8>> {
    /// The revision at which the list was read.
    pub revision: u64,
    /// The number of keys on all pages.
    pub count: u64,
    /// The keys of this page, in order. Empty with `count_only`.
    pub kvs: Vec<ListEntry<B>>,
    /// Where the next page starts. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// The result of deleting a range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeleteResult {
    /// The number of deleted keys.
    pub deleted: u64,
    /// The store's revision afterwards.
    pub revision: u64,
    /// Where an undo finds the deleted keys: in the `history`, or only in the `backups`. Present if
    /// the request has `if_reversible`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = ["history", "backups"])))]
    pub reversible_from: Option<String>,
}

/// A page of the names directly under a prefix, like a directory listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Directory<B: FieldBytes = Vec<u8>> {
    /// The number of keys with the prefix.
    pub count: usize,
    /// The number of those keys from the cursor on.
    pub remaining: usize,
    /// The groups of keys that have a further delimiter.
    pub prefixes: Vec<Group<B>>,
    /// The other keys.
    pub kvs: Vec<DirectoryEntry<B>>,
    /// Where the next page starts. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
}

/// Keys with a common prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct Group<B: FieldBytes = Vec<u8>> {
    /// The prefix, with its delimiter.
    #[serde(flatten, with = "KeyField")]
    pub key: B,
    /// The number of keys in the group.
    pub count: usize,
}

/// A key in a directory. With `preview`, it has the start of its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DirectoryEntry<B: FieldBytes = Vec<u8>> {
    /// The key and its revisions.
    #[serde(flatten)]
    pub entry: ListEntry<B>,
    /// Present if the request asked for it.
    #[serde(flatten)]
    pub preview: Option<Preview>,
}

/// What `preview` adds to an entry, besides the start of its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Preview {
    /// The size of the whole value. Only with `preview`.
    pub size_bytes: usize,
    /// The time until the key expires, if it does. Only with `preview`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_ms: Option<u64>,
}
