//! Counts the steps of the tree and the history, for the tests that bound them.

#[cfg(test)]
thread_local!(pub static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });

/// Counts a search, or a visit to a key or a change. Outside of tests, it does nothing.
pub fn count_step() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}
