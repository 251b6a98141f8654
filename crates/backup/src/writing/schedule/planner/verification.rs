//! Decides when the leader reads files again to detect corruption.
//!
//! Each file belongs to one of [`ROUNDS`] rounds. So the reads spread over the interval, and a new
//! leader needs only the number of the next round. Between rounds, the leader rereads the corrupt
//! files, so that an operator only has to put good copies back.

use std::time::Duration;

use raftkv_base::Backoff;
use tokio::time::Instant;

use crate::writing::schedule::VerifyInterval;
use crate::writing::schedule::jobs::{Job, Observation, Outcome};
use crate::writing::status::{StatusRecord, VerificationRound};

pub const ROUNDS: u64 = 16;

/// A failed round starts over, after a delay that doubles between these.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(6 * 3600);

/// The leader spends about 1 % of its time looking for repaired files.
const REPAIR_PAUSE_FACTOR: u32 = 100;
const REPAIR_PAUSE_MIN: Duration = Duration::from_secs(10);
const REPAIR_PAUSE_MAX: Duration = Duration::from_secs(3600);

pub struct Verification {
    interval: VerifyInterval,
    running: Option<Pass>,
    backoff: Backoff,
    retry_at: Instant,
    repairs_at: Instant,
}

enum Pass {
    Round(VerificationRound),
    Repairs { began: Instant },
}

impl Verification {
    pub fn new(interval: VerifyInterval, now: Instant) -> Self {
        let backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        Verification { interval, running: None, backoff, retry_at: now, repairs_at: now }
    }

    pub fn start(&mut self, record: &StatusRecord, now: &Observation) -> Option<Job> {
        if self.running.is_some() || record.last.is_none() {
            return None;
        }
        let previous = record.round.unwrap_or_default();
        let elapsed = Duration::from_millis(now.clock_millis.saturating_sub(previous.clock_millis));
        let round = if elapsed >= self.pause(now) && now.instant >= self.retry_at {
            let number = (previous.number + 1) % ROUNDS;
            self.running = Some(Pass::Round(VerificationRound { number, clock_millis: now.clock_millis }));
            Some(number)
        } else if record.damaged_files > 0 && now.instant >= self.repairs_at {
            self.running = Some(Pass::Repairs { began: now.instant });
            None
        } else {
            return None;
        };
        Some(Job::Verify { timeline: record.timeline.clone(), round })
    }

    pub fn finish(&mut self, outcome: Outcome<()>, record: &mut StatusRecord, now: &Observation) {
        match (self.running.take().expect("a verification is running"), outcome) {
            (Pass::Round(round), Ok(())) => {
                self.backoff.reset();
                record.round = Some(round);
                record.verify_error = None;
                // The first round has the number 1, so round 0 completes a pass over all files.
                if round.number == 0 {
                    record.verified = Some(now.time);
                }
            }
            (Pass::Round(_), Err(failure)) => {
                record.verify_error = Some(failure);
                self.retry_at = now.instant + self.backoff.next_delay().min(self.pause(now));
            }
            // The status already shows the damage, and the job has logged any failure.
            (Pass::Repairs { began }, _) => {
                let pause = REPAIR_PAUSE_FACTOR * (now.instant - began);
                self.repairs_at = now.instant + pause.clamp(REPAIR_PAUSE_MIN, REPAIR_PAUSE_MAX);
            }
        }
    }

    /// Returns the time between the starts of two rounds.
    fn pause(&self, now: &Observation) -> Duration {
        match self.interval {
            VerifyInterval::Retention => now.policy.retention / ROUNDS as u32,
            VerifyInterval::Every(interval) => interval / ROUNDS as u32,
            VerifyInterval::Never => Duration::MAX,
        }
    }
}
