//! The jobs that look for the last full backup, and take a new one.

use std::io;

use bytes::Bytes;
use futures_util::Stream;
use raftkv_store::moment::Time;
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::archiver;
use super::jobs::{Archived, Event, Survey};
use super::leader::Leader;
use super::verifier::verify_file;
use crate::files::name::{FileKind, FileName, Hash};
use crate::listing::Listing;
use crate::storage::room::{BACKUP_FILES, DiskAmount};
use crate::storage::target::Target;
use crate::writing::status::{StatusRecord, WrittenFile};
use crate::{Error, LeaderError, ListedFile, TargetScan, TimelineId};

const FAILED: &str = "scheduled backup failed";

/// Lists the newest files, and removes the unfinished ones.
pub async fn survey(leader: &Leader<'_>, record: StatusRecord) -> Event {
    let surveyed = async {
        let target = leader.scheduler.target().await?;
        let archived = Hash::of(leader.scheduler.source.journal().start);
        let since = if record.last.is_some() { leader.scheduler.newest_since(&record) } else { Time(0) };
        let listing = TargetScan { since, ..leader.scan(target) }.list_split(&[archived], Some).await?;
        // Confirm leadership after the listing. This proves that the listing has no file from a
        // later leader, whose unfinished upload the next step would delete.
        leader.confirm().await?;
        discard_unfinished(leader, target, &listing, record.timeline.id).await?;

        let newest = listing.scheduled_backups().rfind(|name| name.timeline == record.timeline.id);
        let usable = newest.filter(|name| record.last_backup() == Some(*name) && listing.leads_to(&[*name], archived));
        Ok(Survey { usable: usable.map(|name| listing.backup(name)), index_min: listing.next_index(0) })
    };
    Event::Surveyed(leader.report(FAILED, surveyed.await))
}

async fn discard_unfinished(
    leader: &Leader<'_>,
    target: &Target,
    listing: &Listing,
    timeline: TimelineId,
) -> Result<(), Error> {
    for ListedFile { name, .. } in leader.scan(target).files_of(&listing.unfinished).await? {
        // An archive file that continues at the start of the journal may still be written.
        let may_be_in_use = name.previous() == Some(Hash::of(leader.scheduler.source.journal().start));
        if may_be_in_use || !name.is_scheduled_on(timeline) {
            continue;
        }
        match target.discard(name).await {
            Ok(()) => info!(url = target.url_of(name), "removed an unfinished backup"),
            Err(error) => {
                warn!(%error, "cannot remove an unfinished backup; check that the backup storage allows deletions")
            }
        }
    }
    Ok(())
}

pub async fn reread(leader: &Leader<'_>, file: ListedFile) -> Event {
    let is_intact = async { verify_file(leader, leader.scheduler.target().await?, file).await };
    Event::Reread(leader.report(FAILED, is_intact.await))
}

/// Writes and verifies a new backup.
pub fn back_up(
    leader: &Leader<'_>,
    record: StatusRecord,
    index_min: u64,
    starts_chain: bool,
) -> impl Stream<Item = Event> {
    async_stream::stream! {
        let written = match snapshot(leader, &record, index_min, starts_chain).await {
            Ok((backup, archived)) => {
                yield Event::SnapshotTaken(archived);
                upload(leader, backup).await
            }
            Err(error) => Err(error),
        };
        yield Event::BackedUp(leader.report(FAILED, written));
    }
}

/// A backup that is not written yet.
struct PendingBackup {
    name: FileName,
    parts: mpsc::Receiver<io::Result<Bytes>>,
    estimated_bytes: u64,
}

/// Takes a snapshot of the store, and ends an archive file exactly there. A restore can then reach
/// the next archive file either from the new backup or along the old chain.
async fn snapshot(
    leader: &Leader<'_>,
    record: &StatusRecord,
    index_min: u64,
    starts_chain: bool,
) -> Result<(PendingBackup, Archived), Error> {
    let source = &leader.scheduler.source;
    let target = leader.scheduler.target().await?;
    let estimated_bytes = source.size_bytes();
    let bytes = estimated_bytes + source.journal().size_bytes;
    leader.scheduler.check_room(target, DiskAmount { bytes, files: BACKUP_FILES }).await?;

    let (parts, copy) = source.snapshot().await.map_err(|error| leader.backup_error(error))?;
    let time = source.now();
    if !copy.journal.is_recording() {
        return Err(leader.backup_error(LeaderError::JournalStopped));
    }
    let end = copy.journal.end();
    // In a new chain, an archive file would have no predecessor, and the backup has its changes.
    let archived = if starts_chain {
        Archived { file: None, end }
    } else {
        archiver::upload(leader, target, record, &copy).await?
    };

    let index = end.index.max(index_min).max(record.last_backup().map_or(0, |last| last.index) + 1);
    let name = FileName {
        is_encrypted: leader.scheduler.requires_encryption(),
        timeline: record.timeline.id,
        keys: copy.keys,
        ..FileName::new(leader.cluster_id, time, index, end.revision, FileKind::Scheduled { hash: Hash::of(end) })
    };
    Ok((PendingBackup { name, parts, estimated_bytes }, archived))
}

async fn upload(leader: &Leader<'_>, backup: PendingBackup) -> Result<(FileName, WrittenFile), Error> {
    let PendingBackup { name, mut parts, estimated_bytes } = backup;
    let scheduler = leader.scheduler;
    let target = scheduler.target().await?;
    let content = async_stream::try_stream! {
        while let Some(part) = parts.recv().await {
            let part = part?;
            if !name.is_encrypted && scheduler.requires_encryption() {
                Err(io::Error::other(Error::NoRecipients(scheduler.source.member())))?;
            }
            // The size is an estimate, so each part needs room, too.
            let space = DiskAmount { bytes: part.len() as u64, files: 0 };
            scheduler.check_room(target, space).await.map_err(io::Error::other)?;
            yield part;
        }
        // A deposed leader must not complete its backup, because its successor takes one.
        leader.confirm().await.map_err(io::Error::other)?;
    };
    let checksum = target.put(name, estimated_bytes, scheduler.encrypt(name, Box::pin(content))?).await?;
    let file = leader.success(target, name, checksum);
    info!(url = file.url, size_bytes = file.size_bytes, revision = file.revision, "scheduled backup is complete");
    Ok((name, file))
}
