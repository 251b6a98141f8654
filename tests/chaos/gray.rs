//! Holds a *gray* fault steady, which leaves a member half working, and checks the verdicts against
//! real writes:
//!
//! 1. A healthy, connected majority accepts writes.
//! 2. If a member's writes fail, its verdict says so.
//! 3. If a verdict tolerates *n* failures, writes continue after *n* voters are killed.
//! 4. A member with a hung store does not lead, and the other members' verdicts name it.
//!
//! Before the fault, no verdict may have a problem, although the clients are running.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftkv_diagnosis::{ClusterProblem, ProblemKind, Verdict};
use raftkv_log::status::RaftRole;

use crate::cluster::{Cluster, TIMEOUT};
use crate::network::{Link, LinkFault, LinkFaults};
use crate::random::Random;
use crate::run::{poll, send_request};

/// How long the members get to notice a fault. A stalled stream takes 5 s to close.
const STEADY: Duration = Duration::from_secs(7);
/// Longer than the members' request timeout, and than their wait for each other's reports.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A link that loses large packets loses each of these writes.
const VALUE: [u8; 4000] = [b'x'; 4000];

#[derive(Debug, Clone, Copy)]
enum Gray {
    /// The links to the member, from it, or both have this fault.
    Links(LinkFault),
    /// The member's worker threads are stopped, but its raft thread runs on.
    HungStore,
    HungDisk,
    FullDisk,
    SlowDns,
    WrongSecret,
}

/// Injects one gray fault, while no other fault is active, and repairs it.
pub fn inject(cluster: &mut Cluster<'_>, random: &mut Random) -> anyhow::Result<()> {
    let run = cluster.run;
    let _network = run.network_fault.lock().unwrap();
    wait_until_healthy(cluster)?;

    let large = Gray::Links(LinkFault::LosesLarge);
    let mut faults = vec![
        large,
        Gray::HungDisk,
        Gray::HungStore,
        Gray::WrongSecret,
        Gray::Links(LinkFault::Narrow(50_000)),
        Gray::SlowDns,
    ];
    faults.extend(cluster.members[0].disk.is_some().then_some(Gray::FullDisk));
    // Even a short run then has different faults.
    let fault = faults[run.counted("gray faults") as usize % faults.len()];
    let victim = cluster.position(run.victim(random));
    run.note(&format!("{fault:?} at member {}", cluster.members[victim].id));
    begin(cluster, fault, victim, random)?;
    let stopped = matches!(fault, Gray::HungStore).then(|| cluster.members[victim].stop_workers());
    keep_writing(cluster);

    // A leader may stay while its links advance, however slowly.
    if !matches!(fault, Gray::Links(LinkFault::Narrow(_))) {
        wait_for_majority(cluster)?;
    }
    let ports = reachable_ports(cluster, fault, victim);
    ports.iter().try_for_each(|port| check_failing_member(*port))?;
    if stopped.is_some() {
        ports.iter().try_for_each(|port| check_hung_store(*port, cluster.members[victim].id))?;
    }
    check_tolerance(cluster, &ports, victim, random)?;

    drop(stopped);
    end(cluster, fault, victim)?;
    run.count("gray faults", 1);
    cluster.wait_ready()
}

fn verdict(port: u16) -> Option<Verdict> {
    let response = send_request("GET", port, "/v1/verdict", b"", REQUEST_TIMEOUT).ok()?;
    serde_json::from_value(response.json()).ok()
}

fn write(port: u16) -> bool {
    send_request("PUT", port, "/gray", &VALUE, REQUEST_TIMEOUT).is_ok_and(|response| response.status == 204)
}

/// Waits for ten rounds of verdicts in a row without a problem.
fn wait_until_healthy(cluster: &mut Cluster<'_>) -> anyhow::Result<()> {
    cluster.wait_ready()?;
    let ports = Vec::from_iter(cluster.members.iter().map(|member| member.port));
    let mut last = None;
    // The members' own disks are small on purpose, so that they fill quickly.
    let is_expected = |problem: &ClusterProblem| {
        problem.name == ProblemKind::DiskFilling.name() && problem.cause.contains("MiB free")
    };
    let mut is_healthy = |port: &u16| {
        last = verdict(*port);
        last.as_ref().is_some_and(|verdict| verdict.problems.iter().all(is_expected) && verdict.accepts_writes)
    };
    let healthy = poll("a cluster without faults has no problem", TIMEOUT, || {
        ports.iter().cycle().take(10 * ports.len()).all(&mut is_healthy).then_some(())
    });
    healthy.with_context(|| format!("{last:?}"))
}

fn begin(cluster: &mut Cluster<'_>, fault: Gray, victim: usize, random: &mut Random) -> anyhow::Result<()> {
    let member = &cluster.members[victim];
    match fault {
        Gray::Links(fault) => {
            let (is_inbound, is_outbound) = random.pick(&[(true, false), (false, true), (true, true)]);
            let mut links = LinkFaults::new();
            for other in cluster.members.iter().filter(|other| other.id != member.id) {
                links.extend(is_inbound.then_some((Link { from: other.id, to: member.id }, fault)));
                links.extend(is_outbound.then_some((Link { from: member.id, to: other.id }, fault)));
            }
            cluster.run.note(&format!("{links:?}"));
            cluster.network.set(links)
        }
        // `inject` holds the stopped threads.
        Gray::HungStore => Ok(()),
        Gray::HungDisk => Ok(fs::write(member.trigger("hang"), "")?),
        Gray::FullDisk => {
            member.disk.as_ref().expect("the member has its own disk").fill()?;
            // The member notices it when it needs its next segment.
            let write = || send_request("PUT", member.port, "/large", &vec![b'x'; 1 << 20], REQUEST_TIMEOUT).ok();
            poll("the member finds its disk full", TIMEOUT, || write().filter(|response| response.status == 507))
                .map(drop)
        }
        Gray::SlowDns => {
            fs::write(member.trigger("dns"), "")?;
            cluster.kill(victim)?;
            cluster.start(victim)
        }
        Gray::WrongSecret => cluster.restart_with_secret(victim, true),
    }
}

fn end(cluster: &mut Cluster<'_>, fault: Gray, victim: usize) -> anyhow::Result<()> {
    let member = &cluster.members[victim];
    match fault {
        Gray::Links(_) => cluster.network.set(LinkFaults::new()),
        Gray::HungStore => Ok(()),
        Gray::HungDisk => Ok(fs::remove_file(member.trigger("hang"))?),
        Gray::FullDisk => member.disk.as_ref().expect("the member has its own disk").free_space(),
        Gray::SlowDns => Ok(fs::remove_file(member.trigger("dns"))?),
        Gray::WrongSecret => cluster.restart_with_secret(victim, false),
    }
}

/// Writes at all members in parallel until the fault is steady.
fn keep_writing(cluster: &Cluster<'_>) {
    let run = cluster.run;
    let end = run.started.elapsed() + STEADY;
    std::thread::scope(|scope| {
        for port in cluster.members.iter().map(|member| member.port) {
            scope.spawn(move || {
                while run.started.elapsed() < end && run.stop_clients.wait(Duration::from_millis(100)) {
                    write(port);
                }
            });
        }
    });
}

/// Returns the client ports that respond.
fn reachable_ports(cluster: &Cluster<'_>, fault: Gray, victim: usize) -> Vec<u16> {
    let members = cluster.members.iter().enumerate();
    members
        .filter(|(at, _)| *at != victim || !matches!(fault, Gray::WrongSecret | Gray::HungStore))
        .map(|(_, member)| member.port)
        .collect()
}

fn wait_for_majority(cluster: &Cluster<'_>) -> anyhow::Result<()> {
    poll("a majority of the members accepts writes", TIMEOUT, || {
        let accepting = cluster.members.iter().filter(|member| write(member.port)).count();
        (accepting > cluster.members.len() / 2).then_some(())
    })
}

/// Checks a verdict between two writes. If both fail, it must not claim that writes succeed.
fn check_failing_member(port: u16) -> anyhow::Result<()> {
    let mut last = None;
    // The clients' own writes may succeed in between, which rightly changes the verdict.
    for _ in 0..3 {
        if write(port) {
            return Ok(());
        }
        last = verdict(port);
        let admits = |verdict: &Verdict| !verdict.accepts_writes_at(verdict.seen_by) && !verdict.problems.is_empty();
        if last.as_ref().is_some_and(admits) {
            return Ok(());
        }
    }
    ensure!(write(port), "the writes at port {port} keep failing, but its verdict is {last:?}");
    Ok(())
}

fn check_hung_store(port: u16, id: u64) -> anyhow::Result<()> {
    poll(&format!("another member leads, and the verdict names the store of member {id}"), TIMEOUT, || {
        let Verdict { problems, members, .. } = verdict(port)?;
        let hung = problems.iter().find(|problem| problem.name == ProblemKind::HungStore.name())?.member?;
        let leader = members.iter().find(|member| member.role == Some(RaftRole::Leader))?.id;
        (hung.0 == id && leader != hung).then_some(())
    })
}

/// Kills as many of the healthy members as the most confident verdict allows.
fn check_tolerance(cluster: &mut Cluster<'_>, ports: &[u16], victim: usize, random: &mut Random) -> anyhow::Result<()> {
    let verdicts = ports.iter().filter_map(|port| verdict(*port));
    let tolerated = verdicts.map(|verdict| verdict.tolerated_failures).max().unwrap_or(0);
    let mut killed = Vec::from_iter((0..cluster.members.len()).filter(|at| *at != victim));
    random.shuffle(&mut killed);
    killed.truncate(tolerated);
    if killed.is_empty() {
        return Ok(());
    }

    cluster.run.note(&format!("a verdict tolerates {tolerated} failures: killing the members at {killed:?}"));
    killed.iter().try_for_each(|at| cluster.kill(*at))?;
    let what = format!("writes continue after the {tolerated} failures that a verdict has tolerated");
    poll(&what, TIMEOUT, || ports.iter().any(|port| write(*port)).then_some(()))?;
    killed.iter().try_for_each(|at| cluster.start(*at))
}
