//! The copies of the state that snapshots, transfers, verifications and backups are writing out.
//!
//! A copy lives until the disk or the client has received all of it. The copy shares its memory
//! with the store, but keeps the old version of whatever the store changes. So each write makes the
//! copy more expensive, and the member aborts the copy if it needs that memory.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::state::{SnapshotCopy, State};

/// The copies in use, oldest first. The queue is bounded, because each kind of writer limits its
/// own number of copies.
#[derive(Debug, Default)]
pub struct SnapshotCopies(Mutex<VecDeque<Weak<SnapshotCopy>>>);

impl SnapshotCopies {
    /// Registers a copy until it is dropped.
    pub(crate) fn add(&self, state: State) -> Arc<SnapshotCopy> {
        let copy = SnapshotCopy::new(state);
        let mut copies = self.0.lock();
        copies.retain(|copy| copy.strong_count() > 0);
        copies.push_back(Arc::downgrade(&copy));
        copy
    }

    /// Returns whether no copy is in use.
    pub fn is_empty(&self) -> bool {
        self.0.lock().iter().all(|copy| copy.strong_count() == 0)
    }

    /// Frees the oldest copy, which shares the least memory with the store. The copy's writer fails
    /// with `why`. This blocks until the memory is free.
    pub fn abort_oldest(&self, why: &'static str) {
        loop {
            let Some(oldest) = self.0.lock().pop_front() else { return };
            if let Some(copy) = oldest.upgrade() {
                return copy.abort(why);
            }
        }
    }
}
