//! Connects the [`Planner`] to the clocks, the store and the target for one term.

use futures_util::stream::{BoxStream, SelectAll};
use futures_util::{FutureExt, StreamExt};
use raftkv_store::backup::JournalChange;
use tokio::time::Instant;
use tracing::debug;

use super::jobs::{Event, Job, Observation};
use super::leader::Leader;
use super::planner::Planner;
use super::{Scheduler, archiver, checker, full_backups, ticks, verifier, writer};
use crate::BackupPolicy;
use crate::writing::status::StatusRecord;

/// Runs the planner's jobs concurrently, and passes their events back to it. Dropping this future
/// cancels all jobs.
pub async fn lead(scheduler: &Scheduler, term: u64) {
    let leader = Leader::begin(scheduler, term).await;
    let committed = scheduler.read_record();
    let record = StatusRecord { requires_encryption: scheduler.has_begun_encryption(), ..committed.clone() };
    let member = scheduler.source.member();
    let mut planner =
        Planner::new(&scheduler.schedule, leader.cluster_id, member, record, committed, &observe(scheduler));

    // The planner starts at most one job of each kind.
    let mut running = SelectAll::new();
    let mut ticks = ticks();
    loop {
        let event = tokio::select! {
            biased;
            Some(event) = running.next() => event,
            _ = ticks.tick() => Event::Tick,
        };
        for job in planner.step(event, &observe(scheduler)) {
            match run(&leader, job) {
                Some(events) => running.push(events),
                None => running.clear(),
            }
        }
    }
}

fn observe(scheduler: &Scheduler) -> Observation {
    let source = &scheduler.source;
    Observation {
        instant: Instant::now(),
        time: source.now(),
        clock_millis: source.clock_millis(),
        journal: source.journal(),
        journal_bytes_max: source.journal_bytes_max(),
        is_journal_too_large: source.is_journal_too_large(),
        policy: source.read_settings(BackupPolicy::in_effect),
        agreed_policy: source.read_settings(BackupPolicy::agreed),
    }
}

/// Returns the events of a job, which runs while they are polled, or `None` for
/// [`Job::CancelAll`].
fn run<'a>(leader: &'a Leader<'a>, job: Job) -> Option<BoxStream<'a, Event>> {
    Some(match job {
        Job::CancelAll => return None,
        Job::Replicate { record, change } => once(replicate(leader, record, change)),
        Job::Compare { record } => once(writer::compare(leader, record)),
        Job::Claim { record, token, emptied } => once(writer::claim(leader, record, token, emptied)),
        Job::Archive { record, precedes_backup } => archiver::archive(leader, record, precedes_backup).boxed(),
        Job::MeasureDisk => once(archiver::measure_disk(leader.scheduler)),
        Job::Survey { record } => once(full_backups::survey(leader, record)),
        Job::Reread(file) => once(full_backups::reread(leader, file)),
        Job::Backup { record, index_min, starts_chain } => {
            full_backups::back_up(leader, record, index_min, starts_chain).boxed()
        }
        Job::List { record, timelines } => once(checker::list(leader, record, timelines)),
        Job::Delete(runs) => once(checker::delete(leader, runs)),
        Job::Verify { timeline, round } => verifier::verify(leader, timeline, round).boxed(),
    })
}

fn once<'a>(job: impl Future<Output = Event> + Send + 'a) -> BoxStream<'a, Event> {
    job.into_stream().boxed()
}

async fn replicate(leader: &Leader<'_>, record: StatusRecord, change: JournalChange) -> Event {
    match leader.replicate(&record, change).await {
        Ok(()) => Event::Replicated { record: Box::new(record), change },
        Err(error) => {
            debug!(%error, "cannot replicate the backup status; retrying");
            Event::NotReplicated
        }
    }
}
