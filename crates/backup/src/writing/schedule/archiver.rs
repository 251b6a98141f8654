//! The leader's task that uploads the store's changes as archive files.
//!
//! The changes wait in the journal, a queue in the replicated state. Every few seconds, the
//! leader writes the journal to the target and reads the file back. Then it *releases* those
//! changes: it proposes a command that removes them from the journal on all members.
//!
//! The *record* is the backup status that the leader replicates. The [crate documentation](crate)
//! defines timelines. A *claim* ([`TimelineClaim`](crate::listing::timeline::TimelineClaim)) is an
//! entry in the target that names the writer of a timeline.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use raftkv_base::{Backoff, blocking};
use raftkv_log::ClusterId;
use raftkv_store::backup::{Journal, JournalChange, JournalCopy};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::leader::{BACKUP_MISSING, Leader};
use super::poller::Poller;
use super::writer::TimelineWriter;
use super::{JOURNAL_OFF, Scheduler};
use crate::files::file::has_right_size;
use crate::files::name::{FileName, Hash};
use crate::formats::archive;
use crate::listing::timeline::Timelines;
use crate::storage::room::{ARCHIVE_FILES, BACKUP_FILES, DiskAmount, Room};
use crate::storage::target::Target;
use crate::writing::status::{StatusRecord, WrittenFile};
use crate::{Checksum, Error};

/// The time between two files. A write should be archived within 10 s, which leaves 5 s for an
/// election and the upload.
const INTERVAL: Duration = Duration::from_secs(5);

/// A journal of this size is uploaded early, so that it stays far below its limit.
pub const FILE_BYTES: u64 = 4 << 20;

/// A larger file is encrypted during its upload, which saves a copy in memory. Its checksum is then
/// unknown when the upload starts, so the checksum is not part of its name.
const ENCRYPTED_BYTES_MAX: u64 = 32 << 20;

/// The delay after a failure doubles between these.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);

/// How many times a member retries a failed upload during its shutdown.
const STOP_RETRIES: usize = 4;

const DISK_SHORT: &str = "the backup storage was unavailable, and the data disk had no space to queue more changes";
const TOO_LARGE: &str = "the backup storage was unavailable, and the queued changes exceeded --history-bytes";

pub struct Archiver<'a> {
    leader: &'a Leader<'a>,
    writer: &'a TimelineWriter<'a>,
    /// Held from reading the journal until its changes are released, so that each file starts where
    /// the previous one ends.
    uploads: Mutex<()>,
}

impl<'a> Archiver<'a> {
    pub fn new(leader: &'a Leader<'a>, writer: &'a TimelineWriter<'a>) -> Self {
        Archiver { leader, writer, uploads: Mutex::new(()) }
    }

    pub async fn run(&self) {
        let mut poller = Poller::new();
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        // Changes wait until `upload_at`, unless their size reaches `FILE_BYTES`.
        let mut upload_at = Instant::now();
        // An attempt is due at `attempt_at` even without changes. It then only renews the claim on
        // the timeline, and checks that the newest file exists.
        let mut attempt_at = Instant::now();
        loop {
            poller.until(|| self.needs_upload(upload_at) || Instant::now() >= attempt_at).await;
            let next = Instant::now() + INTERVAL;
            match self.upload_current().await {
                Ok(has_uploaded) => {
                    attempt_at = next;
                    if has_uploaded {
                        upload_at = next;
                    }
                    backoff.reset();
                }
                Err(error) => {
                    warn!(%error, "cannot back up the latest changes; retrying");
                    let failure = self.leader.failure(&error);
                    *self.leader.archive_error.lock() = Some(failure);
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Renews the claim on the timeline while an upload holds up [`Archiver::run`]. On a slow link,
    /// the cluster would otherwise seem dead to a clone and to `raftkv delete-backups`.
    pub async fn claim_during_uploads(&self) {
        loop {
            sleep(INTERVAL).await;
            let claim = async { self.writer.claim(self.leader.scheduler.target().await?).await };
            if self.uploads.try_lock().is_err()
                && let Err(error) = claim.await
            {
                debug!(%error, "cannot update the .timelines file in the backup storage");
            }
        }
    }

    fn needs_upload(&self, due: Instant) -> bool {
        let bytes = self.leader.scheduler.source.journal().size_bytes;
        bytes >= FILE_BYTES || (bytes > 0 && Instant::now() >= due)
    }

    /// Waits for the current upload, and keeps [`Archiver::run`] from starting another.
    pub async fn lock_uploads(&self) -> MutexGuard<'_, ()> {
        self.uploads.lock().await
    }

    /// Returns whether there were changes to upload.
    async fn upload_current(&self) -> Result<bool, Error> {
        let scheduler = self.leader.scheduler;
        let target = scheduler.target().await?;
        let guard = self.lock_uploads().await;
        self.writer.claim(target).await?;
        let copy @ JournalCopy { journal, .. } = &self.leader.read_journal()?;
        let record = self.leader.record.lock().clone();
        // A missing file is a loss only if the last backup is still the same. A backup that has
        // completed meanwhile may have made the file expire.
        if lacks_predecessor(target, &record, journal).await? && self.leader.record.lock().last == record.last {
            self.leader.report_lost_files();
        }

        let has_changes = journal.size_bytes() > 0;
        if has_changes {
            // Leave room for the next full backup, too. Only a full backup lets older archive files
            // expire, so the space could otherwise never be freed.
            let bytes = journal.size_bytes() + scheduler.source.size_bytes();
            scheduler.check_room(target, DiskAmount { bytes, files: ARCHIVE_FILES + BACKUP_FILES }).await?;
        }
        self.upload(&guard, target, copy).await?;
        Ok(has_changes)
    }

    /// Discards the journal if uploads fail or hang, and the log needs its space. Each snapshot
    /// contains the journal, so a failing target could otherwise fill the disk and stop writes.
    ///
    /// The journal is also discarded if uploads fail and the journal has become too large for the
    /// voters' memory.
    pub async fn discard_stuck_journal(&self) {
        let Scheduler { source, log, .. } = self.leader.scheduler;
        let mut poller = Poller::new();
        loop {
            poller.until(|| source.journal().size_bytes >= FILE_BYTES).await;
            let start = source.journal().start;
            // Give the upload one interval, unless it fails earlier. A successful upload moves the
            // start of the journal.
            let deadline = Instant::now() + INTERVAL;
            while self.leader.archive_error.lock().is_none() && Instant::now() < deadline {
                poller.tick().await;
            }

            let log = log.clone();
            let state_bytes = self.leader.scheduler.snapshot_bytes();
            let room = blocking::run(move || Room::measure(log.data_dir(), &log, state_bytes)).await;
            let has_progressed = source.journal().start != start;
            if has_progressed {
                continue;
            }

            let is_disk_short = room.is_ok_and(|room| room.shortage(DiskAmount::default()).bytes > 0);
            let reason = if is_disk_short {
                DISK_SHORT
            } else if source.is_journal_too_large() && self.leader.archive_error.lock().is_some() {
                TOO_LARGE
            } else {
                continue;
            };
            self.leader.open_gap(reason);
            match self.leader.replicate(JOURNAL_OFF).await {
                Ok(()) => warn!(
                    "dropped changes from the backup queue: {reason}; the backups have a gap until the next full \
                     backup"
                ),
                Err(error) => debug!(%error, "cannot clear the backup queue; retrying"),
            }
        }
    }

    /// Uploads a journal. The caller must have read it while holding the guard.
    pub async fn upload(&self, _guard: &MutexGuard<'_, ()>, target: &Target, copy: &JournalCopy) -> Result<(), Error> {
        let leader = self.leader;
        let journal = &copy.journal;
        if journal.size_bytes() > 0 {
            let record = leader.record.lock().clone();
            let file = ArchiveFile::new(leader.scheduler, target, leader.cluster_id, &record, copy).await?;
            let checksum = file.put(leader.scheduler, target).await?;
            let success = leader.success(target, file.name, checksum);
            debug!(success.url, success.size_bytes, "backed up the latest changes");
            leader.record.lock().archive = Some(success);
            leader.update_newest();
            leader.replicate(JournalChange::Release(journal.end())).await?;
        }
        *leader.archive_error.lock() = None;
        Ok(())
    }
}

/// Uploads the journal during a member's shutdown, without releasing the changes.
///
/// Followers upload their journals, too, because they cannot know whether a leader will outlive
/// them.
pub async fn upload_at_stop(scheduler: &Scheduler) -> Result<(), Error> {
    // The journal is unreadable while the member loads a snapshot. Such a member has no change that
    // the leader lacks, so there is nothing to upload.
    let Ok(copy @ JournalCopy { journal, .. }) = &scheduler.source.read_journal() else { return Ok(()) };
    if journal.size_bytes() == 0 {
        return Ok(());
    }
    let Some(cluster_id) = scheduler.source.known_cluster_id() else { return Ok(()) };

    let record = scheduler.read_record();
    let target = scheduler.target().await?;
    let file = ArchiveFile::new(scheduler, target, cluster_id, &record, copy).await?;
    let attempt = || async {
        if lacks_predecessor(target, &record, journal).await? {
            warn!("cannot back up the last writes before shutdown: {BACKUP_MISSING}; do not delete the data directory");
        } else if target.size(file.name).await?.is_none() {
            scheduler.check_room(target, DiskAmount { bytes: journal.size_bytes(), files: ARCHIVE_FILES }).await?;
            extend_claim_to(target, file.name).await?;
            file.put(scheduler, target).await?;
        }
        Ok::<(), Error>(())
    };

    for _ in 0..STOP_RETRIES {
        let Err(error) = attempt().await else { return Ok(()) };
        debug!(%error, "cannot back up the last writes before shutdown; retrying");
        // Members that write the same object at once can make each other fail, so each member
        // derives its delay from its ID.
        sleep(Duration::from_millis(100 * (1 + scheduler.source.member().0 % 7))).await;
    }
    attempt().await
}

/// Lowers `newest_since` in the timeline's claim to the time of a new file. A restore starts
/// listing near that time, and could otherwise miss the file if the clock has just stepped back.
async fn extend_claim_to(target: &Target, name: FileName) -> Result<(), Error> {
    let mut timelines = Timelines::read(target, name.cluster_id).await?;
    let own = timelines.claims.iter_mut().find(|claim| claim.timeline.id == name.timeline);
    let Some(claim) = own else { return Ok(()) };
    if claim.newest_since <= name.time {
        return Ok(());
    }
    claim.newest_since = name.time;
    timelines.write(target, name.cluster_id).await
}

/// A journal that is ready for its upload.
struct ArchiveFile {
    name: FileName,
    /// The file's content. If the name has a checksum, these are the bytes to store, after any
    /// encryption. Otherwise they are encrypted during the upload.
    parts: Vec<Bytes>,
    estimated_bytes: u64,
}

impl ArchiveFile {
    async fn new(
        scheduler: &Scheduler,
        target: &Target,
        cluster_id: ClusterId,
        record: &StatusRecord,
        JournalCopy { journal, keys }: &JournalCopy,
    ) -> Result<Self, Error> {
        let mut name = FileName {
            is_encrypted: scheduler.requires_encryption(),
            timeline: record.timeline.id,
            keys: *keys,
            ..archive::name(cluster_id, journal.start(), journal.end())
        };
        let previous = scheduler.read_record().archive.as_ref().and_then(WrittenFile::name);
        let mut parts = archive::encode(journal, previous);
        if journal.size_bytes() <= ENCRYPTED_BYTES_MAX || !name.is_encrypted {
            let stored = scheduler.encrypt(name, stream::iter(parts).map(Ok))?.try_collect().await;
            parts = stored.map_err(|source| Error::Content { url: target.url_of(name), source })?;
            name.checksum = Some(Checksum::of(&parts));
        }
        Ok(ArchiveFile { name, parts, estimated_bytes: journal.size_bytes() })
    }

    async fn put(&self, scheduler: &Scheduler, target: &Target) -> Result<Checksum, Error> {
        let parts = stream::iter(self.parts.clone()).map(Ok);
        let stored = match self.name.checksum {
            Some(_) => parts.left_stream(),
            None => scheduler.encrypt(self.name, parts)?.right_stream(),
        };
        target.put(self.name, self.estimated_bytes, stored).await
    }
}

/// Whether the file that the next archive file continues is missing or truncated.
///
/// That is the file in the record that ends where the journal starts.
async fn lacks_predecessor(target: &Target, record: &StatusRecord, journal: &Journal) -> Result<bool, Error> {
    let mut predecessors = record.newest_files();
    predecessors.retain(|name| name.hash() == Some(Hash::of(journal.start())));
    for name in &predecessors {
        if target.size(*name).await?.is_some_and(|bytes| has_right_size(bytes, name.checksum)) {
            return Ok(false);
        }
    }
    Ok(!predecessors.is_empty())
}

#[cfg(test)]
mod tests {
    use raftkv_store::moment::Time;
    use tempfile::TempDir;

    use super::*;
    use crate::listing::timeline::{Timeline, TimelineClaim};
    use crate::storage::directory::BackupDirectory;
    use crate::tests::timelines::claim;
    use crate::{FileKind, TimelineId};

    #[tokio::test]
    async fn earlier_file_moves_only_its_own_claim_back() {
        let directory = TempDir::new().unwrap();
        let target = Target::Directory(BackupDirectory::new(directory.path().to_owned()));
        let cluster_id = ClusterId::new(1).unwrap();
        let ids = [TimelineId(0), TimelineId(7)];
        let claims = ids.map(|id| TimelineClaim {
            timeline: Timeline { id, ..Timeline::default() },
            newest_since: Time(2000),
            ..claim(Timeline::default(), 1)
        });
        Timelines { claims: claims.to_vec() }.write(&target, cluster_id).await.unwrap();

        for (millis, expected) in [(3000, [2000, 2000]), (1000, [2000, 1000])] {
            let name = FileName { timeline: ids[1], ..FileName::new(cluster_id, Time(millis), 1, 1, FileKind::Manual) };
            extend_claim_to(&target, name).await.unwrap();
            let timelines = Timelines::read(&target, cluster_id).await.unwrap();
            assert_eq!(ids.map(|id| timelines.get(id).unwrap().newest_since.0), expected);
        }
    }
}
