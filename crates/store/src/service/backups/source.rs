//! What scheduled backups can do with a running member.
//!
//! The backup crate reaches the store only through [`BackupSource`]. The *journal* is the
//! replicated list of changes that are not archived yet. The *record* is the scheduler's own state,
//! which the store replicates as text, so that the next leader can continue.

use std::io;

use bytes::Bytes;
use raftkv_log::{ClusterId, MemberId, PeerUrl};
use tokio::sync::mpsc;

use crate::command::{Command, JournalChange};
use crate::moment::Time;
use crate::service::{Error, Service};
use crate::settings::{HISTORY_BYTES, SharedSettings};
use crate::state::{HISTORY_BYTES_MIN, JournalCopy, JournalExtent};
use raftkv_diagnosis::ClusterProblem;

/// A running member, as scheduled backups see it. It cannot write keys.
///
/// Methods that are not `async` read the local store, as far as this member has applied the log.
#[derive(Debug)]
pub struct BackupSource(Service);

impl Service {
    /// Returns the handle for this member's scheduled backups.
    pub fn backup_source(&self) -> BackupSource {
        BackupSource(self.clone())
    }
}

impl BackupSource {
    /// Returns the ID of this member.
    pub fn member(&self) -> MemberId {
        self.0.id()
    }

    /// Returns the name and the peer address of each member, for operators.
    pub async fn machines(&self) -> Result<Vec<String>, Error> {
        let mut machines = Vec::new();
        for member in self.0.node_status().await?.members {
            let name = member.profile.name;
            let address = member.urls.first().map(PeerUrl::authority).unwrap_or_default();
            machines.push(if name.is_empty() { address } else { format!("{name} ({address})") });
        }
        Ok(machines)
    }

    /// Replaces the problems of the backups in this member's health report.
    pub fn report_problems(&self, problems: Vec<ClusterProblem>) {
        self.0.report_problems("backups", problems);
    }

    /// Returns the cluster ID, unless this member has just started and does not know it yet.
    pub fn known_cluster_id(&self) -> Option<ClusterId> {
        self.0.known_cluster_id()
    }

    /// Returns the cluster's time. The journal's timestamps come from the same clock.
    pub fn now(&self) -> Time {
        Time(self.0.now().unix_millis)
    }

    /// Returns the cluster's monotonic clock, which never runs faster than real time. Unlike the
    /// store's clock, which advances only with log entries, it also runs while the cluster is idle.
    pub fn clock_millis(&self) -> u64 {
        self.0.log.now().clock_millis
    }

    /// Returns the store's revision.
    pub fn revision(&self) -> u64 {
        self.0.position().revision
    }

    /// Returns the store's approximate size, without the history and the journal.
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    /// Returns by how many bytes the history exceeds `HISTORY_BYTES_MIN`. Snapshots contain those
    /// bytes, but backups do not.
    pub fn long_history_bytes(&self) -> u64 {
        self.0.log.read_stale(|store| store.summary().history_memory_bytes).saturating_sub(HISTORY_BYTES_MIN.get())
    }

    /// Describes the changes that are waiting for the archive.
    pub fn journal(&self) -> JournalExtent {
        self.0.log.read_stale(|store| store.summary().journal)
    }

    /// Returns the changes that are waiting for the archive. Fails while this member loads a
    /// snapshot.
    pub fn read_journal(&self) -> Result<JournalCopy, Error> {
        self.0.log.read_stale(|store| Ok(store.loaded()?.copy_journal()))
    }

    /// Returns the size limit with which to start the journal. The journal may grow as large as the
    /// history.
    pub fn journal_bytes_max(&self) -> u64 {
        self.read_settings(|settings| settings.value(HISTORY_BYTES)).unwrap_or(0).max(HISTORY_BYTES_MIN.get())
    }

    /// Whether the journal exceeds the limit on which the voters agree. The journal keeps the limit
    /// with which it has started, but a voter with less memory may have joined since.
    pub fn is_journal_too_large(&self) -> bool {
        let is_agreed = self.read_settings(|settings| settings.agreed(HISTORY_BYTES)).is_some();
        is_agreed && self.journal().size_bytes > self.journal_bytes_max()
    }

    /// Reads the settings of the current voters.
    pub fn read_settings<T>(&self, read: impl FnOnce(&SharedSettings) -> T) -> T {
        self.0.log.read_settings(read)
    }

    /// Returns the last record from [`BackupSource::replicate`].
    pub fn record(&self) -> String {
        self.0.log.read_stale(|store| store.backup_record().to_owned())
    }

    /// Runs `task` once for each term in which this member leads. See
    /// [`Handle::while_leading`](raftkv_log::Handle::while_leading).
    pub async fn while_leading<F: Future<Output = ()>>(&self, task: impl FnMut(u64) -> F) {
        self.0.log.while_leading(task).await;
    }

    /// Waits until this member has applied all that the cluster has committed.
    pub async fn caught_up(&self) -> Result<(), Error> {
        self.0.caught_up().await
    }

    /// Whether this member believes that it leads.
    pub fn is_leader(&self) -> bool {
        self.0.leadership().leader == Some(self.member())
    }

    /// Waits at a read barrier, and returns whether this member still leads in `term`.
    pub async fn leads(&self, term: u64) -> Result<bool, Error> {
        self.0.caught_up().await?;
        let leadership = self.0.leadership();
        Ok(leadership.term == term && leadership.leader == Some(self.member()))
    }

    /// Replicates the record of scheduled backups, and a change of the journal. It has no effect
    /// unless `term` is still current.
    pub async fn replicate(&self, term: u64, record: &str, journal: JournalChange) -> Result<(), Error> {
        let command = Command::RecordBackup { term, record, journal: journal.into() };
        let encoded = command.encode().ok_or(Error::TxnTooLarge)?;
        self.0.log.write(encoded).await?;
        Ok(())
    }

    /// Returns the parts of a backup file, and the journal as of that backup.
    ///
    /// If the reader is so slow that the copy of the store takes too much memory, the copy is
    /// released and the parts end with an error.
    pub async fn snapshot(&self) -> Result<(mpsc::Receiver<io::Result<Bytes>>, JournalCopy), Error> {
        let (backup, journal) = self.0.begin_backup().await?;
        Ok((backup.value.parts(), journal))
    }
}
