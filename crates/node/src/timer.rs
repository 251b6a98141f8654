//! Time in the node: ticks, and optional timers for its `select!` loop.

use std::fmt;
use std::future::pending;
use std::ops::{Add, AddAssign, Sub};
use std::pin::Pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval, sleep_until};

/// Fast ticks per tick. They drive the election clock once the leader is presumed dead. A vote
/// needs a round trip and an fsync, so a higher rate would start the next election too early.
const FAST_TICKS_PER_TICK: u32 = 10;

/// A point in the node's time: the number of ticks since startup.
///
/// A length of time is a plain `u64`, with `ticks` in its name. Adding a length to a `Tick` gives
/// a later `Tick`, and the difference of two `Tick`s is a length.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tick(pub u64);

impl Tick {
    pub const START: Tick = Tick(0);
    pub const NEVER: Tick = Tick(u64::MAX);

    /// Returns the time that is this many ticks earlier, but not before the start.
    pub fn earlier_by(self, ticks: u64) -> Tick {
        Tick(self.0.saturating_sub(ticks))
    }

    pub fn ticks_since_start(self) -> u64 {
        self.0
    }
}

impl Add<u64> for Tick {
    type Output = Tick;

    fn add(self, ticks: u64) -> Tick {
        Tick(self.0 + ticks)
    }
}

impl AddAssign<u64> for Tick {
    fn add_assign(&mut self, ticks: u64) {
        self.0 += ticks;
    }
}

impl Sub for Tick {
    type Output = u64;

    fn sub(self, earlier: Tick) -> u64 {
        self.0 - earlier.0
    }
}

impl fmt::Display for Tick {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Converts a duration to ticks, rounding up.
pub fn ticks(time: Duration, tick: Duration) -> u64 {
    time.as_micros().div_ceil(tick.as_micros().max(1)) as u64
}

/// Converts ticks to a duration.
pub fn duration(ticks: u64, tick: Duration) -> Duration {
    tick.saturating_mul(ticks.try_into().unwrap_or(u32::MAX))
}

/// Returns the intervals of the ticks and of the fast ticks.
pub async fn intervals(tick: Duration) -> (Interval, Interval) {
    let mut ticks = interval(tick);
    // Skip missed ticks after a pause. Otherwise the node would start an election before it reads
    // the queued heartbeats.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    // An interval's first tick completes at once.
    ticks.tick().await;
    let mut fast_ticks = interval(tick / FAST_TICKS_PER_TICK);
    fast_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    (ticks, fast_ticks)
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
