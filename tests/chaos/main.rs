//! Kills, pauses, partitions, wipes and damages real processes while clients write and read through
//! every member.
//!
//! At the end all faults are repaired. Then the members must agree, and the history of the clients
//! must be linearizable. `cargo test` runs this for some seconds with the faults that do not need
//! root. `scripts/chaos --help` explains longer runs.

#![allow(clippy::unwrap_used, reason = "clippy does not recognize a test without the harness of libtest")]

mod clients;
mod cluster;
mod disk;
mod etcd_clients;
mod flip;
#[allow(dead_code, reason = "the torment uses only a part of it")]
#[path = "../cluster/harness.rs"]
mod harness;
#[path = "../history/mod.rs"]
mod history;
mod member_faults;
mod network;
mod network_faults;
mod options;
mod random;
mod records;
mod run;
mod tools;
mod v1_clients;

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Parser as _;

use crate::cluster::Cluster;
use crate::history::{Call, History, Operation};
use crate::network::Network;
use crate::options::{Fault, Options};
use crate::random::Random;
use crate::run::Run;
use crate::tools::Tools;

/// Interval between two progress lines of a long run.
const PROGRESS: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let options = Options::parse();
    if !options.is_selected() {
        return ExitCode::SUCCESS;
    }
    let (mut faults, mut skipped) = (options.faults(), Vec::new());
    faults.retain(|fault| {
        let why = tools::missing(*fault, options.nodes);
        skipped.extend(why.map(|why| format!("torment: skipped {}: {why}", fault.name())));
        why.is_none()
    });
    if faults.iter().any(|fault| fault.needs_root()) {
        match tools::with_own_namespaces() {
            Ok(None) => {}
            Ok(Some(code)) => return code,
            Err(error) => {
                eprintln!("torment: {error:#}");
                return ExitCode::FAILURE;
            }
        }
    }
    let clock = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let seed = options.seed.unwrap_or_else(|| clock().as_micros() as u64 % 1_000_000_000);
    let home = records::home(seed);
    skipped.iter().for_each(|line| println!("{line}"));
    // Print the command at the start too, because a run may be interrupted.
    println!("torment: {}", options.command(seed));
    match torment(&options, &faults, seed, &home) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("torment: FAILED: {error:#}");
            println!("torment: logs, data and history are in {}", home.display());
            println!("torment: to repeat this run: {}", options.command(seed));
            ExitCode::FAILURE
        }
    }
}

/// Runs the whole test, from an empty directory to the verdict. Keeps the records if it fails.
fn torment(options: &Options, faults: &[Fault], seed: u64, home: &Path) -> anyhow::Result<()> {
    records::begin(home)?;
    let run = Run::new(home)?;
    let network = Network::new(seed, faults.contains(&Fault::Packets))?;
    let tools = Tools::build(home, faults)?;
    let has_disks = faults.iter().any(|fault| fault.needs_disks());
    let mut cluster = Cluster::new(options.nodes, home, &run, &network, tools, has_disks)?;
    let started = Instant::now();
    let (result, mut history) = under_load(&mut cluster, options, faults, seed, &network);
    let time = started.elapsed();
    let result = result.and_then(|()| repair_and_check(&mut cluster, &mut history));
    let result = result.and_then(|()| records::no_panic(&cluster.logs()));
    let verdict = history.check();
    records::count_snapshots(&run, &cluster.logs())?;
    println!("{}", records::summary(options, seed, time, &run, &history, &result, &verdict));
    if result.is_err() || verdict.is_err() || options.keep {
        let kept = records::keep(&mut cluster, &history, &verdict);
        kept.unwrap_or_else(|error| println!("torment: cannot keep all records: {error:#}"));
    }
    drop(cluster);
    match (result, verdict) {
        (Ok(()), Ok(_)) => {}
        (Err(error), Ok(_)) => return Err(error),
        (Ok(()), Err(violation)) => anyhow::bail!("{violation}"),
        (Err(error), Err(violation)) => anyhow::bail!("{error:#}\n{violation}"),
    }
    if !options.keep {
        fs::remove_dir_all(home)?;
    }
    Ok(())
}

/// Runs faults and clients concurrently. Returns when the network is repaired and no request is in
/// flight.
fn under_load(
    cluster: &mut Cluster<'_>,
    options: &Options,
    faults: &[Fault],
    seed: u64,
    network: &Network,
) -> (anyhow::Result<()>, History) {
    let run = cluster.run;
    std::thread::scope(|scope| {
        let pace = Duration::from_secs(options.clients).div_f64(options.rate as f64);
        let clients: Vec<_> = (0..options.clients)
            .map(|client| {
                let random = Random::new(seed, 100 + client);
                scope.spawn(move || clients::run_client(run, client, pace, random))
            })
            .collect();
        let v1_clients = scope.spawn(|| v1_clients::run_and_check(run, seed));
        let network_faults = scope.spawn(|| {
            let network_result = network_faults::inject(run, network, faults, Random::new(seed, 1));
            if network_result.is_err() {
                run.stop_faults.send();
            }
            network_result
        });
        let result = inject_member_faults(cluster, options, faults, Random::new(seed, 2));
        run.stop_faults.send();
        let network_result = network_faults.join().expect("the thread of the network faults panicked");
        run.stop_clients.send();
        let mut history = History::new();
        for client in clients {
            client.join().expect("a client thread panicked").into_iter().for_each(|operation| history.push(operation));
        }
        let v1_result = v1_clients.join().expect("a client thread panicked");
        (result.and(network_result).and(v1_result), history)
    })
}

/// Injects faults into members until the time is over or the wanted counts are reached. Each kind
/// of fault occurs once before any occurs again.
fn inject_member_faults(
    cluster: &mut Cluster<'_>,
    options: &Options,
    faults: &[Fault],
    mut random: Random,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + options.time_max();
    let mut first: Vec<Fault> = faults.iter().copied().filter(|fault| !fault.is_network_fault()).collect();
    let any: Vec<Fault> = first.iter().flat_map(|fault| std::iter::repeat_n(*fault, fault.weight())).collect();
    random.shuffle(&mut first);
    let run = cluster.run;
    let mut reported = run.started.elapsed();
    let has_more = || {
        let short = |what, wanted: Option<u64>| wanted.is_some_and(|wanted| run.counted(what) < wanted);
        let is_counted = options.kills.is_some() || options.partitions.is_some();
        !is_counted || short("kills", options.kills) || short("partitions", options.partitions)
    };
    while Instant::now() < deadline && has_more() {
        // The signal came early because the thread of the network faults failed.
        if !run.stop_faults.wait(random.millis(50..1_000)) {
            break;
        }
        cluster.check()?;
        if any.is_empty() {
            continue;
        }
        let fault = first.pop().unwrap_or_else(|| random.pick(&any));
        // A new generator for each fault. How often a fault retries is not repeatable, and it must
        // not change the faults that follow.
        member_faults::inject(cluster, fault, &mut Random::new(random.next(), 0))?;
        if run.started.elapsed() > reported + PROGRESS {
            reported = run.started.elapsed();
            println!("torment: {} s{}", reported.as_secs(), records::counts(run));
        }
    }
    cluster.check()
}

/// Repairs everything. Every member must serve requests, hold the same state, and return a valid
/// value for every key.
fn repair_and_check(cluster: &mut Cluster<'_>, history: &mut History) -> anyhow::Result<()> {
    cluster.must_agree()?;
    let agent = run::agent(clients::TIMEOUT);
    for member in &cluster.members {
        for key in clients::all_keys(cluster.run) {
            let read: Operation =
                clients::record_request(cluster.run, &agent, 1_000 + member.id, member.port, &key, Call::Get);
            history.push(read);
        }
    }
    cluster.must_agree()?;
    cluster.stop()
}
