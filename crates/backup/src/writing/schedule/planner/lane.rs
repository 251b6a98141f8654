//! Runs the jobs of one kind one at a time, and delays the next after a failure.

use std::time::Duration;

use raftkv_base::Backoff;
use tokio::time::Instant;

use crate::writing::status::FailedAttempt;

pub struct Lane {
    pub is_running: bool,
    /// The last failure, unless a job has succeeded since.
    pub error: Option<FailedAttempt>,
    paused_until: Option<Instant>,
    backoff: Backoff,
}

impl Lane {
    /// The delay after a failure doubles between these bounds.
    pub fn new(delay_min: Duration, delay_max: Duration) -> Self {
        Lane { is_running: false, error: None, paused_until: None, backoff: Backoff::new(delay_min, delay_max) }
    }

    pub fn is_free(&self, now: Instant) -> bool {
        !self.is_running && self.paused_until.is_none_or(|until| until <= now)
    }

    pub fn succeed(&mut self) {
        self.is_running = false;
        self.error = None;
        self.backoff.reset();
    }

    /// Ends the job, and delays the next one.
    pub fn back_off(&mut self, error: Option<FailedAttempt>, now: Instant) {
        self.is_running = false;
        self.error = error;
        self.paused_until = Some(now + self.backoff.next_delay());
    }
}
