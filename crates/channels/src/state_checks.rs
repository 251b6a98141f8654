//! What the service's side tells the node about the health of the local state and files.
//!
//! The applier records a hash of the state after each entry. The node, which runs raft, compares
//! these hashes with those of its peers.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::WriteSnapshot;

/// The number of entries whose state hashes are kept. The hash of a peer that lags by more entries
/// is compared only once that peer has caught up.
const HASHES_MAX: usize = 16_384;

/// The time between two [pulses](StateChecks::pulses).
pub const PULSE_INTERVAL: Duration = Duration::from_secs(1);

/// The recent hashes of the state, and the condition of the member's files.
#[derive(Debug, Default)]
pub struct StateChecks {
    recent: Mutex<RecentHashes>,
    /// Counts the applier's timer wake-ups at which it was able to read the state.
    pub pulses: AtomicU64,
    /// Set when writing a snapshot or a backup has found the state corrupt. The node must then
    /// verify the state.
    pub needs_verification: AtomicBool,
    /// The directories with files that the member has set aside.
    pub set_aside: Mutex<Vec<PathBuf>>,
    /// The path of an open directory that was moved or unmounted, and now holds no store.
    pub moved_dir: Mutex<Option<PathBuf>>,
    /// Set when the WAL segment with the last write was deleted or replaced. The node clears it.
    pub is_last_frame_lost: AtomicBool,
}

#[derive(Debug, Default)]
struct RecentHashes {
    applied: u64,
    newest_first: VecDeque<u64>,
}

impl StateChecks {
    /// Records the hash of the state after an entry or a snapshot.
    pub fn record(&self, index: u64, hash: u64) {
        let mut recent = self.recent.lock();
        // The hashes must be those of consecutive entries. A snapshot skips entries, so start over.
        let kept = if index == recent.applied + 1 { HASHES_MAX - 1 } else { 0 };
        recent.newest_first.truncate(kept);
        recent.newest_first.push_front(hash);
        recent.applied = index;
    }

    /// Returns the hash of the state after a recent entry.
    pub fn hash_at(&self, index: u64) -> Option<u64> {
        let recent = self.recent.lock();
        let age = recent.applied.checked_sub(index)?;
        recent.newest_first.get(age as usize).copied()
    }

    /// Returns the index of the last recorded hash.
    pub fn applied(&self) -> u64 {
        self.recent.lock().applied
    }

    /// Wraps `write`, so that it sets `needs_verification` if it finds the state corrupt.
    pub fn observe(self: Arc<Self>, write: WriteSnapshot) -> WriteSnapshot {
        Box::new(move |out| {
            let written = write(out);
            if let Err(error) = &written
                && error.kind() == io::ErrorKind::InvalidData
            {
                self.needs_verification.store(true, Ordering::Relaxed);
            }
            written
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_reach_back_to_limit_or_snapshot() {
        let checks = StateChecks::default();
        let last = HASHES_MAX as u64 + 2;
        (2..=last).for_each(|index| checks.record(index, 10 * index));
        assert_eq!([2, 3, last, last + 1].map(|index| checks.hash_at(index)), [None, Some(30), Some(10 * last), None]);

        checks.record(last + 5, 7);
        assert_eq!([last + 4, last + 5].map(|index| checks.hash_at(index)), [None, Some(7)]);
    }
}
