//! A bounded summary of the deletions that the history no longer has.
//!
//! A live key shows when it was last written, but a deleted key leaves no trace. With this summary,
//! the store can still prove that a range has not changed since an old revision. A watcher of that
//! range can then continue, although the history has dropped the revision.
//!
//! The summary is a set of disjoint key spans, each with the revision of its last deletion. When
//! the summary is full, the neighbors with the longest common prefix are merged. A prefix with many
//! deletions then becomes one span, which does not cover a quiet prefix next to it. The summary may
//! report a deletion where there was none, but it never misses one.

use std::cmp::Reverse;

use raftkv_base::rare_paths::{ReplicatedThreshold, count_reached};

use super::map::key::Key;
use super::map::relocation::{Defragment, Defragmentation, Relocate};
use super::map::tree::Tree;
use crate::command::KeyRange;

/// Above this size, spans are merged until the summary is at most three quarters as large.
const BYTES_MAX: ReplicatedThreshold = ReplicatedThreshold { normal: 512 << 10, tiny: 300 };
/// Memory for a span besides its two keys.
const SPAN_BYTES: usize = 64;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Deletions {
    /// The spans by their last key.
    spans: Tree<StoredSpan>,
    bytes: usize,
}

/// The keys from `first` to `last`, inclusive. `revision` is their last deletion.
#[derive(Debug, Clone, Copy)]
pub struct DeletedSpan<'k> {
    pub first: &'k [u8],
    pub last: &'k [u8],
    pub revision: u64,
}

/// A [`DeletedSpan`] without its last key, which is its key in the tree.
#[derive(Debug, Clone, PartialEq)]
struct StoredSpan {
    first: Key,
    revision: u64,
}

impl Relocate for StoredSpan {
    fn relocate(&mut self, pass: &mut Defragmentation) {
        self.first.relocate(pass);
    }
}

impl Deletions {
    /// Returns the tree for defragmentation.
    pub fn tree(&mut self) -> &mut dyn Defragment {
        &mut self.spans
    }

    /// Records a deletion. Revisions must not decrease.
    pub fn add(&mut self, key: &[u8], revision: u64) {
        let covering = self.range(key).next().filter(|span| span.first <= key).map(|span| Key::from(span.last));
        match covering {
            Some(last) => self.spans.get_mut(&last).expect("it was just found").revision = revision,
            None => self.insert(DeletedSpan { first: key, last: key, revision }),
        }
        if self.bytes > BYTES_MAX.get() {
            while self.bytes > BYTES_MAX.get() * 3 / 4 {
                count_reached("store: the summary of deletions is merged");
                *self = self.halved();
            }
        }
    }

    /// Returns whether one of these keys may have been deleted at `revision` or later.
    pub fn may_include(&self, keys: &KeyRange<'_>, revision: u64) -> bool {
        let overlapping = self.range(keys.start()).take_while(|span| keys.reaches(span.first.max(keys.start())));
        overlapping.map(|span| span.revision).any(|deleted| deleted >= revision)
    }

    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns the spans that end at `key` or later, in order.
    pub fn range<'d>(&'d self, key: &[u8]) -> impl Iterator<Item = DeletedSpan<'d>> + use<'d> {
        self.spans.range(key).map(|(last, span)| DeletedSpan { first: &span.first, last, revision: span.revision })
    }

    /// Adds a span, which must not overlap another one.
    pub fn insert(&mut self, DeletedSpan { first, last, revision }: DeletedSpan<'_>) {
        self.bytes += SPAN_BYTES + first.len() + last.len();
        self.spans.insert(last.into(), StoredSpan { first: first.into(), revision });
    }

    /// Returns a summary with half as many spans.
    fn halved(&self) -> Deletions {
        let spans: Vec<_> = self.range(&[]).collect();
        let common_prefix_len = |nth: usize| {
            let pairs = spans[nth - 1].last.iter().zip(spans[nth].first);
            pairs.take_while(|(one, other)| one == other).count()
        };

        // Split the spans into groups. A group starts at each of the spans that share the shortest
        // prefix with their predecessors. A tie goes to the span with the later deletion.
        let mut starts: Vec<usize> = (1..spans.len()).collect();
        starts.sort_by_cached_key(|nth| (common_prefix_len(*nth), Reverse(spans[*nth].revision)));
        starts.truncate(starts.len() / 2);
        starts.extend([0, spans.len()]);
        starts.sort_unstable();

        // Each group becomes one span.
        let mut halved = Deletions::default();
        for merged in starts.windows(2).map(|bounds| &spans[bounds[0]..bounds[1]]) {
            let revision = merged.iter().map(|span| span.revision).max().expect("the group has a span");
            halved.insert(DeletedSpan { first: merged[0].first, last: merged[merged.len() - 1].last, revision });
        }
        halved
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn busy_directories_do_not_hide_a_quiet_one() {
        let busy = |number: u64| format!("/{}/{:x}", ["a", "d"][number as usize % 2], xxh3_64(&number.to_le_bytes()));
        let mut deletions = Deletions::default();
        deletions.add(b"/c/old", 1);
        for revision in 2..50_000 {
            deletions.add(busy(revision).as_bytes(), revision);
            assert!(deletions.bytes <= BYTES_MAX.get());
        }
        let quiet = KeyRange::Prefix(b"/c/"[..].into());
        assert!(deletions.may_include(&quiet, 1) && !deletions.may_include(&quiet, 2));
        for revision in 2..50_000 {
            assert!(deletions.may_include(&KeyRange::One(busy(revision).into_bytes().into()), revision));
        }
    }
}
