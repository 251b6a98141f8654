//! Uploads the journal as archive files, and releases what is verified.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftkv_kv::backup::{Journal, JournalChange};
use raftkv_kv::moment::Time;
use raftkv_net::Backoff;
use tokio::sync::{Mutex, MutexGuard, OnceCell};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::leader::{FILES_MISSING, Leader};
use super::poller::Poller;
use super::{JOURNAL_OFF, Scheduler};
use crate::directory::Directory;
use crate::name::Hash;
use crate::status::Success;
use crate::target::Target;
use crate::{Error, archive};

/// The time between two files. It leaves half of the promised 10 s for an election and the upload.
const INTERVAL: Duration = Duration::from_secs(5);

/// A journal of this size is uploaded early, so that it stays far below its limit.
pub const FILE_BYTES: u64 = 4 << 20;

/// The delay after a failure doubles between these.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

const DISK_SHORT: &str = "the target failed, and the disk of the log had no room for the unarchived changes";

pub struct Archiver<'a> {
    leader: &'a Leader<'a>,
    target: OnceCell<Target>,
    /// Held from reading the journal until its records are released, so that each file starts where
    /// the previous one ends.
    uploads: Mutex<()>,
}

impl<'a> Archiver<'a> {
    pub fn new(leader: &'a Leader<'a>) -> Self {
        Archiver { leader, target: OnceCell::new(), uploads: Mutex::new(()) }
    }

    pub async fn run(&self) {
        let mut poller = Poller::new();
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut due = Instant::now();
        loop {
            poller.until(|| self.needs_upload(due)).await;
            let began = Instant::now();
            match self.upload_current().await {
                Ok(()) => {
                    due = began + INTERVAL;
                    backoff.reset();
                }
                Err(error) => {
                    warn!(%error, "cannot archive the latest changes; retrying");
                    let failure = self.leader.failure(&error);
                    *self.leader.archive_error.borrow_mut() = Some(failure);
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    fn needs_upload(&self, due: Instant) -> bool {
        let bytes = self.leader.scheduler.source.journal().size_bytes();
        let is_due = Instant::now() >= due;
        bytes >= FILE_BYTES || (bytes > 0 && is_due)
    }

    /// Waits for the current upload, and keeps [`Archiver::run`] from starting another.
    pub async fn lock_uploads(&self) -> MutexGuard<'_, ()> {
        self.uploads.lock().await
    }

    async fn upload_current(&self) -> Result<(), Error> {
        let Leader { scheduler, cluster_id, .. } = *self.leader;
        let target = self.target.get_or_try_init(|| Target::open(&scheduler.schedule.location)).await?;
        let guard = self.lock_uploads().await;
        let journal = scheduler.source.journal();
        // Only the next full backup can make archive files obsolete, so they must leave room for
        // it.
        let bytes = journal.size_bytes() + scheduler.source.size_bytes();
        if !scheduler.has_room(target, bytes).await? {
            let listing = target.list().await?;
            scheduler.retention(target, &listing, cluster_id).make_room(bytes).await?;
        }
        self.check_predecessor(target, &journal).await?;
        match self.upload(&guard, target, &journal).await {
            // A storage limit shows only when a write fails. Make room for the retry.
            Err(error) if error.is_full() => {
                let listing = target.list().await?;
                scheduler.retention(target, &listing, cluster_id).delete_oldest().await?;
                Err(error)
            }
            uploaded => uploaded,
        }
    }

    /// Discards the journal if uploads fail and the log needs its space. Each snapshot contains the
    /// journal, so a failing target could otherwise fill the disk and stop writes.
    pub async fn discard_stuck_journal(&self) {
        let Scheduler { source, log, .. } = self.leader.scheduler;
        let disk = Directory(log.data_dir().to_owned());
        let mut poller = Poller::new();
        loop {
            poller.until(|| self.is_stuck()).await;
            let archived_until = Time(source.journal().start().unix_millis);
            let room_bytes = disk.room_bytes(log, self.leader.scheduler.snapshot_bytes()).await;
            if room_bytes.is_ok_and(i64::is_negative) {
                self.leader.open_gap(Some(archived_until), DISK_SHORT);
                if let Err(error) = self.leader.replicate(JOURNAL_OFF).await {
                    debug!(%error, "cannot discard the journal; retrying");
                }
            }
        }
    }

    /// Whether the journal is large, and the last upload has failed.
    fn is_stuck(&self) -> bool {
        let bytes = self.leader.scheduler.source.journal().size_bytes();
        bytes >= FILE_BYTES && self.leader.archive_error.borrow().is_some()
    }

    /// Opens a gap if the file that ends at the start of the journal has vanished from the target.
    async fn check_predecessor(&self, target: &Target, journal: &Journal) -> Result<(), Error> {
        let start = Hash::of(journal.start());
        let mut predecessors = self.leader.record.borrow().newest_files();
        predecessors.retain(|name| name.hash() == Some(start));
        for name in &predecessors {
            if target.exists(*name).await? {
                return Ok(());
            }
        }
        if !predecessors.is_empty() {
            self.leader.open_gap(None, FILES_MISSING);
        }
        Ok(())
    }

    /// Uploads a journal. The caller must have read it while holding the guard.
    pub async fn upload(&self, _guard: &MutexGuard<'_, ()>, target: &Target, journal: &Journal) -> Result<(), Error> {
        let leader = self.leader;
        if journal.size_bytes() > 0 {
            let previous = leader.record.borrow().archive.as_ref().and_then(Success::name);
            let parts = stream::iter(archive::encode(journal, previous)).map(Ok);
            let name = archive::name(leader.cluster_id, journal.start(), journal.end());
            let (name, checksum) = leader.put(target, name, journal.size_bytes(), parts).await?;
            let success = leader.success(target, name, checksum);
            debug!(success.url, success.size_bytes, "archived the latest changes");
            leader.record.borrow_mut().archive = Some(success);
            leader.replicate(JournalChange::Release(journal.end())).await?;
        }
        *leader.archive_error.borrow_mut() = None;
        Ok(())
    }
}
