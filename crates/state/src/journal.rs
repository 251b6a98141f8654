//! The journal: a queue of the changes that the leader has not yet uploaded to the backup archive.
//! See `docs/design/backups.md`.
//!
//! The journal is part of the replicated state. So a new leader continues where its predecessor
//! stopped, and neither a compaction nor a restart loses a change. Unlike the history, it also has
//! the changes of leases, users and roles. An entry that puts a key with a TTL appends:
//!
//! ```text
//! Time, Revision, Lease, Key
//! ```

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use raftkv_base::rare_paths::Threshold;
use raftkv_cluster::Timestamp;
use serde::{Deserialize, Serialize};

use super::leases::Lease;
use super::map::value::Revisions;
use crate::clocks::{StoreInstant, UnixInstant};
use crate::command::{self, AuthChange, JournalPosition};

/// The open block is sealed at this size. The limit bounds how much a write must copy while a clone
/// of the state shares the open block. Sealed blocks have exactly this size, so they do not
/// fragment the memory.
const BLOCK_BYTES: Threshold = Threshold { normal: 64 << 10, tiny: 64 };

/// One step from a state to the next. Archive files contain these records, so add new variants only
/// at the end.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JournalRecord<'a> {
    /// The following records come from a log entry with this time.
    Time { clock: StoreInstant, log_time: Timestamp },
    /// The following changes of keys have this revision, and this user. An expiry has no user.
    Revision(u64, #[serde(borrow)] Option<&'a str>),
    /// A key has this packed value now, or was deleted.
    Key {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(borrow, with = "serde_bytes")]
        packed: Option<Cow<'a, [u8]>>,
    },
    /// A lease was created, or a single-key lease was renewed.
    Lease { id: u64, lease: Lease, owner: &'a str },
    /// The lease with this ID was revoked or has expired.
    LeaseEnd(u64),
    /// The users or the roles have changed.
    Auth(Box<AuthChange>),
    /// A key has kept its value, and has these revisions now. Since command format 15.
    KeptValue {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        revisions: Revisions,
    },
    /// Like `Lease`, for a single-key lease with an absolute deadline. Since command format 15.
    AbsoluteLease { id: u64, lease: Lease, deadline: UnixInstant },
}

/// A queue of encoded records. A clone is cheap.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Journal {
    mode: Mode,
    start: JournalPosition,
    end: JournalPosition,
    /// The log index and the Unix time of the last entry at which the leader set the time back, or
    /// zeros. The next journal position includes these values. They are tracked even while the
    /// journal is stopped.
    pub(super) step_back: (u64, u64),
    /// The full blocks of records, oldest first.
    #[serde(skip)]
    pub(super) sealed: Arc<VecDeque<Bytes>>,
    /// The block to which records are appended.
    #[serde(skip)]
    pub(super) open: Arc<Vec<u8>>,
}

/// Whether a journal accepts new records. A snapshot stores the mode as the size limit, or as 0 for
/// a stopped journal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
enum Mode {
    #[default]
    Stopped,
    /// A command that would exceed the limit stops the journal.
    Recording { bytes_max: u64 },
}

impl From<u64> for Mode {
    fn from(bytes_max: u64) -> Self {
        if bytes_max == 0 { Mode::Stopped } else { Mode::Recording { bytes_max } }
    }
}

impl From<Mode> for u64 {
    fn from(mode: Mode) -> Self {
        if let Mode::Recording { bytes_max } = mode { bytes_max } else { 0 }
    }
}

/// A journal as of one state.
#[derive(Debug, Clone, PartialEq)]
pub struct JournalCopy {
    /// The records.
    pub journal: Journal,
    /// The number of keys in the state after those records. It is unknown if the journal has
    /// stopped.
    pub keys: Option<u64>,
}

/// Where a journal starts and ends, without its records.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the methods of `Journal` describe the fields")]
pub struct JournalExtent {
    pub is_recording: bool,
    pub start: JournalPosition,
    pub end: JournalPosition,
    pub size_bytes: u64,
}

impl Journal {
    /// Describes the journal.
    pub fn extent(&self) -> JournalExtent {
        JournalExtent {
            is_recording: self.is_recording(),
            start: self.start,
            end: self.end,
            size_bytes: self.size_bytes(),
        }
    }

    /// Returns whether new changes are appended. If not, the store may be ahead of
    /// [`Journal::end`].
    pub fn is_recording(&self) -> bool {
        self.mode != Mode::Stopped
    }

    /// Returns the position before the first record. The archive ends there.
    pub fn start(&self) -> JournalPosition {
        self.start
    }

    /// Returns the position after the last record.
    pub fn end(&self) -> JournalPosition {
        self.end
    }

    /// Returns the size of the records.
    pub fn size_bytes(&self) -> u64 {
        self.end.offset - self.start.offset
    }

    /// Returns the records in blocks. Joined, they are the input of
    /// [`State::replay`](super::State::replay).
    pub fn blocks(&self) -> impl Iterator<Item = Bytes> + use<> {
        VecDeque::clone(&self.sealed).into_iter().chain([Bytes::copy_from_slice(&self.open)])
    }

    /// Returns the last revision in `records` that was written at or before a time. The search ends
    /// at an invalid record, which a replay reports.
    pub fn revision_at(mut records: &[u8], unix_millis: u64) -> Option<u64> {
        let mut found = None;
        let mut is_later = true;
        while let Some(record) = command::take_compact(&mut records) {
            match record {
                JournalRecord::Time { log_time, .. } => is_later = log_time.unix_millis > unix_millis,
                JournalRecord::Revision(revision, _) if !is_later => found = Some(revision),
                JournalRecord::Revision(..)
                | JournalRecord::Key { .. }
                | JournalRecord::KeptValue { .. }
                | JournalRecord::AbsoluteLease { .. }
                | JournalRecord::Lease { .. }
                | JournalRecord::LeaseEnd(_)
                | JournalRecord::Auth(_) => {}
            }
        }
        found
    }

    /// Visits each changed key in `records` with its revision. Returns `None` at an invalid record.
    pub fn visit_keys(mut records: &[u8], mut visit: impl FnMut(&[u8], u64)) -> Option<()> {
        let mut revision = 0;
        while !records.is_empty() {
            match command::take_compact(&mut records)? {
                JournalRecord::Revision(next, _) => revision = next,
                JournalRecord::Key { key, .. } | JournalRecord::KeptValue { key, .. } => visit(key, revision),
                JournalRecord::Time { .. }
                | JournalRecord::AbsoluteLease { .. }
                | JournalRecord::Lease { .. }
                | JournalRecord::LeaseEnd(_)
                | JournalRecord::Auth(_) => {}
            }
        }
        Some(())
    }

    /// Returns an empty journal that is stopped at `position`.
    pub(super) fn at(position: JournalPosition) -> Self {
        Journal { start: position, end: position, step_back: position.step_back, ..Journal::default() }
    }

    /// Discards all records, and continues from the state at `position` with a new limit.
    pub(super) fn reset(&mut self, position: JournalPosition, bytes_max: u64) {
        *self = Journal::at(JournalPosition { offset: self.end.offset, ..position });
        self.mode = Mode::from(bytes_max);
    }

    /// Appends the records of one command, which lead to the state at `position`. If they do not
    /// all fit, it appends none of them, and stops the journal.
    pub(super) fn append<'a>(&mut self, records: impl Iterator<Item = JournalRecord<'a>>, position: JournalPosition) {
        let Mode::Recording { bytes_max } = self.mode else { return };
        let room_bytes = bytes_max - self.size_bytes();
        let mut tail = Tail::new(Arc::make_mut(&mut self.open));
        for record in records {
            tail.encode(&record);
            if tail.added_bytes > room_bytes {
                tail.roll_back();
                self.mode = Mode::Stopped;
                return;
            }
            tail.split_off_full_blocks();
        }
        self.end = JournalPosition { offset: self.end.offset + tail.added_bytes, ..position };
        if !tail.full_blocks.is_empty() {
            Arc::make_mut(&mut self.sealed).extend(tail.full_blocks);
        }
    }

    /// Discards the records before `position`, which was the end of this journal earlier. Does
    /// nothing if the position is outside the journal, for example because it was released before.
    pub(super) fn release(&mut self, position: JournalPosition) {
        if position.offset <= self.start.offset || position.offset > self.end.offset {
            return;
        }
        let mut bytes = (position.offset - self.start.offset) as usize;
        let sealed = Arc::make_mut(&mut self.sealed);
        while let Some(block) = sealed.pop_front_if(|block| block.len() <= bytes) {
            bytes -= block.len();
        }
        match sealed.front_mut() {
            Some(block) => block.advance(bytes),
            None => {
                Arc::make_mut(&mut self.open).drain(..bytes);
            }
        }
        self.start = position;
    }

    /// Checks a journal from a snapshot. `block_bytes` is the total size of its blocks, which must
    /// equal the distance between the journal's start and end.
    pub(super) fn is_valid(&self, block_bytes: usize) -> bool {
        let bytes = block_bytes as u64;
        self.end.offset.checked_sub(self.start.offset) == Some(bytes)
            && !matches!(self.mode, Mode::Recording { bytes_max } if bytes > bytes_max)
    }
}

/// The end of a journal while a command appends to it. The size of the records is known only once
/// they are encoded, so the append may have to be rolled back. Full blocks therefore wait here
/// until all records are known to fit.
struct Tail<'j> {
    open: &'j mut Vec<u8>,
    /// The length of the open block before the command.
    earlier_bytes: usize,
    added_bytes: u64,
    full_blocks: Vec<Bytes>,
}

impl<'j> Tail<'j> {
    fn new(open: &'j mut Vec<u8>) -> Self {
        Tail { earlier_bytes: open.len(), open, added_bytes: 0, full_blocks: Vec::new() }
    }

    fn encode(&mut self, record: &JournalRecord<'_>) {
        let start = self.open.len();
        command::append_compact(self.open, record);
        self.added_bytes += (self.open.len() - start) as u64;
    }

    fn split_off_full_blocks(&mut self) {
        // The open block may already be larger than `BLOCK_BYTES`, if it was restored from a
        // snapshot.
        let block_bytes = BLOCK_BYTES.get().max(self.earlier_bytes);
        if self.open.len() >= block_bytes {
            self.full_blocks.extend(self.open.chunks_exact(block_bytes).map(Bytes::copy_from_slice));
            self.open.drain(..self.open.len() - self.open.len() % block_bytes);
        }
    }

    /// Restores the open block as it was before the command.
    fn roll_back(self) {
        let first_block = self.full_blocks.first().map_or(&self.open[..], |block| block);
        *self.open = first_block[..self.earlier_bytes].to_vec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUE: &[u8] = &[7; BLOCK_BYTES.normal / 3];

    fn recording(bytes_max: u64) -> Journal {
        Journal { mode: Mode::Recording { bytes_max }, ..Journal::default() }
    }

    fn append(journal: &mut Journal, key: u8) -> JournalPosition {
        let record = JournalRecord::Key { key: &[key], packed: Some(VALUE.into()) };
        journal.append([record].into_iter(), JournalPosition::default());
        journal.end()
    }

    fn content(journal: &Journal) -> Vec<u8> {
        Vec::from_iter(journal.blocks()).concat()
    }

    fn is_valid(journal: &Journal) -> bool {
        journal.is_valid(content(journal).len())
    }

    /// A release may be repeated, or arrive after a later one.
    /// Archive files contain these bytes, so they must never change.
    #[test]
    fn records_of_format_15_keep_their_bytes() {
        let encode = |record: JournalRecord<'_>| {
            let mut bytes = Vec::new();
            command::append_compact(&mut bytes, &record);
            bytes
        };
        let revisions = Revisions { create: 2, modify: 5, version: 3, lease: 9 };
        assert_eq!(encode(JournalRecord::KeptValue { key: b"k", revisions }), [6, 1, b'k', 2, 5, 3, 9]);

        let deadline = UnixInstant(100);
        let lease = Lease { term: 4, ..Lease::of_key(20, StoreInstant(10)).until(deadline) };
        assert_eq!(encode(JournalRecord::AbsoluteLease { id: 9, lease, deadline }), [7, 9, 20, 1, 30, 4, 0, 100]);
    }

    #[test]
    fn releases_in_any_order_keep_the_later_records() {
        let mut whole = recording(u64::MAX);
        let ends = Vec::from_iter((0..8).map(|key| append(&mut whole, key)));
        assert_eq!(whole.sealed.len(), 2);
        for first in &ends {
            for second in &ends {
                let mut journal = whole.clone();
                journal.release(*first);
                journal.release(*second);
                journal.release(JournalPosition { offset: whole.end.offset + 1, ..*first });
                let start = first.offset.max(second.offset) as usize;
                assert!(is_valid(&journal) && content(&journal) == content(&whole)[start..], "{first:?} {second:?}");
            }
        }
        assert!(!is_valid(&Journal { start: ends[0], ..whole.clone() }));
        assert!(!is_valid(&Journal { mode: Mode::Recording { bytes_max: 1 }, ..whole }));
    }

    #[test]
    fn large_command_fills_equal_blocks_or_none() {
        let mut journal = recording(4 * BLOCK_BYTES.normal as u64);
        let records = || (0..10).map(|_| JournalRecord::Key { key: b"k", packed: Some(VALUE.into()) });
        journal.append(records(), JournalPosition::default());
        assert_eq!(Vec::from_iter(journal.sealed.iter().map(Bytes::len)), [BLOCK_BYTES.normal; 3]);

        let before = content(&journal);
        journal.mode = Mode::Recording { bytes_max: 5 * BLOCK_BYTES.normal as u64 };
        journal.append(records(), JournalPosition::default());
        assert!(!journal.is_recording() && is_valid(&journal) && content(&journal) == before);
    }

    #[test]
    fn time_includes_the_changes_of_its_millisecond() {
        let mut records = Vec::new();
        for (revision, unix_millis) in [(2, 10), (3, 20)] {
            let log_time = Timestamp { unix_millis, ..Timestamp::default() };
            command::append_compact(&mut records, &JournalRecord::Time { clock: StoreInstant(0), log_time });
            command::append_compact(&mut records, &JournalRecord::Revision(revision, None));
        }
        let revisions = [9, 10, 19, 20].map(|millis| Journal::revision_at(&records, millis));
        assert_eq!(revisions, [None, Some(2), Some(2), Some(3)]);
    }

    #[test]
    fn journal_fills_to_its_limit_and_then_stops() {
        let record_bytes = append(&mut recording(u64::MAX), 0).offset;
        let mut journal = recording(2 * record_bytes);
        for (records, is_recording) in [(1, true), (2, true), (2, false)] {
            append(&mut journal, 0);
            assert_eq!((journal.size_bytes(), journal.is_recording()), (records * record_bytes, is_recording));
            assert!(is_valid(&journal));
        }
    }
}
