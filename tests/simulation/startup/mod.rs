//! Runs the shipped startup under a supervisor that restarts hosts with unchanged flags, whatever
//! has happened to their disks and addresses. Partitions and power cuts interrupt every step.
//!
//! This world is separate from the main simulation, in which a host is always the same member.
//! Here a host changes its member ID and its address, and a second cluster may appear.

mod coverage;
mod exits;
mod faults;
mod flags;
mod oracle;
mod procedures;
mod process;
mod transport;
mod world;

use std::time::Duration;

use raftkv_log::Member;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use self::coverage::table_rows;
use self::flags::Style;
use self::process::Port;
use self::world::{Shared, World};
use crate::panics;
use crate::run::{RECOVERY_MILLIS_MAX, RunResult, add_counts, unreached};
use crate::world::Millis;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs one seed on this thread. After `fault_millis`, the cluster must repair itself.
pub fn run(seed: u64, fault_millis: Millis) -> RunResult {
    raftkv_net::blocking::in_place();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("build a runtime").block_on(async {
        panics::keep();
        let world = Shared::new(seed);
        let (scenario, mut failure) = (tokio::spawn(scenario(world.clone(), fault_millis)), None);
        while failure.is_none() && !scenario.is_finished() {
            world.supervise();
            sleep(POLL_INTERVAL).await;
            failure = Some(panics::last()).filter(|message| !message.is_empty());
        }
        panics::print();
        let mut world = world.lock();
        // The ports refer back to the world, and would keep it in memory.
        let hosts = std::mem::take(&mut world.hosts);
        let commit = hosts.values().filter_map(|host| Some(host.directory.view.as_ref()?.commit)).max();
        RunResult {
            failure,
            command: "scripts/simulate --startup",
            digest: xxh3_64((world.events.concat() + &world.oracle.acknowledged.concat()).as_bytes()),
            events: std::mem::take(&mut world.events),
            counts: std::mem::take(&mut world.counts),
            simulated_millis: world.now(),
            operations: world.oracle.acknowledged.len(),
            commits: commit.unwrap_or(0) as usize,
            terms: world.oracle.terms.len(),
        }
    })
}

async fn scenario(world: Shared, fault_millis: Millis) {
    faults::inject_until(&world, fault_millis).await;
    world.lock().repair();
    wait_until_all_serve(&world).await;
}

async fn wait_until_all_serve(world: &Shared) {
    wait_until(world, check_membership).await;
    // Each host's client reads all acknowledged keys between two writes.
    let before = world.lock().oracle.acknowledged.len();
    wait_until(world, |world| {
        let keys = &world.oracle.acknowledged[before..];
        let writes = |host: u64| keys.iter().filter(|key| key.starts_with(&format!("{host}."))).count();
        match world.numbers().into_iter().find(|host| writes(*host) < 2) {
            Some(host) => Err(format!("host {host} serves no requests")),
            None => check_membership(world),
        }
    })
    .await;
}

async fn wait_for(world: &Shared, what: &str, holds: impl Fn(&World) -> bool) {
    wait_until(world, |world| if holds(world) { Ok(()) } else { Err(format!("waited until {what}")) }).await;
}

async fn wait_until(world: &Shared, check: impl Fn(&World) -> Result<(), String>) {
    let deadline = world.lock().now() + RECOVERY_MILLIS_MAX;
    loop {
        let Err(reason) = check(&world.lock()) else { return };
        assert!(world.lock().now() < deadline, "the cluster does not recover: {reason}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that every log lists exactly the hosts, as voters at their current addresses.
fn check_membership(world: &World) -> Result<(), String> {
    let mut members = Vec::new();
    for host in world.numbers() {
        let Some(Port::Running(member)) = &world.hosts[&host].port else {
            return Err(format!("host {host} has not started"));
        };
        members.push(Member { id: member.id, urls: vec![world.url(host)] });
    }
    members.sort_by_key(|member| member.id);
    world.numbers().into_iter().try_for_each(|host| match &world.hosts[&host].directory.view {
        Some(view) if view.leader != 0 && view.members == members && view.voters.len() == members.len() => Ok(()),
        view => Err(format!("host {host} has the view {view:?}")),
    })
}

/// Runs seeds until each flag style has had each common accident, and all table rows were reached.
#[test]
fn unchanged_flags_survive_all_accidents() {
    const FAULT_MILLIS: Millis = 200_000;
    const RUNS_MAX: u64 = 400;
    let accidents = ["as a voter", "as a joiner", "flip of", "move to", "swap to", "restored", "added", "before raft"];
    let mut missing = Vec::from_iter(Style::ALL.into_iter().flat_map(|style| accidents.map(|text| (style, text))));
    let mut counts = table_rows();
    for seed in 0..RUNS_MAX {
        let outcome = run(seed, FAULT_MILLIS);
        assert!(outcome.failure.is_none(), "{}", outcome.report(seed, FAULT_MILLIS));
        missing.retain(|(style, text)| {
            *style != Style::of(seed) || !outcome.events.iter().any(|event| event.contains(text))
        });
        add_counts(&mut counts, &outcome.counts);
        if missing.is_empty() && unreached(&counts).is_empty() {
            return;
        }
    }
    panic!("no run had the events {missing:?}, or reached the rows {:?}", unreached(&counts));
}
