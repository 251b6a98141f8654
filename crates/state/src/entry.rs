//! What the state needs to know about a log entry, besides its envelopes.

use raftkv_cluster::{LogPosition, Timestamp};

/// Describes a committed entry. It is the state's only source of time.
#[derive(Debug, Clone, Copy)]
pub struct EntryHeader {
    /// The index and the term.
    pub position: LogPosition,
    /// When the leader appended the entry, or `None` if the entry has no envelopes.
    pub time: Option<Timestamp>,
    /// Whether the entry's term began with a leadership transfer, so that clients had no outage.
    pub is_transferred: bool,
    /// The hash of the log through this entry.
    pub log_hash: u64,
}
