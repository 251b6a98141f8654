//! Runs the shipped schedule beside each process, and collects what its status reports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::registry::Registry;
use raftkv_backup::testing::MemoryTarget;
use raftkv_backup::{BackupStatus, Metrics, Recipients, Schedule, VerifyInterval};
use raftkv_log::{Options, Startup};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::faults::choose_flags;
use super::{Checked, INTERVAL_MILLIS, STEP_MILLIS};
use crate::world::{Millis, World};

/// The time that a clean stop may take to archive the last writes.
const STOP_MILLIS_MAX: Millis = 5000;

#[derive(Default)]
pub struct Schedules {
    by_host: BTreeMap<u64, Running>,
    /// Whether stopped members stay down.
    is_shut_down: bool,
    pub reported: Reported,
}

/// What the status of any member has shown so far.
#[derive(Default)]
pub struct Reported {
    /// The revisions of the full backups.
    pub backups: BTreeSet<u64>,
    /// The highest revision of the newest restorable moment.
    pub newest: u64,
}

struct Running {
    task: AbortHandle,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
    is_stopping: bool,
    /// When the node ended in a clean stop.
    ended_at: Option<Millis>,
}

impl Schedules {
    /// Starts the schedules of new processes, completes clean stops, and reads each status.
    pub fn supervise(&mut self, world: &mut World) -> Checked {
        for id in world.running() {
            self.by_host.entry(id).or_insert_with(|| Running::start(world, id));
        }
        for status in self.statuses() {
            self.reported.add(&status);
        }
        let mut stopped = Vec::new();
        for (&id, running) in &mut self.by_host {
            if world.hosts[&id].process.is_some() {
                continue;
            }
            // The node has ended, so the last upload has no quorum.
            running.stop.cancel();
            let ended_at = *running.ended_at.get_or_insert(world.now());
            if running.task.is_finished() {
                stopped.push(id);
            } else if world.now() > ended_at + STOP_MILLIS_MAX + STEP_MILLIS {
                return Err(format!("the schedule of host {id} does not stop within {STOP_MILLIS_MAX} ms"));
            }
        }
        stopped.into_iter().for_each(|id| self.kill(world, id));
        Ok(())
    }

    /// Ends a process with its schedule, and restarts it later.
    pub fn kill(&mut self, world: &mut World, id: u64) {
        world.kill(id);
        if let Some(running) = self.by_host.remove(&id) {
            running.task.abort();
        }
        if !self.is_shut_down {
            choose_flags(world, id);
            let pause = world.rng.u64(100..3000);
            world.during_faults(pause, move |world| world.start(id));
        }
    }

    /// Begins a clean stop.
    pub fn stop(&mut self, world: &mut World, id: u64) {
        world.stop(id);
        self.by_host.get_mut(&id).expect("the host runs a schedule").is_stopping = true;
    }

    pub fn stop_all(&mut self, world: &mut World) {
        self.is_shut_down = true;
        world.running().into_iter().for_each(|id| self.stop(world, id));
    }

    /// Ends all processes at once, and does not restart them.
    pub fn kill_all(&mut self, world: &mut World) {
        self.is_shut_down = true;
        world.running().into_iter().for_each(|id| self.kill(world, id));
    }

    pub fn is_any_stopping(&self) -> bool {
        self.by_host.values().any(|running| running.is_stopping)
    }

    pub fn statuses(&self) -> Vec<BackupStatus> {
        self.by_host.values().filter_map(|running| running.metrics.status()).collect()
    }

    /// Whether every status shows no problem, and a newest moment that includes this revision.
    pub fn all_protect(&self, revision: u64) -> bool {
        let protects = |BackupStatus { record, .. }: &BackupStatus| {
            let is_included = record.newest.as_ref().is_some_and(|newest| newest.revision >= revision);
            is_included && record.error.is_none() && !record.has_open_gap()
        };
        let statuses = self.statuses();
        !statuses.is_empty() && statuses.iter().all(protects)
    }
}

impl Running {
    fn start(world: &mut World, id: u64) -> Self {
        let schedule = Schedule {
            mount_point: Default::default(),
            location: MemoryTarget::location(),
            interval: Duration::from_millis(INTERVAL_MILLIS),
            recipients: Recipients::default(),
            verify_interval: VerifyInterval::Every(Duration::from_secs(4)),
        };
        let log = Options::new(Startup::default(), world.data_dir(id).path.clone()).disk_usage();
        let metrics = Arc::new(Metrics::new(&mut Registry::default()));
        let stop = CancellationToken::new();
        let process = world.process_mut(id);
        let gate = process.gate.clone();
        let run = schedule.run(process.service.backup_source(), log, metrics.clone(), stop.clone());
        let task = world.spawn_gated(id, gate, run);
        Running { task, metrics, stop, is_stopping: false, ended_at: None }
    }
}

impl Reported {
    fn add(&mut self, BackupStatus { record, .. }: &BackupStatus) {
        self.backups.extend(record.last.as_ref().map(|last| last.revision));
        self.newest = self.newest.max(record.newest.as_ref().map_or(0, |newest| newest.revision));
    }
}
