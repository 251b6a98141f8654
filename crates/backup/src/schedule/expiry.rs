//! Deletes old files: after the retention, and early if the log needs their space.

use std::time::Duration;

use raftkv_kv::backup::JournalChange;
use raftkv_log::ClusterId;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::{Leader, Poller, Scheduler};
use crate::retention::Retention;
use crate::status::RestorePoint;
use crate::{Error, ListedFile, Location, Policy, Target};

/// How often a member checks that its backups leave room for the log.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two listings, unless the backup interval is shorter.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Applies the retention after each backup or change of the policy, and periodically, so also while
/// uploads fail.
pub async fn run(leader: &Leader<'_>) {
    let Scheduler { source, metrics, .. } = leader.scheduler;
    let changes =
        || (leader.record.lock().last.clone(), metrics.early_deletions.get(), source.read_settings(Policy::agreed));
    let mut poller = Poller::new();
    poller.until(|| leader.record.lock().last.is_some()).await;
    loop {
        let seen = changes();
        let outcome = expire(leader).await.inspect_err(|error| warn!(%error, "cannot delete old backups; retrying"));
        let delay = if outcome.is_ok() { EXPIRY_INTERVAL } else { RETRY_DELAY };
        *leader.expiry_error.lock() = outcome.err().map(|error| leader.failure(&error));
        let due = Instant::now() + delay.min(leader.scheduler.policy().interval);
        poller.until(|| Instant::now() >= due || changes() != seen).await;
    }
}

async fn expire(leader: &Leader<'_>) -> Result<(), Error> {
    let Scheduler { schedule, source, .. } = leader.scheduler;
    let target = Target::open(&schedule.location).await?;
    let retention = Retention::new(&target.list().await?, leader.cluster_id);
    // Nothing expires until the policies of all voters are known.
    let policy = source.read_settings(Policy::agreed);
    let first_kept = policy.and_then(|policy| {
        retention.expire(&mut leader.record.lock().receipts, &policy, source.now(), source.clock_millis())
    });
    let oldest = leader.record.lock().receipts.iter().find_map(|receipt| retention.find(receipt));
    leader.record.lock().oldest = oldest.map(RestorePoint::end_of);
    let Some(first_kept) = first_kept else { return Ok(()) };
    leader.record.lock().forget_gap_before(first_kept.time);
    // Neither the status nor the next leader may count on a deleted file.
    leader.replicate(JournalChange::None).await?;
    leader.confirm().await.map_err(|error| leader.not_taken(error))?;
    let files = retention.files_before(first_kept);
    if files.is_empty() || source.read_settings(Policy::agreed) != policy {
        return Ok(());
    }
    info!(files = files.len(), before = %first_kept.time, "deleting the backups that have left the retention");
    delete(&target, files).await
}

/// Deletes old backups when the store has grown and the log needs their space. Followers do so too,
/// because they keep the backups from their time as leader.
pub async fn keep_room_for_log(scheduler: &Scheduler) {
    if !matches!(scheduler.schedule.location, Location::Path(_)) {
        return;
    }
    loop {
        sleep(SPACE_CHECK_INTERVAL).await;
        if let Some(cluster_id) = scheduler.source.known_cluster_id()
            && let Err(error) = make_room_for_log(scheduler, cluster_id).await
        {
            debug!(%error, "cannot check the space for the log; the next backup reports why");
        }
    }
}

async fn make_room_for_log(scheduler: &Scheduler, cluster_id: ClusterId) -> Result<(), Error> {
    let target = Target::open(&scheduler.schedule.location).await?;
    // The room is negative only on the disk of the log.
    let Some(room @ ..0) = target.room_bytes(&scheduler.log, scheduler.snapshot_bytes()).await? else { return Ok(()) };
    let retention = Retention::new(&target.list().await?, cluster_id);
    let Some(files) = retention.files_to_free(room.unsigned_abs(), &scheduler.read_record().receipts) else {
        return Ok(());
    };
    warn!(files = files.len(), "the disk of the log is short of space: deleting the oldest backups early");
    let outcome = delete(&target, files).await;
    scheduler.metrics.early_deletions.inc();
    outcome
}

/// Deletes files. One failure does not stop the deletion of the others.
async fn delete(target: &Target, files: Vec<ListedFile>) -> Result<(), Error> {
    let mut outcome = Ok(());
    for file in files {
        outcome = outcome.and(target.delete(file.name).await);
    }
    outcome
}
