//! Decides whether a peer's log contradicts this member's.
//!
//! Raft assumes that two entries with the same index and term are equal. That fails if members are
//! restored from old copies, because the cluster can then use a term twice. So members also
//! exchange *log hashes*. The log hash at an index covers all entries up to that index.
//!
//! A peer's hashes arrive in message headers, in integrity reports and in handshakes.
//! [`compare_logs`] judges them all.

use crate::core::Core;

/// What a peer has said about one entry of its log.
#[derive(Debug, Clone, Copy)]
pub struct PeerEntry {
    pub index: u64,
    /// The term of the entry, if the peer has sent it.
    pub term: Option<u64>,
    pub log_hash: u64,
}

/// How two logs compare up to one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogComparison {
    Equal,
    /// The logs differ in a way that raft cannot repair.
    Contradictory,
    /// This member does not have the entry in memory, or raft may still replace it.
    Inconclusive,
}

/// Compares this member's log with a peer's, up to `entry`.
///
/// The caller knows that the logs must be equal up to the index `must_match_through`, for example
/// because those entries are committed. Later entries may differ, but only if their terms differ
/// too: raft never replaces an entry with another one of the same term.
pub fn compare_logs(core: &Core, entry: PeerEntry, must_match_through: u64) -> LogComparison {
    let must_match = entry.index <= must_match_through;
    let has_same_term = || entry.term.is_some() && entry.term == core.term_at(entry.index);
    match core.log_hash(entry.index) {
        Some(own_hash) if own_hash == entry.log_hash => LogComparison::Equal,
        Some(_) if must_match || has_same_term() => LogComparison::Contradictory,
        // This log should have the entry, but ends before it.
        None if must_match && entry.index > core.last_index() => LogComparison::Contradictory,
        Some(_) | None => LogComparison::Inconclusive,
    }
}
