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
//!
//! All results are kept equally long, and the store's clock never goes back. So they expire in the
//! order of their arrival, and a [`Queue`] holds them. An [`Index`] finds them by ID.

mod index;
mod queue;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use raftkv_base::{PROCESS_PAUSE_MAX, RETRY_TIME_MAX, WRITE_AGE_MAX};

use self::index::Index;
use self::queue::{Position, Queue};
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

/// Memory for a result besides its bytes: 24 for its header, and up to 40 in the index.
const OVERHEAD_BYTES: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StoredResult<'a> {
    pub id: &'a [u8],
    /// The hash of the command. It distinguishes a retry from a different command with the same ID.
    pub command: u64,
    /// The result, in the format of `command::to_bytes`.
    pub result: &'a [u8],
    pub deadline: StoreInstant,
}

#[derive(Debug, Clone, Default)]
pub struct StoredResults {
    queue: Queue,
    index: Index,
    /// The overdue results with the earliest deadline, by ID. They expire in this order, because
    /// that is the only order among them that a snapshot preserves.
    expiring: Arc<[Position]>,
    /// How many of `expiring` are gone.
    expired: usize,
    /// Where the results with later deadlines begin.
    waiting: Position,
    len: usize,
    bytes: u64,
    /// The part of `bytes` that belongs to large results.
    large_bytes: u64,
}

impl StoredResults {
    pub fn get(&self, id: &[u8]) -> Option<StoredResult<'_>> {
        let position = self.index.find(id, |position| self.queue.get(position).id == id)?;
        Some(self.queue.get(position))
    }

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> u64 {
        self.bytes + self.len as u64 * OVERHEAD_BYTES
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
    pub fn keep(&mut self, id: &[u8], command: u64, result: &[u8], now: StoreInstant) {
        self.push(StoredResult { id, command, result, deadline: now.after(KEPT_MILLIS) });
    }

    fn push(&mut self, stored: StoredResult<'_>) {
        self.len += 1;
        self.bytes += stored.size_bytes();
        self.large_bytes += stored.large_bytes();
        self.index.insert(stored.id, self.queue.push(stored));
    }

    /// Drops up to `count_max` overdue results, in the order of their deadlines and then their IDs.
    pub fn expire(&mut self, now: StoreInstant, count_max: usize) {
        for _ in 0..count_max {
            let Some(position) = self.next_overdue(now) else { break };
            let stored = self.queue.get(position);
            self.index.remove(stored.id, position);
            self.len -= 1;
            self.bytes -= stored.size_bytes();
            self.large_bytes -= stored.large_bytes();
            self.expired += 1;
            if self.expired == self.expiring.len() {
                self.free_expired();
            }
        }
    }

    /// Returns the result that expires next, if it is overdue.
    fn next_overdue(&mut self, now: StoreInstant) -> Option<Position> {
        if self.expiring.is_empty() {
            let deadline = self.first_deadline().filter(|deadline| *deadline < now)?;
            let overdue = self.queue.iter_from(self.waiting).take_while(|(_, stored)| stored.deadline == deadline);
            let mut positions = Vec::from_iter(overdue.map(|(position, _)| position));
            self.waiting = positions.last()?.next();
            self.queue.sort_by_id(&mut positions);
            self.expiring = positions.into();
        }
        Some(self.expiring[self.expired])
    }

    /// Frees what only the results in `expiring` have used.
    fn free_expired(&mut self) {
        self.expiring = Arc::default();
        self.expired = 0;
        let Some((first, _)) = self.queue.iter_from(self.waiting).next() else {
            self.queue = Queue::default();
            self.index = Index::default();
            self.waiting = Position::default();
            return;
        };
        self.waiting = first;
        self.queue.drop_before(first);
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the earliest deadline.
    pub fn first_deadline(&self) -> Option<StoreInstant> {
        self.iter().next().map(|stored| stored.deadline)
    }

    /// Iterates over the results by deadline. The order of equal deadlines differs between members.
    pub fn iter(&self) -> impl Iterator<Item = StoredResult<'_>> {
        self.positions().map(|position| self.queue.get(position))
    }

    /// Sorts the results by ID. A million results take about a tenth of a second.
    pub fn id_order(&self) -> IdOrder {
        let mut positions = Vec::with_capacity(self.len);
        positions.extend(self.positions());
        self.queue.sort_by_id(&mut positions);
        IdOrder(positions)
    }

    fn positions(&self) -> impl Iterator<Item = Position> {
        let waiting = self.queue.iter_from(self.waiting).map(|(position, _)| position);
        self.expiring[self.expired..].iter().copied().chain(waiting)
    }
}

impl PartialEq for StoredResults {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().all(|stored| other.get(stored.id) == Some(stored))
    }
}

/// The order in which a snapshot lists the results. It keeps no result alive.
pub struct IdOrder(Vec<Position>);

impl IdOrder {
    /// Iterates over the results, skipping the first `count`. They must not have changed since they
    /// were sorted.
    pub fn iter_from<'r>(&self, results: &'r StoredResults, count: usize) -> impl Iterator<Item = StoredResult<'r>> {
        self.0[count..].iter().map(move |position| results.queue.get(*position))
    }
}

/// Collects the results of a snapshot, whose deadlines come in any order.
#[derive(Default)]
pub struct Loader {
    queue: Queue,
    deadlines: Vec<(StoreInstant, Position)>,
}

impl Loader {
    /// Adds a result with a new ID.
    pub fn add(&mut self, stored: StoredResult<'_>) {
        self.deadlines.push((stored.deadline, self.queue.push(stored)));
    }

    pub fn finish(mut self) -> StoredResults {
        self.deadlines.sort_unstable_by_key(|(deadline, _)| *deadline);
        let mut results = StoredResults::default();
        for (_, position) in self.deadlines {
            results.push(self.queue.get(position));
        }
        results
    }
}

impl Envelope<'_> {
    /// Returns whether the envelope has an idempotency key that is short enough to make the result
    /// of a transaction with one plain operation small. `StoredResults::may_keep` always accepts it.
    pub fn has_short_key(&self) -> bool {
        self.idempotency_key.is_some_and(|id| id.len() as u64 + 2 * PLAIN_RESULT_BYTES_MAX <= MEDIUM_RESULT_BYTES)
    }
}

impl StoredResult<'_> {
    fn size_bytes(&self) -> u64 {
        (self.id.len() + self.result.len()) as u64
    }

    fn large_bytes(&self) -> u64 {
        if self.size_bytes() > LARGE_RESULT_BYTES { self.size_bytes() } else { 0 }
    }
}
