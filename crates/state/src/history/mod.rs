//! The most recent changes in revision order, for watches and historical reads.
//!
//! Each change holds the key and its old and new versions. Changes are packed into chunks, so
//! recording one allocates nothing. Large values are shared. For example, `put a 1` at revision 2
//! and `put a 2` at revision 3 make this chunk:
//!
//! ```text
//! revision 2: key a, previous: 0, before: absent, after: 1
//! revision 3: key a, previous: 2, before: 1,      after: 2
//! ```
//!
//! To read `a` at revision 2, a reader starts from the key's newest version, which was written at
//! revision 3. The change at revision 3 has the wanted version as `before`. To go further back, the
//! reader follows `previous`.
//!
//! All members must drop the same chunks. So the chunk boundaries depend on the changes alone, and
//! a snapshot preserves those boundaries.

mod chunk;
mod kept;
mod key_index;
mod origin;

use std::borrow::Cow;
use std::sync::Arc;

use raftkv_base::rare_paths::ReplicatedThreshold;

use self::chunk::Place;
pub use self::chunk::{Author, Chunk, RevisionOrigin};
pub(super) use self::chunk::{COPIED_VALUE_BYTES_MAX, ChangeStart};
use super::cost::WorkLimit;
use super::map::relocation::{Defragment, MOVED_BYTES_MAX};
use super::map::tree::{Count, Seek, Tree};
use super::map::value::{KeyValue, Revisions, Value, unpack};
use super::result::ApplyError;
use crate::command::KeyRange;

/// A chunk ends with the revision that brings it to this size.
const CHUNK_BYTES: ReplicatedThreshold = ReplicatedThreshold { normal: 64 << 10, tiny: 128 };

/// A chunk with more changes takes long to free, so that must not happen under the store's lock.
pub const FREED_INLINE_CHANGES_MAX: ReplicatedThreshold = ReplicatedThreshold { normal: 10_000, tiny: 3 };

#[derive(Debug, Clone, Default, PartialEq)]
pub struct History {
    /// All chunks but the newest, by their last revision in big-endian order.
    older: Tree<Arc<Chunk>>,
    newest: Option<Arc<Chunk>>,
    bytes: u64,
}

/// A change of one key.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    /// The revision of the change.
    pub revision: u64,
    /// The key that has changed.
    pub key: &'a [u8],
    /// The revision of that key's previous change, or 0 if the store does not know of one.
    pub previous: u64,
    /// The key before the change.
    pub before: Version<'a>,
    /// The key after the change.
    pub after: Version<'a>,
}

impl<'a> Change<'a> {
    fn version(&self, side: Side) -> Version<'a> {
        match side {
            Side::Before => self.before,
            Side::After => self.after,
        }
    }
}

/// Selects one of the two versions of a change.
#[derive(Debug, Clone, Copy)]
pub enum Side {
    Before,
    After,
}

/// The state of a key before or after a change.
#[derive(Debug, Clone, Copy)]
pub enum Version<'a> {
    /// The key did not exist.
    Absent,
    /// A small value that the history has copied, *packed* as the key's revisions and then its
    /// bytes.
    Small(&'a [u8]),
    /// A large value that the history shares with the tree of current keys.
    Shared(&'a Value),
    /// A large value that the change has kept. Both versions of that change share its bytes.
    Kept(&'a Value),
}

impl<'a> Version<'a> {
    /// Returns the value for a reader, or `None` if the key did not exist.
    pub fn read(&self) -> Option<KeyValue> {
        match self {
            Version::Absent => None,
            Version::Small(packed) => {
                let (revisions, value) = unpack(packed);
                Some(KeyValue { value: value.to_vec().into(), revisions })
            }
            Version::Shared(value) | Version::Kept(value) => Some(value.read()),
        }
    }

    /// Returns the revisions and the value, or `None` if the key did not exist.
    pub fn parts(&self) -> Option<(Revisions, &'a [u8])> {
        match self {
            Version::Absent => None,
            Version::Small(packed) => Some(unpack(packed)),
            Version::Shared(value) | Version::Kept(value) => Some(value.parts()),
        }
    }

    /// Returns the revisions and the value in their packed form, or `None` if the key did not
    /// exist.
    pub(super) fn packed(&self) -> Option<Cow<'a, [u8]>> {
        match *self {
            Version::Absent => None,
            Version::Small(packed) => Some(packed.into()),
            Version::Shared(value) | Version::Kept(value) => Some(value.packed()),
        }
    }

    /// Returns the length of the packed form, or 0 if the key did not exist.
    pub(super) fn packed_len(&self) -> usize {
        match self {
            Version::Absent => 0,
            Version::Small(packed) => packed.len(),
            Version::Shared(value) | Version::Kept(value) => value.packed_len(),
        }
    }

    /// Returns whether the key existed.
    pub fn exists(&self) -> bool {
        !matches!(self, Version::Absent)
    }
}

impl History {
    /// Returns the size of all changes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the chunks that a read at `revision` needs.
    pub fn bytes_after(&self, revision: u64) -> u64 {
        self.chunks_from(revision + 1).map(Chunk::size_bytes).sum()
    }

    /// Starts a chunk. A change at `revision` must follow.
    pub fn start_chunk(&mut self, revision: u64) {
        // The chunk will probably get as many small changes as the previous one.
        let previous_bytes = self.newest.as_ref().map_or(0, |last| last.bytes.len().min(CHUNK_BYTES.get()));
        // Add 1/64 for the revision that crosses the limit.
        let capacity = previous_bytes / 64 * 65;
        self.append(Chunk { first: revision, bytes: Vec::with_capacity(capacity), ..Chunk::default() });
    }

    /// Makes room for many changes in the newest chunk at once. If the buffers grew step by step,
    /// each reallocation would briefly need memory for two copies.
    pub fn reserve(&mut self, changes: usize, key_bytes: usize) {
        self.last_chunk().reserve(changes, key_bytes);
    }

    fn append(&mut self, chunk: Chunk) {
        if let Some(mut full) = self.newest.replace(Arc::new(chunk)) {
            // A large transaction can leave the buffer half empty. A clone has the exact size.
            let unused_bytes = full.bytes.capacity() - full.bytes.len();
            if unused_bytes > CHUNK_BYTES.get() / 4 && full.bytes.len() <= MOVED_BYTES_MAX {
                full = Arc::new(Chunk::clone(&full));
            }
            self.older.insert(full.last().to_be_bytes()[..].into(), full);
        }
    }

    /// Starts a change of a key whose last change was at `previous`. [`History::end`] must follow.
    pub fn begin(&mut self, revision: u64, key: &[u8], previous: u64, before: Option<&Value>) {
        let chunk = self.chunk_for(revision);
        let size_before = chunk.size_bytes();
        chunk.put_start(revision, key, previous);
        chunk.has_creations |= before.is_none();
        chunk.put_value(before);
        let grown = chunk.size_bytes() - size_before;
        self.bytes += grown;
    }

    /// Returns the chunk for the next change, which is a new one if the newest is full.
    fn chunk_for(&mut self, revision: u64) -> &mut Chunk {
        let is_full = |chunk: &Chunk| chunk.content_bytes() >= CHUNK_BYTES.get();
        if self.newest.as_deref().is_none_or(|chunk| is_full(chunk) && chunk.last() < revision) {
            self.start_chunk(revision);
        }
        self.last_chunk()
    }

    /// Ends the change that was started last. `after` is the new version, or `None` if the key was
    /// deleted.
    pub fn end(&mut self, after: Option<&Value>) {
        let chunk = self.last_chunk();
        let size_before = chunk.size_bytes();
        chunk.has_deletions |= after.is_none();
        chunk.put_value(after);
        let grown = chunk.size_bytes() - size_before;
        self.bytes += grown;
    }

    /// Records the key order of the last changes, which share a revision. `order` holds each
    /// change's rank in key order: `[1, 2, 0]` for changes of `b`, `c` and `a`.
    pub fn set_key_order(&mut self, order: &[usize]) {
        let starts = &mut self.last_chunk().starts;
        let first = starts.len() - order.len();
        for (position, nth) in order.iter().enumerate() {
            starts[first + nth].sorted = position as i32 - *nth as i32;
        }
    }

    fn last_chunk(&mut self) -> &mut Chunk {
        Arc::make_mut(self.newest.as_mut().expect("a change has begun"))
    }

    /// Returns the changes from this revision on. It skips the first `skip` changes, which must all
    /// belong to that revision.
    pub fn since(&self, revision: u64, skip: usize) -> impl Iterator<Item = Change<'_>> {
        let mut skip = Some(skip);
        self.chunks_from(revision).flat_map(move |chunk| chunk.since(revision, skip.take().unwrap_or(0)))
    }

    /// Like [`History::since`], but looks only at the newest chunk, which saves a search.
    pub fn of_newest(&self, revision: u64) -> impl Iterator<Item = Change<'_>> {
        self.newest.iter().flat_map(move |chunk| chunk.since(revision, 0))
    }

    /// Returns the change of `key` at this revision.
    pub fn find(&self, revision: u64, key: &[u8]) -> Option<Change<'_>> {
        self.chunk_from(revision)?.find(revision, key)
    }

    /// Returns the first chunk that reaches this revision, or else the newest.
    pub(super) fn chunk_from(&self, revision: u64) -> Option<&Arc<Chunk>> {
        let older = self.older.first_from(&revision.to_be_bytes()).map(|(_, chunk)| chunk);
        older.or(self.newest.as_ref())
    }

    /// Returns a [shared](Version::Shared) value of the change of `key` at this revision. The
    /// caller may replace it by an equal one. Returns `None` if there is no such value, or if its
    /// chunk has another owner, such as a copy of the state.
    pub fn value_mut(&mut self, revision: u64, key: &[u8], side: Side) -> Option<&mut Value> {
        let chunk = self.chunks_from(revision).next()?;
        let last = chunk.last();
        let index = chunk.large_index(revision, key, side)?;
        let chunk = self.older.get_mut(&last.to_be_bytes()).or(self.newest.as_mut())?;
        Some(&mut Arc::get_mut(chunk)?.large[index])
    }

    /// Returns the tree for defragmentation.
    pub fn tree(&mut self) -> &mut dyn Defragment {
        &mut self.older
    }

    /// Returns how many of these keys were created after a revision, minus how many were deleted.
    pub fn growth_after(&self, keys: &KeyRange<'_>, revision: u64, work_limit: &WorkLimit) -> Result<i64, ApplyError> {
        let mut growth = 0;
        for chunk in self.chunks_from(revision + 1) {
            if chunk.has_creations || chunk.has_deletions {
                chunk.count_search(work_limit)?;
                growth += chunk.growth_after(keys, revision);
            } else {
                work_limit.visit(1)?;
            }
        }
        Ok(growth)
    }

    /// Removes the oldest chunk if `may_drop` allows it. The newest one stays.
    pub fn drop_oldest(&mut self, may_drop: impl FnOnce(&Chunk) -> bool) -> Option<Arc<Chunk>> {
        let (_, oldest) = self.older.nth(0)?;
        if !may_drop(oldest) {
            return None;
        }
        let chunk = self.older.remove(&oldest.last().to_be_bytes())?;
        self.bytes -= chunk.size_bytes();
        Some(chunk)
    }

    /// Rewrites the oldest chunk so that it starts at `revision`, and returns the original chunk.
    ///
    /// This also drops the versions that `revision` itself has replaced, which may be much larger
    /// than all later changes. The caller must have dropped the chunks that end before `revision`.
    pub fn trim(&mut self, revision: u64) -> Option<Arc<Chunk>> {
        let oldest = self.chunks_from(0).next()?;
        if oldest.first > revision {
            return None;
        }
        let last = oldest.last();
        let oldest = self.older.get_mut(&last.to_be_bytes()).or(self.newest.as_mut())?;

        let mut trimmed = Chunk { first: revision, bytes: Vec::with_capacity(oldest.bytes.len()), ..Chunk::default() };
        for (change, start) in oldest.since(revision, 0).zip(&oldest.starts[oldest.position(revision)..]) {
            let (previous, before) =
                if change.revision == revision { (0, Version::Absent) } else { (change.previous, change.before) };
            trimmed.put_start(change.revision, change.key, previous);
            trimmed.starts.last_mut().expect("a change has begun").sorted = start.sorted;
            trimmed.put_version(before);
            trimmed.put_version(change.after);
        }
        trimmed.put_origin(RevisionOrigin { first: revision, ..oldest.origin(revision).clone() });
        for later in oldest.origins.iter().filter(|origin| origin.first > revision) {
            trimmed.put_origin(later.clone());
        }
        trimmed.summarize();

        let trimmed_bytes = trimmed.size_bytes();
        let whole = std::mem::replace(oldest, Arc::new(trimmed));
        self.bytes = self.bytes + trimmed_bytes - whole.size_bytes();
        Some(whole)
    }

    /// Returns the oldest revision in the history.
    pub fn first(&self) -> Option<u64> {
        self.chunks_from(0).next().map(|chunk| chunk.first)
    }

    pub(super) fn chunk_count(&self) -> usize {
        self.older.len() + usize::from(self.newest.is_some())
    }

    /// Returns the chunk at a position below [`History::chunk_count`].
    pub(super) fn chunk(&self, nth: usize) -> &Chunk {
        self.older.nth(nth).map(|(_, chunk)| chunk).or(self.newest.as_ref()).expect("the history has that chunk")
    }

    /// Returns the chunks that have changes from this revision on.
    pub(super) fn chunks_from(&self, revision: u64) -> impl Iterator<Item = &Chunk> {
        let older = self.older.range(&revision.to_be_bytes()).map(|(_, chunk)| &**chunk);
        older.chain(self.newest.as_deref().filter(|chunk| chunk.last() >= revision))
    }

    /// Returns the chunks that have changes up to this revision, from the newest to the oldest.
    pub(super) fn chunks_back_from(&self, revision: u64) -> impl Iterator<Item = &Chunk> {
        let older = self.older.seek(Seek::Before(Some(&revision.to_be_bytes()))).map(|(_, chunk)| &**chunk);
        // `older` has only the chunks that end before `revision`. The next chunk counts, too, if it
        // begins at or before `revision`.
        let reaching = self.chunks_from(revision).next().or(self.newest.as_deref());
        reaching.filter(|chunk| chunk.first <= revision).into_iter().chain(older)
    }

    /// Adds a chunk from a snapshot of the store at `revision`. Returns false if it is invalid.
    pub(super) fn push(&mut self, mut chunk: Chunk, revision: u64) -> bool {
        let after = self.newest.as_ref().map_or(0, |last| last.last());
        let is_valid = chunk.is_valid() && chunk.first > after && chunk.last() <= revision;
        if is_valid {
            chunk.summarize();
            self.bytes += chunk.size_bytes();
            self.append(chunk);
        }
        is_valid
    }

    /// Makes the newest chunk share its large values with `keys` and with earlier changes.
    ///
    /// A snapshot repeats each shared value. Without this step, a loaded state would need more
    /// memory than the original one.
    pub(super) fn share_values(&mut self, keys: &Tree<Value, Count>) {
        for nth in 0..self.last_chunk().len() {
            for side in [Side::Before, Side::After] {
                if let Some((place, original)) = self.find_original(nth, side, keys) {
                    *self.last_chunk().value_mut(place) = original;
                }
            }
        }
    }

    /// Finds another copy of a large value in the newest chunk. Returns the value's place in that
    /// chunk, and the other copy.
    fn find_original(&self, nth: usize, side: Side, keys: &Tree<Value, Count>) -> Option<(Place, Value)> {
        let chunk = self.newest.as_ref().filter(|chunk| !chunk.large.is_empty())?;
        let change = chunk.nth(nth);
        let Version::Shared(value) = change.version(side) else { return None };
        let original = match side {
            Side::Before => self.find(change.previous, change.key)?.after,
            Side::After => Version::Shared(keys.get(change.key)?),
        };
        let Version::Shared(original) = original else { return None };
        chunk.place_of(change.version(side)).filter(|_| original == value).map(|place| (place, original.clone()))
    }
}

#[cfg(test)]
mod tests;
