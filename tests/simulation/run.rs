//! Runs one seed, from its parameters to its [`RunResult`], or many seeds.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use raftkv_base::rare_paths::{count_reached, set_threshold_seed, take_reached};
use raftkv_kv::Consistency;
use raftkv_kv::settings::{HISTORY_BYTES, QUOTA_BYTES};
use raftkv_log::internal::cluster::{Member, Profile};
use raftkv_log::status::Queues;

use crate::checkers::automation::Automation;
use crate::checkers::{costs, deletions, expiry, progress};
use crate::reached::{Counts, add_counts, unreached};
use crate::workloads::clients::{self, read, write};
use crate::workloads::{archive, jobs, locks, operations, redis_scripts, users, watchers};
use crate::world::faults::{self, Parameters};
use crate::world::host::{Host, State};
use crate::world::settings::Settings;
use crate::world::{Millis, Shared, World, blocking, lock, panics, run_until, run_while};

/// After the faults end, the cluster must work again within this time.
pub const RECOVERY_MILLIS_MAX: Millis = 60_000;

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

/// Runs one seed on this thread. Faults are injected for `fault_millis`, then the cluster must
/// recover. `keep_events` keeps the text of all events for the report.
pub fn run(seed: u64, fault_millis: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    // With random parameters, hundreds of seeds may miss the races of logins.
    let parameters = if seed % 30 == 29 { Parameters::for_races(&mut rng) } else { Parameters::random(&mut rng) };
    run_with(rng, &parameters, fault_millis, keep_events)
}

/// Like [`run`], with these parameters.
pub fn run_with(mut rng: Rng, parameters: &Parameters, fault_millis: Millis, keep_events: bool) -> RunResult {
    set_threshold_seed(parameters.threshold_seed);
    users::HAS_USERS.set(parameters.users > 0);
    run_scenario(rng.u64(..), parameters.settings.clone(), keep_events, async |world| {
        bootstrap_cluster(&mut lock(world), parameters);
        blocking::slow_down(rng, parameters.blocking_millis);
        faults::inject_until(&mut lock(world), parameters.clone(), fault_millis);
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
    world.oracle.automation = Some(Automation::new(parameters.initial_members as usize));
    faults::reset_faults(world, parameters);
    for id in 1..=parameters.initial_members {
        let pause = world.rng.u64(0..300);
        world.after(pause, move |world| world.start(id));
    }
}

/// Checks that the cluster works again after the faults have ended: every member serves reads and
/// writes, and all members have the same log. Tries several times until [`RECOVERY_MILLIS_MAX`].
pub async fn check_recovery(world: &Shared, keys: u64) {
    let began = lock(world).now();
    let mut last_error = String::new();
    loop {
        let now = lock(world).now();
        if lock(world).oracle.has_failed() {
            return;
        }
        if now >= began + RECOVERY_MILLIS_MAX {
            lock(world).oracle.fail(format!("the cluster does not recover after the faults: {last_error}"));
            return;
        }
        run_until(world, now + 500).await;
        let now = lock(world).now();
        let is_late = now - began > RECOVERY_MILLIS_MAX / 2;
        let task = tokio::spawn(try_all_members(world.clone(), keys, is_late));
        run_while(world, 50, |world| !task.is_finished() && world.now() < now + 2 * RECOVERY_MILLIS_MAX).await;
        if !task.is_finished() {
            lock(world).oracle.fail("a request after the faults gets no response".to_owned());
            return;
        }
        match task.await {
            Ok(Ok(())) => return,
            Ok(Err(why)) => last_error = why,
            Err(error) => last_error = error.to_string(),
        }
    }
}

/// Writes and reads at every member. Then checks that all have applied the same entries, emptied
/// their queues, and deleted obsolete files.
async fn try_all_members(world: Shared, keys: u64, is_late: bool) -> Result<(), String> {
    let expected: Vec<u64> = faults::expected(&lock(&world)).into_iter().collect();
    // A member whose removal has failed may be down, and still holds back the new format.
    let voters = lock(&world).oracle.voters().clone();
    let may_run = |host: &Host| host.process.is_some() || host.state == State::Healthy && voters.contains(&host.id);
    let old = lock(&world).hosts.values().find(|host| host.is_old && may_run(host)).map(|host| host.id);
    // The old version must bootstrap the cluster first, and restarts would keep it from doing so.
    let is_bootstrapped = lock(&world).oracle.cluster_id.is_some();
    if let Some(id) = old.filter(|_| is_bootstrapped) {
        let mut world = lock(&world);
        world.kill(id);
        world.start(id);
        return Err(format!("host {id} was upgraded"));
    }
    let down: Vec<u64> = expected.iter().copied().filter(|id| lock(&world).hosts[id].process.is_none()).collect();
    down.iter().for_each(|id| lock(&world).start(*id));
    if !down.is_empty() {
        return Err(format!("hosts {down:?} are down"));
    }
    if old.is_some() {
        return Err("the old version has not bootstrapped the cluster".to_owned());
    }
    for id in &expected {
        let value = format!("last.{id}.{}", lock(&world).now());
        write(&world, 1_000_000 + id, *id, b"key0".to_vec(), value.into())
            .await
            .map_err(|error| format!("host {id} rejects a write: {error}"))?;
    }
    faults::check_members(&lock(&world))?;
    for id in &expected {
        for key in 0..keys {
            let key = format!("key{key}").into_bytes();
            read(&world, 1_000_000 + id, *id, key, Consistency::Linearizable)
                .await
                .map_err(|error| format!("host {id} rejects a read: {error}"))?;
        }
    }
    // The leader writes a tick 5 s after the last write. If the reads take just as long, every
    // attempt finds that tick in flight. So late attempts look at another moment.
    if is_late {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let mut members: Option<Vec<(Member, bool, Profile)>> = None;
    for id in &expected {
        let service = lock(&world).service(*id).ok_or_else(|| format!("host {id} is down"))?;
        let status = service.status().await.map_err(|error| error.to_string())?;
        let Queues { proposals, proposed_bytes, reads, unapplied_bytes } = status.node.queues;
        if proposals + proposed_bytes + reads + unapplied_bytes > 0 {
            return Err(format!("host {id} has requests in its queues: {:?}", status.node.queues));
        }
        if status.node.wal.full || status.node.wal.queued_bytes > 0 {
            return Err(format!("the log of host {id} does not accept appends: {:?}", status.node.wal));
        }
        let listed = status.node.members.into_iter();
        let listed: Vec<_> =
            listed.map(|member| (Member { id: member.id, urls: member.urls }, member.votes, member.profile)).collect();
        if let Some((member, _, profile)) = listed.iter().find(|(member, _, profile)| {
            let host = &lock(&world).hosts[&member.id];
            // The list leaves out the settings.
            let announced = host.process.as_ref().map(|process| process.process.profile.clone());
            announced.is_some_and(|announced| Profile { settings: Default::default(), ..announced } != *profile)
        }) {
            return Err(format!("host {id} lists member {} with {profile:?}", member.id));
        }
        if members.get_or_insert_with(|| Vec::clone(&listed)) != &listed {
            return Err(format!("host {id} lists {listed:?}, another one {members:?}"));
        }
        let addresses = listed.iter().map(|(member, ..)| (member.id, member.urls.clone()));
        let addresses = addresses.filter(|(peer, _)| peer != id).collect();
        if let Some(process) =
            lock(&world).hosts[id].process.as_ref().filter(|process| process.peer_table.peers != addresses)
        {
            let known = &process.peer_table.peers;
            return Err(format!("host {id} connects to {known:?} instead of {addresses:?}"));
        }
        let last = lock(&world).oracle.last();
        if status.applied != last {
            return Err(format!("host {id} has applied {} of {last} entries", status.applied));
        }
    }
    let members: Vec<Member> = members.into_iter().flatten().map(|(member, ..)| member).collect();
    if faults::close_old_addresses(&mut lock(&world), &members)? {
        return Err("members that have moved were restarted at their new addresses".to_owned());
    }
    check_limits(&lock(&world))?;
    costs::check_disks(&lock(&world))
}

/// Checks that each member applies the voters' largest limits, unless the memory of one caps them.
fn check_limits(world: &World) -> Result<(), String> {
    let running = faults::expected(world);
    // The last flags or the version of another member may be unknown.
    if !world.oracle.members().is_subset(&running) {
        return Ok(());
    }
    let limit = |name: &str| {
        let settings = world.oracle.voters().iter().filter_map(|id| world.hosts[id].settings.shared.get(name));
        let largest = settings.clone().map(|setting| setting.value).max()?;
        Some(settings.filter_map(|setting| setting.cap).fold(largest, u64::min))
    };
    let (Some(quota), Some(history)) = (limit(QUOTA_BYTES), limit(HISTORY_BYTES)) else { return Ok(()) };
    count_reached("probe: the limits in effect");
    for process in running.iter().filter_map(|id| world.hosts[id].process.as_ref()) {
        if process.service.quota_bytes() != quota || process.view.state().lacks_history_limit(history) {
            return Err(format!("host {} lacks the quota {quota} or the history limit {history}", process.member));
        }
    }
    Ok(())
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
        command: if world.is_supervised { "scripts/simulate --startup" } else { "scripts/simulate" },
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

/// Which seeds to run, and when to stop.
pub struct Batch {
    /// The simulation, with the parameters of [`run`].
    pub run: fn(u64, Millis, bool) -> RunResult,
    /// The situations that the batch must reach, each with a count of 0.
    pub required: Counts,
    /// A batch with less time with faults may miss some of them.
    pub required_millis_min: Millis,
    pub first_seed: u64,
    pub seeds_max: u64,
    /// After the deadline, no new seeds start once `seeds_min` have started.
    pub deadline: Option<Instant>,
    pub seeds_min: u64,
    /// Stop after this many failed seeds.
    pub failures_max: u64,
    pub threads: u64,
    pub fault_millis: Millis,
    /// Print the digest of each seed.
    pub print_digests: bool,
}

/// Runs a batch of seeds and prints the progress. Finally reruns the first failed seed and panics
/// with its report. A large batch also fails if one of its counts is 0.
pub fn run_batch(batch: &Batch) {
    let Batch { run, first_seed, threads, fault_millis, .. } = *batch;
    let (next, done, simulated, operations) =
        (AtomicU64::new(first_seed), AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let began = Instant::now();
    let (failures, counts) = (std::sync::Mutex::new(Vec::new()), std::sync::Mutex::new(batch.required.clone()));
    // The first seed that has reached each situation.
    let examples = std::sync::Mutex::new(Counts::new());
    let worst_times = std::sync::Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let late = batch.deadline.is_some_and(|deadline| Instant::now() >= deadline);
                    let failed = failures.lock().expect("no panic").len() as u64;
                    let nth = seed - first_seed;
                    if (late && nth >= batch.seeds_min) || nth >= batch.seeds_max || failed >= batch.failures_max {
                        return;
                    }
                    let outcome = run(seed, fault_millis, false);
                    simulated.fetch_add(outcome.simulated_millis, Ordering::Relaxed);
                    operations.fetch_add(outcome.operations as u64, Ordering::Relaxed);
                    add_counts(&mut counts.lock().expect("no panic"), &outcome.counts);
                    for (name, _) in outcome.counts.iter().filter(|(_, count)| **count > 0) {
                        examples.lock().expect("no panic").entry(name).or_insert(seed);
                    }
                    for (step, millis) in outcome.worst_millis {
                        let mut worst_times = worst_times.lock().expect("no panic");
                        let worst = worst_times.entry(step).or_default();
                        *worst = (millis, seed).max(*worst);
                    }
                    if batch.print_digests {
                        println!("seed {seed} digest {:016x}", outcome.digest);
                    }
                    if let Some(failure) = &outcome.failure {
                        println!("seed {seed} FAILED: {failure}");
                        failures.lock().expect("no panic").push(seed);
                    }
                    let count = done.fetch_add(1, Ordering::Relaxed) + 1;
                    if count.is_multiple_of(1000) {
                        println!("{count} seeds after {:.0} s", began.elapsed().as_secs_f64());
                    }
                }
            });
        }
    });
    let (failures, counts) = (failures.into_inner().expect("no panic"), counts.into_inner().expect("no panic"));
    for (name, count) in &counts {
        let example = examples.lock().expect("no panic").get(name).map(|seed| format!(" (seed {seed})"));
        println!("{count:>8} {name}{}", example.unwrap_or_default());
    }
    for (step, (millis, seed)) in worst_times.into_inner().expect("no panic") {
        println!("{millis:>8} ms at most until {step} (seed {seed})");
    }
    let done = done.into_inner();
    let (seconds, elapsed) = (simulated.into_inner() as f64 / 1000.0, began.elapsed().as_secs_f64());
    println!(
        "{done} seeds from {first_seed}: {:.1} simulated hours, {} operations, in {elapsed:.1} s on {threads} \
         threads, each {:.0} times as fast as real time; {} failed",
        seconds / 3600.0,
        operations.into_inner(),
        seconds / elapsed / threads as f64,
        failures.len()
    );
    if let Some(seed) = failures.first() {
        let outcome = run(*seed, fault_millis, true);
        panic!("\n{}", outcome.report(*seed, fault_millis));
    }
    let unreached = unreached(&counts);
    assert!(
        done * fault_millis < batch.required_millis_min || unreached.is_empty(),
        "no seed has reached {unreached:?}"
    );
}
