//! An index of a history chunk that sorts its changes by key.
//!
//! A chunk stores its changes in revision order. With the index, a watcher or a historical read
//! finds the changes of its keys by binary search, or learns that it can skip the chunk.
//!
//! The first reader that needs the index builds it, so writes do not pay for it. It takes 8 bytes
//! per change.

use std::ops::Range;

use super::Change;
use super::chunk::{Chunk, Slot};
use crate::command::KeyRange;
use crate::cost::WorkLimit;
use crate::map::steps::count_step;
use crate::result::ApplyError;

/// Building the index counts as visiting one key for this many changes.
const CHANGES_PER_KEY: usize = 8;

impl Chunk {
    /// Counts a search in the index against a work limit.
    ///
    /// A request's first search in a chunk also counts the work of building the index, even if this
    /// member has already built it. All members must count the same work, or a command could exceed
    /// its limit on only some of them.
    pub fn count_search(&self, work_limit: &WorkLimit) -> Result<(), ApplyError> {
        work_limit.visit_once(self.first, self.len() / CHANGES_PER_KEY)
    }

    /// Finds the first change of one of these keys from `revision` on, ignoring the first `skip`
    /// changes of `revision`.
    ///
    /// Returns the revision of the change that was found, and how many changes of the same revision
    /// precede it.
    pub fn find_any(&self, keys: &KeyRange<'_>, revision: u64, skip: usize) -> Option<(u64, usize)> {
        let first = self.position(revision).saturating_add(skip);
        let matches = self.slots()[self.slots_of(keys)].iter().map(|slot| slot.nth as usize);
        let nth = matches.filter(|nth| *nth >= first).min()?;
        let revision = self.nth(nth).revision;
        Some((revision, nth - self.position(revision)))
    }

    /// Returns the changes of these keys, in key order.
    pub fn changes_of(&self, keys: &KeyRange<'_>) -> impl Iterator<Item = Change<'_>> {
        self.slots()[self.slots_of(keys)].iter().map(|slot| self.nth(slot.nth as usize))
    }

    /// Returns whether any of these keys has a change.
    pub(crate) fn has_any(&self, keys: &KeyRange<'_>) -> bool {
        !self.slots_of(keys).is_empty()
    }

    /// Returns the first change of a key after a revision.
    pub(crate) fn next_change(&self, key: &[u8], revision: u64) -> Option<Change<'_>> {
        let slots = self.slots();
        let first = self.position(revision + 1);
        let next = slots.partition_point(|slot| (self.key(slot.nth as usize), slot.nth as usize) < (key, first));
        slots.get(next).map(|slot| self.nth(slot.nth as usize)).filter(|change| change.key == key)
    }

    /// Returns how many of these keys were created after a revision, minus how many were deleted.
    pub(super) fn growth_after(&self, keys: &KeyRange<'_>, revision: u64) -> i64 {
        // The slots have prefix sums, so a subtraction gives the growth over the whole chunk.
        let slots = self.slots();
        let range = self.slots_of(keys);
        let growth_before = |slot: usize| if slot == 0 { 0 } else { slots[slot - 1].growth };
        let mut total = growth_before(range.end) - growth_before(range.start);

        // Subtract the changes up to `revision`. This scan covers less than 64 KiB, because only
        // the last revision of a chunk can be large.
        for nth in 0..self.position(revision + 1) {
            if keys.contains(self.key(nth)) {
                total -= growth(self.nth(nth));
            }
        }
        total.into()
    }

    /// Returns the part of the index that has the changes of these keys.
    fn slots_of(&self, keys: &KeyRange<'_>) -> Range<usize> {
        count_step();
        let slots = self.slots();
        let key = |slot: &Slot| self.key(slot.nth as usize);
        let start = slots.partition_point(|slot| key(slot) < keys.start());
        start..start + slots[start..].partition_point(|slot| keys.reaches(key(slot)))
    }

    /// Returns the index, and builds it on first use.
    fn slots(&self) -> &[Slot] {
        self.index.0.get_or_init(|| {
            let changes = (0..self.len()).map(|nth| self.nth(nth)).zip(0..);
            let mut sorted = Vec::from_iter(changes.map(|(change, nth)| (change.key, nth, growth(change))));
            sorted.sort_unstable();
            let mut slots = Vec::with_capacity(sorted.len());
            let mut total = 0;
            for (_, nth, growth) in sorted {
                total += growth;
                slots.push(Slot { nth, growth: total });
            }
            slots.into_boxed_slice()
        })
    }
}

/// Returns 1 for a creation, -1 for a deletion, and 0 for an update.
fn growth(change: Change<'_>) -> i32 {
    i32::from(change.after.exists()) - i32::from(change.before.exists())
}
