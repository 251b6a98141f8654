//! Starts a copy of all machines with the target of the original.
//!
//! A seed always gives the same run. So two threads run it, and are exact copies until one of them
//! restarts its members. From then on, they take turns and pass the files of the target back and
//! forth. Each cluster has its own model, against which it checks the restores of its timeline.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::{mem, thread};

use fastrand::Rng;
use raftkv_backup::BackupStatus;
use raftkv_backup::testing::Outage;

use super::files::Files;
use super::{Checked, RESTORE_PAUSE_MILLIS, RETENTION_MILLIS, Scenario, run_story};
use crate::run::RunResult;
use crate::world::faults::{Parameters, pick};
use crate::world::{Millis, lock};

/// Once both clusters reach the target, each has a timeline of its own within this time.
const SEPARATION_MILLIS: Millis = 12_000;

const OTHER_HAS_ENDED: &str = "the other cluster has ended";

/// When each event happens. Both clusters have the same plan.
#[derive(Debug)]
struct Plan {
    copied: Millis,
    started: Millis,
    /// Until then, the clone takes writes, but does not reach the target.
    connected: Millis,
    end: Millis,
    /// Whether the original dies when the clone starts.
    is_rollback: bool,
}

impl Plan {
    fn new(rng: &mut Rng) -> Self {
        let is_rollback = rng.bool();
        let copied = rng.u64(8000..25_000);
        // Unless the original has archived a change since, a rollback looks like a restart.
        let started = copied + rng.u64(if is_rollback { 8000 } else { 100 }..15_000);
        let connected = started + pick(rng, &[0, 6000]);
        Plan { copied, started, connected, end: connected + 2 * RETENTION_MILLIS, is_rollback }
    }
}

/// One of the two clusters. Only the one that has the files runs.
struct Side {
    is_clone: bool,
    to_other: Sender<Files>,
    from_other: Receiver<Files>,
}

/// Runs both clusters, and returns the result of one that has failed.
pub fn find_failure(seed: u64, keep_events: bool) -> Option<RunResult> {
    let [(to_clone, from_original), (to_original, from_clone)] = [channel(), channel()];
    let sides = [
        Side { is_clone: false, to_other: to_clone, from_other: from_clone },
        Side { is_clone: true, to_other: to_original, from_other: from_original },
    ];
    let run = move |side: Side| {
        run_story(seed, keep_events, async |scenario, parameters| side.run(scenario, parameters).await)
    };
    let threads = sides.map(|side| thread::spawn(move || run(side)));
    let results = threads.map(|thread| thread.join().expect("a run catches its panics"));
    results.into_iter().find(|result| result.failure.as_ref().is_some_and(|why| !why.contains(OTHER_HAS_ENDED)))
}

impl Side {
    async fn run(&self, scenario: &mut Scenario, parameters: &Parameters) -> Checked {
        let plan = Plan::new(&mut scenario.rng);
        lock(&scenario.world).note(format_args!("is the clone: {}; {plan:?}", self.is_clone));
        scenario.start(parameters, plan.end);
        while scenario.now() < plan.copied {
            scenario.step().await?;
        }
        if self.is_clone {
            scenario.schedules.kill_all(&mut lock(&scenario.world));
            scenario.target.lock().outage = Some(Outage::Failing);
            self.receive_files(scenario)?;
        }

        self.run_until(scenario, plan.started).await?;
        let mut status = newest_status(scenario);
        if self.is_clone {
            (1..=parameters.initial_members).for_each(|id| lock(&scenario.world).start(id));
        } else if plan.is_rollback {
            scenario.schedules.kill_all(&mut lock(&scenario.world));
        }
        self.run_until(scenario, plan.connected).await?;
        scenario.target.lock().outage = None;

        for time in (plan.connected + SEPARATION_MILLIS..plan.end).step_by(RESTORE_PAUSE_MILLIS as usize) {
            self.run_until(scenario, time).await?;
            // What a dead original has last reported must stay true.
            status = newest_status(scenario).or(status);
            let status = status.as_ref().expect("the members have run");
            scenario.check_spans(status, scenario.oldest_retained())?;
            scenario.check_question(status.timeline, scenario.revision())?;
        }

        let record = status.expect("the members have run").record;
        if !record.is_working() || record.other_timelines.iter().any(|other| other.is_live) == plan.is_rollback {
            return Err(format!("the status is wrong at the end of {plan:?}: {record:?}"));
        }
        self.send_files(scenario)
    }

    async fn run_until(&self, scenario: &mut Scenario, time: Millis) -> Checked {
        while scenario.now() < time {
            scenario.advance().await?;
            self.send_files(scenario)?;
            self.receive_files(scenario)?;
        }
        Ok(())
    }

    fn send_files(&self, scenario: &Scenario) -> Checked {
        let files = mem::take(&mut scenario.target.lock().files);
        self.to_other.send(files).map_err(|_| OTHER_HAS_ENDED.to_owned())
    }

    fn receive_files(&self, scenario: &Scenario) -> Checked {
        scenario.target.lock().files = self.from_other.recv().map_err(|_| OTHER_HAS_ENDED)?;
        Ok(())
    }
}

fn newest_status(scenario: &Scenario) -> Option<BackupStatus> {
    scenario.schedules.statuses().into_iter().max_by_key(|status| status.record.newest)
}
