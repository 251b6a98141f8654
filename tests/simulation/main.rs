//! The deterministic simulation: runs clusters of the shipped node, log, store and service with
//! random faults, in one thread. The same seed always gives the same run.
//!
//! `cargo test` runs the scripts in `scripts/` and `lab/` and the first seed in `seeds.txt`,
//! `scripts/check` the others, and `scripts/test simulation` new seeds.
//!
//! Start with [`mod@run`], which runs one seed with these parts:
//!
//! | Module | Content |
//! |---|---|
//! | [`world`] | Clock, hosts, network and faults |
//! | [`workloads`] | The clients |
//! | [`checkers`] | The guarantees that must hold |
//! | [`models`] | Simple implementations that predict the result of each command |
//! | [`reached`] | Counts of the rare situations that a run has reached |
//!
//! The other modules build further tests from the same parts:
//!
//! | Module | Content |
//! |---|---|
//! | [`batch`] | Many seeds in parallel |
//! | [`quiet`] | Seeds with few requests or none |
//! | [`startup`] | Seeds that also run the shipped startup and the integrity repairs |
//! | [`backups`] | Seeds that also run the shipped backups |
//! | [`gray`] | Seeds that check the verdict under steady gray faults |
//! | [`undos`] | Seeds that undo revisions |
//! | [`script_runner`] | Runs the written scenarios in `scripts/` and `lab/` |
//! | [`lab`] | Checks `docs/lab.md`, and serves `scripts/lab` |
//! | [`latency`] | The round trips and fsyncs of each kind of request |
//! | [`short_faults`] | Requests during a fault that is shorter than their timeout |
//! | [`disk_stalls`] | Leaders and lease renewals while disks stall |
//! | [`overload`] | Writes beyond the capacity of a link or a disk |
//! | [`store`] | Property tests of the store alone, without a cluster |

#![warn(clippy::disallowed_types)]

#[cfg(feature = "backups")]
mod backups;
mod batch;
mod checkers;
#[cfg(test)]
mod disk_stalls;
mod gray;
#[cfg(test)]
mod lab;
#[cfg(test)]
mod latency;
#[cfg(test)]
mod long_faults;
mod models;
#[cfg(test)]
mod overload;
mod quiet;
mod reached;
mod run;
mod script_runner;
#[cfg(test)]
mod short_faults;
mod startup;
#[cfg(test)]
mod store;
mod undos;
mod workloads;
mod world;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use batch::{Batch, run_batch};
use raftkv_history as history;
use reached::Counts;
use run::{RunResult, run_busy};
use startup::coverage::{integrity_rows, table_rows};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// Runs a seed in two processes, and compares their events. Each process has other addresses and
/// other random keys, which must not affect a run.
#[cfg(test)]
fn check_reproduction(variables: &[(&str, &str)]) {
    let start = || {
        let mut command = Command::new(std::env::current_exe().unwrap());
        // With more threads, the test runner would add a line to a run that takes over 60 s.
        command.args(["--ignored", "--exact", "--nocapture", "--test-threads=1", "simulate"]);
        command.envs(variables.iter().copied()).stdout(Stdio::piped()).spawn().unwrap()
    };
    let [first, second] = [start(), start()].map(|process| {
        let output = String::from_utf8(process.wait_with_output().unwrap().stdout).unwrap();
        // The last lines have the duration of the test.
        output.split_once("test result: ok").unwrap_or_else(|| panic!("{output}")).0.to_owned()
    });
    assert!(first.contains("digest"), "{first}");
    assert_eq!(first, second, "{variables:?}");
}

#[test]
fn same_seed_reproduces_all_events() {
    check_reproduction(&[("SIMULATE_SEED", "7"), ("SIMULATE_SECONDS", "10")]);
}

/// Seed 24 chooses thread-local settings, and seed 25 is an integrity scenario, which does not.
#[test]
#[ignore = "a long run, for scripts/check"]
fn long_earlier_seed_of_a_batch_changes_no_digest() {
    let digest = |first_seed: &str, seeds: &str| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--quiet", "--ignored", "--exact", "--nocapture", "simulate"]);
        command.env("SIMULATE_FIRST", first_seed).env("SIMULATE_SEEDS", seeds);
        command.env("SIMULATE_SECONDS", "5").env("SIMULATE_THREADS", "1").env("SIMULATE_DIGESTS", "1");
        let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
        let line = output.lines().find(|line| line.starts_with("seed 25 digest"));
        line.unwrap_or_else(|| panic!("{output}")).to_owned()
    };
    assert_eq!(digest("24", "2"), digest("25", "1"));
}

#[test]
fn same_startup_seed_reproduces_all_events() {
    check_reproduction(&[("SIMULATE_SEED", "1"), ("SIMULATE_SECONDS", "30"), ("SIMULATE_STARTUP", "1")]);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_same_seed_reproduces_all_events() {
    check_reproduction(&[("SIMULATE_SEED", "6054250"), ("SIMULATE_BUSY", "1")]);
    check_reproduction(&[("SIMULATE_SEED", "7"), ("SIMULATE_QUIET", "1")]);
    check_reproduction(&[("SIMULATE_SEED", "7")]);
    check_reproduction(&[("SIMULATE_SEED", "0"), ("SIMULATE_INTEGRITY", "1")]);
    check_reproduction(&[("SIMULATE_SEED", "1"), ("SIMULATE_STARTUP", "1")]);
}

#[cfg(feature = "backups")]
#[test]
#[ignore = "a long run, for scripts/check"]
fn long_same_backup_seed_reproduces_all_events() {
    check_reproduction(&[("SIMULATE_SEED", "0"), ("SIMULATE_SECONDS", "10"), ("SIMULATE_BACKUPS", "1")]);
}

/// Runs the lines of `seeds.txt` that are in `range`, on all cores.
#[cfg(test)]
fn check_listed_seeds(range: std::ops::Range<usize>) {
    let lines = include_str!("seeds.txt").lines().filter(|line| !line.starts_with('#'));
    let seeds = lines.take(range.end).skip(range.start).map(|line| {
        let mut numbers = line.split_whitespace().map(|word| word.parse::<u64>());
        let mut next = || numbers.next().and_then(Result::ok).expect("a line starts with a seed and its seconds");
        let run = if line.contains("  quiet: ") { quiet::run } else { run_busy };
        (run, next(), next() * 1000)
    });
    let seeds = std::sync::Mutex::new(seeds);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let next = seeds.lock().expect("no thread panics with the lock").next();
                    let Some((run, seed, fault_millis)) = next else { return };
                    let outcome = run(seed, fault_millis, true);
                    assert!(outcome.failure.is_none(), "{}", outcome.report(seed, fault_millis));
                }
            });
        }
    });
}

#[test]
fn first_listed_seed_passes() {
    check_listed_seeds(0..1);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_other_listed_seeds_pass() {
    check_listed_seeds(1..usize::MAX);
}

/// Ordinary seeds seldom have these races.
#[test]
#[ignore = "a long run, for scripts/check"]
fn long_users_and_jobs_race_with_slow_work() {
    let mut counts = reached::counted_branches();
    counts.retain(|name, _| name.starts_with("users:") || name.starts_with("jobs:"));
    for seed in 0..3 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let parameters = world::faults::Parameters::for_races(&mut rng);
        let outcome = run::run_with(rng, &parameters, 30_000, false);
        assert_eq!(outcome.failure, None, "seed {seed}");
        reached::add_counts(&mut counts, &outcome.counts);
    }
    assert!(reached::unreached(&counts).is_empty(), "{counts:#?}");
}

/// After a behavior or log change, `RAFTKV_RECORD_SCRIPTS=1` updates the scripts. Review the diff
/// before you commit it.
#[test]
fn scripts_a_to_k_print_recorded_output() {
    script_runner::check_all("scripts", None, |name| name < "l");
}

#[test]
fn scripts_l_to_z_print_recorded_output() {
    script_runner::check_all("scripts", None, |name| name >= "l");
}

/// Lets the seed choose its load.
fn run_any_load(seed: u64, fault_millis: u64, keep_events: bool) -> RunResult {
    let run = if seed % 3 == 1 { quiet::run } else { run_busy };
    run(seed, fault_millis, keep_events)
}

/// Runs an integrity scenario for every fifth seed, and a backup, a startup and a gray scenario for
/// every tenth, for generated mutants and for `scripts/test coverage`.
fn run_mixed(seed: u64, fault_millis: u64, keep_events: bool) -> RunResult {
    #[cfg(feature = "backups")]
    if seed % 10 == 1 {
        return backups::run(seed, fault_millis, keep_events);
    }
    if seed % 10 == 2 {
        return startup::run(seed, fault_millis, keep_events);
    }
    if seed % 10 == 3 {
        return gray::run(seed, fault_millis, keep_events);
    }
    let run = if seed.is_multiple_of(5) { startup::integrity::run } else { run_busy };
    run(seed, fault_millis, keep_events)
}

/// Runs the simulation for `scripts/test simulation`, which sets the environment variables.
#[test]
#[ignore = "run by scripts/test simulation"]
fn simulate() {
    if let Ok(filter) = std::env::var("SIMULATE_LOG") {
        let filter: Targets = filter.parse().expect("SIMULATE_LOG is a value of RUST_LOG");
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).without_time().with_target(false);
        tracing_subscriber::registry().with(filter).with(lines).init();
    }
    let number =
        |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("the variable is a number"));
    let fault_millis = number("SIMULATE_SECONDS").unwrap_or(300) * 1000;
    let is_startup = std::env::var_os("SIMULATE_STARTUP").is_some();
    let is_backups = std::env::var_os("SIMULATE_BACKUPS").is_some();
    let is_gray = std::env::var_os("SIMULATE_GRAY").is_some();
    let is_undo = std::env::var_os("SIMULATE_UNDO").is_some();
    let is_quiet = std::env::var_os("SIMULATE_QUIET").is_some();
    let is_busy = std::env::var_os("SIMULATE_BUSY").is_some();
    let run = match number("SIMULATE_INTEGRITY") {
        _ if is_startup => startup::run,
        _ if is_gray => gray::run,
        _ if is_undo => undos::run,
        #[cfg(feature = "backups")]
        _ if is_backups => backups::run,
        _ if is_quiet => quiet::run,
        _ if is_busy => run_busy,
        Some(0) => run_any_load,
        Some(_) => startup::integrity::run,
        None => run_mixed,
    };
    let is_supervised = is_startup || number("SIMULATE_INTEGRITY") > Some(0);
    if let Some(seed) = number("SIMULATE_SEED") {
        let outcome = run(seed, fault_millis, true);
        outcome.events.iter().for_each(|line| println!("{line}"));
        println!("{}", outcome.summary(seed));
        assert!(outcome.failure.is_none(), "{}", outcome.report(seed, fault_millis));
        return;
    }
    let required = match number("SIMULATE_INTEGRITY") {
        _ if is_startup => table_rows(),
        _ if is_backups || is_gray => Counts::new(),
        _ if is_undo => workloads::undos::CASES.into_iter().map(|name| (name, 0)).collect(),
        _ if is_quiet => checkers::stalls::required(),
        Some(0) => reached::counted_branches(),
        Some(_) => integrity_rows(),
        // A mixed batch has too few startup scenarios to reach all of their rows.
        None => reached::counted_branches().into_iter().chain(integrity_rows()).collect(),
    };
    let minutes = number("SIMULATE_MINUTES").map(|minutes| Duration::from_secs(60 * minutes));
    run_batch(&Batch {
        run,
        required,
        required_millis_min: if is_supervised { 100 * 300_000 } else { 300 * 20_000 },
        first_seed: number("SIMULATE_FIRST").unwrap_or(0),
        seeds_max: number("SIMULATE_SEEDS").unwrap_or(u64::MAX),
        deadline: minutes.map(|minutes| Instant::now() + minutes),
        seeds_min: number("SIMULATE_AT_LEAST").unwrap_or(0),
        failures_max: number("SIMULATE_FAILURES").unwrap_or(10),
        threads: number("SIMULATE_THREADS").unwrap_or(1),
        fault_millis,
        print_digests: std::env::var_os("SIMULATE_DIGESTS").is_some(),
    });
}
