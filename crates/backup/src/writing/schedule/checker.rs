//! The jobs of a *check*, which list all files without reading them, and delete the expired ones.

use std::collections::BTreeSet;

use tracing::warn;

use super::jobs::{Event, Inventory};
use super::leader::Leader;
use crate::files::file::FileCondition;
use crate::files::name::Hash;
use crate::listing::file_run::FileRun;
use crate::listing::timeline::{Head, Timelines};
use crate::writing::status::StatusRecord;
use crate::{Damage, FileKind, ListedFile, TimelineId};

const FAILED: &str = "cannot check the backups or delete old ones";

/// A deletion lists this many runs of files at a time. A run spans at most one hour, so this limit
/// bounds the deletion's memory usage.
const BATCH_RUNS: usize = 16;

/// Lists the files that the cluster has written so far.
pub async fn list(leader: &Leader<'_>, record: StatusRecord, timelines: Timelines) -> Event {
    let source = &leader.scheduler.source;
    let (journal, time) = (source.journal(), source.now());
    let mut files = 0;
    let listed = async {
        let target = leader.scheduler.target().await?;
        if let Err(error) = target.delete_abandoned().await {
            warn!(%error, "cannot remove an unfinished backup; delete it yourself");
        }
        let mut other_clusters = target.clusters().await?;
        other_clusters.retain(|id| *id != leader.cluster_id);

        // A listing is not atomic, so it may include a new file but miss that file's predecessor.
        // The check therefore ignores all files after the *head*, which is the newest file that the
        // leader has verified so far.
        let mut filter = FileFilter::new(&record, record.head(journal), &timelines);
        let select = |file| {
            files += 1;
            filter.select(file)
        };
        let archived = journal.is_recording.then(|| Hash::of(journal.start));
        let listing = leader.scan(target).list_split(archived.as_slice(), select).await?;
        // Confirm that this member is still the leader, because a later leader may have deleted
        // files during the listing.
        leader.confirm().await?;
        let FileFilter { deleted_timelines, emptied_timelines, .. } = filter;
        Ok(Box::new(Inventory { listing, record, journal, time, other_clusters, deleted_timelines, emptied_timelines }))
    };
    let outcome = leader.report(FAILED, listed.await);
    Event::Listed { files, outcome }
}

/// Deletes files, from the last to the first. One failure does not stop the deletion of the others.
pub async fn delete(leader: &Leader<'_>, runs: Vec<FileRun>) -> Event {
    let deleted = async {
        let target = leader.scheduler.target().await?;
        leader.confirm().await?;
        let mut outcome = Ok(());
        for batch in runs.rchunks(BATCH_RUNS) {
            for file in leader.scan(target).files_of(batch).await?.into_iter().rev() {
                outcome = outcome.and(target.delete(file).await);
            }
        }
        outcome
    };
    Event::Deleted(leader.report(FAILED, deleted.await))
}

/// Selects the files that a check covers, and notes which timelines still have files.
struct FileFilter<'a> {
    /// The record when the listing began.
    before: &'a StatusRecord,
    head: Head,
    /// The timelines that are marked as deleted. A timeline is removed from this set if it has a
    /// file that the current timeline has not inherited. Either the timeline has not been deleted
    /// yet, or its files were put back.
    deleted_timelines: BTreeSet<TimelineId>,
    /// The timelines that are no longer written, and have had no file in the listing so far.
    emptied_timelines: BTreeSet<TimelineId>,
}

impl<'a> FileFilter<'a> {
    fn new(before: &'a StatusRecord, head: Head, timelines: &Timelines) -> Self {
        let claimed = timelines.claims.iter().map(|claim| claim.timeline.id);
        let deleted_timelines = claimed.filter(|id| timelines.is_deleted(*id)).collect();
        let idle = before.other_timelines.iter().filter(|other| !other.is_live);
        let emptied_timelines = idle.filter_map(|other| other.id.timeline).collect();
        FileFilter { before, head, deleted_timelines, emptied_timelines }
    }

    /// Returns the file if the check covers it. An absent file with a receipt counts as damaged.
    fn select(&mut self, mut file: ListedFile) -> Option<ListedFile> {
        self.emptied_timelines.remove(&file.name.timeline);
        if file.name.kind == FileKind::Manual {
            return None;
        }
        if file.condition == FileCondition::Absent && self.before.has_receipt(file.name) {
            file.condition = FileCondition::Damaged(Damage::Missing);
        }
        let is_own = self.head.includes(&file.name) || self.before.timeline.inherits(&file.name);
        if !is_own {
            self.deleted_timelines.remove(&file.name.timeline);
        }
        (is_own || file.condition == FileCondition::Unfinished).then_some(file)
    }
}
