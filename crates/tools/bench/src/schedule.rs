//! When a run starts, measures and ends, and when the requests of an open loop are due.
//!
//! An *open loop* sends at a given rate, however slow the responses are. A *closed loop* sends each
//! request after the previous response, so it needs no schedule.

use std::time::{Duration, Instant};

use fastrand::Rng;

use super::{Arrivals, Settings};

/// The instants that all clients of a run share.
#[derive(Debug, Clone, Copy)]
pub struct RunTimes {
    pub start: Instant,
    /// The end of the warm-up.
    pub measured_from: Instant,
    /// No request becomes due at or after this instant.
    pub end: Instant,
}

/// When the requests of one source are due in an open loop.
#[derive(Debug)]
pub struct RequestSchedule {
    /// When the next request is due.
    pub due: Instant,
    arrivals: Arrivals,
    interval: Duration,
}

impl RequestSchedule {
    /// Returns the schedule of the `index`th of `count` sources, which together send `rate`
    /// requests per second. A closed loop has none.
    pub fn new(settings: &Settings, start: Instant, index: usize, count: usize, random: &mut Rng) -> Option<Self> {
        let rate = settings.rate?;
        let interval = Duration::from_secs_f64(count as f64 / rate);
        let mut schedule = RequestSchedule { due: start, arrivals: settings.arrivals, interval };
        match settings.arrivals {
            Arrivals::Poisson => schedule.advance(random),
            // The sources take turns.
            Arrivals::Fixed => schedule.due += interval.mul_f64(index as f64 / count as f64),
        }
        Some(schedule)
    }

    /// Moves `due` forward by one request.
    pub fn advance(&mut self, random: &mut Rng) {
        self.due += match self.arrivals {
            Arrivals::Fixed => self.interval,
            // The gaps of a Poisson process are exponentially distributed.
            Arrivals::Poisson => self.interval.mul_f64(-(1.0 - random.f64()).ln()),
        };
    }

    /// Returns how many requests are due from `from` until `until`. For Poisson arrivals this is
    /// the mean.
    pub fn count_between(&self, from: Instant, until: Instant) -> u64 {
        let interval = self.interval.as_nanos().max(1);
        let before = from.saturating_duration_since(self.due).as_nanos().div_ceil(interval);
        let all = until.saturating_duration_since(self.due).as_nanos().div_ceil(interval);
        u64::try_from(all.saturating_sub(before)).unwrap_or(u64::MAX)
    }
}
