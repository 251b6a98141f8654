//! Limits the total memory of requests in flight.

use std::sync::atomic::{AtomicUsize, Ordering};

/// A request up to this size is small.
pub const SMALL_BYTES_MAX: usize = 64 << 10;

/// The request bytes that all connections may hold in memory. A quarter is reserved for small
/// requests, so that a few slow uploads cannot starve other clients.
#[derive(Debug)]
pub struct Budget {
    used: AtomicUsize,
    max: usize,
}

impl Budget {
    pub fn new(max: usize) -> Self {
        Budget { used: AtomicUsize::new(0), max }
    }

    pub fn take(&self, bytes: usize) -> Option<Charge<'_>> {
        Charge { budget: self, bytes: 0 }.raise(bytes)
    }
}

/// A share of the budget, released on drop.
#[derive(Debug)]
pub struct Charge<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl Charge<'_> {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Shrinks the charge to at most `bytes`.
    pub fn lower(&mut self, bytes: usize) {
        let less = self.bytes.saturating_sub(bytes);
        self.budget.used.fetch_sub(less, Ordering::Relaxed);
        self.bytes -= less;
    }

    /// Grows the charge to at least `bytes`. Returns `None` if that exceeds the budget.
    pub fn raise(mut self, bytes: usize) -> Option<Self> {
        let Budget { used, max } = self.budget;
        let max = if bytes > SMALL_BYTES_MAX { max / 4 * 3 } else { *max };
        let more = bytes.saturating_sub(self.bytes);
        let before = used.fetch_add(more, Ordering::Relaxed);
        // If the budget is exceeded, dropping the charge corrects the sum.
        self.bytes += more;
        (before + more <= max).then_some(self)
    }
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client on a slow link uploads many large values concurrently.
    #[test]
    fn large_requests_leave_space_for_small_ones() {
        let budget = Budget::new(1 << 20);
        let large: Vec<_> = std::iter::from_fn(|| budget.take(128 << 10)).collect();
        assert_eq!(large.len(), 6);
        let small: Vec<_> = std::iter::from_fn(|| budget.take(SMALL_BYTES_MAX)).collect();
        assert_eq!(small.len(), 4);
    }
}
