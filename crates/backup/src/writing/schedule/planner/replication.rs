//! Decides when the record and the changes of the journal are written to the log.

use raftkv_store::backup::JournalChange;
use tokio::time::Instant;

use super::lane::Lane;
use crate::writing::schedule::TICK;
use crate::writing::schedule::jobs::Job;
use crate::writing::status::StatusRecord;

pub struct Replication {
    lane: Lane,
    /// The record that the next leader would find.
    pub committed: StatusRecord,
    /// The change that is not committed yet. A reset may replace a release, because it discards the
    /// same changes.
    pub change: JournalChange,
}

impl Replication {
    pub fn new(committed: StatusRecord) -> Self {
        Replication { lane: Lane::new(TICK, TICK), committed, change: JournalChange::None }
    }

    pub fn has_change(&self) -> bool {
        self.change != JournalChange::None
    }

    /// Returns a job if the log lacks the `record` or the change.
    pub fn start(&mut self, record: &StatusRecord, now: Instant) -> Option<Job> {
        if !self.lane.is_free(now) || (self.committed == *record && !self.has_change()) {
            return None;
        }
        self.lane.is_running = true;
        Some(Job::Replicate { record: record.clone(), change: self.change })
    }

    pub fn succeed(&mut self, record: StatusRecord, change: JournalChange) {
        self.lane.succeed();
        self.committed = record;
        if self.change == change {
            self.change = JournalChange::None;
        }
    }

    pub fn fail(&mut self, now: Instant) {
        self.lane.back_off(None, now);
    }
}
