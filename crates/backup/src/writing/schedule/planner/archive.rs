//! Decides when the journal is uploaded, and when it is given up.

use std::time::Duration;

use raftkv_store::backup::JournalPosition;
use tokio::time::Instant;

use super::lane::Lane;
use crate::writing::schedule::TICK;
use crate::writing::schedule::jobs::{Job, Observation};

/// The time between two files. A write should be archived within 10 s, which leaves 5 s for an
/// election and the upload.
pub const INTERVAL: Duration = Duration::from_secs(5);

/// A journal of this size is uploaded early, so that it stays far below its limit.
pub const FILE_BYTES: u64 = 4 << 20;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

const DISK_SHORT: &str = "the backup storage was unavailable, and the data disk had no space to queue more changes";
const TOO_LARGE: &str = "the backup storage was unavailable, and the queued changes exceeded --history-bytes";

/// Returns the lane for jobs on which the next archive file depends.
pub fn upload_lane() -> Lane {
    Lane::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX)
}

pub struct Archive {
    pub lane: Lane,
    /// Changes wait until then, unless their size reaches [`FILE_BYTES`].
    upload_at: Instant,
    /// A job is due then even without changes. It only checks that the newest file exists.
    attempt_at: Instant,
}

impl Archive {
    pub fn new(now: Instant) -> Self {
        Archive { lane: upload_lane(), upload_at: now, attempt_at: now }
    }

    pub fn is_due(&self, now: &Observation) -> bool {
        let bytes = now.journal.size_bytes;
        let needs_upload = bytes >= FILE_BYTES || (bytes > 0 && now.instant >= self.upload_at);
        needs_upload || now.instant >= self.attempt_at || self.lane.error.is_some()
    }

    /// The next interval counts from the claim that precedes this job.
    pub fn start(&mut self, claim_began: Instant) {
        self.lane.is_running = true;
        self.attempt_at = claim_began + INTERVAL;
    }

    pub fn succeed(&mut self, has_uploaded: bool) {
        self.lane.succeed();
        if has_uploaded {
            self.upload_at = self.attempt_at;
        }
    }
}

/// Watches a large journal whose upload fails or hangs. Each snapshot contains the journal, so it
/// could fill the disk and stop writes. It could also become too large for the voters' memory.
pub struct Stall {
    lane: Lane,
    /// The start of the journal, and since when the journal has been large without moving it.
    since: Option<(JournalPosition, Instant)>,
}

impl Stall {
    pub fn new() -> Self {
        Stall { lane: Lane::new(TICK, TICK), since: None }
    }

    /// Returns a job that measures the disk, if the journal is stuck.
    pub fn start(&mut self, is_failing: bool, now: &Observation) -> Option<Job> {
        let start = now.journal.start;
        let since = self.since.filter(|(known, _)| *known == start).unwrap_or((start, now.instant));
        self.since = (now.journal.size_bytes >= FILE_BYTES).then_some(since);
        if !self.is_stuck(is_failing, now) || !self.lane.is_free(now.instant) {
            return None;
        }
        self.lane.is_running = true;
        Some(Job::MeasureDisk)
    }

    /// Takes the measurement, and returns why the journal must be discarded, if it must.
    pub fn finish(&mut self, is_disk_short: bool, is_failing: bool, now: &Observation) -> Option<&'static str> {
        self.lane.back_off(None, now.instant);
        if !self.is_stuck(is_failing, now) {
            None
        } else if is_disk_short {
            Some(DISK_SHORT)
        } else {
            (is_failing && now.is_journal_too_large).then_some(TOO_LARGE)
        }
    }

    /// An upload gets one interval, unless it fails earlier.
    fn is_stuck(&self, is_failing: bool, now: &Observation) -> bool {
        let Some((start, since)) = self.since else { return false };
        start == now.journal.start && (is_failing || now.instant >= since + INTERVAL)
    }
}
