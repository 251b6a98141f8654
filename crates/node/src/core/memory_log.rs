//! The in-memory log tail, which serves as raft's storage.
//!
//! The node appends entries here before it tells raft that they are stored. The write-ahead log has
//! the same entries, or will have them soon.
//!
//! Each entry is stored with the *log hash* up to its index, by which members compare their logs.
//! Old entries are removed in two steps: they are *dropped* to the [`DiskLog`] at once, and their
//! memory is *freed* incrementally afterwards.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};
use raftkv_base::rare_paths::Threshold;
use raftkv_channels::Payload;
use raftkv_cluster::LogPosition;
use raftkv_wal::record::entry_bytes;

use super::Configuration;
use super::disk_log::{BATCH_BYTES_MAX, DiskLog};
use super::log_hash::extend_hash;

/// Maximum number of entries that one call of [`MemoryLog::free_dropped`] frees. The limit is
/// higher if many entries were appended since the previous call. Freeing everything that a snapshot
/// covers in one call would stall writes.
const FREED_MAX: Threshold = Threshold { normal: 2048, tiny: 1 };

/// Maximum capacity that [`Storage::entries`] preallocates. Most iterations need less.
const RESERVED_MAX: usize = 512;

/// Memory overhead per entry: the struct itself and the queue's unused capacity.
const ENTRY_BYTES: u64 = (size_of::<Entry>() + size_of::<Entry>() / 2) as u64;

/// Entries that follow a known index and term.
#[derive(Debug, Default)]
pub struct MemoryLog {
    /// The entries up to `start` that can still be read from the WAL.
    pub disk: DiskLog,
    /// The position just before the first entry in memory.
    start: LogPosition,
    /// Dropped entries whose memory is not freed yet, then the entries after `start`.
    entries: VecDeque<Held>,
    /// The number of dropped entries at the front of `entries`.
    dropped: usize,
    /// Entries appended since memory was last freed.
    appended: usize,
    /// [`Held::end_bytes`] of the entry at `start`.
    start_bytes: u64,
    /// The hash of the log through `start`.
    start_hash: u64,
    /// Total on-disk size of the entries appended since startup.
    appended_bytes: u64,
    pub hard_state: HardState,
    /// The membership as of the last applied entry.
    pub configuration: Configuration,
}

/// An entry and the cumulative memory size of all entries up to it since startup.
///
/// Subtracting two of these sums gives the size of the range between them.
#[derive(Debug)]
struct Held {
    entry: Entry,
    end_bytes: u64,
    /// The hash of the log through this entry.
    hash: u64,
}

impl MemoryLog {
    /// Creates a log of contiguous `entries` after `start`.
    pub fn new(start: LogPosition, entries: Vec<Entry>) -> Self {
        let mut log = MemoryLog { start, disk: DiskLog::new(start), ..MemoryLog::default() };
        log.extend(entries);
        log
    }

    /// Appends entries, and replaces those that they conflict with. There must be no gap.
    pub fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else {
            return;
        };
        let first = first.index;
        let next = self.last() + 1;
        assert!(self.start.index < first && first <= next, "append at {first} to a log of {:?}..{next}", self.start);
        self.entries.truncate(self.position(first));
        self.appended += entries.len();
        self.appended_bytes += entries.iter().map(|entry| entry_bytes(entry) as u64).sum::<u64>();
        self.extend(entries);
    }

    /// Adds entries that the WAL already has.
    pub fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let mut end_bytes = self.end_bytes();
        let mut hash = self.hash(self.last()).expect("the end of the log is in memory");
        self.entries.extend(entries.into_iter().map(|entry| {
            end_bytes += entry_memory_bytes(&entry);
            hash = extend_hash(hash, &entry);
            Held { entry, end_bytes, hash }
        }));
    }

    /// Returns the hash of the log through `index`, if that is in memory.
    pub fn hash(&self, index: u64) -> Option<u64> {
        if index < self.start.index {
            return None;
        }
        if index == self.start.index {
            return Some(self.start_hash);
        }
        self.entries.get(self.position(index)).map(|held| held.hash)
    }

    /// Returns the entry at `index`, if it is in memory.
    pub fn entry(&self, index: u64) -> Option<&Entry> {
        if index <= self.start.index {
            return None;
        }
        self.entries.get(self.position(index)).map(|held| &held.entry)
    }

    /// Sets the hash at `index`, and shifts all other hashes by the same amount. That is correct
    /// because the hash is a sum: see [`extend_hash`].
    pub fn set_hash(&mut self, index: u64, hash: u64) {
        let offset = hash.wrapping_sub(self.hash(index).expect("the entry is in memory"));
        self.disk.shift_hashes(offset);
        self.start_hash = self.start_hash.wrapping_add(offset);
        for held in &mut self.entries {
            held.hash = held.hash.wrapping_add(offset);
        }
    }

    /// Drops the oldest entries until the entries up to `index` fit in `bytes_max`. These entries
    /// must be committed and durable.
    ///
    /// Entries are dropped in batches of about a quarter of `bytes_max`. If they were dropped one
    /// by one, more entries would leave memory during each fetch, and a lagging follower would
    /// never reach the entries in memory.
    pub fn shrink(&mut self, index: u64, bytes_max: u64) {
        while self.memory_bytes_between(self.start.index, index) > bytes_max {
            self.drop_batch(index, BATCH_BYTES_MAX.min(bytes_max / 4));
        }
    }

    /// Drops one batch: the oldest entry and the following entries of the same term. The batch ends
    /// at `index`, or once it holds `bytes` of memory.
    fn drop_batch(&mut self, index: u64, bytes: u64) {
        let previous_hash = self.start_hash;
        let target_bytes = self.start_bytes + bytes;
        let mut wal_bytes = 0;
        loop {
            let Held { entry, end_bytes, hash } = &self.entries[self.dropped];
            wal_bytes += entry_bytes(entry) as u64;
            self.start = LogPosition { term: entry.term, index: entry.index };
            self.start_bytes = *end_bytes;
            self.start_hash = *hash;
            self.dropped += 1;

            let has_same_term = self.entries.get(self.dropped).is_some_and(|next| next.entry.term == entry.term);
            if !has_same_term || entry.index >= index || *end_bytes >= target_bytes {
                break;
            }
        }
        self.disk.push(self.start, wal_bytes, previous_hash, self.start_hash);
    }

    /// Frees the memory of some dropped entries.
    pub fn free_dropped(&mut self) {
        // Freeing must outpace appending, or the dropped entries would pile up.
        let freed_max = FREED_MAX.get().max(2 * self.appended);
        self.appended = 0;

        let freed = self.dropped.min(freed_max);
        self.entries.drain(..freed);
        self.dropped -= freed;
    }

    /// Resets the log to a received snapshot. Raft's metadata has no log hash, so the hashes are
    /// wrong until `set_hash` is called.
    pub fn restore(&mut self, snapshot: &SnapshotMetadata) {
        self.start = LogPosition { term: snapshot.term, index: snapshot.index };
        self.disk = DiskLog::new(self.start);
        self.dropped = self.entries.len();
        self.start_bytes = self.end_bytes();
        self.configuration = snapshot.get_conf_state().into();
    }

    /// Returns the position of the last dropped entry.
    pub fn start(&self) -> LogPosition {
        self.start
    }

    /// Estimates the memory usage of the entries.
    pub fn memory_bytes(&self) -> u64 {
        self.end_bytes() - self.start_bytes
    }

    /// Estimates the memory usage of the entries in `after + 1..=last`.
    pub fn memory_bytes_between(&self, after: u64, last: u64) -> u64 {
        self.end_bytes_at(last).saturating_sub(self.end_bytes_at(after))
    }

    /// Estimates the size of the entries in `after + 1..=last`, in memory or on the disk.
    pub fn bytes_between(&self, after: u64, last: u64) -> u64 {
        self.memory_bytes_between(after, last)
            + self.disk.bytes_after(after).saturating_sub(self.disk.bytes_after(last))
    }

    /// Returns [`Held::end_bytes`] at `index`, or at the nearest end of the log.
    fn end_bytes_at(&self, index: u64) -> u64 {
        if index <= self.start.index {
            return self.start_bytes;
        }
        match self.entries.get(self.position(index)) {
            Some(held) => held.end_bytes,
            None => self.end_bytes(),
        }
    }

    fn end_bytes(&self) -> u64 {
        self.entries.back().map_or(self.start_bytes, |last| last.end_bytes)
    }

    /// Returns the total on-disk size of the entries appended since startup.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Returns the index of the last entry.
    pub fn last(&self) -> u64 {
        self.start.index + (self.entries.len() - self.dropped) as u64
    }

    /// Converts a log index to an offset in `entries`.
    fn position(&self, index: u64) -> usize {
        self.dropped + (index - self.start.index - 1) as usize
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), (&self.configuration).into()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        assert!(high <= self.last() + 1, "entries {low}..{high} of a log that ends at {}", self.last());
        let max_size = max_size.into().unwrap_or(u64::MAX);
        if low <= self.start.index {
            return Ok(take_within(self.disk.entries(low)?.iter().take((high - low) as usize), max_size));
        }
        let held = self.entries.range(self.position(low)..self.position(high));
        Ok(take_within(held.map(|held| &held.entry), max_size))
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.start.index {
            return Ok(self.start.term);
        }
        if index < self.start.index {
            return self.disk.term(index).ok_or(Error::Store(StorageError::Compacted));
        }
        let held = self.entries.get(self.position(index)).ok_or(StorageError::Unavailable)?;
        Ok(held.entry.term)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.disk.start().index + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    /// Returns a placeholder snapshot. The node sends its current state instead, which is never
    /// older than the placeholder.
    fn snapshot(&self, _request: u64, _to: u64) -> Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        snapshot.mut_metadata().index = self.start.index;
        snapshot.mut_metadata().term = self.start.term;
        Ok(snapshot)
    }
}

/// Returns the first entries that fit in a message of `bytes_max`.
fn take_within<'a>(entries: impl ExactSizeIterator<Item = &'a Entry>, bytes_max: u64) -> Vec<Entry> {
    let mut size = 0;
    let mut taken = Vec::with_capacity(RESERVED_MAX.min(entries.len()));
    for entry in entries {
        // Raft expects at least one entry, however large.
        size += u64::from(protobuf::Message::compute_size(entry));
        if size > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry.clone());
    }
    taken
}

/// Estimates the memory usage of an entry.
pub fn entry_memory_bytes(entry: &Entry) -> u64 {
    ENTRY_BYTES + (entry.context.len() + entry.data.len()) as u64
}

/// Returns the number of writes in an entry. Other kinds of entry count as one.
pub fn entry_writes(entry: &Entry) -> u64 {
    Payload::count_in(&entry.context) as u64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raftkv_cluster::BOOTSTRAP;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![7; 100].into(), ..Entry::default() }
    }

    fn memory_log(entries: Vec<Entry>) -> MemoryLog {
        MemoryLog::new(BOOTSTRAP, entries)
    }

    #[test]
    fn append_replaces_a_conflicting_suffix() {
        let mut log = memory_log(vec![entry(2, 1), entry(3, 1), entry(4, 1)]);
        log.append(vec![entry(3, 2)]);
        log.append(Vec::new());
        assert_eq!(log.last_index().unwrap(), 3);
        assert_eq!((log.term(1).unwrap(), log.term(2).unwrap(), log.term(3).unwrap()), (1, 1, 2));
        assert!(log.term(0).is_err() && log.term(4).is_err());
        assert_eq!(log.appended_bytes(), entry_bytes(&entry(3, 2)) as u64);
    }

    #[test]
    fn shrink_drops_batches_and_keeps_their_terms() {
        let mut log = memory_log((2..12).map(|index| entry(index, index / 2)).collect());
        let one = log.memory_bytes() / 10;
        log.shrink(11, 7 * one);
        assert_eq!((log.start(), log.memory_bytes()), (LogPosition { term: 2, index: 5 }, 6 * one));
        assert_eq!([1, 2, 3, 4, 5, 6].map(|index| log.term(index).unwrap()), [1, 1, 1, 2, 2, 3]);
        log.shrink(6, 0);
        assert_eq!((log.start().index, log.memory_bytes()), (6, 5 * one), "none above the index");
        log.shrink(3, 0);
        log.append(vec![entry(9, 9)]);
        assert_eq!((log.start().index, log.memory_bytes()), (6, 3 * one));
        log.disk.compact(4);
        assert_eq!((log.term(5).unwrap(), log.term(4).is_err(), log.first_index().unwrap()), (2, true, 6));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// The log behaves like a list of entries, however slowly the memory of dropped ones is
        /// freed.
        #[test]
        fn memory_log_behaves_like_a_list(steps in prop::collection::vec((0..6u8, any::<u16>()), 1..40)) {
            let one = entry_memory_bytes(&entry(2, 1));
            let mut log = memory_log(Vec::new());
            let mut start = BOOTSTRAP;
            let mut list = VecDeque::new();
            let mut appended = 0;
            for (step, number) in steps {
                let number = u64::from(number);
                let index = start.index + 1 + number % (list.len() as u64 + 1);
                match step {
                    0 | 1 => {
                        let count = if step == 0 { 3000 } else { 1 + number % 4 };
                        let new: Vec<Entry> = (index..index + count).map(|index| entry(index, number)).collect();
                        appended += new.iter().map(|entry| entry_bytes(entry) as u64).sum::<u64>();
                        list.truncate((index - start.index - 1) as usize);
                        list.extend(new.clone());
                        log.append(new);
                    }
                    2 => {
                        let kept = list.len() / (1 + number as usize % 3);
                        log.shrink(index, kept as u64 * one);
                        log.disk.compact(u64::MAX);
                        while let Some(oldest) = list.pop_front_if(|oldest| oldest.index <= log.start().index) {
                            start = LogPosition { term: oldest.term, index: oldest.index };
                        }
                        let left = list.iter().filter(|entry| entry.index <= index).count();
                        prop_assert!(start.index <= index && left <= kept, "{left} entries are left up to {index}");
                    }
                    3 if number < 9000 => {
                        start = LogPosition { term: number, index };
                        list.clear();
                        log.restore(&SnapshotMetadata { index, term: number, ..SnapshotMetadata::default() });
                    }
                    _ => log.free_dropped(),
                }
                let last = start.index + list.len() as u64;
                prop_assert_eq!(
                    (log.start(), log.first_index(), log.last_index()),
                    (start, Ok(start.index + 1), Ok(last))
                );
                prop_assert_eq!((log.memory_bytes(), log.appended_bytes()), (list.len() as u64 * one, appended));
                let all = log.entries(start.index + 1, last + 1, None, GetEntriesContext::empty(false)).unwrap();
                prop_assert!(all.iter().eq(&list), "other entries");
                let term = list.get((index - start.index).wrapping_sub(1) as usize).map(|entry: &Entry| entry.term);
                prop_assert_eq!(log.term(index).ok(), if index == start.index { Some(start.term) } else { term });
            }
            while log.dropped > 0 {
                log.free_dropped();
            }
            prop_assert_eq!(log.entries.len(), list.len());
        }
    }

    /// Freeing 64 MiB of log in one go would stall the node.
    #[test]
    fn dropped_entries_are_freed_in_steps() {
        let mut log = memory_log((2..10_002).map(|index| entry(index, 1)).collect());
        log.shrink(10_001, 0);
        log.free_dropped();
        assert!(log.dropped > 0 && log.entries.len() < 10_000);
    }

    #[test]
    fn size_limit_still_returns_one_entry() {
        let log = memory_log(vec![entry(2, 1), entry(3, 1), entry(4, 1)]);
        let take = |max| log.entries(2, 5, max, GetEntriesContext::empty(false)).unwrap().len();
        assert_eq!((take(0), take(250), take(u64::MAX)), (1, 2, 3));
        assert!(log.entries(1, 2, None, GetEntriesContext::empty(false)).is_err());
    }

    #[test]
    fn log_hash_depends_only_on_the_final_entries() {
        let mut log = memory_log(vec![entry(2, 1), entry(3, 1), entry(4, 1)]);
        log.set_hash(3, extend_hash(50, &entry(3, 1)));
        log.shrink(2, 0);
        log.append(vec![entry(3, 2)]);
        assert_eq!(
            [1, 2, 3, 4].map(|index| log.hash(index)),
            [None, Some(50), Some(extend_hash(50, &entry(3, 2))), None]
        );
    }
}
