//! A sliding window of samples of a log index, which gives the value of that index at recent ticks.

use std::collections::VecDeque;

/// One sample of a log index per tick.
pub struct RecentIndexes {
    window_ticks: usize,
    /// The samples, oldest first. A full window has `window_ticks + 1` samples, because it includes
    /// both ends.
    samples: VecDeque<u64>,
}

impl RecentIndexes {
    pub fn new(window_ticks: u64) -> Self {
        RecentIndexes { window_ticks: window_ticks as usize, samples: VecDeque::new() }
    }

    /// Records the index at this tick.
    pub fn push(&mut self, index: u64) {
        if self.is_full() {
            self.samples.pop_front();
        }
        self.samples.push_back(index);
    }

    /// Whether the samples span the whole window.
    pub fn is_full(&self) -> bool {
        self.samples.len() > self.window_ticks
    }

    /// Returns the oldest sample, or 0 if there is none.
    pub fn oldest(&self) -> u64 {
        self.samples.front().copied().unwrap_or(0)
    }

    /// Returns the number of consecutive recent samples that are greater than `index`.
    pub fn ticks_above(&self, index: u64) -> u64 {
        self.samples.iter().rev().take_while(|sample| **sample > index).count() as u64
    }

    pub fn clear(&mut self) {
        self.samples.clear();
    }
}
