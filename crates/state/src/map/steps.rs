//! Counts the steps of the tree and the history, so that unit tests can check the complexity of a
//! read without measuring time.

use std::cell::Cell;

thread_local! {
    /// The steps that this thread has counted.
    pub static STEPS: Cell<usize> = const { Cell::new(0) };
}

/// Counts a search, or a visit to a key or a change. In a release build, it does nothing.
#[inline]
pub fn count_step() {
    if cfg!(any(test, debug_assertions)) {
        STEPS.set(STEPS.get() + 1);
    }
}
