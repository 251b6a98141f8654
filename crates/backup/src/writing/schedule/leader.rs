//! What the jobs of one term know about their leader. None of it changes during the term.
//!
//! Before a step that a deposed leader must not take, a job calls [`Leader::confirm`].

use raftkv_log::ClusterId;
use raftkv_store::backup::JournalChange;
use tracing::warn;

use super::jobs::Outcome;
use super::{Scheduler, ticks};
use crate::files::name::FileName;
use crate::storage::target::Target;
use crate::writing::status::{FailedAttempt, StatusRecord, WrittenFile};
use crate::{Checksum, Error, LeaderError, TargetScan};

/// Error messages are truncated to this length, because the record that holds them is in the log
/// and in every snapshot.
const MESSAGE_CHARS_MAX: usize = 1000;

pub struct Leader<'a> {
    pub scheduler: &'a Scheduler,
    pub cluster_id: ClusterId,
    term: u64,
}

impl<'a> Leader<'a> {
    /// Waits at a read barrier, after which this member has the last record of the previous leader.
    pub async fn begin(scheduler: &'a Scheduler, term: u64) -> Self {
        let mut ticks = ticks();
        loop {
            ticks.tick().await;
            // Only the read barrier matters here, so `Ok(false)` passes, too.
            if scheduler.source.leads(term).await.is_ok()
                && let Some(cluster_id) = scheduler.source.known_cluster_id()
            {
                return Leader { scheduler, cluster_id, term };
            }
        }
    }

    /// Confirms with a quorum that this member still leads in its term.
    pub async fn confirm(&self) -> Result<(), Error> {
        let leads = self.scheduler.source.leads(self.term).await.map_err(|error| self.backup_error(error))?;
        if leads { Ok(()) } else { Err(self.backup_error(LeaderError::Deposed)) }
    }

    /// Returns a scan of all files of this cluster.
    pub fn scan<'t>(&self, target: &'t Target) -> TargetScan<'t> {
        TargetScan { is_background: true, ..TargetScan::all(target, self.cluster_id) }
    }

    /// Replicates the record, together with a change of the journal.
    pub async fn replicate(&self, record: &StatusRecord, change: JournalChange) -> Result<(), Error> {
        let replicated = self.scheduler.source.replicate(self.term, &record.to_json(), change).await;
        replicated.map_err(|error| self.backup_error(error))?;
        // The store silently ignores the command of a deposed leader.
        self.confirm().await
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

    /// Logs and counts a failure, and describes it for the record.
    pub fn report<T>(&self, what_failed: &str, result: Result<T, Error>) -> Outcome<T> {
        result.map_err(|error| {
            warn!(%error, "{what_failed}; retrying");
            let Scheduler { source, metrics, .. } = self.scheduler;
            metrics.failures.inc();
            let message = error.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
            FailedAttempt { time: source.now(), member: source.member(), message }
        })
    }

    /// Adds the target's location to an error.
    pub fn backup_error(&self, why: impl Into<LeaderError>) -> Error {
        Error::Leader { location: self.scheduler.schedule.location.to_string(), source: why.into() }
    }
}
