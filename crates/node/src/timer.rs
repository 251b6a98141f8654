//! Time in the node: ticks, and optional timers for its `select!` loop.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Converts a duration to ticks, rounding up.
pub fn ticks(time: Duration, tick: Duration) -> u64 {
    time.as_micros().div_ceil(tick.as_micros().max(1)) as u64
}

/// Converts ticks to a duration.
pub fn duration(ticks: u64, tick: Duration) -> Duration {
    tick.saturating_mul(ticks.try_into().unwrap_or(u32::MAX))
}

/// A timer that waits forever while it is not set.
#[derive(Default)]
pub struct Timer(Option<Pin<Box<Sleep>>>);

impl Timer {
    /// Sets the timer to `due`, unless it is set to an earlier time.
    pub fn set(&mut self, due: Instant) {
        if self.0.as_ref().is_none_or(|sleep| due < sleep.deadline()) {
            self.0 = Some(Box::pin(sleep_until(due)));
        }
    }

    pub fn clear(&mut self) {
        self.0 = None;
    }

    /// Waits until the timer expires, and clears it.
    pub async fn expired(&mut self) {
        match &mut self.0 {
            Some(sleep) => sleep.await,
            None => pending().await,
        }
        self.0 = None;
    }
}
