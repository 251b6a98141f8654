//! The commands with which the leader controls the journal.
//!
//! The [journal](crate::Journal) is the replicated queue of changes that the leader has not
//! yet uploaded to the backup archive.

use serde::{Deserialize, Serialize};

/// A change of the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum JournalChange {
    /// Leaves the journal as it is.
    None,
    /// Discards all records, and starts recording with a size limit of `bytes_max`. A limit of 0
    /// turns the journal off.
    Reset { bytes_max: u64 },
    /// Discards the records before this position, because they are archived.
    Release(JournalPosition),
}

/// Identifies a state of the store between two records of the journal.
///
/// The header of an archive file contains it as JSON, so the names of the fields must not change.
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
    /// The log index and the Unix time of the last entry at which the leader set the cluster's time
    /// back, or zeros. A restore to a time needs this, because times are known to ascend only from
    /// that entry on.
    pub step_back: (u64, u64),
    /// The hash of the log up to and including the entry. It tells apart two logs that have
    /// diverged.
    pub log_hash: u64,
    /// The hash of all keys.
    pub content_hash: u64,
}
