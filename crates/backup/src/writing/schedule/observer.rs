//! Shows the state of the backups in the status, the verdict and the metrics of every member.

use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use tokio::time::sleep;
use tracing::{debug, warn};

use super::target_check::TargetCheck;
use super::{Scheduler, ticks};
use crate::storage::room::DiskAmount;
use crate::writing::backlog::ArchiveLag;
use crate::writing::policy::find_disagreements;
use crate::writing::status::BackupStatus;
use crate::{Error, LeaderError, Location};

/// How often a member checks whether its backups fill the disk of its log.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Combines the replicated record with this member's own checks of the target, which may hang.
pub async fn run(scheduler: &Scheduler) {
    let source = &scheduler.source;
    let mut space_checks = pin!(check_space(scheduler));
    let mut target_checks = pin!(TargetCheck::new(scheduler).results());
    let mut log_lacks_space = false;
    let mut target_problem = None;
    let mut backlog = ArchiveLag::default();
    let mut ticks = ticks();
    loop {
        tokio::select! {
            biased;
            Some(lacks_space) = space_checks.next() => log_lacks_space = lacks_space,
            Some(problem) = target_checks.next() => target_problem = problem,
            _ = ticks.tick() => {}
        }
        let mut record = scheduler.read_record();
        // A stopped journal means a gap. A leader without a schedule does not record it, so add it
        // to this copy.
        if !source.journal().is_recording {
            record.open_gap(record.newest, &LeaderError::JournalStopped.to_string());
        }
        let status = BackupStatus { log_lacks_space, ..scheduler.schedule.status(source, record) };
        let mut problems = status.problems(source.member());
        problems.extend(source.read_settings(find_disagreements));
        problems.extend(target_problem.clone());
        if source.is_leader() {
            // The verdict keeps the first problem of a kind, so an error takes precedence.
            problems.extend(backlog.observe(source.member(), source.journal(), status.record.last.is_some()));
        } else {
            backlog = ArchiveLag::default();
        }
        source.report_problems(problems);
        scheduler.metrics.show(status);
    }
}

/// Yields whether the log is short of space on a disk that it shares with backups. Followers check
/// this too, because they still have the backups that they wrote as the leader.
fn check_space(scheduler: &Scheduler) -> impl Stream<Item = bool> {
    async_stream::stream! {
        let Location::Path(path) = &scheduler.schedule.location else { return };
        let mut was_short = false;
        loop {
            match is_log_short_beside_backups(scheduler).await {
                Ok(is_short) => {
                    if is_short && !was_short {
                        warn!(
                            directory = %path.display(),
                            "the data disk is almost full, and backups share it; move the backups to another disk"
                        );
                    }
                    was_short = is_short;
                    yield is_short;
                }
                Err(error) => debug!(%error, "cannot check the free space on the data disk"),
            }
            sleep(SPACE_CHECK_INTERVAL).await;
        }
    }
}

async fn is_log_short_beside_backups(scheduler: &Scheduler) -> Result<bool, Error> {
    let target = scheduler.target().await?;
    // A member notices an unmount only if it has seen the mount, so followers must look, too.
    target.check_mounted().await?;
    let room = target.room(&scheduler.log, scheduler.snapshot_bytes()).await?;
    Ok(!room.shortage(DiskAmount::default()).is_zero() && !target.clusters().await?.is_empty())
}
