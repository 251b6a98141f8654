//! Detects when the leader's entries stay uncommitted for longer than the request timeout.
//!
//! For example, the links carry 1 Mbit/s, and clients write values of 1 MB. Each write times out,
//! but its entry stays in the log, and all later writes wait behind it. So the leader rejects new
//! writes until the commit index has caught up, and lists the backlog in its health report.

use crate::core::Core;
use crate::recent_indexes::RecentIndexes;

/// The recent growth of the leader's log.
pub struct UncommittedBacklog {
    /// The last index at each tick of the last request timeout. Empty on a follower.
    last_indexes: RecentIndexes,
}

impl UncommittedBacklog {
    pub fn new(request_ticks: u64) -> Self {
        UncommittedBacklog { last_indexes: RecentIndexes::new(request_ticks) }
    }

    pub fn tick(&mut self, core: &Core) {
        if !core.is_leader() {
            return self.last_indexes.clear();
        }
        self.last_indexes.push(core.last_index());
    }

    /// Whether this member is the leader, and an entry has been uncommitted for a whole request
    /// timeout.
    pub fn is_overdue(&self, core: &Core) -> bool {
        self.last_indexes.is_full() && core.commit_index() < self.last_indexes.oldest() && core.is_leader()
    }
}
