//! Uploads the journal as archive files, and releases what is verified.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use raftkv_kv::backup::{Journal, JournalChange};
use raftkv_kv::moment::Time;
use raftkv_log::ClusterId;
use raftkv_net::{Backoff, blocking};
use tokio::sync::{Mutex, MutexGuard, OnceCell};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::leader::{FILES_MISSING, Leader};
use super::poller::Poller;
use super::{JOURNAL_OFF, Scheduler};
use crate::name::{Hash, Name};
use crate::status::{Record, Success};
use crate::target::{SINGLE_PUT_BYTES_MAX, Target};
use crate::{Checksum, Error, archive, directory};

/// The time between two files. It leaves half of the promised 10 s for an election and the upload.
const INTERVAL: Duration = Duration::from_secs(5);

/// A journal of this size is uploaded early, so that it stays far below its limit.
pub const FILE_BYTES: u64 = 4 << 20;

/// The delay after a failure doubles between these.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

/// How often a member that stops repeats a failed upload.
const STOP_RETRIES: usize = 4;

const DISK_SHORT: &str = "the target failed, and the disk of the log had no room for the unarchived changes";
const TOO_LARGE: &str = "the target failed, and the unarchived changes exceeded the limit of the history";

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
                    *self.leader.archive_error.lock() = Some(failure);
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    fn needs_upload(&self, due: Instant) -> bool {
        let bytes = self.leader.scheduler.source.journal().size_bytes();
        let is_due = Instant::now() >= due;
        // A release that has timed out may still empty the journal. Only an attempt clears its error.
        bytes >= FILE_BYTES || is_due && (bytes > 0 || self.leader.archive_error.lock().is_some())
    }

    /// Waits for the current upload, and keeps [`Archiver::run`] from starting another.
    pub async fn lock_uploads(&self) -> MutexGuard<'_, ()> {
        self.uploads.lock().await
    }

    async fn upload_current(&self) -> Result<(), Error> {
        let scheduler = self.leader.scheduler;
        let target = self.target.get_or_try_init(|| Target::open(&scheduler.schedule.location)).await?;
        let guard = self.lock_uploads().await;
        let journal = scheduler.source.journal();
        // Only the next full backup can make archive files obsolete, so they must leave room for
        // it.
        scheduler.check_room(target, journal.size_bytes() + scheduler.source.size_bytes()).await?;
        let record = self.leader.record.lock().clone();
        if lacks_predecessor(target, &record, &journal).await? {
            self.leader.open_gap(None, FILES_MISSING);
        }
        self.upload(&guard, target, &journal).await
    }

    /// Discards the journal if uploads fail or hang, and the log needs its space. Each snapshot
    /// contains the journal, so a failing target could otherwise fill the disk and stop writes.
    ///
    /// It does the same if uploads fail, and the journal has become too large for the voters' memory.
    pub async fn discard_stuck_journal(&self) {
        let Scheduler { source, log, .. } = self.leader.scheduler;
        let mut poller = Poller::new();
        loop {
            poller.until(|| source.journal().size_bytes() >= FILE_BYTES).await;
            let start = source.journal().start();
            let deadline = Instant::now() + INTERVAL;
            while self.leader.archive_error.lock().is_none() && Instant::now() < deadline {
                poller.tick().await;
            }
            let (log, state_bytes) = (log.clone(), self.leader.scheduler.snapshot_bytes());
            let room_bytes = blocking::run(move || directory::room_bytes(log.data_dir(), &log, state_bytes)).await;
            let reason = match room_bytes {
                _ if source.journal().start() != start => continue,
                Ok(..0) => DISK_SHORT,
                _ if source.is_journal_too_large() && self.leader.archive_error.lock().is_some() => TOO_LARGE,
                _ => continue,
            };
            self.leader.open_gap(Some(Time(start.unix_millis)), reason);
            match self.leader.replicate(JOURNAL_OFF).await {
                Ok(()) => warn!("discarded the unarchived changes: {reason}"),
                Err(error) => debug!(%error, "cannot discard the journal; retrying"),
            }
        }
    }

    /// Uploads a journal. The caller must have read it while holding the guard.
    pub async fn upload(&self, _guard: &MutexGuard<'_, ()>, target: &Target, journal: &Journal) -> Result<(), Error> {
        let leader = self.leader;
        if journal.size_bytes() > 0 {
            let name = file_name(leader.scheduler, leader.cluster_id, journal);
            let checksum = put(leader.scheduler, target, name, journal).await?;
            let success = leader.success(target, name, checksum);
            debug!(success.url, success.size_bytes, "archived the latest changes");
            leader.record.lock().archive = Some(success);
            leader.update_newest();
            leader.replicate(JournalChange::Release(journal.end())).await?;
        }
        *leader.archive_error.lock() = None;
        Ok(())
    }
}

/// Uploads the journal of a member that stops, without releasing it. Followers do so too, because
/// they cannot know whether a leader will outlive them.
pub async fn upload_at_stop(scheduler: &Scheduler) -> Result<(), Error> {
    let (journal, record) = (scheduler.source.journal(), scheduler.read_record());
    let Some(cluster_id) = scheduler.source.known_cluster_id().filter(|_| journal.size_bytes() > 0) else {
        return Ok(());
    };
    let name = file_name(scheduler, cluster_id, &journal);
    let target = Target::open(&scheduler.schedule.location).await?;
    let attempt = || async {
        if lacks_predecessor(&target, &record, &journal).await? {
            warn!("cannot archive the last writes: {FILES_MISSING}");
        } else if matches!(target, Target::Bucket(_)) && journal.size_bytes() > SINGLE_PUT_BYTES_MAX {
            warn!(bytes = journal.size_bytes(), "cannot archive the last writes in time; they stay in the log");
        } else if !target.exists(name).await? {
            scheduler.check_room(&target, journal.size_bytes()).await?;
            put(scheduler, &target, name, &journal).await?;
        }
        Ok::<(), Error>(())
    };
    for _ in 0..STOP_RETRIES {
        let Err(error) = attempt().await else { return Ok(()) };
        debug!(%error, "cannot archive the last writes; retrying");
        // Members that write the same object can make each other fail, so their delays differ.
        sleep(Duration::from_millis(100 * (1 + scheduler.source.member() % 7))).await;
    }
    attempt().await
}

fn file_name(scheduler: &Scheduler, cluster_id: ClusterId, journal: &Journal) -> Name {
    Name { is_encrypted: scheduler.requires_encryption(), ..archive::name(cluster_id, journal.start(), journal.end()) }
}

async fn put(scheduler: &Scheduler, target: &Target, name: Name, journal: &Journal) -> Result<Checksum, Error> {
    let previous = scheduler.read_record().archive.as_ref().and_then(Success::name);
    let parts = stream::iter(archive::encode(journal, previous)).map(Ok);
    scheduler.put(target, name, journal.size_bytes(), parts).await
}

/// Whether the recorded file that ends at the start of the journal is missing from the target.
async fn lacks_predecessor(target: &Target, record: &Record, journal: &Journal) -> Result<bool, Error> {
    let mut predecessors = record.newest_files();
    predecessors.retain(|name| name.hash() == Some(Hash::of(journal.start())));
    for name in &predecessors {
        if target.exists(*name).await? {
            return Ok(false);
        }
    }
    Ok(!predecessors.is_empty())
}
