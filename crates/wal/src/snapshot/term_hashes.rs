//! The log hashes at the start of recent terms. They detect that two logs have diverged, even after
//! the differing entries were compacted.
//!
//! For example, a member comes back after an outage. It has applied entry 500, of term 7. The
//! leader has compacted that entry, but still knows its own log hash at the start of the term that
//! includes entry 500. If the member has the same hash there, one leader has written both logs from
//! that point up to entry 500, so they are equal. Kafka compares its leader epochs in this way.
//!
//! A cluster that was rolled back can use a term number again. The term's first entry is empty, so
//! it can be identical in both histories. A second hash is therefore recorded at the term's first
//! client request, whose ID is unique.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, EntryType};
use raftkv_cluster::BOOTSTRAP;
use serde::{Deserialize, Serialize};

/// The number of hashes that are kept. Each term needs at most two.
const HASHES_MAX: usize = 4096;

/// The hashes of the applied entries at which a term or its client requests begin, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermHashes(VecDeque<TermHash>);

/// The hash of the log through one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TermHash {
    pub term: u64,
    pub index: u64,
    pub log_hash: u64,
    /// Whether the entry is a write or a membership change.
    is_request: bool,
}

impl TermHashes {
    /// Records the log hash at a newly applied entry, if the entry is the first one or the first
    /// client request of its term. `log_hash` returns the hash of the log up to and including the
    /// entry.
    pub fn record(&mut self, entry: &Entry, log_hash: impl FnOnce() -> u64) {
        let is_request = !entry.context.is_empty() || entry.get_entry_type() == EntryType::EntryConfChangeV2;
        let is_boundary = self.0.back().is_none_or(|last| last.term != entry.term || (is_request && !last.is_request));
        if !is_boundary {
            return;
        }
        if self.0.len() >= HASHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(TermHash { term: entry.term, index: entry.index, log_hash: log_hash(), is_request });
    }

    pub fn iter(&self) -> impl Iterator<Item = &TermHash> {
        self.0.iter()
    }

    /// Returns the *term hash* of an applied entry: the last recorded hash at or before `index`.
    /// Returns `None` if the entry is older than all of them.
    pub fn at(&self, index: u64) -> Option<u64> {
        let earlier = self.0.partition_point(|recorded| recorded.index <= index);
        Some(self.0[earlier.checked_sub(1)?].log_hash)
    }

    /// Returns whether another log matches this log up to `index`. `term_hash` is the other log's
    /// term hash at that index.
    ///
    /// Returns false if the entry is too old to compare. A log without entries always matches.
    pub fn agree_with(&self, index: u64, term_hash: u64) -> bool {
        index <= BOOTSTRAP.index || self.at(index) == Some(term_hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records entries from index 2 on. Each is a term, and whether a client has requested it. The
    /// log hash is ten times the index.
    fn record(entries: impl IntoIterator<Item = (u64, bool)>) -> TermHashes {
        let mut hashes = TermHashes::default();
        for (index, (term, is_request)) in (2..).zip(entries) {
            let context = if is_request { "request" } else { "" };
            hashes.record(&Entry { index, term, context: context.into(), ..Entry::default() }, || 10 * index);
        }
        hashes
    }

    #[test]
    fn first_entry_and_first_request_are_recorded() {
        let hashes = record([(2, false), (2, false), (2, true), (2, false), (2, true), (3, false), (5, false)]);
        let found = Vec::from_iter((1..=8).map(|index| hashes.at(index).unwrap_or(0)));
        assert_eq!(found, [0, 20, 20, 40, 40, 40, 70, 80]);
    }

    #[test]
    fn entry_before_the_oldest_hash_never_agrees() {
        let hashes = record((1..=HASHES_MAX as u64 + 1).map(|term| (term, false)));
        for (index, term_hash, agrees) in [(1, 0, true), (2, 20, false), (2, 0, false), (3, 30, true), (3, 20, false)] {
            assert_eq!(hashes.agree_with(index, term_hash), agrees, "entry {index} with {term_hash}");
        }
    }

    #[test]
    fn term_hashes_keep_their_format() {
        let json = serde_json::to_string(&record([(3, true)])).unwrap();
        assert_eq!(json, r#"[{"term":3,"index":2,"log_hash":20,"is_request":true}]"#);
    }
}
