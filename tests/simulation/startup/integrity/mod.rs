//! The integrity scenarios: each seed injects one kind of fault into a supervised cluster.
//!
//! The members must find the fault in time, and converge afterwards. Only the hosts that a scenario
//! names may report a finding or exit.

mod flips;
mod leaders;
mod rollbacks;

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use raftkv_cluster::MemberId;
use raftkv_log::status::FindingKind;
use tokio::time::sleep;

use super::flags::Style;
use super::{check_membership, run_to_end, wait_for, wait_until_all_serve};
use crate::run::{RunResult, run_scenario};
use crate::workloads::clients;
use crate::world::faults::pick;
use crate::world::network::LinkFault;
use crate::world::settings::Settings;
use crate::world::{Millis, Shared, World, lock};

const VERIFY_MILLIS: Millis = 5000;
/// A verification begins and ends on a tick.
const VERIFIED_MILLIS_MAX: Millis = VERIFY_MILLIS + 300;
/// Members find a difference within this time.
const COMPARED_MILLIS_MAX: Millis = 2000;
/// A member that must not stop is observed for this long.
const OBSERVATION: Duration = Duration::from_secs(10);
const CLIENT_PAUSE_MILLIS_MAX: Millis = 1000;
const SYNC_MILLIS: Millis = 5;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Rollback,
    RollbackBehindPartition,
    RollbackWithElection,
    RollbackWithoutQuorum,
    RollbackUnderLeader,
    /// The log in memory does not reach back to the fork. The lost branch has this many more terms.
    OldRollback(u32),
    Memory,
    MemoryTwice,
    MemoryEverywhere,
    State,
    StateEverywhere,
    File,
    FilesEverywhere,
    MovedEverywhere,
    SnapshotInTransit,
    SnapshotOfBadMemory,
    SlowLeader,
    SlowEverywhere,
    SlowBeforeTransfer,
    SlowWhileLeading,
    OneFitVoter,
    BrokenLink(LinkFault),
    FitLeaderCrashes,
    LastResortWins,
    FullLeader,
    FailedTransfer,
}

/// Each fault, with the smallest cluster that can have it.
const FAULTS: [(Fault, u64); 29] = [
    (Fault::Rollback, 3),
    (Fault::RollbackBehindPartition, 3),
    (Fault::RollbackWithElection, 3),
    (Fault::RollbackWithoutQuorum, 3),
    (Fault::Memory, 1),
    (Fault::MemoryTwice, 3),
    (Fault::MemoryEverywhere, 2),
    (Fault::State, 3),
    (Fault::StateEverywhere, 2),
    (Fault::File, 1),
    (Fault::FilesEverywhere, 1),
    (Fault::SnapshotInTransit, 3),
    (Fault::SnapshotOfBadMemory, 3),
    (Fault::SlowLeader, 3),
    (Fault::SlowEverywhere, 2),
    (Fault::SlowBeforeTransfer, 3),
    (Fault::SlowWhileLeading, 3),
    (Fault::OneFitVoter, 2),
    (Fault::BrokenLink(LinkFault::LosesAll), 3),
    (Fault::FitLeaderCrashes, 3),
    (Fault::LastResortWins, 2),
    (Fault::RollbackUnderLeader, 3),
    (Fault::BrokenLink(LinkFault::LosesLarge), 3),
    (Fault::FullLeader, 3),
    (Fault::FailedTransfer, 5),
    // The counterexamples of the models: a fork within a term, a term that both branches use, a lost
    // branch that can win an election, and directories that are moved.
    (Fault::OldRollback(0), 3),
    (Fault::OldRollback(1), 3),
    (Fault::OldRollback(3), 3),
    (Fault::MovedEverywhere, 1),
];

/// Runs one seed on this thread. Each scenario has its own duration.
pub fn run(seed: u64, _: Millis, keep_events: bool) -> RunResult {
    let mut rng = Rng::with_seed(seed);
    // Each round starts one fault later. So a mixed batch, which runs every fifth seed here,
    // reaches all faults even if their number is a multiple of five.
    let round = seed as usize / FAULTS.len();
    let (fault, size_min) = FAULTS[(seed as usize % FAULTS.len() + round) % FAULTS.len()];
    let size = pick(&mut rng, &[1, 2, 3, 3, 4, 5]).max(size_min);
    let mut hosts = Vec::from_iter(1..=size);
    rng.shuffle(&mut hosts);
    let result = run_scenario(rng.u64(..), fault.settings(&mut rng), keep_events, async |world| {
        let scenario = Scenario { world: world.clone(), fault, hosts, is_idle: rng.bool(), rng, injected_at: 0 };
        run_to_end(world, 0, scenario.run()).await;
    });
    RunResult { command: "scripts/test simulation --integrity", ..result }
}

impl Fault {
    fn settings(self, rng: &mut Rng) -> Settings {
        let verify_interval = Duration::from_millis(VERIFY_MILLIS);
        let Settings { segment_bytes, snapshot_count, snapshot_keep, .. } = Settings::random(rng);
        let random = Settings { verify_interval, segment_bytes, snapshot_count, snapshot_keep, ..Settings::default() };
        match self {
            // A restart would reload a stored state.
            Fault::StateEverywhere => Settings { snapshot_count: 1 << 20, snapshot_log_bytes: 1 << 20, ..random },
            Fault::OldRollback(_) => Settings { snapshot_count: 5, snapshot_log_bytes: 1 << 10, ..random },
            // No regular verification is due, so the transfer must cause one.
            Fault::SnapshotInTransit | Fault::SnapshotOfBadMemory => {
                Settings { snapshot_count: 5, snapshot_log_bytes: 1 << 10, ..Settings::default() }
            }
            // The default segments are small, so a few writes use up the preallocated space.
            Fault::FullLeader => Settings { verify_interval, ..Settings::default() },
            _ => random,
        }
    }
}

struct Scenario {
    world: Shared,
    fault: Fault,
    /// All hosts, in random order.
    hosts: Vec<u64>,
    /// Whether the clients pause while the members look for the fault.
    is_idle: bool,
    rng: Rng,
    injected_at: Millis,
}

impl Scenario {
    async fn run(mut self) {
        self.deploy();
        self.converge().await;
        match self.fault {
            Fault::Rollback
            | Fault::RollbackBehindPartition
            | Fault::RollbackWithElection
            | Fault::RollbackUnderLeader
            | Fault::OldRollback(_) => self.roll_back().await,
            Fault::RollbackWithoutQuorum => self.roll_back_without_quorum().await,
            Fault::Memory if self.hosts.len() < 3 => self.flip_without_quorum(1).await,
            Fault::Memory | Fault::State => self.flip_once().await,
            Fault::MemoryTwice => self.flip_twice().await,
            Fault::MemoryEverywhere | Fault::StateEverywhere => self.flip_without_quorum(self.hosts.len()).await,
            Fault::File => self.flip_in_files().await,
            Fault::FilesEverywhere => self.keep_files_corrupt().await,
            Fault::MovedEverywhere => self.move_all_directories().await,
            Fault::SnapshotInTransit => self.corrupt_snapshots().await,
            Fault::SnapshotOfBadMemory => self.flip_before_transfer().await,
            Fault::SlowLeader => self.slow_down_leader().await,
            Fault::SlowEverywhere => self.slow_down_all().await,
            Fault::SlowBeforeTransfer => self.slow_down_before_transfer().await,
            Fault::SlowWhileLeading => self.slow_down_while_leading().await,
            Fault::OneFitVoter => self.restart_only_fit_voter().await,
            Fault::BrokenLink(fault) => self.break_link_of_fit_voter(fault).await,
            Fault::FitLeaderCrashes => self.crash_fit_leader().await,
            Fault::LastResortWins => self.elect_last_resort().await,
            Fault::FullLeader => self.fill_disk_of_leader().await,
            Fault::FailedTransfer => self.fail_transfer().await,
        }
        self.converge().await;
    }

    fn deploy(&self) {
        let mut world = lock(&self.world);
        world.note(format_args!("{:?}, idle: {}", self.fault, self.is_idle));
        world.deploy(self.hosts.len() as u64, Style::List);
        world.deployment.interrupts_starts = false;
        world.deployment.may_exit = Some(BTreeSet::new());
        world.hosts.values_mut().for_each(|host| host.sync_millis = SYNC_MILLIS);
    }

    /// Waits until all hosts serve, and pass a verification. The oracle compares their states.
    async fn converge(&self) {
        self.pause_clients(false);
        wait_for(&self.world, "all findings are resolved", World::is_sound).await;
        {
            let mut world = lock(&self.world);
            world.findings.provoked.clear();
            world.deployment.may_exit = Some(BTreeSet::new());
            world.hosts.values_mut().for_each(|host| host.directory.defect = None);
        }
        wait_until_all_serve(&self.world).await;
        self.verify().await;
    }

    async fn verify(&self) {
        let handle = lock(&self.world).process_mut(self.hosts[0]).handle.clone();
        let result = handle.verify().await;
        let passes = result.as_ref().is_ok_and(|all| all.findings.is_empty() && all.verified.len() == self.hosts.len());
        self.expect(passes, &format!("the verification returns {result:?}"));
    }

    fn pause_clients(&self, is_paused: bool) {
        lock(&self.world).deployment.client_pause_millis_max = (!is_paused).then_some(CLIENT_PAUSE_MILLIS_MAX);
    }

    /// Starts the clock for a fault, which explains these findings on these hosts.
    fn begin(&mut self, hosts: &[u64], kinds: &[FindingKind]) {
        let mut world = lock(&self.world);
        world.note(format_args!("the fault begins on hosts {hosts:?}"));
        self.injected_at = world.now();
        world.findings.reporters.clear();
        for host in hosts {
            world.findings.provoked.extend(kinds.iter().map(|kind| (*host, *kind)));
        }
    }

    fn allow_exit(&self, hosts: &[u64]) {
        lock(&self.world).deployment.may_exit = Some(hosts.iter().copied().collect());
    }

    /// Waits for a step that must be complete `millis_max` after the fault, and records its time.
    async fn reach(&self, step: &str, millis_max: Millis, is_complete: impl Fn(&World) -> bool) {
        let name = format!("{:?}: {step}", self.fault);
        let elapsed = || lock(&self.world).now() - self.injected_at;
        while !is_complete(&lock(&self.world)) {
            self.expect(elapsed() < millis_max, &format!("not {step} after {millis_max} ms"));
            sleep(Duration::from_millis(20)).await;
        }
        let (millis, mut world) = (elapsed(), lock(&self.world));
        world.note(format_args!("{name} after {millis} ms"));
        let worst = world.deployment.worst_millis.entry(name).or_default();
        *worst = millis.max(*worst);
    }

    async fn detect(&self, hosts: &[u64], millis_max: Millis) {
        let have_found = |world: &World| hosts.iter().all(|host| world.findings.reporters.contains(host));
        self.reach("detected", millis_max, have_found).await;
    }

    /// Writes a new value until the host acknowledges one.
    async fn write(&self, host: u64, key: &str) {
        let value = || format!("{:.<100}", lock(&self.world).instant()).into();
        while clients::write(&self.world, 0, host, key.into(), value()).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn leader(&self) -> u64 {
        wait_for(&self.world, "a member leads", |world| world.leader().is_some()).await;
        lock(&self.world).leader().expect("a member leads")
    }

    fn restart(&self, hosts: &[u64]) {
        hosts.iter().for_each(|host| lock(&self.world).restart(*host));
    }

    fn expect(&self, holds: bool, why: &str) {
        lock(&self.world).oracle.expect(holds, || format!("{:?}: {why}", self.fault));
    }
}

impl World {
    /// Returns the host of the newest leader.
    fn leader(&self) -> Option<u64> {
        let leaders = self.hosts.values().filter_map(|host| {
            let process = host.process.as_ref()?;
            let leadership = process.handle.leadership();
            (leadership.leader == Some(MemberId(process.member))).then_some((leadership.term, host.id))
        });
        leaders.max().map(|(_, host)| host)
    }

    /// Whether all hosts run as voters, and none knows of an open finding.
    fn is_sound(&self) -> bool {
        let mut processes = self.hosts.values().filter_map(|host| host.process.as_ref());
        processes.all(|process| process.metrics.integrity_open_findings.get() == 0) && check_membership(self).is_ok()
    }
}
