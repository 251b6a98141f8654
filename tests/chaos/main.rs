//! The chaos test: kills, pauses, partitions, wipes and corrupts real processes while HTTP, etcd
//! and Redis clients read and write through every member.
//!
//! At the end all faults are repaired. Then the members must agree, and the client history must be
//! linearizable. `scripts/test e2e` does a short run with a fixed seed and the faults that do not
//! need root. `scripts/test chaos --help` explains longer runs.
//!
//! `upgrade` is a second scenario for the same clients and checks: a rolling upgrade.

#![allow(clippy::unwrap_used, reason = "clippy does not recognize a test without the libtest harness")]

mod clients;
mod cluster;
mod damage;
mod disk;
mod full_store;
mod gray;
mod load;
mod member_faults;
mod network;
mod network_faults;
mod options;
mod random;
mod records;
mod run;
mod tools;
mod upgrade;

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser as _;
use raftkv_history as history;
use raftkv_test_support::{harness, requirements};

use crate::clients::caches;
use crate::cluster::Cluster;
use crate::network::Network;
use crate::options::{Fault, Options};
use crate::random::Random;
use crate::requirements::require;
use crate::run::Run;
use crate::tools::Tools;

/// Interval between two progress lines of a long run.
const PROGRESS: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let options = Options::parse();
    if !options.is_selected() {
        return ExitCode::SUCCESS;
    }
    let mut faults = options.faults();
    faults.retain(|fault| {
        tools::missing(*fault, options.file_system)
            .is_none_or(|what| require(&format!("{what} for the {} fault", fault.name()), false))
    });
    if faults.iter().any(|fault| fault.needs_root()) {
        match tools::with_own_namespaces() {
            Ok(None) => {}
            Ok(Some(code)) => return code,
            Err(error) => {
                eprintln!("chaos: {error:#}");
                return ExitCode::FAILURE;
            }
        }
    }
    let home = records::home(options.seed);
    // Print the command at the start too, because a run may be interrupted.
    println!("chaos: {}", options.command());
    println!("chaos: the members run with --worker-threads {}", options.worker_threads());
    match run_test(&options, &faults, &home) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("chaos: FAILED: {error:#}");
            println!("chaos: logs, data and history are in {}", home.display());
            println!("chaos: to reproduce this run: {}", options.command());
            ExitCode::FAILURE
        }
    }
}

/// Runs the whole test in an empty directory. Keeps the records if it fails.
fn run_test(options: &Options, faults: &[Fault], home: &Path) -> anyhow::Result<()> {
    records::begin(home)?;
    match &options.upgrade_from {
        None => run_with_faults(options, faults, home)?,
        Some(old_binary) => upgrade::run(options, old_binary, home)?,
    }
    if !options.keep {
        fs::remove_dir_all(home)?;
    }
    Ok(())
}

/// Injects faults while the clients run. Then repairs the cluster, and checks the history.
fn run_with_faults(options: &Options, faults: &[Fault], home: &Path) -> anyhow::Result<()> {
    let run = Run::new(home, None)?;
    let network = Network::new(options.seed, faults.contains(&Fault::Packets))?;
    let tools = Tools::build(home, faults, options.binary.clone())?;
    let has_disks = faults.iter().any(|fault| fault.needs_disks());
    let mut cluster = Cluster::new(options, home, &run, &network, tools, has_disks)?;
    let started = Instant::now();
    let result = load::during(&run, options, || {
        inject_faults(&mut cluster, options, faults)?;
        wait_for_all_protocols(&run)
    });
    let time = started.elapsed();
    let result = result.and_then(|()| repair_and_check(&mut cluster));
    let result = records::conclude(options, &run, &cluster.logs(), time, result);
    if result.is_err() || options.keep {
        let kept = records::keep_disks(&mut cluster);
        kept.unwrap_or_else(|error| println!("chaos: cannot keep the data: {error:#}"));
    }
    result
}

/// Injects network faults and member faults concurrently.
fn inject_faults(cluster: &mut Cluster<'_>, options: &Options, faults: &[Fault]) -> anyhow::Result<()> {
    let (run, network, seed) = (cluster.run, cluster.network, options.seed);
    // This fault comes first, so that even the shortest run covers it.
    if faults.contains(&Fault::FullStore) {
        full_store::inject(cluster, &mut Random::new(seed, 3))?;
    }
    std::thread::scope(|scope| {
        let stop_faults = run.stop_faults.send_on_drop();
        let network_faults = scope.spawn(|| {
            let result = network_faults::inject(run, network, faults, Random::new(seed, 1));
            result.inspect_err(|_| run.stop_faults.send())
        });
        let result = inject_member_faults(cluster, options, faults, Random::new(seed, 2));
        drop(stop_faults);
        result.and(network_faults.join().expect("the network fault thread panicked"))
    })
}

/// Waits until every protocol has completed reads and writes, and has updated a cache. A history of
/// failed requests would be linearizable, too.
fn wait_for_all_protocols(run: &Run) -> anyhow::Result<()> {
    for counter in load::protocol_counters().into_iter().chain(caches::counters()) {
        run::poll(&format!("{counter} complete"), cluster::TIMEOUT, || (run.counted(&counter) > 0).then_some(()))?;
    }
    Ok(())
}

/// Injects member faults until the time is up or the requested counts are reached. Each kind of
/// fault occurs once before any occurs again.
fn inject_member_faults(
    cluster: &mut Cluster<'_>,
    options: &Options,
    faults: &[Fault],
    mut random: Random,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + options.time_max();
    let mut first: Vec<Fault> = faults.iter().copied().filter(|fault| !fault.is_network_fault()).collect();
    let any: Vec<Fault> = first.iter().flat_map(|fault| std::iter::repeat_n(*fault, fault.weight())).collect();
    first.retain(|fault| *fault != Fault::FullStore);
    random.shuffle(&mut first);
    let run = cluster.run;
    let mut reported = run.started.elapsed();
    let has_more = || {
        let short = |what, wanted: Option<u64>| wanted.is_some_and(|wanted| run.counted(what) < wanted);
        let is_counted = options.kills.is_some() || options.partitions.is_some();
        !is_counted || short("kills", options.kills) || short("partitions", options.partitions)
    };
    while Instant::now() < deadline && has_more() {
        // An early signal means that the network fault thread failed.
        if !run.stop_faults.wait(random.millis(50..1_000)) {
            break;
        }
        cluster.check()?;
        if any.is_empty() {
            continue;
        }
        let fault = first.pop().unwrap_or_else(|| random.pick(&any));
        // Each fault gets its own generator, because its number of retries depends on timing and
        // must not change the faults that follow.
        member_faults::inject(cluster, fault, &mut Random::new(random.next(), 0))?;
        if run.started.elapsed() > reported + PROGRESS {
            reported = run.started.elapsed();
            println!("chaos: {} s{}", reported.as_secs(), run.counts());
        }
    }
    cluster.check()
}

/// Repairs everything. Every member must serve requests, hold the same state, and return a valid
/// value for every key.
fn repair_and_check(cluster: &mut Cluster<'_>) -> anyhow::Result<()> {
    cluster.must_agree()?;
    load::read_all_keys(cluster.run);
    cluster.must_agree()?;
    cluster.stop()
}
