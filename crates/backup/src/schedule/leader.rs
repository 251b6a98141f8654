//! What the leader's backup tasks share during one term: the record, and the proof of leadership.

use std::cell::RefCell;

use raftkv_kv::backup::JournalChange;
use raftkv_kv::moment::Time;
use raftkv_log::ClusterId;
use tracing::{debug, warn};

use super::Scheduler;
use super::poller::Poller;
use crate::name::Name;
use crate::status::{FailedAttempt, Gap, Record, Success};
use crate::target::Target;
use crate::{Checksum, Error, LeaderError, Parts};

/// Keeps the record small, because it is in the log and in every snapshot.
const MESSAGE_CHARS_MAX: usize = 1000;

pub const FILES_MISSING: &str = "the target lacks the last backup, or an archive file after it";

pub struct Leader<'a> {
    pub scheduler: &'a Scheduler,
    pub cluster_id: ClusterId,
    term: u64,
    /// Its `error` is that of the last full backup.
    pub record: RefCell<Record>,
    pub archive_error: RefCell<Option<FailedAttempt>>,
}

impl<'a> Leader<'a> {
    /// Waits at a read barrier, after which this member has the last record of the previous leader.
    pub async fn begin(scheduler: &'a Scheduler, term: u64) -> Self {
        let mut poller = Poller::new();
        let cluster_id = loop {
            poller.tick().await;
            if scheduler.source.leads(term).await.is_ok()
                && let Ok(cluster_id) = scheduler.source.cluster_id().await
            {
                break cluster_id;
            }
        };
        let record = RefCell::new(scheduler.read_record());
        Leader { scheduler, cluster_id, term, record, archive_error: RefCell::default() }
    }

    /// Returns the cluster's time, which the changes in the archive have, too.
    pub fn now(&self) -> Time {
        self.scheduler.source.now()
    }

    /// Confirms with a quorum that this member still leads in its term.
    pub async fn confirm(&self) -> Result<(), LeaderError> {
        if !self.scheduler.source.leads(self.term).await? {
            return Err(LeaderError::Deposed);
        }
        Ok(())
    }

    /// Replicates each change of the record.
    pub async fn replicate_record(&self) {
        let mut poller = Poller::new();
        loop {
            poller.until(|| self.scheduler.read_record() != self.public_record()).await;
            if let Err(error) = self.replicate(JournalChange::None).await {
                debug!(%error, "cannot replicate the backup record; retrying");
            }
        }
    }

    /// Replicates the record, together with a change of the journal.
    pub async fn replicate(&self, change: JournalChange) -> Result<(), Error> {
        let json = serde_json::to_string(&self.public_record()).expect("a record is serializable");
        let replicated = self.scheduler.source.replicate(self.term, &json, change).await;
        replicated.map_err(|error| self.not_taken(error))
    }

    /// Returns the record with the error of the full backups, or else with that of the archive.
    fn public_record(&self) -> Record {
        let mut record = self.record.borrow().clone();
        if record.error.is_none() {
            record.error = self.archive_error.borrow().clone();
        }
        record
    }

    /// Records a gap, unless one is open, or the cluster has never had a backup.
    pub fn open_gap(&self, after: Option<Time>, reason: &str) {
        let mut record = self.record.borrow_mut();
        if record.last.is_some() && !record.has_open_gap() {
            warn!(after = after.map(String::from), reason, "the archive has a gap; a full backup follows");
            record.gap = Some(Gap { after, until: None, reason: reason.to_owned() });
        }
    }

    /// Encrypts a file if the schedule says so, writes it and verifies it.
    pub async fn put(
        &self,
        target: &Target,
        name: Name,
        about_bytes: u64,
        parts: impl Parts,
    ) -> Result<(Name, Checksum), Error> {
        let recipients = &self.scheduler.schedule.recipients;
        let name = Name { is_encrypted: !recipients.is_empty(), ..name };
        let written = target.put(name, about_bytes, recipients.encrypt(parts)).await;
        if written.is_err() {
            warn_if_not_discarded(target.discard(name).await);
        }
        Ok((name, written?))
    }

    /// Describes a verified file for the record.
    pub fn success(&self, target: &Target, name: Name, checksum: Checksum) -> Success {
        Success {
            time: name.time,
            member: self.scheduler.source.member(),
            url: target.url_of(name),
            size_bytes: checksum.bytes,
            revision: name.revision,
            checksum: format!("{:032x}", checksum.hash),
            recipients: self.scheduler.schedule.recipients.fingerprint(),
        }
    }

    /// Counts a failure, and describes it for the record.
    pub fn failure(&self, error: &Error) -> FailedAttempt {
        self.scheduler.metrics.failures.inc();
        let message = error.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
        FailedAttempt { time: self.now(), member: self.scheduler.source.member(), message }
    }

    pub fn not_taken(&self, why: impl Into<LeaderError>) -> Error {
        Error::Leader { location: self.scheduler.schedule.location.to_string(), source: why.into() }
    }
}

/// An unfinished file that remains must not prevent a new one. The next full backup removes it.
pub fn warn_if_not_discarded(discarded: Result<(), Error>) {
    if let Err(error) = discarded {
        warn!(%error, "cannot remove an unfinished backup");
    }
}
