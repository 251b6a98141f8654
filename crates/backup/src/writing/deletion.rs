//! Deletes a timeline that an operator no longer wants.

use std::future::ready;

use futures_util::TryStreamExt;
use raftkv_log::ClusterId;
use tokio::time::sleep;

use super::schedule::TAKEOVER_DELAY;
use crate::files::file::subject_of;
use crate::listing::timeline::{TimelineClaim, Timelines};
use crate::reading::fetch::progress;
use crate::{Catalog, ClusterTimeline, Error, Target, TimelineId};

const CONCURRENT_DELETIONS: usize = 16;

/// The outcome of a deletion. Markers count as files.
#[derive(Debug, Default)]
pub struct Deleted {
    pub files: u64,
    pub size_bytes: u64,
    /// The files that stay because another timeline began with them.
    pub shared_files: u64,
}

/// Deletes the scheduled and the manual backups of a timeline. If it is interrupted, it can be
/// repeated. Fails with [`Error::TimelineInUse`] if a running cluster writes the timeline.
pub async fn delete_timeline(catalog: &Catalog<'_>, notify: fn(String)) -> Result<Deleted, Error> {
    let target = catalog.scan.target;
    let cluster_id = catalog.scan.cluster_id;
    let timeline = catalog.timeline();
    let timelines = end_claim(target, cluster_id, timeline.id, notify).await?;

    let mut deleted = Deleted::default();
    let progress = &progress("deleting", 0);
    let mut must_delete = |path: &str, size_bytes: u64| {
        let Some(name) = subject_of(path) else { return false };
        let is_own = name.timeline == timeline.id || (timeline.inherits(&name) && timelines.is_deleted(name.timeline));
        if !is_own || name.cluster_id != cluster_id {
            return false;
        }
        if timelines.is_inherited(&name) {
            deleted.shared_files += 1;
            return false;
        }
        deleted.files += 1;
        deleted.size_bytes += size_bytes;
        progress.inc_length(size_bytes);
        true
    };
    let delete = |(path, size_bytes): (String, u64)| async move {
        target.delete_path(&path).await.inspect(|()| progress.inc(size_bytes))
    };
    let entries = target.list(format!("raftkv-{cluster_id}-")..format!("raftkv-{cluster_id}-~"));
    let selected = entries.try_filter(|(path, size_bytes)| ready(must_delete(path, *size_bytes)));
    selected.try_for_each_concurrent(CONCURRENT_DELETIONS, delete).await?;

    if timelines.claims.iter().all(|claim| claim.is_deleted) {
        Timelines::delete(target, cluster_id).await?;
    }
    Ok(deleted)
}

/// Marks the claim of a timeline as deleted, and returns all claims. A running leader rewrites its
/// claim within seconds, even while it is idle. So if the claim comes back, the timeline is still
/// in use.
async fn end_claim(
    target: &Target,
    cluster_id: ClusterId,
    id: TimelineId,
    notify: fn(String),
) -> Result<Timelines, Error> {
    let mut timelines = Timelines::read(target, cluster_id).await?;
    if let Some(claim) = timelines.get(id).cloned() {
        timelines.set(TimelineClaim { is_deleted: true, ..claim });
        timelines.write(target, cluster_id).await?;
    }

    notify(format!("waiting {TAKEOVER_DELAY:?} to check that no running cluster still writes these backups"));
    sleep(TAKEOVER_DELAY).await;
    let timelines = Timelines::read(target, cluster_id).await?;
    if timelines.get(id).is_some_and(|claim| !claim.is_deleted) {
        return Err(Error::TimelineInUse(ClusterTimeline::new(cluster_id, id)));
    }
    Ok(timelines)
}
