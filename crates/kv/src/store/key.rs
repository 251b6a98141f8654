//! A key in the state's map. Short keys are stored inline, so comparing them follows no pointers.

use std::cmp::Ordering;
use std::ops::Deref;

use compact_bytes::CompactBytes;

/// A key. Up to 23 bytes need no allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key(CompactBytes);

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Self {
        Key(CompactBytes::new(bytes))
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

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_ordered_by_their_bytes() {
        let bytes = |len: usize| [vec![0; len], vec![255; len], [vec![7; len], vec![0]].concat()];
        let all: Vec<Vec<u8>> = [0, 1, 22, 23, 24, 100].into_iter().flat_map(bytes).collect();
        for (one, other) in all.iter().flat_map(|one| all.iter().map(move |other| (one, other))) {
            let (key, clone, other_key) = (Key::from(&one[..]), Key::from(&one[..]).clone(), Key::from(&other[..]));
            assert_eq!((key.cmp(&other_key), key == other_key), (one.cmp(other), one == other), "{one:?} {other:?}");
            assert_eq!(&clone[..], &one[..]);
        }
    }

    #[test]
    fn key_takes_24_bytes_in_map() {
        assert_eq!(size_of::<Key>(), 24);
    }
}
