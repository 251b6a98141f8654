//! Delays between attempts to open a stream.
//!
//! The backoff is reset whenever the peer shows signs of life, for example by connecting to this
//! member. A restarted peer is therefore reached immediately. A separate rate limit prevents a busy
//! loop if a peer keeps resetting the backoff.

use std::time::Duration;

use raftkv_base::Backoff;
use tokio::time::{Instant, sleep};

/// The delay doubles with each attempt.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// The rate limit. It also applies after [`Reconnect::reset`].
const ATTEMPTS_PER_SECOND_MAX: f64 = 5.0;

/// Exponential backoff with a rate limit.
pub struct Reconnect {
    backoff: Backoff,
    /// The token bucket of the rate limit.
    tokens: f64,
    refilled: Instant,
}

impl Reconnect {
    pub fn new() -> Self {
        Reconnect { backoff: BACKOFF, tokens: ATTEMPTS_PER_SECOND_MAX, refilled: Instant::now() }
    }

    /// Waits until the rate limit allows an attempt.
    pub async fn limit_rate(&mut self) {
        self.refill();
        if self.tokens < 1.0 {
            sleep(Duration::from_secs_f64((1.0 - self.tokens) / ATTEMPTS_PER_SECOND_MAX)).await;
            self.refill();
        }
        self.tokens = (self.tokens - 1.0).max(0.0);
    }

    fn refill(&mut self) {
        let now = Instant::now();
        let added = (now - self.refilled).as_secs_f64() * ATTEMPTS_PER_SECOND_MAX;
        self.tokens = (self.tokens + added).min(ATTEMPTS_PER_SECOND_MAX);
        self.refilled = now;
    }

    /// Sleeps for a random 50 to 100 % of the current delay, and doubles the next delay.
    pub async fn wait(&mut self) {
        let delay = self.backoff.next_delay();
        // Jitter keeps members that disconnected together from reconnecting in lockstep. Without a
        // random number, the full delay works too.
        let random = getrandom::u32().unwrap_or(u32::MAX);
        sleep(delay.mul_f64(0.5 + 0.5 * f64::from(random) / f64::from(u32::MAX))).await;
    }

    /// Resets the delay to its minimum.
    pub fn reset(&mut self) {
        self.backoff.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_after_resets_keep_the_rate_limit() {
        let mut reconnect = Reconnect::new();
        let start = Instant::now();
        for _ in 0..5 + 50 {
            reconnect.limit_rate().await;
            reconnect.reset();
        }
        let elapsed = start.elapsed().as_secs_f64();
        assert!((9.9..10.2).contains(&elapsed), "50 attempts after the first burst took {elapsed} s");
    }

    #[tokio::test(start_paused = true)]
    async fn delay_grows_from_20_ms_to_1_s() {
        let mut reconnect = Reconnect::new();
        let start = Instant::now();
        reconnect.wait().await;
        assert!(start.elapsed() <= Duration::from_millis(21));
        for _ in 0..10 {
            reconnect.wait().await;
        }
        let last = Instant::now();
        reconnect.wait().await;
        assert!((Duration::from_millis(500)..=Duration::from_millis(1001)).contains(&last.elapsed()));
    }
}
