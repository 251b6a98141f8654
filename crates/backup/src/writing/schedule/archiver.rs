//! The job that uploads the store's changes as an archive file.
//!
//! The changes wait in the journal, a queue in the replicated state. The job writes the journal to
//! the target and reads the file back. The planner then *releases* those changes: it replicates a
//! command that removes them from the journal on all members.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use raftkv_base::blocking;
use raftkv_log::ClusterId;
use raftkv_store::backup::{Journal, JournalCopy};
use tokio::time::sleep;
use tracing::{debug, warn};

use super::Scheduler;
use super::jobs::{Archived, Event};
use super::leader::Leader;
use super::planner::BACKUP_MISSING;
use crate::files::file::has_right_size;
use crate::files::name::{FileName, Hash};
use crate::formats::archive;
use crate::listing::timeline::Timelines;
use crate::storage::room::{ARCHIVE_FILES, BACKUP_FILES, DiskAmount, Room};
use crate::storage::target::Target;
use crate::writing::status::{StatusRecord, WrittenFile};
use crate::{Checksum, Error};

/// A larger file is encrypted during its upload, which saves a copy in memory. Its checksum is then
/// unknown when the upload starts, so the checksum is not part of its name.
const ENCRYPTED_BYTES_MAX: u64 = 32 << 20;

/// How many times a member retries a failed upload during its shutdown.
const STOP_RETRIES: usize = 4;

/// Checks that the newest file exists, and uploads any changes after it.
pub fn archive(leader: &Leader<'_>, record: StatusRecord, precedes_backup: bool) -> impl Stream<Item = Event> {
    let scheduler = leader.scheduler;
    let events = async_stream::try_stream! {
        let target = scheduler.target().await?;
        let copy = scheduler.source.read_journal().map_err(|error| leader.backup_error(error))?;
        if lacks_predecessor(target, &record, &copy.journal).await? {
            yield Event::PredecessorMissing { last: record.last_backup() };
        }

        let has_changes = copy.journal.size_bytes() > 0;
        if has_changes || precedes_backup {
            // Always leave room for the next full backup. Only a full backup lets older archive
            // files expire, so the space could otherwise never be freed.
            let bytes = copy.journal.size_bytes() + scheduler.source.size_bytes();
            let files = if has_changes { ARCHIVE_FILES + BACKUP_FILES } else { BACKUP_FILES };
            scheduler.check_room(target, DiskAmount { bytes, files }).await?;
        }
        yield Event::Archived(Ok(upload(leader, target, &record, &copy).await?));
    };
    events.map(|event| {
        leader
            .report("cannot back up the latest changes", event)
            .unwrap_or_else(|failure| Event::Archived(Err(failure)))
    })
}

/// Uploads a journal, unless it is empty.
pub async fn upload(
    leader: &Leader<'_>,
    target: &Target,
    record: &StatusRecord,
    copy: &JournalCopy,
) -> Result<Archived, Error> {
    let end = copy.journal.end();
    if copy.journal.size_bytes() == 0 {
        return Ok(Archived { file: None, end });
    }
    let file = ArchiveFile::new(leader.scheduler, target, leader.cluster_id, record, copy).await?;
    let checksum = file.put(leader.scheduler, target).await?;
    let written = leader.success(target, file.name, checksum);
    debug!(written.url, written.size_bytes, "backed up the latest changes");
    Ok(Archived { file: Some(written), end })
}

/// Finds out whether the log lacks the space for snapshots that contain the journal.
pub async fn measure_disk(scheduler: &Scheduler) -> Event {
    let log = scheduler.log.clone();
    let state_bytes = scheduler.snapshot_bytes();
    let room = blocking::run(move || Room::measure(log.data_dir(), &log, state_bytes)).await;
    Event::DiskMeasured { is_short: room.is_ok_and(|room| room.shortage(DiskAmount::default()).bytes > 0) }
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
        let previous = record.archive.as_ref().and_then(WrittenFile::name);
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
