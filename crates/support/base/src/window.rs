//! Detects duplicate numbers in bounded memory.
//!
//! The replica uses it for write counters, and the transport for frame sequence numbers. For
//! example, a window of 64 counters that has seen 1, 2 and 100 covers 37 to 100. Counter 50 is new,
//! 100 is a duplicate, and 2 is too old to tell.

/// Remembers which of the last [`SeenWindow::size`] counters were seen.
///
/// The counters may arrive out of order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeenWindow {
    highest: u64,
    /// Bit `c % size` is set if counter `c` was seen, for `c` in `highest - size + 1 ..= highest`.
    bits: Vec<u64>,
}

/// The result of [`SeenWindow::insert`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// The counter was not seen before.
    New,
    /// The counter was seen before.
    Duplicate,
    /// The counter is below the window. It may have been seen before.
    TooOld,
}

impl SeenWindow {
    /// Creates an empty window.
    ///
    /// `size` is the number of counters, a multiple of 64. Counter 0 counts as seen.
    pub fn new(size: usize) -> Self {
        assert!(size > 0 && size.is_multiple_of(64), "the size of a window is {size}, not a multiple of 64");
        SeenWindow { highest: 0, bits: vec![0; size / 64] }
    }

    /// Returns the number of counters that the window covers.
    pub fn size(&self) -> u64 {
        self.bits.len() as u64 * 64
    }

    /// Records `counter` as seen. Returns whether it was seen before.
    pub fn insert(&mut self, counter: u64) -> Seen {
        if counter > self.highest {
            // The skipped counters reuse the bits of counters that leave the window. Clear them.
            let skipped = (counter - self.highest - 1).min(self.size());
            for between in counter - skipped..counter {
                self.clear_bit(between);
            }
            self.highest = counter;
            self.set_bit(counter);
            return Seen::New;
        }

        if self.highest - counter >= self.size() {
            return Seen::TooOld;
        }
        if counter == 0 || self.has_bit(counter) {
            return Seen::Duplicate;
        }
        self.set_bit(counter);
        Seen::New
    }

    /// Returns the highest counter and the bits, for a snapshot.
    pub fn parts(&self) -> (u64, &[u64]) {
        (self.highest, &self.bits)
    }

    /// Restores a window from [`SeenWindow::parts`]. Returns `None` if the parts are invalid.
    pub fn from_parts(highest: u64, bits: Vec<u64>) -> Option<Self> {
        if bits.is_empty() {
            return None;
        }
        let window = SeenWindow { highest, bits };
        // The bit of the highest counter is always set, except for 0 in an empty window.
        let is_valid = window.has_bit(highest) == (highest > 0);
        is_valid.then_some(window)
    }

    fn has_bit(&self, counter: u64) -> bool {
        let (word, mask) = self.locate(counter);
        self.bits[word] & mask != 0
    }

    fn set_bit(&mut self, counter: u64) {
        let (word, mask) = self.locate(counter);
        self.bits[word] |= mask;
    }

    fn clear_bit(&mut self, counter: u64) {
        let (word, mask) = self.locate(counter);
        self.bits[word] &= !mask;
    }

    /// Returns the index of the word that contains the counter's bit, and the mask of the bit.
    fn locate(&self, counter: u64) -> (usize, u64) {
        let bit = counter % self.size();
        ((bit / 64) as usize, 1 << (bit % 64))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn jump_beyond_the_window_clears_it() {
        let mut window = SeenWindow::new(64);
        assert_eq!(window.insert(5), Seen::New);
        assert_eq!(window.insert(u64::MAX), Seen::New);
        assert_eq!(window.insert(5), Seen::TooOld);
        assert_eq!(window.insert(u64::MAX - 63), Seen::New);
        assert_eq!(window.insert(u64::MAX - 64), Seen::TooOld);
    }

    #[test]
    fn counter_leaves_window_after_size_newer_ones() {
        for size in [64, 128] {
            let mut window = SeenWindow::new(size as usize);
            assert_eq!([1, size, 1].map(|counter| window.insert(counter)), [Seen::New, Seen::New, Seen::Duplicate]);
            assert_eq!([size + 1, 1, 2].map(|counter| window.insert(counter)), [Seen::New, Seen::TooOld, Seen::New]);
            assert_eq!([size + 1, size, 2].map(|counter| window.insert(counter)), [Seen::Duplicate; 3]);
        }
    }

    #[test]
    fn window_restored_from_parts_is_equal() {
        let mut window = SeenWindow::new(64);
        assert_eq!([3, 9, 70].map(|counter| window.insert(counter)), [Seen::New; 3]);
        let (highest, bits) = window.parts();
        let mut restored = SeenWindow::from_parts(highest, bits.to_vec()).unwrap();
        assert_eq!(restored, window);
        assert_eq!([9, 8, 3].map(|counter| restored.insert(counter)), [Seen::Duplicate, Seen::New, Seen::TooOld]);
        assert!(SeenWindow::from_parts(0, vec![0]).is_some());
        for (highest, bits) in [(0, vec![]), (5, vec![0]), (0, vec![1])] {
            assert_eq!(SeenWindow::from_parts(highest, bits), None);
        }
    }

    #[test]
    fn counter_zero_is_never_new() {
        let mut window = SeenWindow::new(64);
        assert_eq!(window.insert(0), Seen::Duplicate);
        for (highest, expected) in [(63, Seen::Duplicate), (64, Seen::TooOld), (65, Seen::TooOld)] {
            window.insert(highest);
            assert_eq!(window.insert(0), expected, "the highest counter is {highest}");
        }
    }

    proptest! {
        /// Compares the window with a set of all counters.
        #[test]
        fn window_agrees_with_a_set(counters in prop::collection::vec(1u64..400, 0..400)) {
            let mut window = SeenWindow::new(128);
            let mut seen = BTreeSet::new();
            let mut highest = 0;
            for counter in counters {
                let expected = if counter + 128 <= highest {
                    Seen::TooOld
                } else if seen.insert(counter) {
                    Seen::New
                } else {
                    Seen::Duplicate
                };
                highest = highest.max(counter);
                prop_assert_eq!(window.insert(counter), expected);
            }
        }
    }
}
