//! Finds the holder of a lock, or the key ahead of a waiter, without a scan of a long queue.
//!
//! The store sorts keys by name, but a queue is in the order of their create revisions. So a member
//! caches an *index* of each long queue that its clients use. A lookup first brings the index up to
//! the revision that it reads, from the store's history. The result therefore equals that of a
//! scan, no matter which request or member has written the keys.
//!
//! An index can be dropped at any time, because a scan rebuilds it. That happens if the history
//! lacks changes that the index needs, as after a compaction or the installation of a snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_base::rare_paths::Threshold;

use crate::command::{KeyRange, Order, OrderBy, Query};
use crate::state::{ApplyError, KeyEntry, State, Version, WorkLimit};

/// A shorter queue is scanned, and has no index.
const INDEXED_KEYS_MIN: Threshold = Threshold { normal: 64, tiny: 2 };

/// The memory of all indexes, which suffices for about 40,000 waiters. When it is full, all indexes
/// are dropped. A queue that does not fit alone is scanned.
const INDEXES_BYTES_MAX: usize = 4 << 20;

/// The memory of an entry of an index, besides the key.
const ENTRY_BYTES: usize = 72;

/// An index that is behind by more changes is rebuilt. This bounds the time under the store's lock.
const CHANGES_MAX: usize = 2500;

/// Rebuilding an entry of an index takes about as long as reading this many changes.
const CHANGES_PER_ENTRY: usize = 4;

/// Selects a key of a queue.
#[derive(Debug, Clone, Copy)]
pub enum Place {
    /// The oldest key, which holds the lock.
    Front,
    /// A newest key among those that were created before this revision.
    Before(u64),
}

impl Place {
    /// Returns the query that finds this key by a scan.
    pub fn query(self, queue: KeyRange<'_>) -> Query<'_> {
        let (created, descending) = match self {
            Place::Front => (0..=u64::MAX, false),
            Place::Before(revision) => (0..=revision - 1, true),
        };
        Query { limit: 1, created, order: Order { by: OrderBy::CreateRevision, descending }, ..Query::new(queue) }
    }
}

/// The indexes of the long queues that this member's clients use.
#[derive(Default)]
pub(crate) struct Queues(Mutex<Indexes>);

impl Queues {
    /// Returns the key at a place of a queue. `queue` is the prefix of the queue's keys.
    pub(super) fn find(
        &self,
        state: &State,
        queue: &KeyRange<'_>,
        place: Place,
        work_limit: &WorkLimit,
    ) -> Result<Option<KeyEntry>, ApplyError> {
        let scan = || Ok(state.read(&place.query(queue.clone()), usize::MAX, work_limit)?.entries.into_iter().next());
        let is_indexed = (INDEXED_KEYS_MIN.get()..INDEXES_BYTES_MAX / ENTRY_BYTES).contains(&state.count(queue).keys);

        let mut indexes = self.0.lock();
        let cached = indexes.take(queue).filter(|_| is_indexed).and_then(|index| index.catch_up(state, queue));
        let index = if let Some(index) = cached {
            index
        } else {
            // A scan may be a long read, for which the lookups of other threads must not wait.
            drop(indexes);
            let built = if is_indexed { Index::build(state, queue, work_limit)? } else { None };
            let Some(index) = built else { return scan() };
            indexes = self.0.lock();
            index
        };
        let key = index.key_at(place).map(Bytes::copy_from_slice);
        indexes.put(queue, index);
        drop(indexes);

        let Some(key) = key else { return Ok(None) };
        let found = state.get(&key).expect("the index has the revision of the state");
        let entry = KeyEntry { key, found };
        work_limit.copy(entry.size_bytes())?;
        Ok(Some(entry))
    }
}

#[derive(Default)]
struct Indexes {
    by_prefix: BTreeMap<Vec<u8>, Index>,
    bytes: usize,
}

impl Indexes {
    fn take(&mut self, queue: &KeyRange<'_>) -> Option<Index> {
        let index = self.by_prefix.remove(queue.start())?;
        self.bytes -= index.bytes;
        Some(index)
    }

    fn put(&mut self, queue: &KeyRange<'_>, index: Index) {
        // Another thread may have built the same index.
        self.take(queue);
        self.bytes += index.bytes;
        self.by_prefix.insert(queue.start().to_vec(), index);
        if self.bytes > INDEXES_BYTES_MAX {
            *self = Indexes::default();
        }
    }
}

/// The keys of one queue at one revision.
struct Index {
    revision: u64,
    /// Each key with its create revision. Keys of one transaction share that revision.
    entries: BTreeSet<(u64, Vec<u8>)>,
    bytes: usize,
}

impl Index {
    /// Scans a queue. Returns `None` if its index would be too large.
    fn build(state: &State, queue: &KeyRange<'_>, work_limit: &WorkLimit) -> Result<Option<Index>, ApplyError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for found in state.range_at(queue, state.revision(), work_limit) {
            let (key, version) = found?;
            entries.extend(entry(key, version));
            bytes += ENTRY_BYTES + key.len();
            if bytes > INDEXES_BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(Index { revision: state.revision(), entries: BTreeSet::from_iter(entries), bytes }))
    }

    /// Advances to the revision of `state`. Returns `None` if that is impossible, or slower than a
    /// scan.
    fn catch_up(mut self, state: &State, queue: &KeyRange<'_>) -> Option<Index> {
        // A long read has a copy of the state, which may be older than the index.
        let revisions = state.revision().checked_sub(self.revision)?;
        let changes_max = CHANGES_MAX.min(CHANGES_PER_ENTRY * self.entries.len());
        if revisions > changes_max as u64 || !state.has_changes_after(self.revision) {
            return None;
        }
        let mut changes = state.changes(self.revision + 1, 0);
        for change in changes.by_ref().take(changes_max).filter(|change| queue.contains(change.key)) {
            if let Some(before) = entry(change.key, change.before) {
                self.entries.remove(&before);
                self.bytes -= ENTRY_BYTES + change.key.len();
            }
            if let Some(after) = entry(change.key, change.after) {
                self.entries.insert(after);
                self.bytes += ENTRY_BYTES + change.key.len();
            }
        }
        self.revision = state.revision();
        changes.next().is_none().then_some(self)
    }

    fn key_at(&self, place: Place) -> Option<&[u8]> {
        let (_, key) = match place {
            Place::Front => self.entries.first()?,
            Place::Before(revision) => self.entries.range(..(revision, Vec::new())).next_back()?,
        };
        Some(key)
    }
}

/// Returns the entry for a version of a key, or `None` if the key did not exist.
fn entry(key: &[u8], version: Version<'_>) -> Option<(u64, Vec<u8>)> {
    version.parts().map(|(revisions, _)| (revisions.create, key.to_vec()))
}

#[cfg(test)]
mod tests;
