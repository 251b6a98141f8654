//! A chunk of the history: the changes of consecutive revisions, packed into one buffer.
//!
//! Each change has this layout in [`Chunk::bytes`]. All numbers are varints.
//!
//! ```text
//! change    key length, key, age, version before, version after
//! age       the revisions since the key's previous change, or 0 if that is unknown
//! version   ABSENT                           the key did not exist
//!           LARGE, index into Chunk::large   the value is shared
//!           KEPT, index into Chunk::kept     the change has kept the value
//!           SMALL + length, packed value     the value is copied
//! ```
//!
//! A *packed* value is a key's revisions, followed by the bytes of its value.
//!
//! The versions of a change that keeps its value count toward the history's size without their
//! bytes. Those bytes are either live data, or a later change has replaced them and counts them.
//! The history drops that later change last, so it never holds bytes that nothing counts.

use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

use integer_encoding::VarIntWriter;
use raftkv_base::rare_paths::ReplicatedThreshold;

use super::{Change, Side, Version};
use crate::map::relocation::{Defragmentation, MOVED_BYTES_MAX, Relocate, VISIT_BYTES};
use crate::map::steps::count_step;
use crate::map::value::{Value, take_number, try_unpack};

/// A chunk copies values up to this size. It shares a larger value with the tree of current keys or
/// with the key's next change, which halves the memory for that value.
pub(crate) const COPIED_VALUE_BYTES_MAX: ReplicatedThreshold = ReplicatedThreshold { normal: 256, tiny: 8 };
/// Once a chunk's whole buffer exceeds this size, the chunk shares further values of any size.
const COPIED_BYTES_MAX: ReplicatedThreshold = ReplicatedThreshold { normal: 1 << 20, tiny: 60 };

/// Memory for a [`ChangeStart`], and for a shared value besides its bytes. These count toward the
/// size of the history, which is replicated. So they are constants, not the platform's `size_of`.
const START_BYTES: usize = 12;
const SHARED_BYTES: usize = 32;
/// Memory for each of the two versions of a change that keeps its value.
const KEPT_BYTES: usize = 40;

/// The lengths, the age and the tags of a change rarely take more than this.
const NUMBERS_BYTES: usize = 16;

/// The tags in front of a version.
const ABSENT: u64 = 0;
const LARGE: u64 = 1;
const SMALL: u64 = 2;
/// No packed value is empty, so this tag is not a length.
const KEPT: u64 = SMALL;

/// The changes of consecutive revisions. A revision never spans two chunks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Chunk {
    /// The first revision.
    pub(crate) first: u64,
    /// Where each change begins, in the order of the operations.
    pub(crate) starts: Vec<ChangeStart>,
    pub(crate) bytes: Vec<u8>,
    /// Values that are too large to be copied.
    pub(crate) large: Vec<Value>,
    pub(super) large_bytes: usize,
    /// The versions of the changes that have kept their value.
    pub(crate) kept: Vec<Value>,
    /// When and by whom the revisions were written, in order. See `origin.rs`.
    pub(crate) origins: Vec<RevisionOrigin>,
    pub(super) origin_bytes: u64,
    /// The lowest time in `origins`.
    pub(super) earliest_millis: Option<u64>,
    pub(super) has_deletions: bool,
    pub(super) has_creations: bool,
    pub(super) index: KeyIndex,
}

/// The time and the cause of the revisions from this one to the next origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevisionOrigin {
    pub(crate) first: u64,
    /// The cluster's time, in milliseconds since 1970.
    pub unix_millis: u64,
    /// What made the changes.
    pub author: Author<Box<str>>,
}

/// What made a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author<Name> {
    /// A client with this user name, which is empty while authentication is off.
    Client(Name),
    /// The store has deleted the key, because its lease or TTL has expired.
    Expiry,
}

/// An index into [`Chunk::large`] or [`Chunk::kept`].
#[derive(Debug, Clone, Copy)]
pub(super) enum Place {
    Large(usize),
    Kept(usize),
}

/// Where a change begins.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ChangeStart {
    /// The revision minus the first one of the chunk.
    pub revision: u32,
    /// The position of the change in [`Chunk::bytes`].
    pub offset: u32,
    /// Allows a binary search by key within a revision. For the revision's nth change, this is the
    /// distance to the change with the nth smallest key. If one transaction puts `b`, then `c`,
    /// then `a`, the distances are 2, -1 and -1.
    pub sorted: i32,
}

/// The changes of a chunk by key, then by revision. `key_index.rs` builds and searches it.
#[derive(Debug, Default)]
pub struct KeyIndex(pub(super) OnceLock<Box<[Slot]>>);

/// An entry of a [`KeyIndex`].
#[derive(Debug)]
pub struct Slot {
    /// The position of the change in its chunk.
    pub nth: u32,
    /// The keys that were created minus those that were deleted, up to and including this slot.
    pub growth: i32,
}

/// A clone starts without an index, because a chunk is usually cloned to be changed.
impl Clone for KeyIndex {
    fn clone(&self) -> Self {
        KeyIndex::default()
    }
}

/// The index is not part of the replicated state, so it never makes two chunks differ.
impl PartialEq for KeyIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Chunk {
    /// Returns the first revision.
    pub fn first(&self) -> u64 {
        self.first
    }

    /// Returns the last revision.
    pub fn last(&self) -> u64 {
        self.first + self.starts.last().map_or(0, |start| u64::from(start.revision))
    }

    /// Returns the number of changes.
    #[allow(clippy::len_without_is_empty, reason = "the history has no empty chunk")]
    pub fn len(&self) -> usize {
        self.starts.len()
    }

    /// Returns the changes that delete a key.
    pub(crate) fn deletions(&self) -> impl Iterator<Item = Change<'_>> {
        let searched = if self.has_deletions { self.len() } else { 0 };
        (0..searched).map(|nth| self.nth(nth)).filter(|change| !change.after.exists())
    }

    /// Returns what the chunk counts toward the size limit of the history.
    pub fn size_bytes(&self) -> u64 {
        let overhead_bytes = self.starts.len() * START_BYTES + self.large.len() * SHARED_BYTES;
        (self.content_bytes() + overhead_bytes) as u64 + self.origin_bytes
    }

    /// Returns the size of the changes with their values, which decides when the chunk is full.
    pub(super) fn content_bytes(&self) -> usize {
        self.bytes.len() + self.large_bytes + self.kept.len() * KEPT_BYTES
    }

    /// Allocates the memory for changes that replace a value.
    pub(super) fn reserve(&mut self, changes: usize, key_bytes: usize) {
        self.starts.reserve_exact(changes);
        self.large.reserve_exact(changes);
        self.bytes.reserve_exact(key_bytes + changes * NUMBERS_BYTES + COPIED_BYTES_MAX.get());
    }

    fn put_number(&mut self, number: u64) {
        // Most numbers take one byte.
        if number < 0x80 {
            self.bytes.push(number as u8);
        } else {
            self.bytes.write_varint(number).expect("writing to a Vec succeeds");
        }
    }

    /// Starts a change. Its two versions must follow. `previous` is the revision of the key's
    /// previous change, or 0 if that is unknown.
    pub(super) fn put_start(&mut self, revision: u64, key: &[u8], previous: u64) {
        let age = if previous == 0 { 0 } else { revision - previous };
        let offset = u32::try_from(self.bytes.len()).expect("a transaction changes less than 4 GiB");
        let revision = u32::try_from(revision - self.first).expect("a chunk is short");
        // The new change invalidates the key index.
        self.index.0.take();
        self.starts.push(ChangeStart { revision, offset, sorted: 0 });
        self.put_number(key.len() as u64);
        self.bytes.extend_from_slice(key);
        self.put_number(age);
    }

    /// Appends a version that comes from another chunk.
    pub(super) fn put_version(&mut self, version: Version<'_>) {
        match version {
            Version::Absent => self.put_number(ABSENT),
            Version::Small(packed) => self.put_small(packed),
            Version::Shared(value) => self.put_shared(value),
            Version::Kept(value) => {
                self.put_number(KEPT);
                self.put_number(self.kept.len() as u64);
                self.kept.push(value.clone());
            }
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
        self.large_bytes += value.packed_len();
    }

    pub(super) fn put_value(&mut self, value: Option<&Value>) {
        let Some(value) = value else { return self.put_number(ABSENT) };
        // A change of very many keys shares all values, so that its chunk stays small.
        if value.packed_len() > COPIED_VALUE_BYTES_MAX.get() || self.bytes.len() > COPIED_BYTES_MAX.get() {
            self.put_shared(value);
        } else {
            self.put_small(&value.packed());
        }
    }

    /// Returns the changes from this revision on, without the first `skip` of them.
    pub fn since(&self, revision: u64, skip: usize) -> impl Iterator<Item = Change<'_>> {
        (self.position(revision).saturating_add(skip)..self.starts.len()).map(|nth| self.nth(nth))
    }

    /// Returns the change at this position.
    pub(crate) fn nth(&self, nth: usize) -> Change<'_> {
        count_step();
        self.change(nth).expect("the chunk is valid").0
    }

    /// Returns the key of the change at this position.
    pub(crate) fn key(&self, nth: usize) -> &[u8] {
        take_bytes(&mut &self.bytes[self.starts[nth].offset as usize..]).expect("the chunk is valid")
    }

    /// Returns the position of the first change from this revision on.
    pub(crate) fn position(&self, revision: u64) -> usize {
        self.starts.partition_point(|start| self.first + u64::from(start.revision) < revision)
    }

    /// Returns the change of `key` at this revision.
    pub(super) fn find(&self, revision: u64, key: &[u8]) -> Option<Change<'_>> {
        // Most revisions have one change. Guessing its position saves two binary searches.
        let guess = usize::try_from(revision.checked_sub(self.first)?).ok()?;
        if self.starts.get(guess).is_some_and(|start| start.revision as usize == guess) && self.key(guess) == key {
            return Some(self.nth(guess));
        }
        let mut from = self.position(revision);
        let mut to = self.position(revision + 1);
        while from < to {
            let middle = from.midpoint(to);
            let position = middle.wrapping_add_signed(self.starts[middle].sorted as isize);
            match self.key(position).cmp(key) {
                Ordering::Less => from = middle + 1,
                Ordering::Greater => to = middle,
                Ordering::Equal => return Some(self.nth(position)),
            }
        }
        None
    }

    /// Finds the change of `key` at this revision, and returns the index of one of its versions in
    /// `large`. Returns `None` if that version is not shared.
    pub(super) fn large_index(&self, revision: u64, key: &[u8], side: Side) -> Option<usize> {
        let Version::Shared(value) = self.find(revision, key)?.version(side) else { return None };
        Some(index_of(&self.large, value))
    }

    /// Returns where the chunk holds a version that is not copied.
    pub(super) fn place_of(&self, version: Version<'_>) -> Option<Place> {
        match version {
            Version::Absent | Version::Small(_) => None,
            Version::Shared(value) => Some(Place::Large(index_of(&self.large, value))),
            Version::Kept(value) => Some(Place::Kept(index_of(&self.kept, value))),
        }
    }

    /// Returns the value at a place. The caller may replace it by an equal one.
    pub(super) fn value_mut(&mut self, place: Place) -> &mut Value {
        match place {
            Place::Large(index) => &mut self.large[index],
            Place::Kept(index) => &mut self.kept[index],
        }
    }

    /// Returns the `nth` change, and the bytes after it.
    fn change(&self, nth: usize) -> Option<(Change<'_>, &[u8])> {
        let start = self.starts[nth];
        let mut rest = self.bytes.get(start.offset as usize..)?;
        let revision = self.first + u64::from(start.revision);
        let key = take_bytes(&mut rest)?;
        let previous = match take_number(&mut rest)? {
            0 => 0,
            age => revision.checked_sub(age)?,
        };
        let before = self.take_version(&mut rest)?;
        let after = self.take_version(&mut rest)?;
        Some((Change { revision, key, previous, before, after }, rest))
    }

    fn take_version<'a>(&'a self, bytes: &mut &'a [u8]) -> Option<Version<'a>> {
        match take_number(bytes)? {
            ABSENT => Some(Version::Absent),
            LARGE => {
                let index = usize::try_from(take_number(bytes)?).ok()?;
                self.large.get(index).map(Version::Shared)
            }
            KEPT => {
                let index = usize::try_from(take_number(bytes)?).ok()?;
                self.kept.get(index).map(Version::Kept)
            }
            tag => {
                let len = usize::try_from(tag - SMALL).ok()?;
                bytes.split_off(..len).map(Version::Small)
            }
        }
    }

    /// Sets the fields that follow from the changes.
    pub(super) fn summarize(&mut self) {
        self.large_bytes = self.large.iter().map(Value::packed_len).sum();
        let has_deletions = self.since(0, 0).any(|change| !change.after.exists());
        self.has_deletions = has_deletions;
        let has_creations = self.since(0, 0).any(|change| !change.before.exists());
        self.has_creations = has_creations;
    }

    /// Checks a chunk from a snapshot: the changes must fill it, in order.
    pub(super) fn is_valid(&self) -> bool {
        self.starts.first().is_some_and(|first| first.revision == 0 && first.offset == 0)
            && self.starts.is_sorted_by_key(|start| start.revision)
            && self.origins.first().is_some_and(|origin| origin.first == self.first)
            && self.origins.is_sorted_by(|one, next| one.first < next.first && next.first <= self.last())
            && (0..self.starts.len()).all(|nth| self.is_valid_change(nth))
    }

    /// Returns whether the `nth` change can be decoded, and ends where the next change begins.
    fn is_valid_change(&self, nth: usize) -> bool {
        let sorted = nth.checked_add_signed(self.starts[nth].sorted as isize);
        if sorted.is_none_or(|sorted| sorted >= self.starts.len()) {
            return false;
        }
        let Some((change, rest)) = self.change(nth) else { return false };

        let end = self.bytes.len() - rest.len();
        let next_start = self.starts.get(nth + 1).map_or(self.bytes.len(), |next| next.offset as usize);
        let is_valid = |version: Version<'_>| match version {
            Version::Small(packed) => try_unpack(packed).is_some(),
            Version::Absent | Version::Shared(_) | Version::Kept(_) => true,
        };
        end == next_start && is_valid(change.before) && is_valid(change.after)
    }
}

/// Returns the index of a value that is an element of `values`.
fn index_of(values: &[Value], value: &Value) -> usize {
    let offset_bytes = std::ptr::from_ref(value).addr() - values.as_ptr().addr();
    offset_bytes / size_of::<Value>()
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take_number(bytes)?;
    bytes.split_off(..usize::try_from(len).ok()?)
}

impl Relocate for Arc<Chunk> {
    fn relocate(&mut self, pass: &mut Defragmentation) {
        let bytes = self.bytes.len() + (self.large.len() + self.kept.len()) * VISIT_BYTES;
        if Arc::strong_count(self) == 1 && bytes <= MOVED_BYTES_MAX {
            pass.count(bytes);
            *self = Arc::new(Chunk::clone(self));
        }
    }
}
