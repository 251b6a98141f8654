//! Tracks the entries that were dropped from memory, but that a leader can still read from its WAL.
//!
//! Entries are dropped from memory in *batches*, whose entries all have the same term. Raft and
//! flow control cannot wait for the disk, so each batch keeps its term, its size and the log hashes
//! at both ends in memory. A *log hash* covers all entries up to an index. The entries themselves
//! are *fetched* in the background. One fetch covers one batch, or several small batches.
//!
//! For example, a follower needs entry 120, of the batch from 101 to 150. Raft is told that the
//! entries are temporarily unavailable, and sends nothing. The node fetches the batch, raft's next
//! attempt succeeds, and the batch is evicted once entry 150 is sent.

use std::collections::VecDeque;

use raft::StorageError;
use raft::eraftpb::Entry;
use raftkv_cluster::LogPosition;

use super::log_hash::extend_hash;

/// The size at which a batch ends. A fetch also merges small batches up to this size.
pub const BATCH_BYTES_MAX: u64 = 2 << 20;

/// The batches between the start of the log and the entries in memory.
#[derive(Debug, Default)]
pub struct DiskLog {
    /// The position just before the first batch.
    start: LogPosition,
    batches: VecDeque<Batch>,
    /// The results of fetches, at most one for each follower. `None` marks a failed fetch.
    fetched: Vec<(Batch, Option<Fetched>)>,
}

/// Contiguous entries of one term. They are committed and durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batch {
    pub first: u64,
    pub last: LogPosition,
    /// The log hashes before the first entry, and through the last one.
    previous_hash: u64,
    hash: u64,
    /// The cumulative size of the batches before this one, and including this one.
    start_bytes: u64,
    end_bytes: u64,
}

impl Batch {
    fn contains(&self, index: u64) -> bool {
        (self.first..=self.last.index).contains(&index)
    }
}

/// The entries of a batch, and the log hash through each.
#[derive(Debug)]
pub struct Fetched {
    entries: Vec<Entry>,
    hashes: Vec<u64>,
}

impl Fetched {
    /// Verifies the fetched `entries`. Returns `None` unless their log hash matches the hash that
    /// was recorded when `batch` was dropped from memory.
    pub fn new(batch: Batch, entries: Vec<Entry>) -> Option<Self> {
        let mut hashes = Vec::with_capacity(entries.len());
        let mut hash = batch.previous_hash;
        for entry in &entries {
            hash = extend_hash(hash, entry);
            hashes.push(hash);
        }
        (hash == batch.hash).then_some(Fetched { entries, hashes })
    }
}

impl DiskLog {
    /// Creates a log without batches, which begins after `start`.
    pub fn new(start: LogPosition) -> Self {
        DiskLog { start, ..DiskLog::default() }
    }

    /// Returns the position just before the first entry.
    pub fn start(&self) -> LogPosition {
        self.start
    }

    /// Appends a batch that ends at `last` and occupies `bytes` in the WAL.
    pub fn push(&mut self, last: LogPosition, bytes: u64, previous_hash: u64, hash: u64) {
        let first = self.batches.back().map_or(self.start.index, |batch| batch.last.index) + 1;
        let start_bytes = self.end_bytes();
        self.batches.push_back(Batch { first, last, previous_hash, hash, start_bytes, end_bytes: start_bytes + bytes });
    }

    /// Drops all batches that contain an entry at or below `index`.
    pub fn compact(&mut self, index: u64) {
        self.trim(self.batch(index).map_or(index, |batch| batch.last.index), 0);
    }

    /// Drops the oldest batches until the remaining batches fit in `bytes_max`. Never drops an
    /// entry after `index`.
    pub fn trim(&mut self, index: u64, bytes_max: u64) {
        let end_bytes = self.end_bytes();
        let is_dropped = |batch: &mut Batch| batch.last.index <= index && end_bytes - batch.start_bytes > bytes_max;
        while let Some(batch) = self.batches.pop_front_if(is_dropped) {
            self.start = batch.last;
        }
    }

    /// Adds `offset` to all log hashes. At startup, the true hashes are known only once the
    /// snapshot is loaded. A log hash is a sum, so one offset corrects them all.
    ///
    /// Call this only while no fetched batch is cached, because the hashes of fetched entries are
    /// not shifted.
    pub fn shift_hashes(&mut self, offset: u64) {
        for batch in &mut self.batches {
            batch.previous_hash = batch.previous_hash.wrapping_add(offset);
            batch.hash = batch.hash.wrapping_add(offset);
        }
    }

    /// Returns the batch that has the entry at `index`.
    pub fn batch(&self, index: u64) -> Option<Batch> {
        // Most calls are for an entry in memory.
        if index <= self.start.index || index > self.batches.back()?.last.index {
            return None;
        }
        Some(self.batches[self.batches.partition_point(|batch| batch.last.index < index)])
    }

    /// Returns the batch to fetch for the entry at `index`. Each read has a fixed cost, so the
    /// result also covers the following batches of the same term, up to `BATCH_BYTES_MAX`.
    pub fn batch_to_fetch(&self, index: u64) -> Option<Batch> {
        let mut joined = self.batch(index)?;
        while let Some(next) = self.batch(joined.last.index + 1)
            && next.last.term == joined.last.term
            && next.end_bytes - joined.start_bytes <= BATCH_BYTES_MAX
        {
            joined = Batch { last: next.last, hash: next.hash, end_bytes: next.end_bytes, ..joined };
        }
        Some(joined)
    }

    /// Whether all entries of `batch` are still part of the log.
    pub fn has(&self, batch: Batch) -> bool {
        batch.first > self.start.index && self.batch(batch.last.index).is_some_and(|last| last.hash == batch.hash)
    }

    /// Returns the term of the entry at `index`, which may also be the index of `start`.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index == self.start.index { Some(self.start.term) } else { Some(self.batch(index)?.last.term) }
    }

    /// Returns the log hash through `index`, if the next entry is fetched or begins a batch.
    pub fn hash(&self, index: u64) -> Option<u64> {
        let batch = self.batch(index + 1)?;
        if index < batch.first {
            return Some(batch.previous_hash);
        }
        let (batch, fetched) = self.find_fetched(index)?;
        Some(fetched.as_ref()?.hashes[(index - batch.first) as usize])
    }

    /// Returns the entries from `index` to the end of the fetched batch that contains it.
    ///
    /// After a failed fetch, the entries are reported as compacted, so raft sends a snapshot
    /// instead.
    pub fn entries(&self, index: u64) -> Result<&[Entry], StorageError> {
        self.batch(index).ok_or(StorageError::Compacted)?;
        match self.find_fetched(index) {
            Some((batch, Some(fetched))) => Ok(&fetched.entries[(index - batch.first) as usize..]),
            Some((_, None)) => Err(StorageError::Compacted),
            None => Err(StorageError::LogTemporarilyUnavailable),
        }
    }

    /// Estimates the size of the entries after `index`, assuming that all entries of a batch have
    /// the same size.
    pub fn bytes_after(&self, index: u64) -> u64 {
        let Some(batch) = self.batch(index.max(self.start.index) + 1) else { return 0 };
        let count = batch.last.index + 1 - batch.first;
        let remaining = (batch.last.index - index).min(count);
        (batch.end_bytes - batch.start_bytes) * remaining / count + self.end_bytes() - batch.end_bytes
    }

    /// Whether a fetch of the entry at `index` has finished, successfully or not.
    pub fn is_fetched(&self, index: u64) -> bool {
        self.find_fetched(index).is_some()
    }

    /// Stores the result of a fetch.
    pub fn insert(&mut self, batch: Batch, fetched: Option<Fetched>) {
        self.fetched.push((batch, fetched));
    }

    /// Evicts all fetched batches except those that contain one of `indexes`.
    pub fn retain(&mut self, indexes: &[u64]) {
        self.fetched.retain(|(batch, _)| indexes.iter().any(|index| batch.contains(*index)));
    }

    /// Returns the result of a fetch of the entry at `index`, preferably a successful one.
    fn find_fetched(&self, index: u64) -> Option<&(Batch, Option<Fetched>)> {
        self.fetched.iter().filter(|(batch, _)| batch.contains(index)).max_by_key(|(_, fetched)| fetched.is_some())
    }

    fn end_bytes(&self) -> u64 {
        self.batches.back().map_or(0, |last| last.end_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn entries(first: u64, last: u64) -> Vec<Entry> {
        (first..=last)
            .map(|index| Entry { index, term: if index <= 130 { 1 } else { 2 }, ..Entry::default() })
            .collect()
    }

    fn hash_through(index: u64) -> u64 {
        entries(101, index).iter().fold(0, extend_hash)
    }

    /// Returns the entries from 101 to 140, in batches of 10 entries and 1 MiB. The last batch has
    /// a new term.
    fn disk_log() -> DiskLog {
        let mut log = DiskLog::new(LogPosition { term: 1, index: 100 });
        for batch in entries(101, 140).chunks(10) {
            let Entry { term, index, .. } = batch[9];
            log.push(LogPosition { term, index }, MIB, hash_through(index - 10), hash_through(index));
        }
        log
    }

    fn fetch(log: &mut DiskLog, index: u64) {
        let batch = log.batch_to_fetch(index).unwrap();
        log.insert(batch, Fetched::new(batch, entries(batch.first, batch.last.index)));
    }

    #[test]
    fn fetch_joins_2_mib_of_one_term() {
        let log = disk_log();
        let range = |index| log.batch_to_fetch(index).map(|batch| (batch.first, batch.last.index));
        assert_eq!(
            [100, 105, 115, 125, 135, 141].map(range),
            [None, Some((101, 120)), Some((111, 130)), Some((121, 130)), Some((131, 140)), None]
        );
    }

    #[test]
    fn entries_are_available_while_a_follower_needs_them() {
        let mut log = disk_log();
        assert_eq!(log.entries(115), Err(StorageError::LogTemporarilyUnavailable));
        assert_eq!([110, 111, 114].map(|index| log.hash(index)), [Some(hash_through(110)), None, None]);

        fetch(&mut log, 115);
        log.retain(&[105, 130]);
        assert_eq!(log.entries(115).unwrap(), entries(115, 130));
        for index in 110..=130 {
            assert_eq!(log.hash(index), Some(hash_through(index)), "entry {index}");
        }

        log.retain(&[105, 131]);
        assert_eq!(log.entries(115), Err(StorageError::LogTemporarilyUnavailable));
    }

    /// A hung read may still succeed after the leader has given up on it.
    #[test]
    fn other_entries_in_the_wal_count_as_compacted() {
        let mut log = disk_log();
        let batch = log.batch_to_fetch(135).unwrap();
        let mut other = entries(131, 140);
        other[4].data = vec![7].into();
        log.insert(batch, Fetched::new(batch, other));
        assert_eq!(log.entries(135), Err(StorageError::Compacted));
        fetch(&mut log, 135);
        assert_eq!(log.entries(135).unwrap(), entries(135, 140));
    }

    /// At startup, the hashes are known only once the snapshot is loaded.
    #[test]
    fn fetch_succeeds_after_a_shift_of_the_hashes() {
        let mut log = disk_log();
        let unshifted = log.batch_to_fetch(115).unwrap();
        log.shift_hashes(7);
        fetch(&mut log, 115);
        assert_eq!(log.hash(114), Some(hash_through(114).wrapping_add(7)));
        assert!(!log.has(unshifted));
    }

    #[test]
    fn trim_keeps_what_fits_and_what_a_follower_needs() {
        for (index, bytes_max, start) in [(140, 2 * MIB, 120), (140, 2 * MIB - 1, 130), (119, 0, 110), (120, 0, 120)] {
            let mut log = disk_log();
            log.trim(index, bytes_max);
            assert_eq!(log.start().index, start, "up to entry {index}, {bytes_max} bytes");
        }
    }

    #[test]
    fn fetch_is_obsolete_once_its_first_entry_is_gone() {
        let mut log = DiskLog::new(LogPosition { term: 1, index: 100 });
        for index in [101, 102] {
            log.push(LogPosition { term: 1, index }, 100, hash_through(index - 1), hash_through(index));
        }
        let batch = log.batch_to_fetch(101).unwrap();
        assert!(log.has(batch));
        log.compact(101);
        assert!(!log.has(batch));
    }

    /// Flow control limits the bytes in flight with this estimate.
    #[test]
    fn bytes_after_an_entry_count_a_part_of_its_batch() {
        let log = disk_log();
        let halves = |index| log.bytes_after(index) as f64 / (MIB / 2) as f64;
        assert_eq!([50, 100, 105, 110, 125, 140].map(halves), [8.0, 8.0, 7.0, 6.0, 3.0, 0.0]);
    }
}
