//! The value of a key in the map of the state: one pointer to an allocation with its revisions and
//! its bytes.
//!
//! While a snapshot is written, the map's nodes are copied on write. To keep that cheap, a node
//! holds only pointers. A new value of about the same size overwrites the old value in place,
//! unless the old value is shared. Overwriting is faster than freeing and allocating memory, which
//! usually misses the CPU cache.
//!
//! A version that *keeps* the bytes of the previous version, as after a change of the TTL, has only
//! revisions of its own, and points to those bytes.

use std::borrow::Cow;
use std::hint::black_box;
use std::iter::repeat_n;

use bytes::Bytes;
use integer_encoding::VarInt;
use raftkv_base::rare_paths::Threshold;
use serde::{Deserialize, Serialize};
use triomphe::{Arc, ThinArc};
use xxhash_rust::xxh3::xxh3_64;

use super::relocation::{Defragmentation, MOVED_BYTES_MAX, Relocate};
use super::tree::{CACHE_LINE_BYTES, Countable};

/// Readers get a copy of a value up to this size, and share larger ones.
pub const COPIED_VALUE_BYTES_MAX: usize = 4 << 10;
/// The same limit, as a threshold that the simulation can lower.
const SMALL_BYTES_MAX: Threshold = Threshold { normal: COPIED_VALUE_BYTES_MAX, tiny: 2 };

/// A value is allocated in *steps* of this size.
const ALLOCATION_STEP_BYTES: usize = 8;

const VARINT_BYTES_MAX: usize = 10;

/// When a key was written, and its lease. The store's revision starts at 1, as in etcd, and
/// increases with each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revisions {
    /// The revision that created the key.
    pub create: u64,
    /// The revision of the last write.
    pub modify: u64,
    /// Writes since the key was created; the first is 1.
    pub version: u64,
    /// 0 if the key has no lease.
    pub lease: u64,
}

impl Revisions {
    /// Returns the revisions of a key that is created.
    pub fn first(revision: u64) -> Self {
        Revisions { create: revision, modify: revision, version: 1, lease: 0 }
    }

    /// Returns the revisions of the same key after a write without a lease.
    ///
    /// Several writes in one transaction count as one.
    pub(crate) fn next(self, revision: u64) -> Self {
        let version = self.version + u64::from(self.modify != revision);
        Revisions { modify: revision, version, lease: 0, ..self }
    }
}

/// A value with its revisions, as a reader gets it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// Arbitrary bytes.
    pub value: Bytes,
    /// When the key was written, and its lease.
    pub revisions: Revisions,
}

/// The value of a key, in one allocation: the length of the padding at the end, the revisions as
/// varints, the value unless it is kept, and the padding.
#[derive(Debug, Clone)]
pub struct Value(ThinArc<Option<Arc<KeptBytes>>, [u8; ALLOCATION_STEP_BYTES]>);

/// The bytes that consecutive versions of a key share.
#[derive(Debug)]
struct KeptBytes {
    /// The version in whose allocation the bytes are.
    owner: Value,
    /// The hash of the bytes, so that a new version does not have to read them.
    hash: u64,
}

impl Value {
    pub(crate) fn new(value: &[u8], revisions: Revisions) -> Self {
        Value::allocate(None, value, revisions)
    }

    /// Returns another version that shares the bytes of this one.
    pub(crate) fn with_revisions(&self, revisions: Revisions) -> Self {
        let share = || Arc::new(KeptBytes { owner: self.clone(), hash: self.bytes_hash() });
        Value::allocate(Some(self.0.header.header.clone().unwrap_or_else(share)), &[], revisions)
    }

    fn allocate(kept: Option<Arc<KeptBytes>>, value: &[u8], revisions: Revisions) -> Self {
        let numbers = PackedRevisions::new(revisions);
        let steps = repeat_n([0; ALLOCATION_STEP_BYTES], steps(&numbers, value));
        let mut new = Value(ThinArc::from_header_and_iter(kept, steps));
        assert!(new.overwrite(value, &numbers), "the allocation is new");
        new
    }

    /// Replaces this value. The result equals that of [`Value::new`].
    pub(crate) fn replace(&mut self, value: &[u8], revisions: Revisions) {
        if self.has_kept_bytes() || !self.overwrite(value, &PackedRevisions::new(revisions)) {
            *self = Value::new(value, revisions);
        }
    }

    /// Overwrites this value in place. Returns false if the allocation has the wrong size or is
    /// shared.
    fn overwrite(&mut self, value: &[u8], numbers: &PackedRevisions) -> bool {
        if self.0.slice.len() != steps(numbers, value) {
            return false;
        }
        self.0.with_arc_mut(|packed| {
            let Some(own) = Arc::get_mut(packed) else { return false };
            let (padding, rest) = own.slice_mut().as_flattened_mut().split_at_mut(1);
            let (old_numbers, rest) = rest.split_at_mut(numbers.len);
            padding[0] = (rest.len() - value.len()) as u8;
            old_numbers.copy_from_slice(numbers.bytes());
            rest[..value.len()].copy_from_slice(value);
            true
        })
    }

    fn kept(&self) -> Option<&KeptBytes> {
        self.0.header.header.as_deref()
    }

    /// Returns whether this version shares the bytes of another one.
    pub(crate) fn has_kept_bytes(&self) -> bool {
        self.kept().is_some()
    }

    /// Returns the revisions and the value as one slice, without padding. It copies kept bytes.
    pub(crate) fn packed(&self) -> Cow<'_, [u8]> {
        if self.has_kept_bytes() { [self.own_bytes(), self.parts().1].concat().into() } else { self.own_bytes().into() }
    }

    /// Returns the length of [`Value::packed`].
    pub(crate) fn packed_len(&self) -> usize {
        self.own_bytes().len() + self.kept().map_or(0, |kept| kept.owner.parts().1.len())
    }

    /// Returns the hash of the value without its revisions.
    pub(crate) fn bytes_hash(&self) -> u64 {
        self.kept().map_or_else(|| xxh3_64(self.parts().1), |kept| kept.hash)
    }

    /// Returns the content of this allocation, without padding.
    fn own_bytes(&self) -> &[u8] {
        let packed = self.0.slice.as_flattened();
        &packed[1..packed.len() - usize::from(packed[0])]
    }

    /// Returns the revisions and the bytes of the value.
    pub(crate) fn parts(&self) -> (Revisions, &[u8]) {
        let (revisions, own) = unpack(self.own_bytes());
        (revisions, self.kept().map_or(own, |kept| unpack(kept.owner.own_bytes()).1))
    }

    pub(crate) fn revisions(&self) -> Revisions {
        let (revisions, _) = unpack(self.own_bytes());
        revisions
    }

    /// Returns how many tree nodes, chunks of the history and readers point to this value.
    pub(crate) fn owners(&self) -> usize {
        ThinArc::strong_count(&self.0)
    }

    /// Returns the address, which is the same for all owners.
    pub(crate) fn address(&self) -> usize {
        self.0.as_ptr().addr()
    }

    /// Prefetches the value into the CPU cache, by reading one byte of each cache line. Of a large
    /// value, only the start and the last byte are read.
    pub(crate) fn touch(&self) {
        let packed = self.0.slice.as_flattened();
        let lines = packed[..packed.len().min(SMALL_BYTES_MAX.get())].iter().step_by(CACHE_LINE_BYTES);
        black_box(lines.chain(packed.last()).fold(0, |sum, byte| sum ^ byte));
    }

    /// Returns the value for a reader.
    ///
    /// A small value is copied, because reference counting would dirty its cache line.
    pub fn read(&self) -> KeyValue {
        let (revisions, value) = self.parts();
        let value = if value.len() <= SMALL_BYTES_MAX.get() {
            Bytes::copy_from_slice(value)
        } else {
            Bytes::from_owner(SharedValue(self.clone()))
        };
        KeyValue { value, revisions }
    }
}

/// Keeps a value in memory while a reader has it.
struct SharedValue(Value);

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        self.0.parts().1
    }
}

/// The tree counts the keys with a lease.
impl Countable for Value {
    fn is_counted(&self) -> bool {
        self.revisions().lease != 0
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for Value {}

/// Returns how many steps of `ALLOCATION_STEP_BYTES` hold the padding's length (one byte), the
/// revisions and the value. The result excludes the header of `ThinArc`, which takes three steps.
///
/// The number is odd, because allocators round up to a multiple of 16 bytes anyway. The padding
/// lets the value grow a little in place.
fn steps(numbers: &PackedRevisions, value: &[u8]) -> usize {
    (1 + numbers.len + value.len()).div_ceil(ALLOCATION_STEP_BYTES) | 1
}

/// [`Revisions`] as four varints. `modify` is stored as its distance from `create`.
pub(crate) struct PackedRevisions {
    bytes: [u8; 4 * VARINT_BYTES_MAX],
    len: usize,
}

impl PackedRevisions {
    pub(crate) fn new(revisions: Revisions) -> Self {
        let Revisions { create, modify, version, lease } = revisions;
        let mut bytes = [0; 4 * VARINT_BYTES_MAX];
        let mut len = 0;
        for number in [create, modify.wrapping_sub(create), version, lease] {
            len += number.encode_var(&mut bytes[len..]);
        }
        PackedRevisions { bytes, len }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Splits what [`Value::packed`] returned.
pub(crate) fn unpack(packed: &[u8]) -> (Revisions, &[u8]) {
    try_unpack(packed).expect("it was packed here")
}

/// Like [`unpack`], for bytes from a file. Returns `None` if they are invalid.
pub(crate) fn try_unpack(mut packed: &[u8]) -> Option<(Revisions, &[u8])> {
    let create = take_number(&mut packed)?;
    let modify = create.wrapping_add(take_number(&mut packed)?);
    let version = take_number(&mut packed)?;
    let lease = take_number(&mut packed)?;
    Some((Revisions { create, modify, version, lease }, packed))
}

/// Takes a varint from the start of `bytes`.
#[inline]
pub(crate) fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let (number, len) = match bytes {
        // Fast path: a number below 128 takes one byte.
        [small @ ..0x80, ..] => (u64::from(*small), 1),
        _ => u64::decode_var(bytes)?,
    };
    *bytes = &bytes[len..];
    Some(number)
}

/// Returns a key's contribution to the content hash. Contributions are summed, so their order does
/// not matter, and a write hashes only one key.
pub(crate) fn hash(key: &[u8], value: &[u8], revisions: Revisions) -> u64 {
    hash_with(key, xxh3_64(value), revisions)
}

/// Like [`hash`], from the result of [`Value::bytes_hash`].
pub(crate) fn hash_with(key: &[u8], bytes_hash: u64, revisions: Revisions) -> u64 {
    let Revisions { create, modify, version, lease } = revisions;
    let numbers = [xxh3_64(key), bytes_hash, create, modify, version, lease].map(u64::to_le_bytes);
    xxh3_64(numbers.as_flattened())
}

impl Defragmentation {
    /// Replaces a value by a copy, unless it is large, or other versions share its bytes.
    pub(crate) fn move_value(&mut self, value: &mut Value) {
        let (revisions, bytes) = value.parts();
        let is_shared = value.0.header.header.as_ref().is_some_and(|kept| !kept.is_unique() || kept.owner.owners() > 1);
        if bytes.len() <= MOVED_BYTES_MAX && !is_shared {
            self.count(bytes.len());
            *value = Value::new(bytes, revisions);
        }
    }
}

impl Relocate for Value {
    fn relocate(&mut self, pass: &mut Defragmentation) {
        if self.owners() == 1 {
            pass.move_value(self);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REVISIONS: Revisions = Revisions { create: 1, modify: 2, version: 3, lease: 4 };

    #[test]
    fn hash_covers_key_value_and_revisions() {
        let original = hash(b"key", b"value", REVISIONS);
        assert_ne!(original, hash(b"kez", b"value", REVISIONS));
        assert_ne!(original, hash(b"key", b"valud", REVISIONS));
        assert_ne!(original, hash(b"value", b"key", REVISIONS));
        assert_ne!(original, hash(b"key", b"value", Revisions { lease: 5, ..REVISIONS }));
    }

    #[test]
    fn value_is_read_as_written() {
        for len in [0, 1, SMALL_BYTES_MAX.get(), SMALL_BYTES_MAX.get() + 1, 1 << 20] {
            for (create, modify) in [(1, 1), (1, u64::MAX), (u64::MAX, 0)] {
                let value = vec![7; len];
                let revisions = Revisions { create, modify, version: modify, lease: create };
                let entry = Value::new(&value, revisions);
                assert_eq!(entry.parts(), (revisions, &value[..]));
                assert_eq!(entry.read(), KeyValue { value: value.into(), revisions });
            }
        }
    }

    #[test]
    fn reader_shares_large_value() {
        let entry = Value::new(&[7; SMALL_BYTES_MAX.normal + 1], REVISIONS);
        assert_eq!(entry.read().value.as_ptr(), entry.parts().1.as_ptr());
    }

    #[test]
    fn replaced_value_is_new_and_leaves_copies_alone() {
        let made = |len: usize, modify| {
            let value = vec![modify as u8; len];
            let revisions = Revisions { modify, ..REVISIONS };
            (Value::new(&value, revisions), value, revisions)
        };
        let lens = [0, 1, 100, SMALL_BYTES_MAX.get()];
        for (before, after) in lens.into_iter().flat_map(|before| lens.map(|after| (before, after))) {
            // The first number takes as much space as the one before, the second a byte more.
            for modify in [3, 300] {
                let (mut entry, ..) = made(before, 2);
                let (fresh, value, revisions) = made(after, modify);
                let copy = entry.clone();
                entry.replace(&value, revisions);
                assert_eq!((&entry, copy), (&fresh, made(before, 2).0), "{before} to {after} bytes, copied");
                let mut entry = made(before, 2).0;
                entry.replace(&value, revisions);
                assert_eq!(entry, fresh, "{before} to {after} bytes");
            }
        }
        let (mut entry, ..) = made(100, 2);
        let (fresh, value, revisions) = made(102, 300);
        let address = entry.0.slice.as_ptr();
        entry.replace(&value, revisions);
        assert_eq!((entry.0.slice.as_ptr(), entry), (address, fresh), "a value without copies stays in place");
    }
}
