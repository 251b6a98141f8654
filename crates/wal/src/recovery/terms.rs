//! The index and term of every entry in a log, in a compact form.
//!
//! Recovery uses the terms to check the log before keeping any entry in memory.
//!
//! Terms change rarely, so they are run-length encoded. For example, if the entries 5 to 9 have the
//! terms 2, 2, 2, 3, 3, there are two runs: term 2 from index 5, and term 3 from index 8.

use raftkv_cluster::LogPosition;

/// Contiguous indexes and the term of each entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Terms {
    first: u64,
    len: u64,
    /// The start of each run of entries with the same term. The first run begins at or before
    /// `first`.
    runs: Vec<LogPosition>,
}

impl Terms {
    /// Creates a single run: the entries from the index `first` to `last`, all with the term of
    /// `last`.
    pub fn run(first: u64, last: LogPosition) -> Self {
        Terms { first, len: last.index + 1 - first, runs: vec![LogPosition { index: first, ..last }] }
    }

    /// Returns whether the entries begin right after a snapshot, or contain its last entry.
    pub fn continues(&self, snapshot: LogPosition) -> bool {
        match self.first() {
            None => true,
            Some(first) if snapshot.index + 1 == first => true,
            Some(_) => self.at(snapshot.index) == Some(snapshot.term),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn first(&self) -> Option<u64> {
        (self.len > 0).then_some(self.first)
    }

    pub fn last(&self) -> Option<u64> {
        // The parentheses prevent an overflow if the last index is `u64::MAX`.
        (self.len > 0).then(|| self.first + (self.len - 1))
    }

    /// Returns the term of the entry at `index`.
    pub fn at(&self, index: u64) -> Option<u64> {
        if index < self.first || index > self.last()? {
            return None;
        }
        let next_run = self.runs.partition_point(|start| start.index <= index);
        Some(self.runs[next_run - 1].term)
    }

    /// Appends an entry. Its index follows the last one, if there is one.
    pub fn push(&mut self, position: LogPosition) {
        let LogPosition { index, term } = position;
        if self.len == 0 {
            self.first = index;
        }
        let Terms { first, len, .. } = *self;
        assert_eq!(index - first, len, "entry {index} does not follow the {len} entries from index {first}");
        if self.runs.last().is_none_or(|last| last.term != term) {
            self.runs.push(position);
        }
        self.len += 1;
    }

    /// Removes the entries from `index` on.
    pub fn truncate_from(&mut self, index: u64) {
        if index <= self.first {
            *self = Terms::default();
        } else {
            self.len = self.len.min(index - self.first);
            self.runs.truncate(self.runs.partition_point(|start| start.index < index));
        }
    }

    /// Removes the entries up to and including `index`.
    pub fn remove_up_to(&mut self, index: u64) {
        if self.last().is_none_or(|last| last <= index) {
            *self = Terms::default();
        } else if self.first <= index {
            self.len -= index + 1 - self.first;
            self.first = index + 1;
            // Keep the run that contains the new first entry.
            let next_run = self.runs.partition_point(|start| start.index <= self.first);
            self.runs.drain(..next_run - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Includes the largest possible index.
        #[test]
        fn terms_behave_like_a_map(
            first in prop_oneof![Just(0), 1..9u64, Just(u64::MAX - 40)],
            steps in prop::collection::vec((0..6u8, 0..40u64), 1..60),
        ) {
            let (mut terms, mut map) = (Terms::default(), BTreeMap::<u64, u64>::new());
            for (step, number) in steps {
                let at = first + number;
                match step {
                    0 => {
                        terms.truncate_from(at);
                        map.retain(|index, _| *index < at);
                    }
                    1 => {
                        terms.remove_up_to(at);
                        map.retain(|index, _| *index > at);
                    }
                    _ => {
                        let next = map.last_key_value().map_or(Some(at), |(last, _)| last.checked_add(1));
                        let Some(next) = next else { continue };
                        terms.push(LogPosition { index: next, term: number / 10 });
                        map.insert(next, number / 10);
                    }
                }
                let ends = (map.keys().next().copied(), map.keys().last().copied());
                prop_assert_eq!((terms.first(), terms.last(), terms.len()), (ends.0, ends.1, map.len() as u64));
                prop_assert_eq!(terms.is_empty(), map.is_empty());
                for index in first.saturating_sub(1)..=first + 40 {
                    prop_assert_eq!(terms.at(index), map.get(&index).copied());
                }
            }
        }
    }
}
