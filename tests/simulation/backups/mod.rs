//! The backup scenarios: each member runs the shipped schedule on a simulated target, and the
//! shipped restore must return the model's state. See `tests/simulation/README.md`.
//!
//! ```text
//! schedules.rs  runs the schedule of each process   files.rs     which revisions the files cover
//! faults.rs     faults of target, clocks, leaders   restores.rs  restores random moments
//! clone.rs      a second cluster on the target      status.rs    compares the status with them
//! ```

mod clone;
mod faults;
mod files;
mod restores;
mod schedules;
mod status;

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use raftkv_backup::testing::{MemoryTarget, Outage};
use raftkv_backup::{BackupPolicy, FileName, Recipients};

use self::faults::Fault;
use self::files::Coverage;
use self::schedules::Schedules;
use self::status::FullCheck;
use crate::checkers::expiry;
use crate::checkers::recovery::check_recovery;
use crate::reached::count_exempt;
use crate::run::{RunResult, bootstrap_cluster, run_scenario};
use crate::workloads::clients::{self, ClientLoad};
use crate::workloads::operations;
use crate::world::faults::{Parameters, pick};
use crate::world::settings::Settings;
use crate::world::{Millis, Shared, lock, run_for};

const INTERVAL_MILLIS: Millis = 8000;
const RETENTION_MILLIS: Millis = 20_000;

const POLICY: BackupPolicy =
    BackupPolicy { retention: Duration::from_millis(RETENTION_MILLIS), allows_plaintext: false };

/// The members' readings of the cluster's clock differ by less than this.
const MARGIN_MILLIS: Millis = 2000;

/// How often the scenario looks at the status and at the deletions, and how often it restores.
const STEP_MILLIS: Millis = 50;
const RESTORE_PAUSE_MILLIS: Millis = 7000;

/// The limit for each thing that must happen after the faults.
const WAIT_MILLIS_MAX: Millis = 120_000;

/// The error fails the run.
type Checked = Result<(), String>;

struct Scenario {
    world: Shared,
    rng: Rng,
    target: MemoryTarget,
    schedules: Schedules,
    /// The files that the target has lost or damaged.
    lost: Vec<FileName>,
    /// The content of the damaged ones. A member may upload such a file again.
    damaged: BTreeMap<String, Vec<u8>>,
    full_check: FullCheck,
    /// The files that no member has written.
    foreign: Vec<String>,
}

/// Runs one seed, like [`crate::run::run_busy`].
pub fn run(seed: u64, fault_millis: Millis, keep_events: bool) -> RunResult {
    let result =
        run_story(seed, keep_events, async |scenario, parameters| scenario.run(parameters, fault_millis).await);
    if result.failure.is_some() { result } else { clone::find_failure(seed, keep_events).unwrap_or(result) }
}

/// Runs a story in a new world on this thread.
fn run_story(
    seed: u64,
    keep_events: bool,
    story: impl AsyncFnOnce(&mut Scenario, &Parameters) -> Checked,
) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    let parameters = parameters(&mut rng);
    let settings = Settings { shared: POLICY.to_settings(true, &Recipients::default()), ..Settings::default() };
    let result = run_scenario(rng.u64(..), settings, keep_events, async |world| {
        lock(world).oracle.record_entry_history();
        let mut scenario = Scenario {
            world: world.clone(),
            rng,
            target: MemoryTarget::mount(),
            schedules: Schedules::default(),
            lost: Vec::new(),
            damaged: BTreeMap::new(),
            full_check: FullCheck::default(),
            foreign: Vec::new(),
        };
        if let Err(why) = story(&mut scenario, &parameters).await {
            let files = Vec::from_iter(scenario.target.lock().files.keys().cloned());
            let mut world = lock(world);
            files.iter().for_each(|name| world.note(format_args!("the target has {name}")));
            world.oracle.fail(why);
        }
    });
    RunResult { command: "scripts/test simulation --backups", ..result }
}

/// Returns a small cluster with a light load. The other runs cover the faults of the log.
fn parameters(rng: &mut Rng) -> Parameters {
    let base = Parameters::for_races(rng);
    Parameters {
        initial_members: pick(rng, &[1, 3, 3, 3]),
        settings_vary: false,
        blocking_millis: 0,
        store_lag_millis: 0,
        client_load: ClientLoad { clients: 1, keys: 2, concurrency: 1, burst: 0, reads: 0, ..base.client_load },
        operations: 1,
        contenders: 0,
        users: 0,
        faults: Vec::new(),
        pause_millis: pick(rng, &[2000, 4000]),
        ..base
    }
}

impl Scenario {
    /// Starts the cluster, and clients that write until a time.
    fn start(&mut self, parameters: &Parameters, until: Millis) {
        self.target.lock().latency = Duration::from_millis(pick(&mut self.rng, &[1, 20, 100]));
        bootstrap_cluster(&mut lock(&self.world), parameters);
        (1..=parameters.initial_members).for_each(|id| faults::choose_flags(&mut lock(&self.world), id));
        clients::start(&self.world, parameters.client_load, until);
    }

    async fn run(&mut self, parameters: &Parameters, fault_millis: Millis) -> Checked {
        self.start(parameters, fault_millis);
        operations::start(&self.world, parameters.operations, fault_millis);
        expiry::start(&self.world, fault_millis);
        self.run_faults(parameters.pause_millis, fault_millis).await?;

        self.wait_until("the stopping members end", |this| !this.schedules.is_any_stopping()).await?;
        faults::set_clocks(&mut lock(&self.world), 0);
        crate::world::faults::repair(&mut lock(&self.world), parameters);
        self.check_expiry().await?;

        self.target.lock().outage = None;
        check_recovery(&self.world, 1).await;
        let revision = self.revision();
        self.wait_until("the status shows working backups", |this| this.schedules.all_protect(revision)).await?;
        self.check_restores()?;
        self.check_steady_uploads().await?;
        self.check_damage_is_reported().await?;
        self.check_clean_stop().await
    }

    /// Checks that a cluster without faults uploads its writes in time, and in few files.
    async fn check_steady_uploads(&mut self) -> Checked {
        let earlier = self.target.lock().written.len();
        let end = self.now() + 2 * INTERVAL_MILLIS;
        while self.now() < end {
            check_recovery(&self.world, 1).await;
            self.step().await?;
        }
        let written = self.target.lock().written[earlier..].to_vec();
        let archives = written.iter().filter(|name| name.is_archive()).count();
        if !(2..=8).contains(&archives) || !(1..=4).contains(&(written.len() - archives)) {
            return Err(format!("the members upload these files in two intervals: {written:?}"));
        }
        Ok(())
    }

    async fn run_faults(&mut self, pause_millis: Millis, until: Millis) -> Checked {
        let faults = Fault::choose(&mut self.rng);
        let mut fault_at = self.rng.u64(1000..8000);
        let mut restore_at = RESTORE_PAUSE_MILLIS;
        while self.now() < until {
            self.step().await?;
            if self.now() >= fault_at {
                let fault = pick(&mut self.rng, &faults);
                self.inject(fault);
                fault_at += self.rng.u64(1..2 * pause_millis);
            }
            if self.now() >= restore_at {
                self.check_restores()?;
                restore_at += RESTORE_PAUSE_MILLIS;
            }
        }
        Ok(())
    }

    async fn step(&mut self) -> Checked {
        self.advance().await?;
        self.observe_statuses()?;
        self.check_deletions()
    }

    /// Like [`Scenario::step`], without the checks that assume a single writer.
    async fn advance(&mut self) -> Checked {
        run_for(&self.world, STEP_MILLIS).await;
        if let Some(failure) = lock(&self.world).oracle.failure() {
            return Err(failure.to_owned());
        }
        lock(&self.world).backup_attempts = self.target.lock().backup_attempts;
        self.schedules.supervise(&mut lock(&self.world))
    }

    async fn wait_until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) -> Checked {
        let deadline = self.now() + WAIT_MILLIS_MAX;
        while !holds(self) {
            if self.now() > deadline {
                return Err(format!("timed out waiting until {what}: {:?}", self.schedules.statuses()));
            }
            self.step().await?;
        }
        Ok(())
    }

    /// Checks that the backups from before the retention are deleted, even if uploads fail.
    async fn check_expiry(&mut self) -> Checked {
        self.target.lock().outage = pick(&mut self.rng, &[None, Some(Outage::Full), Some(Outage::OverQuota)]);
        let files = self.files();
        let unix_millis = lock(&self.world).wall_clock_micros(1) / 1000;
        if files.iter().any(|name| name.time.0 > unix_millis + MARGIN_MILLIS) {
            count_exempt("exempt: a backup from a clock that was ahead does not expire yet");
            return Ok(());
        }
        let oldest = self.revision_before(RETENTION_MILLIS);
        let old_backups = files.iter().filter(|name| !name.is_archive() && name.revision < oldest);
        let needed = old_backups.map(|name| name.revision).max().unwrap_or(0);
        let what = format!("the files before revision {needed} expire");
        self.wait_until(&what, |this| this.files().iter().all(|name| name.revision >= needed)).await
    }

    /// Stops all members right after a write, which must reach the archive.
    async fn check_clean_stop(&mut self) -> Checked {
        let revision = self.revision();
        let is_covered = |this: &Self| Coverage::of(&this.files()).reaches(revision);
        self.wait_until("a backup replaces the lost files", is_covered).await?;
        check_recovery(&self.world, 1).await;
        let revision = self.revision();
        self.schedules.stop_all(&mut lock(&self.world));
        self.wait_until("all members end", |this| !this.schedules.is_any_stopping()).await?;
        self.check_newest(revision)
    }

    fn now(&self) -> Millis {
        lock(&self.world).now()
    }

    fn revision(&self) -> u64 {
        lock(&self.world).oracle.model().revision
    }

    /// Returns the revision that the model had this long ago, on the store's clock.
    fn revision_before(&self, millis: Millis) -> u64 {
        let world = lock(&self.world);
        let services = world.hosts.keys().filter_map(|id| world.service(*id));
        let clocks = services.map(|service| service.now().clock);
        let now = clocks.fold(world.oracle.model().time.clock, Ord::max);
        world.oracle.entry_history().revision_at_clock(now.before(millis))
    }

    fn oldest_retained(&self) -> u64 {
        self.revision_before(RETENTION_MILLIS - MARGIN_MILLIS)
    }
}
