//! Deletes old backups and archive files.
//!
//! The checker calls [`delete`] for the files that have left the retention. In addition, every
//! member runs [`keep_room_for_log`], which deletes files early if they share a disk with the log
//! and the log needs their space. It keeps the files that another [timeline](crate::timeline), such
//! as a clone of this cluster, still needs.

use std::time::Duration;

use raftkv_log::ClusterId;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};

use super::Scheduler;
use crate::retention::Retention;
use crate::room::Space;
use crate::segment::{Segment, count_files};
use crate::timeline::Timelines;
use crate::{Error, Location, Name, Scan};

/// How often a member checks that its backups leave room for the log.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The files of this many segments, so of at most as many hours, are in memory at a time.
const BATCH_SEGMENTS: usize = 16;

/// Deletes old backups when the store has grown and the log needs their space. Followers do so too,
/// because they keep the backups from their time as leader.
pub async fn keep_room_for_log(scheduler: &Scheduler) {
    if !matches!(scheduler.schedule.location, Location::Path(_)) {
        return;
    }
    let mut took = Duration::ZERO;
    loop {
        // On a disk that stays nearly full, this pause keeps the listings from taking a whole core.
        sleep(SPACE_CHECK_INTERVAL + took).await;
        let began = Instant::now();
        if let Some(cluster_id) = scheduler.source.known_cluster_id()
            && let Err(error) = make_room_for_log(scheduler, cluster_id).await
        {
            debug!(%error, "cannot check the space for the log; the next backup reports why");
        }
        took = began.elapsed();
    }
}

async fn make_room_for_log(scheduler: &Scheduler, cluster_id: ClusterId) -> Result<(), Error> {
    let target = scheduler.target().await?;
    let measure = || target.room(&scheduler.log, scheduler.snapshot_bytes());
    if measure().await?.shortage(Space::default()).is_zero() {
        return Ok(());
    }

    let timelines = Timelines::read(target, cluster_id).await?;
    let record = scheduler.read_record();
    // Another cluster has taken over this timeline, so this member must not delete its files.
    if timelines.is_taken(record.timeline.id, &record.tokens) {
        return Ok(());
    }

    let is_own = |name: &Name| name.timeline == record.timeline.id && !timelines.is_inherited(name);
    let scan = Scan { is_background: true, ..Scan::all(target, cluster_id) };
    let listing = scan.list(|file| is_own(&file.name).then_some(file)).await?;

    // The listing may have taken minutes, in which a clone may have started from one of these
    // files.
    let room = measure().await?;
    let timelines = Timelines::read(target, cluster_id).await?;
    let mut segments = Retention::new(&listing, record.timeline.id).files_to_free(&room, &record.receipts);
    segments.retain(|segment| !timelines.is_inherited(&segment.first));
    if segments.is_empty() || timelines.is_taken(record.timeline.id, &scheduler.read_record().tokens) {
        return Ok(());
    }

    warn!(files = count_files(&segments), "the disk of the log is short of space: deleting the oldest backups early");
    let outcome = delete(scan, &segments).await;
    scheduler.metrics.early_deletions.inc();
    scheduler.needs_check.set();
    outcome
}

/// Deletes files, from the last to the first. One failure does not stop the deletion of the others.
/// Returns the first error.
pub async fn delete(scan: Scan<'_>, segments: &[Segment]) -> Result<(), Error> {
    let mut outcome = Ok(());
    for batch in segments.rchunks(BATCH_SEGMENTS) {
        for file in scan.files_of(batch).await?.into_iter().rev() {
            let deleted = scan.target.delete(file).await;
            if outcome.is_ok() {
                outcome = deleted;
            }
        }
    }
    outcome
}
