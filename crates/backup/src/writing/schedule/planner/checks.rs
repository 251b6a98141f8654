//! Decides when the leader *checks* the target: it lists all files, records the gaps, and deletes
//! the expired files.

use std::time::Duration;

use tokio::time::Instant;

use crate::BackupPolicy;
use crate::writing::schedule::jobs::{Observation, Outcome};
use crate::writing::status::{FailedAttempt, StatusRecord, WrittenFile};

/// The time between two checks of a small target, unless the backup interval is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A failed check is retried after this delay. The rate limit may extend the delay, but by at most
/// `RETRY_PAUSE_FACTOR` times the duration of the failed check.
const RETRY_DELAY: Duration = Duration::from_secs(15);
const RETRY_PAUSE_FACTOR: u32 = 10;

/// The rate limit for checks. They list at most this many files per backup interval, or per hour if
/// the interval is longer. With the default retention, a target has about 125,000 files.
const FILES_PER_INTERVAL: f64 = 150_000.0;
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

pub struct Checks {
    interval: Duration,
    is_running: bool,
    pub error: Option<FailedAttempt>,
    /// Set at a sign of damage, which overrides the rate limit.
    pub is_urgent: bool,
    began: Instant,
    /// The rate limit.
    earliest: Instant,
    /// The next periodic check.
    due: Instant,
    /// The last backup and the policy when the last check began. A change makes a check due.
    seen: (Option<WrittenFile>, Option<BackupPolicy>),
}

impl Checks {
    pub fn new(backup_interval: Duration, now: Instant) -> Self {
        Checks {
            interval: backup_interval.min(INTERVAL_MAX),
            is_running: false,
            error: None,
            is_urgent: false,
            began: now,
            earliest: now,
            due: now,
            seen: (None, None),
        }
    }

    pub fn is_due(&self, record: &StatusRecord, now: &Observation) -> bool {
        let has_changed = record.last != self.seen.0 || now.agreed_policy != self.seen.1;
        let is_scheduled = now.instant >= self.earliest && (now.instant >= self.due || has_changed);
        !self.is_running && record.last.is_some() && (self.is_urgent || is_scheduled)
    }

    /// Another check is due at `settles_at`, when deletions become possible.
    pub fn start(&mut self, record: &StatusRecord, settles_at: Option<Instant>, now: &Observation) {
        self.is_running = true;
        self.is_urgent = false;
        self.seen = (record.last.clone(), now.agreed_policy);
        self.began = now.instant;
        self.due = now.instant + self.interval.min(CHECK_INTERVAL);
        if let Some(settles_at) = settles_at.filter(|time| *time > now.instant) {
            self.due = self.due.min(settles_at);
        }
    }

    pub fn limit_rate(&mut self, listed_files: u64) {
        self.earliest = self.began + self.interval.mul_f64(listed_files as f64 / FILES_PER_INTERVAL);
    }

    pub fn finish(&mut self, outcome: Outcome<()>, now: Instant) {
        self.is_running = false;
        self.error = outcome.err();
        if self.error.is_some() {
            self.due = now + self.interval.min(RETRY_DELAY);
            // The status shows the error until a check succeeds, so a retry may exceed the usual
            // rate limit.
            self.earliest = self.earliest.min(self.due + RETRY_PAUSE_FACTOR * (now - self.began));
        }
    }
}
