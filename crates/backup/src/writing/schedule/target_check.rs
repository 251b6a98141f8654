//! Checks periodically that this voter could continue the backups if it became the leader.
//!
//! Comparing `--backup-to` is not enough: the same path may be a local directory on each machine,
//! or a mount that is missing on one. So a voter looks for the leader's newest file in its own
//! target.

use std::time::Duration;

use futures_util::Stream;
use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use tokio::time::sleep;
use tracing::warn;

use super::Scheduler;
use crate::{Error, FileName};

const INTERVAL: Duration = Duration::from_secs(5);

/// A write test costs more on S3 than a lookup, so it runs only in every 60th check, which is every
/// five minutes.
const CHECKS_PER_WRITE_TEST: u64 = 60;

/// A problem is reported after this many consecutive errors. Fewer may be a short outage.
const ERRORS_MIN: u32 = 3;

/// Whether this member's backup target has a file.
enum Lookup {
    Found,
    Missing,
}

/// Checks this member's backup target.
pub struct TargetCheck<'a> {
    scheduler: &'a Scheduler,
    /// The successful checks since the last problem.
    successes: u64,
    consecutive_errors: u32,
}

impl<'a> TargetCheck<'a> {
    pub fn new(scheduler: &'a Scheduler) -> Self {
        TargetCheck { scheduler, successes: 0, consecutive_errors: 0 }
    }

    /// Checks forever, and yields each result. Logs a problem only when it first appears.
    pub fn results(mut self) -> impl Stream<Item = Option<ClusterProblem>> {
        async_stream::stream! {
            let mut had_problem = false;
            loop {
                sleep(INTERVAL).await;
                let problem = self.find_problem().await;
                if let Some(ClusterProblem { cause, action, .. }) = problem.as_ref().filter(|_| !had_problem) {
                    warn!("{cause}; {action}");
                    self.successes = 0;
                }
                had_problem = problem.is_some();
                yield problem;
            }
        }
    }

    async fn find_problem(&mut self) -> Option<ClusterProblem> {
        let Scheduler { source, schedule, .. } = self.scheduler;
        let id = source.member();
        let record = self.scheduler.read_record();
        let is_voter_with_peers = source.read_settings(|all| all.voters.len() > 1 && all.voters.contains_key(&id));
        // If the leader's own backups fail, the cluster status already reports that problem.
        if !record.is_working() || !is_voter_with_peers || source.is_leader() {
            return None;
        }

        let newest = record.newest_file()?;
        let writer = newest.member;
        let outcome = self.look_for(newest.name()?).await;
        self.consecutive_errors = if outcome.is_err() { self.consecutive_errors + 1 } else { 0 };
        let (cause, action) = match outcome {
            Ok(Lookup::Found) => return None,
            Ok(Lookup::Missing) => {
                // A lagging member may have looked for a file that retention has since deleted.
                // Catch up, and report the file only if it should still exist.
                source.caught_up().await.ok()?;
                if !newest.name()?.is_retained(self.scheduler.read_record().oldest_backup()) {
                    return None;
                }
                let own = &schedule.location;
                let cause = format!("member {id} cannot find the newest backups of member {writer} in {own}");
                (cause, "check that --backup-to points to the same shared storage on both members")
            }
            Err(_) if self.consecutive_errors < ERRORS_MIN => return None,
            Err(error) => {
                let cause = format!("member {id} cannot access the backups that member {writer} writes: {error}");
                (cause, "check that both members have the same --backup-to, mounts and credentials")
            }
        };
        Some(ProblemKind::BackupMisconfigured.problem(Some(id), cause, action))
    }

    /// Looks for a file in this member's target. Fails if this member would be unable to
    /// write the next file.
    async fn look_for(&mut self, name: FileName) -> Result<Lookup, Error> {
        let target = self.scheduler.target().await?;
        if target.size(name).await?.is_none() {
            return Ok(Lookup::Missing);
        }
        if self.successes.is_multiple_of(CHECKS_PER_WRITE_TEST) {
            target.check_writable().await?;
        }
        self.successes += 1;
        Ok(Lookup::Found)
    }
}
