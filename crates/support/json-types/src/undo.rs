//! The request body and the responses of an undo.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::field::KeyField;
use crate::problem::Problem;

/// The optional body of an undo.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UndoBody {
    /// The keys to leave out. The revision must have changed each of them.
    pub exclude: Vec<ExcludedKey>,
}

/// A key that an undo leaves out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExcludedKey {
    /// The name of the key.
    #[serde(flatten, with = "KeyField")]
    pub key: Vec<u8>,
}

/// What an undo has done, or what it would do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UndoResult {
    /// The store's revision afterwards.
    pub revision: u64,
    /// The number of deleted keys that the undo brings back.
    pub created: usize,
    /// The number of keys that get their earlier value.
    pub updated: usize,
    /// The number of created keys that the undo deletes.
    pub deleted: usize,
    /// The number of keys that were back in their earlier state already.
    pub already_undone: usize,
    /// The number of keys that the undo leaves out, for each `reason`.
    pub excluded: BTreeMap<String, usize>,
    /// The number of keys that prevent the undo, for each `reason`. Only a dry run has any.
    pub blocked: BTreeMap<String, usize>,
    /// Whether the writes fit into one transaction.
    pub atomic: bool,
    /// Up to 100 skipped keys, or all with `list_skipped`, followed by up to 100 written keys.
    pub keys: Vec<UndoKey>,
}

/// A key of an undo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UndoKey {
    /// The name of the key.
    #[serde(flatten, with = "KeyField")]
    pub key: Vec<u8>,
    /// The write that takes the change back.
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = ["create", "update", "delete"])))]
    pub action: String,
    /// Why the key is not written. Absent if it is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(
        feature = "schema",
        schemars(extend("x-extensible-enum" = [
            "changed", "leased", "lease_ended", "too_large", "forbidden", "requested", "already_undone"
        ]))
    )]
    pub reason: Option<String>,
}

/// How far an undo has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoProgress {
    /// The number of keys that are written.
    pub done: usize,
    /// The number of keys that the undo has planned to write.
    pub total: usize,
}

/// A line of a streamed undo, which has one of these fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UndoLine {
    /// The undo is running.
    Progress(UndoProgress),
    /// The undo is complete.
    Result(UndoResult),
    /// The undo has stopped.
    Error(Problem),
}
