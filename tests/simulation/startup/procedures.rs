//! Operator procedures, and the faults that a member can detect only while it reaches its peers.
//!
//! Each takes several steps. The other accidents pause until it has ended.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use raftkv_cluster::{BOOTSTRAP, MemberId};
use raftkv_log::testing::startup::decision::WaitsFor;
use raftkv_log::testing::{Applier, DataDir, NewCluster};
use raftkv_log::{ClusterChange, ClusterId, Member, PeerUrl, StateMachine};
use raftkv_store::Store;
use raftkv_store::state::State;
use raftkv_wal::disk::Disk as _;
use raftkv_wal::identity::{DirectoryIdentity, LOG_DIR};
use raftkv_wal::snapshot::SnapshotReader;
use raftkv_wal::testing::MemoryDisk;
use tokio::time::sleep;

use super::client::check_read;
use super::faults::HOSTS_MAX;
use super::flags::{Mistake, Style};
use super::{Defect, Directory, VISITOR, check_membership, volumes, wait_for, wait_until, wait_until_all_serve};
use crate::world::faults::pick;
use crate::world::{Shared, World, host, lock, sleep_random};

#[derive(Clone, Copy)]
enum Procedure {
    ServeWithoutBeingDialed,
    StartCopy,
    RestoreBesideCluster,
    Recover,
    JoinFullCluster,
    RollBack,
    Remove,
    SwapDirectory,
    ReceiveNewerEntries,
    OutlastDeadMachine,
    MountOneLate,
    MountAllLate,
    RestoreIntoUsedPath,
}

impl Procedure {
    /// Each item is one equal chance, so a rollback has two. Recorded seeds depend on the order.
    const CHANCES: [Procedure; 14] = [
        Procedure::ServeWithoutBeingDialed,
        Procedure::StartCopy,
        Procedure::RestoreBesideCluster,
        Procedure::Recover,
        Procedure::JoinFullCluster,
        Procedure::RollBack,
        Procedure::RollBack,
        Procedure::Remove,
        Procedure::SwapDirectory,
        Procedure::ReceiveNewerEntries,
        Procedure::OutlastDeadMachine,
        Procedure::MountOneLate,
        Procedure::MountAllLate,
        Procedure::RestoreIntoUsedPath,
    ];

    fn random(rng: &mut Rng) -> Procedure {
        // `pick` draws a `usize`, which would change what each recorded seed does.
        let index = rng.u32(0..Procedure::CHANCES.len() as u32);
        Procedure::CHANCES[index as usize]
    }
}

/// Repairs the cluster, and then runs a random procedure on `host`.
pub async fn run_any(world: &Shared, host: u64, other: u64) {
    lock(world).repair();
    wait_until_all_serve(world).await;
    let (procedure, is_leader, has_no_seeds) = {
        let mut world = lock(world);
        let is_leader = world.host(host).directory.view.as_ref().is_some_and(|view| view.leader == Some(view.id));
        (Procedure::random(&mut world.rng), is_leader, world.deployment.style == Style::Join && host == 1)
    };
    match procedure {
        Procedure::ServeWithoutBeingDialed => serve_without_being_dialed(world, host).await,
        Procedure::StartCopy => start_copy(world, host).await,
        Procedure::RestoreBesideCluster => restore_beside_cluster(world, host).await,
        Procedure::Recover => recover(world, host, other).await,
        Procedure::JoinFullCluster if !is_leader => join_full_cluster(world, host).await,
        // Only the leader knows what a member has acknowledged.
        Procedure::RollBack if !is_leader => roll_back(world, host).await,
        // No peer dials a removed member, so a host without seeds would bootstrap.
        Procedure::Remove if !has_no_seeds => remove(world, host, other).await,
        Procedure::SwapDirectory => swap_directory(world, host).await,
        Procedure::ReceiveNewerEntries if !is_leader => receive_newer_entries(world, host).await,
        Procedure::OutlastDeadMachine => outlast_dead_machine(world, host, other).await,
        Procedure::MountOneLate if !has_no_seeds => volumes::mount_one_late(world, host).await,
        Procedure::MountAllLate => volumes::mount_all_late(world).await,
        Procedure::RestoreIntoUsedPath => volumes::restore_into_used_path(world, host).await,
        // The host does not meet the procedure's condition.
        Procedure::JoinFullCluster
        | Procedure::RollBack
        | Procedure::Remove
        | Procedure::ReceiveNewerEntries
        | Procedure::MountOneLate => {}
    }
    lock(world).deployment.interrupts_starts = true;
}

/// Every member serves although no peer can dial `host`, or although it can resolve no peer's name.
async fn serve_without_being_dialed(world: &Shared, host: u64) {
    {
        let mut world = lock(world);
        world.note(format_args!("the connections of host {host} work in one direction only"));
        let is_firewalled = world.rng.bool();
        (world.host(host).is_firewalled, world.host(host).dns.is_broken) = (is_firewalled, !is_firewalled);
        world.restart(host);
    }
    wait_until_all_serve(world).await;
}

/// A copy of the directory starts on another machine with the same flags. The original keeps
/// running.
async fn start_copy(world: &Shared, host: u64) {
    {
        let mut world = lock(world);
        let (disk, flags) = (world.hosts[&host].disk.fork(), world.flags(host));
        let visitor = world.add_machine(VISITOR);
        (visitor.disk, visitor.mistake) = (disk, Some(Mistake::Flags(flags.into())));
        world.set_defect(VISITOR, Defect::Copy);
    }
    wait_until_moved_aside(world, VISITOR).await;
    lock(world).repair_hosts();
}

/// A follower returns to an earlier state of its disk, as after the restore of a VM snapshot.
async fn roll_back(world: &Shared, host: u64) {
    let earlier = lock(world).hosts[&host].disk.fork();
    wait_until_all_serve(world).await;
    lock(world).roll_back(host, earlier, Defect::RolledBack);
    wait_for(world, "the rollback is noticed", |world| world.hosts[&host].directory.is_unsafe).await;
}

async fn remove(world: &Shared, host: u64, other: u64) {
    let member = lock(world).host(host).process.as_ref().map(|process| process.member);
    let operator = lock(world).host(other).process.as_ref().map(|process| process.handle.clone());
    let (Some(member), Some(operator)) = (member, operator) else { return };
    lock(world).set_defect(host, Defect::Removed);
    operator.reconfigure(ClusterChange::Remove(MemberId(member))).await.expect("a healthy cluster removes a member");
    wait_until_moved_aside(world, host).await;
}

/// A machine dies, and returns much later. It keeps its ID and its vote, even if another machine
/// joins meanwhile.
async fn outlast_dead_machine(world: &Shared, host: u64, other: u64) {
    const OUTAGE: Duration = Duration::from_secs(25);
    let size = lock(world).member_hosts().len();
    let dead = lock(world).process_mut(host).member;
    let voters = |world: &World| world.hosts[&other].directory.view.as_ref().expect("the host serves").voters.clone();
    let expect_voters = |count: usize| {
        let mut world = lock(world);
        let voters = voters(&world);
        let is_expected = voters.len() == count && voters.contains(&MemberId(dead));
        world.oracle.expect(is_expected, || format!("member {dead} is dead: expected {count} voters, not {voters:?}"));
    };
    lock(world).note(format_args!("the machine of host {host} dies"));
    lock(world).keep_stopped(host);
    sleep(OUTAGE).await;
    expect_voters(size);
    if size < HOSTS_MAX {
        let successor = size as u64 + 1;
        lock(world).add_machine(successor);
        // Beside two of three voters, the new quorum would need the successor.
        let stays_learner = size == 3;
        wait_for(world, "the successor runs", |world| world.hosts[&successor].process.is_some()).await;
        if !stays_learner {
            wait_for(world, "the successor votes", |world| world.hosts[&successor].directory.is_voter()).await;
        }
        sleep(OUTAGE).await;
        expect_voters(if stays_learner { size } else { size + 1 });
    }
    lock(world).restart(host);
    wait_until_all_serve(world).await;
    expect_voters(HOSTS_MAX.min(size + 1));
}

/// The host gets a directory that was created for its member ID, but that the cluster does not
/// know.
async fn swap_directory(world: &Shared, host: u64) {
    {
        let mut world = lock(world);
        world.restart(host);
        let DataDir { disk, path, .. } = world.data_dir(host);
        let identity = world.identity(host).expect("a voter has an identity");
        let unknown = DirectoryIdentity { directory_id: world.rng.u64(1..), ..identity };
        for dir in [path.join(LOG_DIR), path] {
            unknown.save(disk.as_ref(), &dir).expect("the disk works");
        }
        world.set_defect(host, Defect::Unknown);
    }
    wait_until_moved_aside(world, host).await;
}

/// The host receives entries or commands that only a newer version knows.
async fn receive_newer_entries(world: &Shared, host: u64) {
    let defect = pick(&mut lock(world).rng, &[Defect::NewerEntries, Defect::NewerCommands]);
    lock(world).set_defect(host, defect);
    wait_until_moved_aside(world, host).await;
}

/// All disks are full, and `host` gets a larger one.
async fn join_full_cluster(world: &Shared, host: u64) {
    {
        let mut world = lock(world);
        world.note(format_args!("all disks are full, and host {host} gets a new one"));
        world.hosts.values_mut().for_each(|host| host.limit_disk(0));
        world.replace_disk(host);
    }
    let has_joined = |world: &World| world.hosts[&host].process.as_ref().is_some_and(|it| !it.handle.is_joining());
    wait_for(world, "the successor has the state", has_joined).await;
    // A promotion to an even number of voters raises the quorum, so it waits for healthy voters.
    let raises_quorum = lock(world).member_hosts().len().is_multiple_of(2);
    if raises_quorum {
        lock(world).repair();
    }
    wait_until(world, check_membership).await;
}

/// An operator restores a backup on one host, although the others still work.
async fn restore_beside_cluster(world: &Shared, host: u64) {
    let Some(backup) = back_up(world, host).await else { return };
    let is_partitioned = {
        let mut world = lock(world);
        let disk = world.new_disk(host);
        world.restore(host, &disk, &backup).expect("the restore succeeds");
        world.set_defect(host, Defect::Restored);
        world.rng.bool()
    };
    let is_running = |world: &World| world.hosts[&host].process.is_some();
    if is_partitioned {
        lock(world).isolate(host);
        wait_for(world, "the restored member runs", is_running).await;
        lock(world).net.cut.clear();
        return wait_until_moved_aside(world, host).await;
    }
    let waits_for = |world: &World| world.hosts[&host].starting.as_ref()?.waits_for;
    wait_for(world, "the restored member waits", |world| waits_for(world) == Some(WaitsFor::OtherCluster)).await;
    sleep_random(world, 5000..10_000).await;
    let mut world = lock(world);
    if is_running(&world) {
        world.oracle.fail(format!("host {host} serves a backup beside a working cluster"));
    }
    world.move_aside(host);
}

/// A majority of the disks is lost. The operator recovers the cluster on `host`, and `other`
/// returns afterwards.
async fn recover(world: &Shared, host: u64, other: u64) {
    {
        let mut world = lock(world);
        world.note(format_args!("the cluster is lost, and recovered on host {host}"));
        world.restart(host);
        let identity = world.identity(host).expect("a voter has an identity");
        let salvaged = world.data_dir(host).salvage::<Store>().expect("a voter has a state");
        let mut acknowledged = std::mem::take(&mut world.oracle.permanent_keys);
        acknowledged.retain(|key| salvaged.state.expect_loaded().get(key.as_bytes()).is_some());
        let survivor = world.hosts[&other].disk.clone();
        let directory = std::mem::take(&mut world.host(other).directory);
        world.wipe_all();
        world.host(other).directory = directory;
        world.roll_back(other, survivor, Defect::ClusterReplaced);
        let disk = world.new_disk(host);
        world
            .new_cluster(host, &disk, |new_cluster| new_cluster.recover(&identity, &salvaged))
            .expect("the recovery succeeds");
        world.adopt_cluster(host, salvaged.state.expect_loaded(), acknowledged);
        world.start(other);
    }
    wait_until_moved_aside(world, other).await;
    lock(world).keep_stopped(other);
    start_undisturbed(world, host).await;
}

/// Follows the documented restore procedure, if the host can provide a backup.
pub async fn restore(world: &Shared, host: u64, other: u64) {
    let acknowledged = lock(world).oracle.permanent_keys.clone();
    let Some(backup) = back_up(world, host).await else { return };
    let (style, starts_too_early) = {
        let mut world = lock(world);
        world.repair_hosts();
        world.wipe_all();
        let style = world.deployment.style;
        (style, style == Style::ListWithId && host != other && world.rng.bool())
    };
    if starts_too_early {
        bootstrap_before_restore(world, host, other).await;
    }
    let preemptions = lock(world).deployment.preemptions;
    {
        let mut world = lock(world);
        let disk = world.new_disk(host);
        let state = world.restore(host, &disk, &backup).expect("the restore succeeds");
        world.adopt_cluster(host, &state, acknowledged);
    }
    let has_leader = |directory: &Directory| directory.view.as_ref().is_some_and(|view| view.leader.is_some());
    wait_for(world, "the restored member is ready", |world| has_leader(&world.hosts[&host].directory)).await;
    restart_if_misidentified(world, host).await;
    if style == Style::List {
        return start_all(world);
    }
    if starts_too_early {
        wait_for(world, "the early host gives up", |world| world.deployment.preemptions > preemptions).await;
    }
    let alone = lock(world).hosts[&host].disk.fork();
    start_undisturbed(world, host).await;
    if lock(world).rng.u32(0..4) == 0 {
        roll_back_to_restore(world, host, alone).await;
    }
}

/// After a swap of addresses, stale DNS can make a restored member take another machine's entry of the
/// list. The other members then wait, and ask the operator to restart it.
async fn restart_if_misidentified(world: &Shared, host: u64) {
    let has_own_url = |world: &World| {
        let view = world.hosts[&host].directory.view.as_ref();
        view.is_some_and(|view| view.urls.contains(&world.advertised_url(host)))
    };
    if !has_own_url(&lock(world)) {
        lock(world).repair();
        lock(world).restart(host);
        wait_for(world, "the restored member advertises its own URL", has_own_url).await;
    }
}

/// The restored member returns to the state of its disk before the others joined, and starts while
/// it cannot reach them.
async fn roll_back_to_restore(world: &Shared, host: u64, alone: MemoryDisk) {
    lock(world).repair();
    wait_until_all_serve(world).await;
    alone.crash(&mut || true);
    lock(world).roll_back(host, alone, Defect::Outgrown);
    lock(world).isolate(host);
    wait_for(world, "the rolled-back member runs", |world| world.hosts[&host].process.is_some()).await;
    lock(world).net.cut.clear();
    wait_for(world, "the rollback is noticed", |world| world.hosts[&host].directory.is_unsafe).await;
    lock(world).deployment.interrupts_starts = true;
}

/// The empty hosts start before the operator has restored the backup on host `restored`, and host
/// `early` begins to bootstrap. The others have no DNS, so they cannot bootstrap.
async fn bootstrap_before_restore(world: &Shared, restored: u64, early: u64) {
    {
        let mut world = lock(world);
        world.repair();
        for host in world.member_hosts() {
            world.host(host).dns.is_broken = host != early;
        }
    }
    start_all(world);
    wait_for(world, "the early host bootstraps", |world| world.hosts[&early].process.is_some()).await;
    lock(world).keep_stopped(restored);
}

pub async fn back_up(world: &Shared, host: u64) -> Option<Vec<u8>> {
    let source = lock(world).host(host).process.as_ref()?.handle.clone();
    if lock(world).host(host).directory.is_outside() || check_read(world, host, &source).await.is_err() {
        return None;
    }
    let mut file = Vec::new();
    source.backup().await.ok()?.write(&mut file).expect("writing to memory succeeds");
    Some(file)
}

/// Pauses the faults until each host has seen the restored member. A first host without a list would
/// bootstrap a cluster if it missed that member.
async fn start_undisturbed(world: &Shared, restored: u64) {
    lock(world).repair();
    let is_up = |world: &World| world.is_up(restored, world.hosts[&restored].generation);
    wait_for(world, "the restored member runs", is_up).await;
    start_all(world);
    let have_seen =
        |world: &World| world.member_hosts().into_iter().all(|host| world.stored_cluster_id(host).is_some());
    wait_for(world, "all hosts have seen the restored member", have_seen).await;
    lock(world).deployment.interrupts_starts = true;
}

fn start_all(world: &Shared) {
    let mut world = lock(world);
    for host in world.member_hosts() {
        world.host(host).state = host::State::Healthy;
        let pause = world.rng.u64(0..2000);
        world.start_later(host, pause);
    }
}

async fn wait_until_moved_aside(world: &Shared, host: u64) {
    wait_for(world, "the defective directory is moved aside", |world| world.hosts[&host].directory.defect.is_none())
        .await;
}

impl World {
    pub fn set_defect(&mut self, host: u64, defect: Defect) {
        self.note(format_args!("the directory of host {host} has a defect: {defect:?}"));
        self.host(host).directory.defect = Some(defect);
    }

    pub fn roll_back(&mut self, host: u64, earlier: MemoryDisk, defect: Defect) {
        self.restart(host);
        self.host(host).disk = earlier;
        self.set_defect(host, defect);
    }

    fn isolate(&mut self, host: u64) {
        let mut others = self.member_hosts();
        others.retain(|other| *other != host);
        self.net.separate(host, &others);
    }

    fn identity(&self, host: u64) -> Option<DirectoryIdentity> {
        let data_dir = self.data_dir(host);
        DirectoryIdentity::load(data_dir.disk.as_ref(), &data_dir.path).expect("the identity is readable")
    }

    fn stored_cluster_id(&self, host: u64) -> Option<ClusterId> {
        self.identity(host)?.cluster_id
    }

    /// Stops all hosts until further notice, and moves their directories aside.
    fn wipe_all(&mut self) {
        for host in self.member_hosts() {
            self.wipe(host);
            self.keep_stopped(host);
        }
    }

    /// Gives a host an empty disk, and returns it.
    fn new_disk(&mut self, host: u64) -> MemoryDisk {
        self.replace_disk(host);
        self.hosts[&host].disk.clone()
    }

    /// Lets `write` create a cluster on a disk of a host.
    fn new_cluster<T>(&self, host: u64, disk: &MemoryDisk, write: impl FnOnce(NewCluster<'_>) -> T) -> T {
        let DataDir { path, segment_bytes, .. } = self.data_dir(host);
        let disk = Arc::new(disk.clone());
        write(NewCluster { disk, data_dir: &path, segment_bytes, now_micros: self.wall_clock_micros(host) })
    }

    /// Restores a backup on a host, and returns its state.
    pub fn restore(&mut self, host: u64, disk: &MemoryDisk, backup: &[u8]) -> Result<State, Box<dyn Error>> {
        self.note(format_args!("host {host} is restored from a backup"));
        self.new_cluster(host, disk, |new_cluster| {
            let (file, own) = (Path::new("/backup"), Member { id: MemberId(1), urls: vec![PeerUrl::default()] });
            let source = MemoryDisk::new();
            source.set_content(file, backup.to_vec());
            let (meta, mut data) = SnapshotReader::open(source.open(file)?, file)?;
            let applier = Applier::new(Store::initial(BOOTSTRAP.index));
            applier.restore(meta.index, &mut data)?;
            new_cluster.begin_restore()?;
            let view = applier.view();
            let store = view.state();
            new_cluster.bootstrap::<Store>(own, &meta, &store, Vec::new())?;
            Ok(store.expect_loaded().clone())
        })
    }

    /// Makes the new cluster on `host` the one with the data.
    fn adopt_cluster(&mut self, host: u64, state: &State, acknowledged: Vec<String>) {
        let cluster_id = self.stored_cluster_id(host).expect("a new cluster has an ID");
        self.oracle.restored(cluster_id, state, acknowledged);
    }
}
