//! Notices when the leader's entries wait longer than the request timeout for their commit.
//!
//! For example, the links carry 1 Mbit/s, and clients write values of 1 MB. Each write times out, but
//! its entry stays in the log, and all later writes wait behind it. So the leader rejects new writes
//! until it has caught up, and the verdict reports that.

use std::collections::VecDeque;

use crate::core::Core;

/// The recent growth of the leader's log.
pub struct Backlog {
    request_ticks: usize,
    /// The last index at each tick of the last request timeout, oldest first. Empty on a follower.
    last_indexes: VecDeque<u64>,
}

impl Backlog {
    pub fn new(request_ticks: u64) -> Self {
        Backlog { request_ticks: request_ticks as usize, last_indexes: VecDeque::new() }
    }

    pub fn tick(&mut self, core: &Core) {
        if !core.is_leader() {
            return self.last_indexes.clear();
        }
        if self.last_indexes.len() > self.request_ticks {
            self.last_indexes.pop_front();
        }
        self.last_indexes.push_back(core.last_index());
    }

    /// Whether this member leads, and an entry has waited for a whole request timeout.
    pub fn is_overdue(&self, core: &Core) -> bool {
        self.last_indexes.len() > self.request_ticks && core.commit_index() < self.last_indexes[0] && core.is_leader()
    }
}
