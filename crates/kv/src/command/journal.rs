//! How the leader controls the journal, which holds the changes that it has not archived yet.

use serde::{Deserialize, Serialize};

/// A change of the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum JournalChange {
    /// Leaves the journal as it is.
    None,
    /// Discards all records, and records up to `bytes_max` from now on. 0 turns the journal off.
    Reset { bytes_max: u64 },
    /// Discards the records before this position, because they are archived.
    Release(JournalPosition),
}

/// Identifies a state of the store between two records of the journal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPosition {
    /// The size of all earlier records, including released ones.
    pub offset: u64,
    /// The log entry that has led to this state.
    pub index: u64,
    /// The store's revision.
    pub revision: u64,
    /// The time of the log entry.
    pub unix_millis: u64,
    /// The time at which the revision was written.
    pub revision_millis: u64,
    /// The index and the time of the last entry at which Unix time stepped back, or zeros.
    pub step_back: (u64, u64),
    /// The hash of the log through the entry. It differs between any two histories.
    pub log_hash: u64,
    /// The hash of all keys.
    pub content_hash: u64,
}
