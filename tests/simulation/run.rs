//! Runs one seed, from its parameters to its [`RunResult`].

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::{set_threshold_seed, take_reached};

use crate::checkers::automation::Automation;
use crate::checkers::recovery::check_recovery;
use crate::checkers::{costs, deletions, expiry, progress};
use crate::reached::Counts;
use crate::workloads::{archive, clients, jobs, locks, operations, redis_scripts, users, watchers};
use crate::world::faults::{self, Parameters};
use crate::world::settings::Settings;
use crate::world::{Millis, Shared, World, blocking, lock, panics, run_until};

/// The result of a run.
#[derive(Debug)]
pub struct RunResult {
    pub failure: Option<String>,
    /// The command that reproduces the run, without its duration and seed.
    pub command: &'static str,
    pub events: Vec<String>,
    pub digest: u64,
    pub simulated_millis: Millis,
    pub operations: usize,
    pub commits: usize,
    pub terms: usize,
    pub counts: Counts,
    /// The longest time from a fault to each step of its repair.
    pub worst_millis: BTreeMap<String, Millis>,
}

impl RunResult {
    /// Returns the last events, the failure and the command that reproduces the run.
    pub fn report(&self, seed: u64, fault_millis: Millis) -> String {
        let mut text = String::new();
        for line in self.events.iter().rev().take(60).rev() {
            writeln!(text, "{line}").expect("writing to a String succeeds");
        }
        let failure = self.failure.as_deref().unwrap_or("no failure");
        let seconds = fault_millis / 1000;
        write!(text, "seed {seed}: {failure}\nReproduce it: {} --seconds {seconds} {seed}", self.command)
            .expect("writing to a String succeeds");
        text
    }

    pub fn summary(&self, seed: u64) -> String {
        format!(
            "seed {seed}: {:.1} s, {} operations, {} entries, {} terms with a leader, digest {:016x}",
            self.simulated_millis as f64 / 1000.0,
            self.operations,
            self.commits,
            self.terms,
            self.digest
        )
    }
}

/// Runs one seed with many clients on this thread. Faults are injected for `fault_millis`, then the
/// cluster must recover. `keep_events` keeps the text of all events for the report.
pub fn run_busy(seed: u64, fault_millis: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    // With random parameters, hundreds of seeds may miss the races of logins.
    let parameters = if seed % 30 == 29 { Parameters::for_races(&mut rng) } else { Parameters::random(&mut rng) };
    run_with(rng, &parameters, fault_millis, keep_events)
}

/// Like [`run_busy`], with these parameters.
pub fn run_with(mut rng: Rng, parameters: &Parameters, fault_millis: Millis, keep_events: bool) -> RunResult {
    set_threshold_seed(parameters.threshold_seed);
    users::HAS_USERS.set(parameters.users > 0);
    run_scenario(rng.u64(..), parameters.settings.clone(), keep_events, async |world| {
        bootstrap_cluster(&mut lock(world), parameters);
        blocking::slow_down(rng, parameters.blocking_millis);
        faults::inject_until(&mut lock(world), parameters.clone(), fault_millis);

        // The clients and the checkers run during the faults.
        clients::start(world, parameters.client_load, fault_millis);
        operations::start(world, parameters.operations, fault_millis);
        if parameters.operations > 0 {
            archive::start(world, fault_millis);
            expiry::start(world, fault_millis);
            redis_scripts::start(world, fault_millis);
            watchers::start(world, fault_millis);
        }
        if parameters.users > 0 {
            users::start(world, parameters.users, fault_millis);
        }
        if parameters.contenders > 0 {
            jobs::start(world, fault_millis);
        }
        locks::start(world, parameters.contenders, fault_millis);
        deletions::watch(&mut lock(world));
        progress::watch(&mut lock(world), fault_millis);
        run_until(world, fault_millis).await;

        // After the faults, the cluster must work as if it had never seen one.
        raftkv_base::blocking::in_place();
        faults::repair(&mut lock(world), parameters);
        check_recovery(world, parameters.client_load.keys).await;
        costs::check_steady_load(world, parameters).await;
        progress::check_slow_disks(world, parameters.sync_millis).await;
        check_recovery(world, parameters.client_load.keys).await;
        faults::check_addition(world).await;
        redis_scripts::check_turn(world, parameters).await;
        expiry::check_latest(world, parameters).await;
        progress::check_leadership_settles(world, parameters).await;
        check_recovery(world, parameters.client_load.keys).await;
    })
}

/// Runs a scenario in a new world on this thread, and then checks the client history.
pub fn run_scenario(
    seed: u64,
    settings: Settings,
    keep_events: bool,
    scenario: impl AsyncFnOnce(&Shared),
) -> RunResult {
    raftkv_base::blocking::in_place();
    panics::keep();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("build a runtime");
    let world = {
        let _clock = runtime.enter();
        World::new(seed, settings)
    };
    lock(&world).events = keep_events.then(Vec::new);
    let ran = catch_unwind(AssertUnwindSafe(|| runtime.block_on(scenario(&world))));
    panics::print();
    if ran.is_err() {
        lock(&world).oracle.fail(format!("the start of a host or the simulation panicked: {}", panics::last()));
    }
    let _clock = runtime.enter();
    outcome(&world)
}

pub fn bootstrap_cluster(world: &mut World, parameters: &Parameters) {
    world.note(format_args!("{parameters:?}"));
    world.settings_vary = parameters.settings_vary;
    world.has_old_versions = parameters.is_upgraded;
    world.store_lag_millis = parameters.store_lag_millis;
    for id in 1..=parameters.initial_members {
        world.add_host(id, true);
        let skew = world.rng.u64(0..=2 * parameters.skew);
        world.host(id).tick = Duration::from_millis(100 - parameters.skew + skew);
    }
    world.oracle.bootstrapped(1..=parameters.initial_members);
    world.oracle.automation = Some(Automation::default());
    faults::reset_faults(world, parameters);
    for id in 1..=parameters.initial_members {
        let pause = world.rng.u64(0..300);
        world.after(pause, move |world| world.start(id));
    }
}

/// Checks the client history and returns the result of the run.
fn outcome(world: &Shared) -> RunResult {
    let mut world = lock(world);
    let open = std::mem::take(&mut world.open);
    open.into_values().for_each(|operation| world.history.push(operation));
    if !world.oracle.has_failed()
        && let Err(violation) = world.history.check()
    {
        let text = violation.to_string();
        world.oracle.fail(text);
    }
    let hosts = std::mem::take(&mut world.hosts);
    let outcome = RunResult {
        failure: world.oracle.failure().map(str::to_owned),
        command: if world.is_supervised {
            "scripts/test simulation --startup"
        } else {
            "scripts/test simulation --busy"
        },
        events: world.events.take().unwrap_or_default(),
        digest: world.digest(),
        simulated_millis: world.now(),
        operations: world.history.len(),
        commits: world.oracle.commits(),
        terms: world.oracle.elections(),
        counts: take_reached(),
        worst_millis: std::mem::take(&mut world.deployment.worst_millis),
    };
    drop(hosts);
    outcome
}
