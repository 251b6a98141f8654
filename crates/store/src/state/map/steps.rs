//! Counts the steps of the tree and the history, so that unit tests can check the complexity of a
//! read without measuring time.

#[cfg(test)]
thread_local!(pub static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });

/// Counts a search, or a visit to a key or a change. Outside of tests, it does nothing.
pub fn count_step() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}
