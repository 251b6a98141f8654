//! The startup scenarios: a supervisor restarts the hosts with unchanged flags, whatever has happened
//! to their disks and addresses. Partitions and power cuts interrupt every step.
//!
//! The processes run the shipped startup in [`environment`]. So a host may change its member ID, and
//! a second cluster may appear. [`faults`], [`procedures`] and [`volumes`] cause the accidents, and
//! [`exits`] checks how the processes react.

mod client;
pub mod coverage;
mod directory;
mod environment;
mod exits;
mod faults;
mod flags;
pub mod integrity;
mod procedures;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use raftkv_cluster::MemberId;
use raftkv_log::{Member, PeerUrl};
use tokio::time::sleep;

use self::coverage::table_rows;
pub use self::directory::{Defect, Directory};
pub use self::environment::{Starting, discover};
pub use self::flags::Mistake;
use self::flags::Style;
pub use self::volumes::Volume;
use crate::checkers::deletions;
use crate::checkers::recovery::RECOVERY_MILLIS_MAX;
use crate::reached::{add_counts, unreached};
use crate::run::{RunResult, run_scenario};
use crate::world::faults::pick;
use crate::world::host::{Host, State};
use crate::world::settings::Settings;
use crate::world::{Millis, Shared, World, lock, run_until};

/// The number of a host that must never become a member.
const VISITOR: u64 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The last procedure and the recovery end within this time after the faults.
const OVERTIME_MILLIS_MAX: Millis = 20 * RECOVERY_MILLIS_MAX;

/// The part of the world that only these scenarios use.
#[derive(Default)]
pub struct Deployment {
    style: Style,
    /// Whether a host may lose power while it starts.
    interrupts_starts: bool,
    /// Whether an address has changed since the cluster was last healthy.
    has_moved: bool,
    last_address: u16,
    /// The longest pause between two requests of a client, or `None` while they send none.
    client_pause_millis_max: Option<Millis>,
    /// In an integrity scenario, the only hosts whose processes may exit.
    may_exit: Option<BTreeSet<u64>>,
    /// How often a host has lost the race to bootstrap.
    preemptions: u64,
    pub worst_millis: BTreeMap<String, Millis>,
}

/// Runs one seed on this thread. After `fault_millis`, the cluster must repair itself.
pub fn run(seed: u64, fault_millis: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    let size = pick(&mut rng, &[3, 3, 3, 5]);
    run_scenario(rng.u64(..), Settings::random(&mut rng), keep_events, async |world| {
        lock(world).deploy(size, Style::of(seed));
        deletions::watch(&mut lock(world));
        let scenario = async {
            faults::inject_until(world, fault_millis).await;
            lock(world).repair();
            wait_until_all_serve(world).await;
        };
        run_to_end(world, fault_millis, scenario).await;
    })
}

/// Runs the world until the scenario ends or fails.
async fn run_to_end(world: &Shared, fault_millis: Millis, scenario: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = run_until(world, fault_millis + OVERTIME_MILLIS_MAX) => {
            lock(world).oracle.fail("the scenario does not end".to_owned());
        }
        () = scenario => {}
    }
}

impl World {
    fn deploy(&mut self, size: u64, style: Style) {
        self.note(format_args!("{size} hosts, {style:?}"));
        self.is_supervised = true;
        self.deployment = Deployment { style, interrupts_starts: true, ..Deployment::default() };
        self.deployment.client_pause_millis_max = Some(3000);
        self.net.jitter = 3;
        for host in 1..=size {
            self.add_machine(host).directory.is_initial = true;
        }
    }

    /// Adds an empty host at a new address. The others have it in their list from their next start.
    fn add_machine(&mut self, id: u64) -> &mut Host {
        if !self.hosts.contains_key(&id) {
            self.add_host(id, false);
        }
        self.replace_disk(id);
        let address = self.unused_address();
        let host = self.host(id);
        host.urls = vec![address];
        host.sync_millis = 20;
        host
    }

    fn unused_address(&mut self) -> PeerUrl {
        self.deployment.last_address += 1;
        let [high, low] = self.deployment.last_address.to_be_bytes();
        PeerUrl::parse(&format!("http://10.0.{high}.{low}:9021")).expect("the URL is valid")
    }

    /// Returns the hosts that should be members.
    fn member_hosts(&self) -> Vec<u64> {
        self.hosts.keys().copied().filter(|host| *host != VISITOR).collect()
    }

    /// Kills the process of a host. The supervisor starts the next one after a pause.
    fn restart(&mut self, host: u64) {
        self.kill(host);
        self.host(host).state = State::Healthy;
        // The integrity scenarios measure the members' time, not the supervisor's.
        let is_timed = self.deployment.may_exit.is_some();
        let pause_max = if is_timed { 500 } else { pick(&mut self.rng, &[500, 2000, 6000]) };
        let pause = self.rng.u64(100..pause_max);
        self.start_later(host, pause);
    }

    fn keep_stopped(&mut self, host: u64) {
        self.kill(host);
        self.host(host).state = State::Stopped;
    }

    /// Restarts a host with an empty disk.
    fn replace_disk(&mut self, host: u64) {
        self.wipe(host);
        self.restart(host);
    }
}

async fn wait_until_all_serve(world: &Shared) {
    wait_until(world, check_membership).await;
    // Each host's client reads all acknowledged keys between two writes.
    let before = lock(world).oracle.permanent_keys.len();
    wait_until(world, |world| {
        let keys = &world.oracle.permanent_keys[before..];
        let writes = |host: u64| keys.iter().filter(|key| key.starts_with(&format!("{host}."))).count();
        match world.member_hosts().into_iter().find(|host| writes(*host) < 2) {
            Some(host) => Err(format!("host {host} serves no requests")),
            None => check_membership(world),
        }
    })
    .await;
}

/// Like [`wait_until`], for a condition that `what` describes.
async fn wait_for(world: &Shared, what: &str, holds: impl Fn(&World) -> bool) {
    wait_until(world, |world| if holds(world) { Ok(()) } else { Err(format!("timed out waiting until {what}")) }).await;
}

/// Polls until `check` passes. After [`RECOVERY_MILLIS_MAX`], the oracle fails the run.
async fn wait_until(world: &Shared, check: impl Fn(&World) -> Result<(), String>) {
    let deadline = lock(world).now() + RECOVERY_MILLIS_MAX;
    loop {
        let Err(reason) = check(&lock(world)) else { return };
        let is_in_time = lock(world).now() < deadline;
        lock(world).oracle.expect(is_in_time, || format!("the cluster does not recover: {reason}"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that every log lists exactly the hosts, as voters at their current addresses.
fn check_membership(world: &World) -> Result<(), String> {
    let mut members = Vec::new();
    for host in world.member_hosts() {
        let Some(process) = &world.hosts[&host].process else {
            return Err(format!("host {host} has not started"));
        };
        members.push(Member { id: MemberId(process.member), urls: vec![world.advertised_url(host)] });
    }
    members.sort_by_key(|member| member.id);
    world.member_hosts().into_iter().try_for_each(|host| match &world.hosts[&host].directory.view {
        Some(view) if view.leader.is_some() && view.members == members && view.voters.len() == members.len() => Ok(()),
        view => Err(format!("host {host} has the view {view:?}")),
    })
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_each_flag_style_survives_some_accidents() {
    const FAULT_MILLIS: Millis = 60_000;
    for seed in 0..Style::ALL.len() as u64 {
        let outcome = run(seed, FAULT_MILLIS, true);
        assert!(outcome.failure.is_none(), "{}", outcome.report(seed, FAULT_MILLIS));
    }
}

/// Runs seeds until each flag style has had each common accident, and each row of the tables in
/// `docs/design/startup.md` was reached.
#[test]
#[ignore = "a long run, for scripts/check"]
fn long_unchanged_flags_survive_all_accidents() {
    const FAULT_MILLIS: Millis = 200_000;
    const RUNS_MAX: u64 = 400;
    let accidents =
        ["as a voter", "as a joiner", "flip of", "moves to", "swaps to", "restored", "added", "before raft"];
    let mut missing = Vec::from_iter(Style::ALL.into_iter().flat_map(|style| accidents.map(|text| (style, text))));
    let mut counts = table_rows();
    for seed in 0..RUNS_MAX {
        let outcome = run(seed, FAULT_MILLIS, true);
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
