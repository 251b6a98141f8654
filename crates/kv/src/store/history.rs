//! The most recent changes in revision order, for watches and historical reads.
//!
//! Each change holds the key and its old and new versions. Changes are packed into chunks, so
//! recording one allocates nothing. Large values are shared. For example, `put a 1` at revision 2
//! and `put a 2` at revision 3 make this chunk:
//!
//! ```text
//! revision 2: key a, before: absent, after: 1
//! revision 3: key a, before: 1,      after: 2
//! ```
//!
//! To read `a` at revision 2, a reader starts from its newest version, written at revision 3, and
//! finds the previous version in that revision's change.
//!
//! All members must drop the same chunks. So their boundaries depend on the changes alone, and a
//! snapshot contains them.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use integer_encoding::VarIntWriter;

use super::value::{KeyValue, Revisions, SMALL_BYTES_MAX, Value, take_number, try_unpack, unpack};

/// A chunk ends with the revision that brings it to this size.
const CHUNK_BYTES: usize = 64 << 10;
/// Beyond this size of a chunk, small values are shared, too.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// A chunk with more changes takes long to free, so that must not happen under the store's lock.
pub(crate) const DROPPED_CHANGES_MAX: usize = 10_000;

/// Memory for a [`Start`], and for a shared value besides its bytes. These count toward the size of
/// the history, so they must not depend on the platform.
const START_BYTES: usize = 12;
const SHARED_BYTES: usize = 32;

#[derive(Debug, Clone, Default)]
pub struct History {
    chunks: VecDeque<Arc<Chunk>>,
    bytes: u64,
    /// Not replicated.
    recorded_bytes: u64,
}

impl PartialEq for History {
    fn eq(&self, other: &Self) -> bool {
        (self.bytes, &self.chunks) == (other.bytes, &other.chunks)
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Chunk {
    /// The first revision.
    pub(crate) first: u64,
    /// One for each change, in the order of the operations.
    pub(super) starts: Vec<Start>,
    pub(super) bytes: Vec<u8>,
    /// Values that are too large to be copied.
    pub(super) large: Vec<Value>,
    large_bytes: usize,
    has_deletions: bool,
}

/// Where a change begins.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Start {
    /// The revision minus the first one of the chunk.
    pub revision: u32,
    pub offset: u32,
    /// For the nth change of a revision: the distance to the nth one in the order of keys. If one
    /// transaction puts `b`, then `c`, then `a`, the distances are 2, -1 and -1.
    pub sorted: i32,
}

/// A change of one key.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    /// The revision of the change.
    pub revision: u64,
    /// The key that has changed.
    pub key: &'a [u8],
    /// The key before the change.
    pub before: Version<'a>,
    /// The key after the change.
    pub after: Version<'a>,
}

/// The state of a key before or after a change.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Version<'a> {
    /// The key did not exist. Holds the revision of its last deletion if the history may know it,
    /// otherwise 0.
    Absent { deleted: u64 },
    /// A packed value that the history has copied.
    Small(&'a [u8]),
    /// A large value that the history shares with the tree.
    Shared(&'a Value),
}

/// The state of a key that a change replaces.
#[derive(Debug, Clone, Copy)]
pub enum Before<'a> {
    Value(&'a Value),
    /// The key does not exist. Holds the revision of its last deletion, or 0.
    DeletedAt(u64),
}

/// Tags in front of a version. Higher numbers are the length of a small version, plus this number.
const ABSENT: u64 = 0;
const LARGE: u64 = 1;
const SMALL: u64 = 2;

impl<'a> Version<'a> {
    /// Returns the value for a reader, or `None` if the key did not exist.
    pub fn read(&self) -> Option<KeyValue> {
        match self {
            Version::Absent { .. } => None,
            Version::Small(packed) => {
                let (revisions, value) = unpack(packed);
                Some(KeyValue { value: value.to_vec().into(), revisions })
            }
            Version::Shared(value) => Some(value.read()),
        }
    }

    /// Returns the revisions and the value, or `None` if the key did not exist.
    pub fn parts(&self) -> Option<(Revisions, &'a [u8])> {
        match self {
            Version::Absent { .. } => None,
            Version::Small(packed) => Some(unpack(packed)),
            Version::Shared(value) => Some(value.parts()),
        }
    }

    /// Returns whether the key existed.
    pub fn exists(&self) -> bool {
        !matches!(self, Version::Absent { .. })
    }
}

impl History {
    /// Returns the size of all changes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Starts a chunk. A change at `revision` must follow.
    pub fn start_chunk(&mut self, revision: u64) {
        // The chunk will probably get as many small changes as the previous one.
        let capacity = self.chunks.back().map_or(0, |last| last.bytes.len().min(CHUNK_BYTES) / 64 * 65);
        self.chunks.push_back(Arc::new(Chunk {
            first: revision,
            bytes: Vec::with_capacity(capacity),
            ..Chunk::default()
        }));
    }

    /// Starts a change. [`History::end`] must follow.
    pub fn begin(&mut self, revision: u64, key: &[u8], before: Before<'_>) {
        let is_full = self
            .chunks
            .back()
            .is_none_or(|chunk| chunk.bytes.len() + chunk.large_bytes >= CHUNK_BYTES && chunk.last() < revision);
        if is_full {
            self.start_chunk(revision);
        }
        let chunk = self.last_chunk();
        let size_before = chunk.size_bytes();
        chunk.put_start(revision, key);
        match before {
            Before::Value(value) => chunk.put_value(value),
            Before::DeletedAt(deleted) => chunk.put_absent(deleted),
        }
        let grown = chunk.size_bytes() - size_before;
        self.grow(grown);
    }

    /// Ends the change that was started last. `after` is the new version, or `None` if the key was
    /// deleted.
    pub fn end(&mut self, after: Option<&Value>) {
        let chunk = self.last_chunk();
        let size_before = chunk.size_bytes();
        chunk.has_deletions |= after.is_none();
        match after {
            Some(value) => chunk.put_value(value),
            None => chunk.put_absent(0),
        }
        let grown = chunk.size_bytes() - size_before;
        self.grow(grown);
    }

    fn grow(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.recorded_bytes += bytes;
    }

    /// Returns the size of the changes that this process has recorded, including dropped ones.
    pub fn recorded_bytes(&self) -> u64 {
        self.recorded_bytes
    }

    /// Records the key order of the last changes, which share a revision. `order` holds each
    /// change's rank in key order.
    pub fn sort(&mut self, order: &[usize]) {
        let starts = &mut self.last_chunk().starts;
        let first = starts.len() - order.len();
        for (position, nth) in order.iter().enumerate() {
            starts[first + nth].sorted = position as i32 - *nth as i32;
        }
    }

    fn last_chunk(&mut self) -> &mut Chunk {
        Arc::make_mut(self.chunks.back_mut().expect("a change has begun"))
    }

    /// Returns the changes from this revision on, without the first `skip` of them. These must be
    /// changes of that revision.
    pub fn since(&self, revision: u64, skip: usize) -> impl Iterator<Item = Change<'_>> {
        let first = self.chunks.partition_point(|chunk| chunk.last() < revision);
        let mut skip = Some(skip);
        self.chunks.range(first..).flat_map(move |chunk| chunk.since(revision, skip.take().unwrap_or(0)))
    }

    /// Returns the change of `key` at this revision.
    pub fn find(&self, revision: u64, key: &[u8]) -> Option<Change<'_>> {
        #[cfg(test)]
        super::cost::tests::count_step();
        let position = self.chunks.partition_point(|chunk| chunk.last() < revision);
        self.chunks.get(position)?.find(revision, key)
    }

    /// Removes the oldest chunk if `may_drop` allows it. The newest one stays.
    pub fn drop_oldest(&mut self, may_drop: impl FnOnce(&Chunk) -> bool) -> Option<Arc<Chunk>> {
        if self.chunks.len() < 2 || !may_drop(&self.chunks[0]) {
            return None;
        }
        let chunk = self.chunks.pop_front()?;
        self.bytes -= chunk.size_bytes();
        Some(chunk)
    }

    /// Forgets the changes before this revision, and the versions that were replaced at the
    /// revision itself. These may be much larger than all later changes. Returns the chunk that
    /// held them.
    ///
    /// Earlier chunks must have been dropped.
    pub fn trim(&mut self, revision: u64) -> Option<Arc<Chunk>> {
        let oldest = self.chunks.front_mut().filter(|chunk| chunk.first <= revision)?;
        let mut trimmed = Chunk { first: revision, ..Chunk::default() };
        for (change, start) in oldest.since(revision, 0).zip(&oldest.starts[oldest.position(revision)..]) {
            trimmed.put_start(change.revision, change.key);
            trimmed.starts.last_mut().expect("a change has begun").sorted = start.sorted;
            let is_oldest = change.revision == revision;
            trimmed.put_version(if is_oldest { Version::Absent { deleted: 0 } } else { change.before });
            trimmed.put_version(change.after);
            trimmed.has_deletions |= !change.after.exists();
        }
        let trimmed_bytes = trimmed.size_bytes();
        let whole = std::mem::replace(oldest, Arc::new(trimmed));
        self.bytes = self.bytes + trimmed_bytes - whole.size_bytes();
        Some(whole)
    }

    /// Returns the oldest revision in the history.
    pub fn first(&self) -> Option<u64> {
        self.chunks.front().map(|chunk| chunk.first)
    }

    pub(super) fn chunks(&self) -> impl ExactSizeIterator<Item = &Chunk> {
        self.chunks.iter().map(|chunk| &**chunk)
    }

    /// Adds a chunk that was read from a snapshot. Returns false if it is invalid.
    pub(super) fn push(&mut self, mut chunk: Chunk, revision: u64) -> bool {
        let after = self.chunks.back().map_or(0, |last| last.last());
        let is_valid = chunk.is_valid() && chunk.first > after && chunk.last() <= revision;
        if is_valid {
            chunk.large_bytes = chunk.large.iter().map(|value| value.packed().len()).sum();
            let has_deletions = chunk.since(0, 0).any(|change| !change.after.exists());
            chunk.has_deletions = has_deletions;
            self.bytes += chunk.size_bytes();
            self.chunks.push_back(Arc::new(chunk));
        }
        is_valid
    }
}

impl Chunk {
    /// Returns the last revision.
    pub fn last(&self) -> u64 {
        self.first + self.starts.last().map_or(0, |start| u64::from(start.revision))
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.starts.len()
    }

    /// Returns the changes that delete a key.
    pub(super) fn deletions(&self) -> impl Iterator<Item = Change<'_>> {
        self.since(0, 0).take_while(|_| self.has_deletions).filter(|change| !change.after.exists())
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        (self.bytes.len() + self.large_bytes + self.starts.len() * START_BYTES + self.large.len() * SHARED_BYTES) as u64
    }

    fn put_number(&mut self, number: u64) {
        self.bytes.write_varint(number).expect("writing to a Vec succeeds");
    }

    /// Starts a change. Its two versions must follow.
    fn put_start(&mut self, revision: u64, key: &[u8]) {
        let offset = u32::try_from(self.bytes.len()).expect("a transaction changes less than 4 GiB");
        let revision = u32::try_from(revision - self.first).expect("a chunk is short");
        self.starts.push(Start { revision, offset, sorted: 0 });
        self.put_number(key.len() as u64);
        self.bytes.extend_from_slice(key);
    }

    fn put_absent(&mut self, deleted: u64) {
        self.put_number(ABSENT);
        self.put_number(deleted);
    }

    /// Puts a version of another chunk.
    fn put_version(&mut self, version: Version<'_>) {
        match version {
            Version::Absent { deleted } => self.put_absent(deleted),
            Version::Small(packed) => self.put_small(packed),
            Version::Shared(value) => self.put_shared(value),
        }
    }

    fn put_small(&mut self, packed: &[u8]) {
        self.put_number(SMALL + packed.len() as u64);
        self.bytes.extend_from_slice(packed);
    }

    fn put_shared(&mut self, value: &Value) {
        self.put_number(LARGE);
        self.put_number(self.large.len() as u64);
        self.large.push(value.clone());
        self.large_bytes += value.packed().len();
    }

    fn put_value(&mut self, value: &Value) {
        let packed = value.packed();
        // A change of very many keys shares all values, so that its chunk stays small.
        if packed.len() > SMALL_BYTES_MAX || self.bytes.len() > COPIED_BYTES_MAX {
            self.put_shared(value);
        } else {
            self.put_small(packed);
        }
    }

    /// Returns the changes from this revision on, without the first `skip` of them.
    pub fn since(&self, revision: u64, skip: usize) -> impl Iterator<Item = Change<'_>> {
        (self.position(revision).saturating_add(skip)..self.starts.len())
            .map(|nth| self.change(nth).expect("the chunk is valid").0)
    }

    /// Returns the position of the first change from this revision on.
    fn position(&self, revision: u64) -> usize {
        self.starts.partition_point(|start| self.first + u64::from(start.revision) < revision)
    }

    /// Returns the change of `key` at this revision.
    fn find(&self, revision: u64, key: &[u8]) -> Option<Change<'_>> {
        let (mut from, mut to) = (self.position(revision), self.position(revision + 1));
        while from < to {
            let middle = from.midpoint(to);
            let position = middle.wrapping_add_signed(self.starts[middle].sorted as isize);
            let change = self.change(position).expect("the chunk is valid").0;
            match change.key.cmp(key) {
                Ordering::Less => from = middle + 1,
                Ordering::Greater => to = middle,
                Ordering::Equal => return Some(change),
            }
        }
        None
    }

    /// Returns the `nth` change, and the bytes after it.
    fn change(&self, nth: usize) -> Option<(Change<'_>, &[u8])> {
        let start = self.starts[nth];
        let mut rest = self.bytes.get(start.offset as usize..)?;
        let key = take_bytes(&mut rest)?;
        let (before, after) = (self.take_version(&mut rest)?, self.take_version(&mut rest)?);
        Some((Change { revision: self.first + u64::from(start.revision), key, before, after }, rest))
    }

    fn take_version<'a>(&'a self, bytes: &mut &'a [u8]) -> Option<Version<'a>> {
        match take_number(bytes)? {
            ABSENT => Some(Version::Absent { deleted: take_number(bytes)? }),
            LARGE => self.large.get(usize::try_from(take_number(bytes)?).ok()?).map(Version::Shared),
            len => split(bytes, len - SMALL).map(Version::Small),
        }
    }

    /// Checks a chunk from a snapshot: the changes must fill it, in order.
    fn is_valid(&self) -> bool {
        let is_version = |version: &Version<'_>| match version {
            Version::Small(packed) => try_unpack(packed).is_some(),
            Version::Absent { .. } | Version::Shared(_) => true,
        };
        let is_change = |nth: usize| {
            let sorted = nth.checked_add_signed(self.starts[nth].sorted as isize);
            sorted.is_some_and(|sorted| sorted < self.starts.len())
                && self.change(nth).is_some_and(|(change, rest)| {
                    let next = self.starts.get(nth + 1).map_or(self.bytes.len(), |next| next.offset as usize);
                    rest.len() + next == self.bytes.len() && is_version(&change.before) && is_version(&change.after)
                })
        };
        self.starts.first().is_some_and(|first| (first.revision, first.offset) == (0, 0))
            && self.starts.is_sorted_by_key(|start| start.revision)
            && (0..self.starts.len()).all(is_change)
    }
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(bytes)?;
    split(bytes, len)
}

fn split<'a>(bytes: &mut &'a [u8], len: u64) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(usize::try_from(len).ok()?)?;
    *bytes = rest;
    Some(taken)
}
