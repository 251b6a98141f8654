//! Decides whether a peer's log contradicts this member's.
//!
//! Raft assumes that two entries with the same index and term are equal. That fails if members are
//! restored from old copies, because the cluster can then use a term twice. So members also
//! exchange *log hashes*. The log hash at an index covers all entries up to that index. For an
//! entry that is no longer in memory, they compare its [*term hash*](TermHashes) instead.
//!
//! A peer's hashes arrive in message headers, in integrity reports and in handshakes.
//! [`compare_logs`] checks the hashes from all three sources. A snapshot carries its own hashes,
//! which [`continues_log`] checks.

use raftkv_wal::snapshot::{Meta, TermHashes};

use crate::core::Core;

/// The term and the hashes that a peer has reported for one entry of its log.
#[derive(Debug, Clone, Copy)]
pub struct PeerEntry {
    pub index: u64,
    /// The term of the entry, if the peer has sent it.
    pub term: Option<u64>,
    pub log_hash: u64,
    /// The term hash of the entry, if the peer has applied it.
    pub term_hash: Option<u64>,
}

/// How two logs compare up to one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogComparison {
    Equal,
    /// The logs differ in a way that raft cannot repair, or the entry is too old to rule that out.
    Contradictory,
    /// Nothing contradicts the entry, but this member does not have it in memory, or raft may still
    /// replace it.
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
        None if is_compacted_fork(core, entry) => LogComparison::Contradictory,
        Some(_) | None => LogComparison::Inconclusive,
    }
}

/// Whether `entry` is no longer in this member's memory, and its term hash does not match this log.
fn is_compacted_fork(core: &Core, entry: PeerEntry) -> bool {
    // During a restore, the log already begins at the snapshot, but has the old term hashes.
    let is_compacted = entry.index < core.memory_start().index && !core.is_restoring();
    is_compacted && entry.term_hash.is_some_and(|hash| !core.term_hashes().agree_with(entry.index, hash))
}

/// Returns the term hash of an entry that this member has published, or 0 if the log has no
/// entries.
pub fn term_hash(own: &TermHashes, index: u64) -> u64 {
    own.at(index).unwrap_or(0)
}

/// Whether a snapshot may replace this member's log, which is published up to `published`.
///
/// The sender has usually compared the logs already. But the snapshot may have been meant for an
/// earlier process of this member, which had different files.
pub fn continues_log(core: &Core, published: u64, snapshot: &Meta) -> bool {
    // After a crash, the last entries may be committed without this member knowing that.
    let recorded = snapshot.term_hashes.iter().map(|hash| (hash.index, hash.term, hash.log_hash));
    for (index, term, log_hash) in recorded.chain([(snapshot.index, snapshot.term, snapshot.log_hash)]) {
        let entry = PeerEntry { index, term: Some(term), log_hash, term_hash: None };
        if compare_logs(core, entry, published) == LogComparison::Contradictory {
            return false;
        }
    }
    // Raft ignores a snapshot of entries that it has already committed.
    snapshot.index <= published || snapshot.term_hashes.agree_with(published, term_hash(core.term_hashes(), published))
}
