//! Tracks the batches that a follower has forwarded to the leader, until they leave its window.

use std::collections::BTreeMap;
use std::mem;

use raftkv_base::rare_paths::count_reached;

use super::pending::{Pending, Proposed};
use super::queue::size_of_writes;
use super::window::{Class, Window};

/// The batches in flight to the leader. The window bounds them.
pub struct Forwards {
    /// The batches without a response, by number.
    unanswered: BTreeMap<u64, Vec<Proposed>>,
    /// Starts at the boot number, a time in microseconds, so that no restart reuses a number.
    last_number: u64,
}

impl Forwards {
    pub fn new(boot: u64) -> Self {
        Forwards { unanswered: BTreeMap::new(), last_number: boot }
    }

    /// Adds a batch to the window, and returns its number.
    pub fn send(&mut self, writes: Vec<Proposed>, class: Class, window: &mut Window) -> u64 {
        self.last_number += 1;
        window.send(self.last_number, class, size_of_writes(&writes));
        self.unanswered.insert(self.last_number, writes);
        self.last_number
    }

    /// Returns the writes of a batch to which the leader has responded, unless it was given up.
    pub fn take(&mut self, batch: u64) -> Option<Vec<Proposed>> {
        self.unanswered.remove(&batch)
    }

    /// Forgets the batches whose writes have all ended.
    pub fn forget_ended<A>(&mut self, pending: &Pending<A>, window: &mut Window) {
        let is_over = |writes: &[Proposed]| writes.iter().all(|(request, _)| pending.deadline(*request).is_none());
        for (batch, _) in self.unanswered.extract_if(.., |_, writes| is_over(writes)) {
            window.forget(batch..=batch);
        }
    }

    /// Returns the unanswered batches to `pending` as lost. Returns whether there were any.
    pub fn retry<A>(&mut self, pending: &mut Pending<A>, window: &mut Window) -> bool {
        let has_batches = !self.unanswered.is_empty();
        for (batch, writes) in mem::take(&mut self.unanswered).into_iter().rev() {
            count_reached("node: forwarded writes have an unknown outcome");
            window.forget(batch..=batch);
            pending.lost(&writes);
        }
        has_batches
    }

    /// Drops all batches. The previous leader may never respond, so their outcome is unknown.
    pub fn leader_changed(&mut self) {
        self.unanswered.clear();
    }

    #[cfg(test)]
    pub fn first_request(&self, batch: u64) -> raftkv_channels::RequestId {
        self.unanswered[&batch][0].0
    }
}
