//! Seeded random choices. Each thread has its own generator, so that its choices do not depend on
//! the speed of other threads.

use std::ops::Range;
use std::time::Duration;

#[derive(Debug, Clone)]
pub struct Random(fastrand::Rng);

impl Random {
    /// Returns the generator of one thread. `stream` distinguishes the threads of one seed.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mixed = fastrand::Rng::with_seed(seed).u64(..);
        Random(fastrand::Rng::with_seed(mixed ^ stream))
    }

    pub fn next(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number from 0 to `count` - 1.
    pub fn below(&mut self, count: usize) -> usize {
        self.0.usize(..count)
    }

    pub fn chance(&mut self, percent: u64) -> bool {
        self.0.u64(..100) < percent
    }

    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    pub fn millis(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.0.u64(range))
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        self.0.shuffle(items);
    }
}
