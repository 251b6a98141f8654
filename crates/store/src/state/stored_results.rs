//! The results of writes with an `Idempotency-Key`. A retry gets the original result.
//!
//! Here, the *ID* of a result is its idempotency key. The results are replicated, so a client may
//! retry at any member.
//!
//! The larger a result is, the earlier the store stops accepting it. Sizes include the ID:
//!
//! - A large result (above 4 KiB) is accepted if the total stays within 32 MiB.
//! - A medium result (above 128 bytes) is accepted if the total stays within 48 MiB.
//! - A small result is accepted until the total has reached 64 MiB.

use std::time::Duration;

use bytes::Bytes;
use raftkv_base::{PROCESS_PAUSE_MAX, RETRY_TIME_MAX, WRITE_AGE_MAX};

use super::map::deadlines::Deadlines;
use super::map::key::Key;
use super::map::relocation::{Defragment, Defragmentation, MOVED_BYTES_MAX, Relocate};
use super::map::tree::Tree;
use crate::clocks::StoreInstant;
use crate::command::Envelope;

/// How long a result is stored. Clients must stop retrying before then.
pub const KEPT_MILLIS: u64 = 60_000;

/// The time that is left for delays that no member can see, such as a TCP retransmission.
const MARGIN: Duration = Duration::from_secs(5);
const _: () = {
    let latest_retry = RETRY_TIME_MAX.as_millis() + PROCESS_PAUSE_MAX.as_millis() + WRITE_AGE_MAX.as_millis();
    assert!(latest_retry + MARGIN.as_millis() <= KEPT_MILLIS as u128, "a result must outlive its latest retry");
};

/// The total size of all results and their IDs. Above it, new writes with an ID are rejected,
/// because a result is never dropped early.
const BYTES_MAX: u64 = 64 << 20;

/// A result above this size is stored only while the total stays within a lower limit. So a client
/// that reads large values in its transactions cannot lock out the others.
const LARGE_RESULT_BYTES: u64 = 4 << 10;
const TOTAL_WITH_LARGE_BYTES_MAX: u64 = 32 << 20;

/// The same rule for results of medium size. A plain write takes about 60 bytes.
const MEDIUM_RESULT_BYTES: u64 = 128;
const TOTAL_WITH_MEDIUM_BYTES_MAX: u64 = 48 << 20;

/// The encoded result of an operation that returns no values is at most this large.
pub(super) const PLAIN_RESULT_BYTES_MAX: u64 = 20;

/// Memory for a result besides its bytes: its slots in two trees, and a second copy of its ID.
const OVERHEAD_BYTES: u64 = 224;

#[derive(Debug, Clone, PartialEq)]
pub struct StoredResult {
    /// The hash of the command. It distinguishes a retry from a different command with the same ID.
    pub command: u64,
    /// The result, in the format of `command::to_bytes`.
    pub result: Bytes,
    pub deadline: StoreInstant,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredResults {
    by_id: Tree<StoredResult>,
    deadlines: Deadlines,
    bytes: u64,
    /// The part of `bytes` that belongs to large results.
    large_bytes: u64,
}

impl StoredResults {
    pub fn get(&self, id: &[u8]) -> Option<&StoredResult> {
        self.by_id.get(id)
    }

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> u64 {
        self.bytes + self.by_id.len() as u64 * OVERHEAD_BYTES
    }

    /// Returns the size of the results above 4 KiB.
    pub fn large_bytes(&self) -> u64 {
        self.large_bytes
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Returns whether a result of this size fits. The caller must also check
    /// [`StoredResults::is_full`].
    pub fn may_keep(&self, id: &[u8], result_bytes: u64) -> bool {
        let bytes = id.len() as u64 + result_bytes;
        if bytes > LARGE_RESULT_BYTES {
            self.bytes + bytes <= TOTAL_WITH_LARGE_BYTES_MAX
        } else if bytes > MEDIUM_RESULT_BYTES {
            self.bytes + bytes <= TOTAL_WITH_MEDIUM_BYTES_MAX
        } else {
            true
        }
    }

    /// Stores the result of a new write at the time `now`.
    pub fn keep(&mut self, id: &[u8], command: u64, result: Bytes, now: StoreInstant) {
        self.add(id, StoredResult { command, result, deadline: now.after(KEPT_MILLIS) });
    }

    /// Stores a result that already has a deadline, such as one from a snapshot.
    pub fn add(&mut self, id: &[u8], stored: StoredResult) {
        self.bytes += size_bytes(id, &stored);
        self.large_bytes += large_bytes(id, &stored);
        self.deadlines.add(id, stored.deadline);
        self.by_id.insert(Key::from(id), stored);
    }

    /// Drops up to `count_max` overdue results.
    pub fn expire(&mut self, now: StoreInstant, count_max: usize) {
        for _ in 0..count_max {
            let Some(id) = self.deadlines.first_overdue(now) else { return };
            let stored = self.by_id.remove(&id).expect("a result exists until its deadline");
            self.deadlines.remove(&id, stored.deadline);
            self.bytes -= size_bytes(&id, &stored);
            self.large_bytes -= large_bytes(&id, &stored);
        }
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Iterates over the results in ID order, skipping the first `position`.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = (&Key, &StoredResult)> {
        self.by_id.iter_from(position).map(|(id, stored)| (id, stored))
    }

    /// Returns the trees for defragmentation.
    pub fn trees(&mut self) -> [&mut dyn Defragment; 2] {
        [&mut self.by_id, self.deadlines.tree()]
    }

    pub fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }
}

impl Envelope<'_> {
    /// Returns whether the envelope has an idempotency key that is short enough to make the result
    /// of a transaction with one plain operation small. [`StoredResults::may_keep`] always accepts it.
    pub(crate) fn has_short_key(&self) -> bool {
        self.idempotency_key.is_some_and(|id| id.len() as u64 + 2 * PLAIN_RESULT_BYTES_MAX <= MEDIUM_RESULT_BYTES)
    }
}

fn size_bytes(id: &[u8], stored: &StoredResult) -> u64 {
    (id.len() + stored.result.len()) as u64
}

fn large_bytes(id: &[u8], stored: &StoredResult) -> u64 {
    let bytes = size_bytes(id, stored);
    if bytes > LARGE_RESULT_BYTES { bytes } else { 0 }
}

impl Relocate for StoredResult {
    fn relocate(&mut self, pass: &mut Defragmentation) {
        if self.result.is_unique() && self.result.len() <= MOVED_BYTES_MAX {
            pass.count(self.result.len());
            self.result = Bytes::copy_from_slice(&self.result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_results_run_out_of_space_earlier() {
        for (used, largest) in [((32 << 20) - 5000, 5000), (32 << 20, 4096), ((48 << 20) - 200, 200), (48 << 20, 128)] {
            let results = StoredResults { bytes: used, ..StoredResults::default() };
            assert_eq!(
                [largest, largest + 1].map(|bytes| results.may_keep(b"key", bytes - 3)),
                [true, false],
                "{used}"
            );
        }
    }

    #[test]
    fn result_takes_space_until_past_its_deadline() {
        let mut results = StoredResults::default();
        results.keep(b"one", 0, vec![0; 4997].into(), StoreInstant(0));
        results.keep(b"two", 0, vec![0; 4997].into(), StoreInstant(1));
        for (late_millis, left) in [(0, 2), (1, 1), (2, 0)] {
            results.expire(StoreInstant(KEPT_MILLIS + late_millis), 9);
            assert_eq!(results.size_bytes(), left * (5000 + OVERHEAD_BYTES));
            assert_eq!(results.large_bytes(), left * 5000);
        }
    }
}
