//! What the leader's backup tasks share during one term.
//!
//! The tasks update the leader's copy of the [`StatusRecord`], which is the status of the backups,
//! and [`Leader::replicate_record`] writes each change to the log. Before a step that a deposed
//! leader must not take, a task calls [`Leader::confirm`].

use parking_lot::Mutex;
use raftkv_log::ClusterId;
use raftkv_store::backup::{JournalChange, JournalCopy};
use raftkv_store::moment::Time;
use tracing::{debug, warn};

use super::Scheduler;
use super::poller::{PollTrigger, Poller};
use crate::files::name::FileName;
use crate::listing::timeline::Head;
use crate::storage::target::Target;
use crate::writing::status::{FailedAttempt, StatusRecord, WrittenFile};
use crate::{Checksum, Error, LeaderError, RestorePoint, TargetScan, TimelineId};

/// Error messages are truncated to this length, because the record that holds them is in the log
/// and in every snapshot.
const MESSAGE_CHARS_MAX: usize = 1000;

pub const BACKUP_MISSING: &str = "the last full backup, or an incremental backup after it, is missing";

pub struct Leader<'a> {
    pub scheduler: &'a Scheduler,
    pub cluster_id: ClusterId,
    term: u64,
    /// The leader's working copy of the record. Its `error` covers only full backups. The archiver
    /// and the checker report their errors in the next two fields.
    pub record: Mutex<StatusRecord>,
    pub archive_error: Mutex<Option<FailedAttempt>>,
    pub check_error: Mutex<Option<FailedAttempt>>,
    /// Set if the last full backup may not be usable.
    pub needs_backup: PollTrigger,
}

impl<'a> Leader<'a> {
    /// Waits at a read barrier, after which this member has the last record of the previous leader.
    pub async fn begin(scheduler: &'a Scheduler, term: u64) -> Self {
        let mut poller = Poller::new();
        let cluster_id = loop {
            poller.tick().await;
            // Only the read barrier matters here, so `Ok(false)` passes, too.
            if scheduler.source.leads(term).await.is_ok()
                && let Some(cluster_id) = scheduler.source.known_cluster_id()
            {
                break cluster_id;
            }
        };
        let record = Mutex::new(StatusRecord {
            requires_encryption: scheduler.has_begun_encryption(),
            ..scheduler.read_record()
        });
        Leader {
            scheduler,
            cluster_id,
            term,
            record,
            archive_error: Mutex::default(),
            check_error: Mutex::default(),
            needs_backup: PollTrigger::default(),
        }
    }

    /// Returns the cluster's time. The changes in the archive use the same clock.
    pub fn now(&self) -> Time {
        self.scheduler.source.now()
    }

    /// Confirms with a quorum that this member still leads in its term.
    pub async fn confirm(&self) -> Result<(), Error> {
        let leads = self.scheduler.source.leads(self.term).await.map_err(|error| self.backup_error(error))?;
        if leads { Ok(()) } else { Err(self.backup_error(LeaderError::Deposed)) }
    }

    pub fn timeline_id(&self) -> TimelineId {
        self.record.lock().timeline.id
    }

    /// Returns the newest files that this cluster has verified.
    pub fn head(&self) -> Head {
        // The journal queues changes until they are archived, so the archive files reach at least
        // the start of the journal.
        let released_index = self.scheduler.source.journal().start.index;
        let record = self.record.lock();
        let index_of =
            |success: &Option<WrittenFile>| success.as_ref().and_then(WrittenFile::name).map_or(0, |name| name.index);
        let archive_index = index_of(&record.archive).max(released_index);
        Head { id: record.timeline.id, archive_index, backup_index: index_of(&record.last) }
    }

    /// Returns a scan of all files of this cluster.
    pub fn scan<'t>(&self, target: &'t Target) -> TargetScan<'t> {
        TargetScan { is_background: true, ..TargetScan::all(target, self.cluster_id) }
    }

    /// Replicates each change of the record.
    pub async fn replicate_record(&self) {
        let mut poller = Poller::new();
        loop {
            poller.until(|| self.scheduler.read_record() != self.public_record()).await;
            if let Err(error) = self.replicate(JournalChange::None).await {
                debug!(%error, "cannot replicate the backup status; retrying");
            }
        }
    }

    /// Replicates the record, together with a change of the journal.
    pub async fn replicate(&self, change: JournalChange) -> Result<(), Error> {
        let json = self.public_record().to_json();
        let replicated = self.scheduler.source.replicate(self.term, &json, change).await;
        replicated.map_err(|error| self.backup_error(error))
    }

    /// Returns the record to replicate. It has room for one error: that of the full backups, or
    /// else that of the archiver, or else that of the checker.
    fn public_record(&self) -> StatusRecord {
        let mut record = self.record.lock().clone();
        record.error = record.error.or(self.archive_error.lock().clone()).or(self.check_error.lock().clone());
        record
    }

    /// Advances the newest restorable moment, unless no backup leads to the newest files.
    pub fn update_newest(&self) {
        let mut record = self.record.lock();
        if record.last.is_some() && !record.has_open_gap() {
            record.newest = record.newest_files().into_iter().map(RestorePoint::end_of).max();
        }
    }

    /// Records a gap after the newest restorable moment.
    pub fn open_gap(&self, reason: &str) {
        let newest = self.record.lock().newest;
        self.open_gap_after(newest, reason);
    }

    /// Records that the newest files are lost. The gap's start stays unknown until the checker has
    /// listed the target and seen which earlier files are left.
    pub fn report_lost_files(&self) {
        self.open_gap_after(None, BACKUP_MISSING);
    }

    fn open_gap_after(&self, after: Option<RestorePoint>, reason: &str) {
        let now = self.now();
        let mut record = self.record.lock();
        if record.open_gap(after, reason) {
            warn!(
                after = after.map(|point| point.to_string()),
                reason, "some changes are missing from the backups; taking a full backup"
            );
            record.last_loss = Some(now);
            self.scheduler.needs_check.set();
        }
    }

    /// Describes a verified file for the record.
    pub fn success(&self, target: &Target, name: FileName, checksum: Checksum) -> WrittenFile {
        WrittenFile {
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

    /// Adds the target's location to an error.
    pub fn backup_error(&self, why: impl Into<LeaderError>) -> Error {
        Error::Leader { location: self.scheduler.schedule.location.to_string(), source: why.into() }
    }

    /// Returns the changes that are waiting for the archive.
    pub fn read_journal(&self) -> Result<JournalCopy, Error> {
        self.scheduler.source.read_journal().map_err(|error| self.backup_error(error))
    }
}
