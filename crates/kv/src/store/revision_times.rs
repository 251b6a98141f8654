//! Maps past timestamps to revisions, so that the history knows the age of its changes.

use std::collections::VecDeque;

/// How long the history keeps changes.
pub const HISTORY_MILLIS: u64 = 10 * 60_000;
/// The minimum interval between recorded timestamps.
const STEP_MILLIS: u64 = 10_000;

/// Pairs of timestamp and revision for the last 10 minutes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RevisionTimes(VecDeque<(u64, u64)>);

impl RevisionTimes {
    /// Records the current revision at a timestamp.
    pub fn note(&mut self, now: u64, revision: u64) {
        if self.0.back().is_none_or(|(last, _)| now >= last + STEP_MILLIS) {
            self.0.push_back((now, revision));
        }
        // The first timestamp stays until the next one is old enough, too.
        while self.0.get(1).is_some_and(|(second, _)| second + HISTORY_MILLIS <= now) {
            self.0.pop_front();
        }
    }

    /// Returns a revision that the store had 10 minutes ago or earlier, or 0 if it is younger.
    pub fn expired(&self, now: u64) -> u64 {
        let old = self.0.iter().take_while(|(then, _)| then + HISTORY_MILLIS <= now);
        old.last().map_or(0, |(_, revision)| *revision)
    }

    /// Returns the last recorded revision.
    pub fn newest(&self) -> u64 {
        self.0.back().map_or(0, |(_, revision)| *revision)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().copied()
    }

    /// Adds a timestamp from a snapshot. Returns false unless it is later than the others.
    pub fn push(&mut self, then: u64, revision: u64) -> bool {
        let is_later = self.0.back().is_none_or(|last| then > last.0 && revision >= last.1);
        self.0.push_back((then, revision));
        is_later
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_expires_after_10_minutes() {
        let mut revision_times = RevisionTimes::default();
        for (now, revision) in [(1000, 5), (1100, 6), (11_000, 7), (HISTORY_MILLIS, 8)] {
            revision_times.note(now, revision);
            assert_eq!(revision_times.expired(now), 0);
        }
        assert_eq!(
            (revision_times.expired(HISTORY_MILLIS + 999), revision_times.expired(HISTORY_MILLIS + 1000)),
            (0, 5)
        );
        assert_eq!(revision_times.expired(2 * HISTORY_MILLIS), 8);
        let now = HISTORY_MILLIS + 11_000;
        revision_times.note(now, 9);
        assert_eq!((revision_times.expired(now), revision_times.len()), (7, 3), "the first timestamp is gone");
    }
}
