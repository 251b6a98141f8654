//! A key in the state's map. Short keys are stored inline, so comparing them follows no pointers.
//!
//! The clones of a long key share its bytes. Otherwise deleting a prefix would hold its keys three
//! times.

use std::cmp::Ordering;
use std::ops::Deref;

use triomphe::Arc;

use super::relocation::{Defragmentation, Relocate};

const INLINE_BYTES_MAX: usize = 22;

/// A key. Up to 22 bytes need no allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key(Storage);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Storage {
    /// The length, and the bytes with zeros after them.
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Allocated(Arc<[u8]>),
}

impl Key {
    /// Joins two parts. A short key needs no allocation.
    pub fn concat(start: &[u8], end: &[u8]) -> Self {
        let len = start.len() + end.len();
        if len > INLINE_BYTES_MAX {
            return Key::from(&[start, end].concat()[..]);
        }
        let mut inline = [0; INLINE_BYTES_MAX];
        inline[..start.len()].copy_from_slice(start);
        inline[start.len()..len].copy_from_slice(end);
        Key(Storage::Inline(len as u8, inline))
    }

    /// Compares the key with the `wanted` one. If they differ in their first 22 bytes, numbers
    /// decide, which is several times faster than a call to `memcmp`.
    #[inline]
    pub fn cmp_with(&self, wanted: SearchKey<'_>) -> Ordering {
        let padded = match &self.0 {
            Storage::Inline(_, bytes) => bytes,
            Storage::Allocated(bytes) => bytes.first_chunk().expect("a shorter key is inline"),
        };
        Head::of(padded).cmp(&wanted.head).then_with(|| self[..].cmp(wanted.bytes))
    }

    /// Returns whether the key has an allocation that no clone shares.
    pub fn owns_allocation(&self) -> bool {
        matches!(&self.0, Storage::Allocated(bytes) if bytes.is_unique())
    }
}

/// The first 22 bytes of a key, padded with zeros, as two big-endian numbers that overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Head(u128, u64);

impl Head {
    #[inline]
    fn of(padded: &[u8; INLINE_BYTES_MAX]) -> Self {
        let first = padded.first_chunk().expect("22 bytes begin with 16");
        let last = padded.last_chunk().expect("22 bytes end with 8");
        Head(u128::from_be_bytes(*first), u64::from_be_bytes(*last))
    }
}

/// A key that is prepared for many comparisons.
#[derive(Debug, Clone, Copy)]
pub struct SearchKey<'k> {
    head: Head,
    bytes: &'k [u8],
}

impl<'k> SearchKey<'k> {
    #[inline]
    pub fn new(bytes: &'k [u8]) -> Self {
        let head = bytes.first_chunk().map_or_else(|| Head::of(&padded(bytes)), Head::of);
        SearchKey { head, bytes }
    }
}

/// Pads a short key with zeros.
#[inline]
fn padded(bytes: &[u8]) -> [u8; INLINE_BYTES_MAX] {
    let mut padded = [0; INLINE_BYTES_MAX];
    padded[..bytes.len()].copy_from_slice(bytes);
    padded
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Self {
        if bytes.len() > INLINE_BYTES_MAX {
            return Key(Storage::Allocated(bytes.into()));
        }
        Key(Storage::Inline(bytes.len() as u8, padded(bytes)))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self[..].cmp(&other[..])
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Storage::Allocated(bytes) => bytes,
        }
    }
}

impl Relocate for Key {
    fn relocate(&mut self, pass: &mut Defragmentation) {
        if self.owns_allocation() {
            pass.count(self.len());
            *self = Key::from(&self[..]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_ordered_by_their_bytes() {
        let bytes = |len: usize| [vec![0; len], vec![255; len], [vec![7; len], vec![0]].concat()];
        let all: Vec<Vec<u8>> = [0, 1, 15, 16, 17, 20, 21, 22, 23, 100].into_iter().flat_map(bytes).collect();
        for (one, other) in all.iter().flat_map(|one| all.iter().map(move |other| (one, other))) {
            let key = Key::from(&one[..]);
            let clone = Key::from(&one[..]).clone();
            let other_key = Key::from(&other[..]);
            assert_eq!((key.cmp(&other_key), key == other_key), (one.cmp(other), one == other), "{one:?} {other:?}");
            assert_eq!(key.cmp_with(SearchKey::new(other)), one.cmp(other), "{one:?} {other:?}");
            assert_eq!(&clone[..], &one[..]);
        }
    }

    #[test]
    fn key_takes_24_bytes_in_map() {
        assert_eq!(size_of::<Key>(), 24);
    }
}
