//! Makes rare code paths common in the simulation, and counts how often it reaches them.
//!
//! A [`Threshold`] corresponds to a randomized knob of FoundationDB, and [`count_reached`] to its
//! coverage macro. Both compile to nothing in a release build. Their state is thread-local, because
//! a whole simulated cluster runs on one thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

const IS_ENABLED: bool = cfg!(debug_assertions);

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
    static REACHED: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// A size at which the code switches to another algorithm, a cache or the next chunk.
#[derive(Debug, Clone, Copy)]
pub struct Threshold<T = usize> {
    /// The value that the server uses.
    pub normal: T,
    /// The value for half of the seeds of a test.
    pub tiny: T,
}

impl<T: Copy + TryInto<u64>> Threshold<T> {
    /// Returns the value in effect.
    #[inline]
    pub fn get(self) -> T {
        if self.is_tiny() { self.tiny } else { self.normal }
    }

    /// Returns whether a test has chosen the tiny value. The choice depends only on the test's seed
    /// and on this threshold's two values, so a new threshold does not affect the others.
    #[inline]
    pub fn is_tiny(self) -> bool {
        if !IS_ENABLED {
            return false;
        }
        let Some(seed) = SEED.get() else { return false };
        // Fibonacci hashing. The top bit of the hash is the coin flip.
        let mix = |hash: u64, value: T| (hash ^ value.try_into().unwrap_or(0)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mix(mix(seed, self.normal).rotate_left(32), self.tiny) >> 63 == 1
    }
}

/// A threshold that decides what a log entry does, so all members must have the same value.
///
/// Unlike a [`Threshold`], it cannot be tuned. During a rolling upgrade, members with different
/// values would apply the same entry differently. A change therefore needs a new *command format*,
/// the version number that says which commands a member can apply.
#[derive(Debug, Clone, Copy)]
pub struct ReplicatedThreshold<T = usize> {
    /// The value that the server uses.
    pub normal: T,
    /// The value for half of the seeds of a test. All simulated members make the same choice.
    pub tiny: T,
}

impl<T: Copy + TryInto<u64>> ReplicatedThreshold<T> {
    /// Returns the value in effect.
    #[inline]
    pub fn get(self) -> T {
        if self.is_tiny() { self.tiny } else { self.normal }
    }

    /// Returns whether a test has chosen the tiny value. See [`Threshold::is_tiny`].
    #[inline]
    pub fn is_tiny(self) -> bool {
        Threshold { normal: self.normal, tiny: self.tiny }.is_tiny()
    }
}

/// Counts a rare branch. The simulation finds the names in the source, and fails if a run of many
/// seeds never reaches one of them.
#[inline]
pub fn count_reached(name: &'static str) {
    if IS_ENABLED {
        REACHED.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
    }
}

/// Lets a seed choose the thresholds on this thread. With `None`, all are normal.
#[cfg(any(debug_assertions, feature = "testing"))]
pub fn set_threshold_seed(seed: Option<u64>) {
    SEED.set(seed);
}

/// Returns how often this thread has reached each counted branch since the last call.
#[cfg(any(debug_assertions, feature = "testing"))]
pub fn take_reached() -> BTreeMap<&'static str, u64> {
    REACHED.take()
}
