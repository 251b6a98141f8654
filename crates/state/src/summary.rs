//! The figures that describe a state, for headers, metrics and limits.

use raftkv_cluster::{MemberId, Timestamp};

use super::State;
use super::commands::expiry::time_at;
use super::journal::JournalExtent;
use crate::clocks::StoreTime;

/// The position and the size of a state.
///
/// A member keeps its last summary while it loads a snapshot, so that it never reports an empty
/// store.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the methods of `State` describe the fields")]
pub struct Summary {
    pub applied: u64,
    pub revision: u64,
    pub compacted: u64,
    pub explicitly_compacted: u64,
    pub keys: usize,
    pub leases: usize,
    pub size_bytes: u64,
    pub history_memory_bytes: u64,
    pub stored_results_bytes: u64,
    /// The part of `stored_results_bytes` that belongs to large results.
    pub large_results_bytes: u64,
    pub journal: JournalExtent,
    pub alarm: Option<MemberId>,
    pub content_hash: u64,
    pub log_hash: u64,
    pub is_new: bool,
    pub time_term: u64,
    pub time: StoreTime,
    pub log_time: Timestamp,
}

impl Summary {
    /// Like [`State::time_at`].
    pub fn time_at(&self, log_time: Timestamp) -> StoreTime {
        time_at(self.time.clock, self.log_time, log_time, self.leases > 0)
    }
}

impl State {
    /// Returns the current figures.
    #[inline]
    pub fn summary(&self) -> Summary {
        Summary {
            applied: self.applied,
            revision: self.revision,
            compacted: self.compacted,
            explicitly_compacted: self.explicitly_compacted(),
            keys: self.len(),
            leases: self.leases.len(),
            size_bytes: self.size_bytes(),
            history_memory_bytes: self.history_memory_bytes(),
            stored_results_bytes: self.stored_results_bytes(),
            large_results_bytes: self.stored_results.large_bytes(),
            journal: self.journal.extent(),
            alarm: self.alarm,
            content_hash: self.content_hash,
            log_hash: self.log_hash,
            is_new: self.is_new(),
            time_term: self.time_term,
            time: self.time(),
            log_time: self.log_time,
        }
    }
}
