//! Injects faults into the simulated cluster.
//!
//! Each seed uses only some kinds of fault, so that each kind occurs both alone and with others.
//! Limits are small, so that rare situations occur often.

use std::collections::BTreeSet;

use fastrand::Rng;
use raftkv_channels::{ChangeFailure, ClusterChange};
use raftkv_cluster::{Member, MemberId};

use crate::checkers::progress;
use crate::workloads::clients::{self, ClientLoad};
use crate::world::host::{Host, State, member, url};
use crate::world::network::{Link, LinkFault};
use crate::world::settings::Settings;
use crate::world::slow_link::SlowLink;
use crate::world::{Millis, Shared, World, corruption, lock, run_for, run_while};

/// Maximum number of members during the faults.
const MEMBERS_MAX: usize = 7;
/// Attempts to add one more member after the faults.
const ADDITIONS: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Cuts the power of a host, now or at one of its next disk operations.
    PowerCut,
    /// Cuts the power of all hosts.
    Blackout,
    Kill,
    Freeze,
    /// Pauses all processes together.
    FreezeAll,
    Partition,
    OneWay,
    /// One or all links of a host fail, in one direction or in both.
    Link(LinkFault),
    BadNetwork,
    /// Limits the inbound bandwidth of a host.
    SlowLink,
    SlowDisk,
    /// Disk writes neither complete nor fail.
    HungDisk,
    FullDisk,
    FailedOperation,
    FlippedBit,
    Wipe,
    ClockJump,
    Stop,
    /// Restarts one host after the other, as for an upgrade. Leaders transfer their leadership.
    RollingRestart,
    Add,
    Remove,
    /// A machine dies, and the operator adds a successor.
    Replace,
    /// Gives a member another address.
    Move,
    /// Erases the old files of one member or all, often just before a power cut or on a nearly full disk.
    Erase,
}

const ALL: [Fault; 25] = [
    Fault::PowerCut,
    Fault::Blackout,
    Fault::Kill,
    Fault::Freeze,
    Fault::FreezeAll,
    Fault::Partition,
    Fault::OneWay,
    Fault::Link(LinkFault::LosesAll),
    Fault::Link(LinkFault::LosesLarge),
    Fault::BadNetwork,
    Fault::SlowLink,
    Fault::SlowDisk,
    Fault::HungDisk,
    Fault::FullDisk,
    Fault::FailedOperation,
    Fault::FlippedBit,
    Fault::Wipe,
    Fault::ClockJump,
    Fault::Stop,
    Fault::RollingRestart,
    Fault::Add,
    Fault::Remove,
    Fault::Replace,
    Fault::Move,
    Fault::Erase,
];

/// Delay before a failed snapshot is retried.
const SNAPSHOT_RETRY_MILLIS: Millis = 10_000;

/// The parameters of a run, derived from the seed.
#[derive(Debug, Clone)]
pub struct Parameters {
    pub initial_members: u64,
    pub settings: Settings,
    pub settings_vary: bool,
    /// Chooses the thresholds that are tiny.
    pub threshold_seed: Option<u64>,
    /// Maximum duration of blocking work.
    pub blocking_millis: Millis,
    pub store_lag_millis: Millis,
    pub client_load: ClientLoad,
    /// Number of clients that use the whole data model.
    pub operations: u64,
    /// Number of clients that contend for a lock.
    pub contenders: u64,
    /// Number of clients that log in as a user. Without any, authentication stays off.
    pub users: u64,
    pub faults: Vec<Fault>,
    /// Average pause between two faults.
    pub pause_millis: Millis,
    pub latency: Millis,
    pub jitter: Millis,
    /// Loss per mille while there is no network fault.
    pub loss: u32,
    pub duplicates: u32,
    pub sync_millis: Millis,
    /// Maximum tick skew of a host, in percent.
    pub skew: u64,
    /// An older version bootstraps the cluster.
    pub is_upgraded: bool,
}

impl Parameters {
    pub fn random(rng: &mut Rng) -> Self {
        let initial_members = pick(rng, &[1, 2, 3, 3, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
        let chance = pick(rng, &[15, 30, 60]);
        let mut faults: Vec<Fault> = ALL.into_iter().filter(|_| rng.u32(0..100) < chance).collect();
        let is_upgraded = rng.u32(0..4) == 0;
        if is_upgraded {
            // A lost member's version stays unknown until an operator removes it.
            faults.retain(|fault| !matches!(fault, Fault::Wipe | Fault::FlippedBit));
        }
        let mut parameters = Parameters {
            initial_members,
            settings: Settings::random(rng),
            settings_vary: rng.bool(),
            threshold_seed: (rng.u32(0..8) > 0).then(|| rng.u64(..)),
            blocking_millis: pick(rng, &[0, 4, 40]),
            store_lag_millis: pick(rng, &[0, 0, 500]),
            client_load: ClientLoad {
                clients: pick(rng, &[1, 2, 4]),
                keys: pick(rng, &[1, 2, 5]),
                pause_millis: pick(rng, &[200, 500, 1500]),
                reads: pick(rng, &[20, 50, 80]),
                value_bytes: pick(rng, &[0, 20, 300]),
                concurrency: pick(rng, &[1, 1, 1, 4]),
                burst: pick(rng, &[0, 0, 20, 100]),
                duplicates: pick(rng, &[0, 0, 10]),
                abandoned: pick(rng, &[0, 0, 10]),
            },
            operations: pick(rng, &[0, 1, 3]),
            faults,
            pause_millis: pick(rng, &[500, 2000, 8000]),
            latency: pick(rng, &[1, 1, 5, 5, 60]),
            jitter: pick(rng, &[0, 2, 20]),
            loss: pick(rng, &[0, 0, 1, 10]),
            duplicates: pick(rng, &[0, 0, 10]),
            sync_millis: pick(rng, &[0, 1, 10]),
            skew: pick(rng, &[0, 0, 3, 10]),
            is_upgraded,
            contenders: pick(rng, &[0, 0, 2, 3]),
            users: pick(rng, &[0, 0, 2]),
        };
        // If a link reorders messages, a follower accepts only about two appends per round trip. On a
        // long link, the largest bursts would overload a cluster without faults.
        if parameters.latency >= 60 && parameters.jitter > 0 {
            parameters.client_load.burst = parameters.client_load.burst.min(20);
        }
        parameters
    }

    /// Returns a small cluster with many logins, slow hashes and few faults.
    pub fn for_races(rng: &mut Rng) -> Self {
        let random = Parameters::random(rng);
        Parameters {
            initial_members: 3,
            settings: Settings::default(),
            threshold_seed: None,
            blocking_millis: 200,
            client_load: ClientLoad { clients: 0, ..random.client_load },
            operations: 0,
            contenders: 1,
            users: 4,
            faults: vec![Fault::Partition],
            pause_millis: 20_000,
            latency: 1,
            is_upgraded: false,
            ..random
        }
    }
}

/// Returns a random choice.
pub fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(0..choices.len())]
}

/// Sets the network and the disks to their state without faults.
pub fn reset_faults(world: &mut World, parameters: &Parameters) {
    world.net.latency = parameters.latency;
    world.net.jitter = parameters.jitter;
    world.net.loss = parameters.loss;
    world.net.duplicates = parameters.duplicates;
    world.net.cut.clear();
    world.net.faulty.clear();
    world.net.slow.clear();
    world.net.slow_outbound.clear();
    let ids: Vec<u64> = world.hosts.keys().copied().collect();
    for id in ids {
        world.host(id).sync_millis = parameters.sync_millis;
        world.host(id).hung.send_replace(false);
        world.host(id).prepares_spares = true;
        world.host(id).has_wrong_secret = false;
        world.host(id).dns.delay_millis = 0;
        restore_capacity(world, id);
        world.thaw(id);
    }
}

/// Injects faults at random intervals until `until`.
pub fn inject_until(world: &mut World, parameters: Parameters, until: Millis) {
    if parameters.faults.is_empty() {
        return;
    }
    let pause = world.rng.u64(1..=2 * parameters.pause_millis);
    world.after(pause, move |world| {
        if world.now() < until {
            let fault = pick(&mut world.rng, &parameters.faults);
            inject(world, &parameters, fault);
            progress::update_majority(world);
            inject_until(world, parameters, until);
        }
    });
}

fn restore_capacity(world: &mut World, id: u64) {
    let retry = world.now() + SNAPSHOT_RETRY_MILLIS;
    let host = world.host(id);
    if host.disk.has_capacity_limit() {
        host.disk.set_capacity(None);
        host.snapshot_waits_until = retry;
    }
}

fn inject(world: &mut World, parameters: &Parameters, fault: Fault) {
    let hosts: Vec<u64> =
        world.hosts.values().filter(|host| host.state == State::Healthy).map(|host| host.id).collect();
    if hosts.is_empty() {
        return;
    }
    let id = pick(&mut world.rng, &hosts);
    let duration = match fault {
        // The leader must notice it, and another member must take over.
        Fault::FullDisk | Fault::HungDisk => world.rng.u64(500..50_000),
        // It must outlast the wait before a transfer to a higher-priority voter.
        Fault::Link(_) => world.rng.u64(500..20_000),
        Fault::Replace => world.rng.u64(3000..15_000),
        // One in ten outlasts the result that the store keeps for an idempotency key.
        Fault::Freeze | Fault::Partition => match world.rng.u64(100..10_000) {
            millis if millis.is_multiple_of(10) => millis + 60_000,
            millis => millis,
        },
        _ => world.rng.u64(100..10_000),
    };
    world.note(format_args!("fault {fault:?}: host {id}, {duration} ms"));
    match fault {
        Fault::PowerCut => cut_power_soon(world, id),
        Fault::Blackout => hosts.into_iter().for_each(|id| cut_power_soon(world, id)),
        Fault::Kill => {
            world.kill(id);
            world.after(duration / 3, move |world| world.start(id));
        }
        Fault::Freeze => {
            world.freeze(id);
            world.during_faults(duration, move |world| world.thaw(id));
        }
        Fault::FreezeAll => {
            world.freeze_all();
            world.after(duration, World::thaw_all);
        }
        Fault::Partition => {
            let (one, other): (Vec<u64>, Vec<u64>) = hosts.into_iter().partition(|_| world.rng.bool());
            let links: Vec<_> = one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))).collect();
            let links =
                links.into_iter().flat_map(|(a, b)| [Link { from: a, to: b }, Link { from: b, to: a }]).collect();
            cut(world, links, duration);
        }
        Fault::OneWay => {
            let from_it = world.rng.bool();
            let others = hosts.into_iter().filter(|other| *other != id);
            let link = |other| if from_it { Link { from: id, to: other } } else { Link { from: other, to: id } };
            cut(world, others.map(link).collect(), duration);
        }
        Fault::Link(fault) => break_link(world, id, &hosts, fault, duration),
        Fault::BadNetwork => {
            world.net.loss = pick(&mut world.rng, &[20, 100, 400]);
            world.net.jitter = pick(&mut world.rng, &[5, 50, 500]);
            world.net.duplicates = pick(&mut world.rng, &[0, 100]);
            let (loss, jitter, duplicates) = (parameters.loss, parameters.jitter, parameters.duplicates);
            world.during_faults(duration, move |world| {
                (world.net.loss, world.net.jitter, world.net.duplicates) = (loss, jitter, duplicates)
            });
        }
        Fault::SlowLink => {
            let bytes_per_second = pick(&mut world.rng, &[1000, 10_000, 100_000]);
            world.net.slow.insert(id, SlowLink::new(bytes_per_second));
            world.after(duration, move |world| {
                world.net.slow.remove(&id);
            });
        }
        Fault::SlowDisk => {
            world.host(id).sync_millis = pick(&mut world.rng, &[50, 500, 3000]);
            let normal = parameters.sync_millis;
            world.after(duration, move |world| {
                // After the faults, a check may make all disks slow.
                if !world.are_faults_over {
                    world.host(id).sync_millis = normal;
                }
            });
        }
        Fault::HungDisk => {
            world.host(id).hung.send_replace(true);
            world.after(duration, move |world| {
                world.host(id).hung.send_replace(false);
            });
        }
        Fault::FullDisk => {
            let free_bytes = world.rng.u64(0..2 * world.hosts[&id].settings.segment_bytes);
            world.host(id).limit_disk(free_bytes);
            world.after(duration, move |world| restore_capacity(world, id));
        }
        Fault::FailedOperation => {
            let ahead = world.rng.u64(0..20);
            world.host(id).fail_disk(ahead);
            // The process stops by itself. An operator restarts it.
            world.after(duration, move |world| world.start(id));
        }
        Fault::FlippedBit => flip(world, id),
        Fault::Wipe => wipe(world, id),
        Fault::ClockJump => world.host(id).clock_micros = world.rng.i64(-10_000_000..10_000_000),
        Fault::Stop => {
            world.stop(id);
            world.after(duration, move |world| world.start(id));
        }
        Fault::RollingRestart => {
            for (nth, id) in hosts.into_iter().enumerate() {
                let at = nth as Millis * 2000;
                world.during_faults(at, move |world| world.stop(id));
                world.after(at + 1000, move |world| world.start(id));
            }
        }
        Fault::Add => add(world),
        Fault::Remove => remove(world, id),
        Fault::Replace => replace_dead_machine(world, id, duration),
        Fault::Move => relocate(world, id),
        Fault::Erase => {
            let all = world.rng.bool();
            hosts.into_iter().filter(|host| all || *host == id).for_each(|host| erase(world, host));
            let fault = pick(&mut world.rng, &[Fault::PowerCut, Fault::FullDisk]);
            if fault == Fault::PowerCut && parameters.faults.contains(&fault) {
                let delay = world.rng.u64(0..400);
                world.during_faults(delay, move |world| cut_power_soon(world, id));
            } else if parameters.faults.contains(&fault) {
                let free_bytes = world.rng.u64(0..2 * world.hosts[&id].settings.segment_bytes);
                world.host(id).limit_disk(free_bytes);
                world.after(duration, move |world| restore_capacity(world, id));
            }
        }
    }
}

/// Asks a member to erase its files. If it reports success, none of the old files may be left.
fn erase(world: &mut World, id: u64) {
    let host = world.host(id);
    let Some(process) = &mut host.process else { return };
    process.erasures += 1;
    let (handle, service, disk) = (process.handle.clone(), process.service.clone(), host.disk.clone());
    let before = disk.fork();
    tokio::spawn(async move {
        let Ok(status) = service.status().await else { return };
        if raftkv_log::internal::erase_files(&handle).await == Ok(true) {
            corruption::assert_erased(&before, &disk.fork(), status.applied);
        }
    });
}

fn cut_power_soon(world: &mut World, id: u64) {
    let host = world.host(id);
    if host.process.is_some() {
        // The cut happens during one of the next operations. Without further operations there is no
        // unsynced data to lose.
        let ahead = world.rng.u64(0..12);
        let host = world.host(id);
        host.disk.stop_at(host.disk.operations() + ahead);
    } else {
        world.cut_power(id);
    }
}

pub fn cut(world: &mut World, links: Vec<Link>, duration: Millis) {
    world.net.cut.extend(links.iter().copied());
    world.during_faults(duration, move |world| world.net.cut.retain(|link| !links.contains(link)));
}

fn break_link(world: &mut World, id: u64, hosts: &[u64], fault: LinkFault, duration: Millis) {
    let mut others = Vec::from_iter(hosts.iter().copied().filter(|other| *other != id));
    world.rng.shuffle(&mut others);
    others.truncate(pick(&mut world.rng, &[1, 1, MEMBERS_MAX]));
    let inbound = others.iter().map(|other| Link { from: *other, to: id });
    let outbound = others.iter().map(|other| Link { from: id, to: *other });
    let links: Vec<Link> = match world.rng.u32(0..3) {
        0 => inbound.collect(),
        1 => outbound.collect(),
        _ => inbound.chain(outbound).collect(),
    };
    world.note(format_args!("{links:?} fail"));
    world.net.faulty.extend(links.iter().map(|link| (*link, fault)));
    world.during_faults(duration, move |world| world.net.faulty.retain(|link, _| !links.contains(link)));
}

/// Whether the cluster survives data loss on one more member. No raft cluster survives the loss of
/// a majority.
fn can_lose_one(world: &World) -> bool {
    let voters = world.oracle.voters();
    // Elections use the membership that each member knows to be committed, so a majority must know
    // the newest one.
    let is_healthy = |id: &&u64| {
        let host = &world.hosts[*id];
        host.process.is_some()
            && world.oracle.knows_voters(**id)
            && !host.wiped
            && !host.corrupt
            && !world.removals.contains_key(id)
    };
    // A learner can become a voter at any time by an entry that is already in flight.
    let members = world.oracle.members();
    [voters, members].iter().all(|ids| ids.iter().filter(is_healthy).count() > ids.len() / 2 + 1)
}

/// Flips a bit or zeroes a sector on the disk of a host, and restarts the host.
fn flip(world: &mut World, id: u64) {
    if !can_lose_one(world) {
        return;
    }
    world.kill(id);
    let mut rng = world.rng.fork();
    let segment_bytes = world.hosts[&id].settings.segment_bytes;
    match corruption::damage(&world.hosts[&id].disk, segment_bytes, &mut rng) {
        Ok(Some(damage)) => {
            world.note(format_args!("host {id}: {damage}"));
            let host = world.host(id);
            host.corrupt = true;
            host.flipped.insert(damage.file);
        }
        Ok(None) => {}
        Err(why) => world.oracle.fail(format!("host {id}: {why}")),
    }
    world.start(id);
    replace_if_lost(world, id);
}

fn wipe(world: &mut World, id: u64) {
    // A sole initial member with an empty directory has no peer to ask, and would bootstrap a new
    // cluster.
    let only_initial_member = world.hosts.values().filter(|host| !host.joiner).all(|host| host.id == id);
    // If only some members know the old directory, the others would accept the new one.
    let is_known = world
        .oracle
        .voters()
        .iter()
        .all(|voter| *voter == id || world.witnesses.contains(&Link { from: id, to: *voter }));
    if only_initial_member || !is_known || !can_lose_one(world) || world.hosts[&id].generation == 0 {
        return;
    }
    world.wipe(id);
    world.start(id);
    replace_if_lost(world, id);
}

/// Does what an operator does for a member that has lost its data: removes it and adds a new one.
fn replace_if_lost(world: &mut World, id: u64) {
    world.after(3000, move |world| match world.hosts[&id].state {
        State::Lost(_) => {
            remove(world, id);
            add(world);
            replace_if_lost(world, id);
        }
        State::Healthy if world.hosts[&id].wiped => {
            // An initial member with an empty directory waits, and logs which member rejects it.
            if world.hosts[&id].rejected && !world.hosts[&id].joiner {
                world.kill(id);
                world.host(id).state = State::Lost("its directory was rejected".to_owned());
            }
            replace_if_lost(world, id);
        }
        State::Healthy | State::Removed | State::Stopped => {}
    });
}

/// Stops a host, and adds a successor. After `duration`, the host returns, and the operator may have
/// removed it.
fn replace_dead_machine(world: &mut World, id: u64, duration: Millis) {
    let is_any_dead = world.hosts.values().any(|host| host.state == State::Stopped);
    let host = &world.hosts[&id];
    if host.process.is_none() || host.wiped || is_any_dead && !can_lose_one(world) {
        return;
    }
    world.kill(id);
    world.host(id).state = State::Stopped;
    let pause = world.rng.u64(0..duration / 2);
    world.during_faults(pause, add);
    world.during_faults(duration, move |world| {
        if expected(world).len() > 1 && world.rng.u32(0..3) == 0 {
            remove(world, id);
        }
        revive(world, id);
    });
}

/// Starts a host, even if its machine was dead.
fn revive(world: &mut World, id: u64) {
    if world.hosts[&id].state == State::Stopped {
        world.host(id).state = State::Healthy;
    }
    world.start(id);
}

fn members(world: &World) -> Vec<u64> {
    world.hosts.values().filter(|host| host.state == State::Healthy && !host.wiped).map(|host| host.id).collect()
}

fn add(world: &mut World) {
    let removed: Vec<u64> =
        world.hosts.values().filter(|host| host.state == State::Removed).map(|host| host.id).collect();
    if !removed.is_empty() && world.rng.u32(0..3) == 0 {
        // The operator adds a removed ID by mistake. The cluster must reject it.
        let id = pick(&mut world.rng, &removed);
        return reconfigure(world, ClusterChange::Add(member(id)), id);
    }
    if members(world).len() >= MEMBERS_MAX {
        return;
    }
    let id = world.hosts.last_key_value().map_or(1, |(last, _)| last + 1);
    world.add_host(id, false);
    reconfigure(world, ClusterChange::Add(member(id)), id);
}

fn remove(world: &mut World, id: u64) {
    let is_lost = world.hosts[&id].state != State::Healthy || world.hosts[&id].wiped;
    if is_lost || can_lose_one(world) {
        // With two requests it is unknown which of them took effect.
        world.removals.entry(id).and_modify(|doubt| *doubt = true).or_insert(false);
        world.oracle.may_leave(id);
        reconfigure(world, ClusterChange::Remove(MemberId(id)), id);
    }
}

/// Sends a membership change to a random member, once. The effect shows later.
fn reconfigure(world: &mut World, change: ClusterChange, id: u64) {
    let running: Vec<u64> = world.running().into_iter().filter(|host| *host != id).collect();
    if running.is_empty() {
        return;
    }
    let at = pick(&mut world.rng, &running);
    let service = world.service(at).expect("the host is running");
    let shared = world.shared();
    tokio::spawn(async move {
        let outcome = clients::reconfigure(&service, change.clone()).await;
        let mut world = lock(&shared);
        world.note_because(format_args!("{change:?} at {at}: "), &format!("{outcome:?}"));
        let surely_not =
            matches!(outcome, Err(ChangeFailure::Rejected(_) | ChangeFailure::Invalid(_) | ChangeFailure::Conflict(_)));
        match change {
            ClusterChange::Add(_) => {
                if outcome.is_ok() {
                    world.added.insert(id);
                } else if surely_not && world.hosts[&id].state == State::Healthy {
                    world.oracle.not_added(id);
                }
                world.start(id);
            }
            ClusterChange::Remove(_) if outcome.is_ok() => {
                world.removed.insert(id);
                let host = world.host(id);
                if host.state != State::Healthy || host.process.is_none() {
                    host.state = State::Removed;
                }
            }
            ClusterChange::Remove(_) if surely_not => {
                // An earlier request may still remove the member.
                if world.removals.get(&id) == Some(&false) {
                    world.removals.remove(&id);
                    world.oracle.not_removed(id);
                }
            }
            ClusterChange::Remove(_) => drop(world.removals.insert(id, true)),
            ClusterChange::Join(_) | ClusterChange::Move(_) | ClusterChange::Promote(_) | ClusterChange::Lead(_) => {}
        }
    });
}

/// Adds a member after the faults have ended. The cluster must accept it.
pub async fn check_addition(world: &Shared) {
    let (id, members) = {
        let mut world = lock(world);
        let id = world.hosts.last_key_value().map_or(1, |(last, _)| last + 1);
        world.add_host(id, false);
        (id, expected(&world))
    };
    let mut last = String::new();
    // Another change may still be in progress.
    for at in members.iter().cycle().take(ADDITIONS) {
        if lock(world).oracle.has_failed() {
            return;
        }
        let Some(service) = lock(world).service(*at) else { continue };
        let request = tokio::spawn(async move { clients::reconfigure(&service, ClusterChange::Add(member(id))).await });
        run_while(world, 50, |_| !request.is_finished()).await;
        if !request.is_finished() {
            return;
        }
        match request.await.expect("the request does not panic") {
            Ok(()) => {
                let mut world = lock(world);
                world.added.insert(id);
                return world.start(id);
            }
            Err(error) => last = error.to_string(),
        }
        run_for(world, 1000).await;
    }
    lock(world).oracle.fail(format!("no member adds host {id} after the faults: {last}"));
}

/// Does what an operator does to move a member: lets its host listen at a second address, and asks
/// a random member to list only that one. [`close_old_addresses`] does the rest.
fn relocate(world: &mut World, id: u64) {
    let running: Vec<u64> = world.running().into_iter().collect();
    let host = &world.hosts[&id];
    if running.is_empty() || host.urls.len() > 1 || host.generation == 0 || !world.oracle.members().contains(&id) {
        return;
    }
    let at = pick(&mut world.rng, &running);
    let host = world.host(id);
    host.moves += 1;
    let new = url(id, host.moves);
    host.urls.push(new.clone());
    host.is_moving = true;
    let service = world.service(at).expect("the host is running");
    let shared = world.shared();
    tokio::spawn(async move {
        let change = ClusterChange::Add(Member { id: MemberId(id), urls: vec![new] });
        let outcome = clients::reconfigure(&service, change.clone()).await;
        let mut world = lock(&shared);
        world.note_because(format_args!("{change:?} at {at}: "), &format!("{outcome:?}"));
        let host = world.host(id);
        host.is_moving = false;
        match outcome {
            Ok(()) => host.has_moved = true,
            Err(ChangeFailure::Unknown) => {}
            Err(_) => drop(host.urls.pop()),
        }
    });
}

/// Closes the addresses that the membership no longer lists, by restarting the hosts that have one.
/// Returns whether there were any.
pub fn close_old_addresses(world: &mut World, members: &[Member]) -> Result<bool, String> {
    let mut closed = false;
    for Member { id: MemberId(id), urls } in members {
        let host = world.host(*id);
        if host.is_moving {
            return Err(format!("member {id} is being moved"));
        }
        let (first, last) = (&host.urls[0], &host.urls[host.urls.len() - 1]);
        let is_right = *urls == [last.clone()] || *urls == [first.clone()] && !host.has_moved;
        if !is_right {
            return Err(format!("member {id} is listed at {urls:?}, but listens at {:?}", host.urls));
        }
        if host.urls != *urls {
            host.urls.clone_from(urls);
            host.has_moved = false;
            world.kill(*id);
            world.start(*id);
            closed = true;
        }
    }
    Ok(closed)
}

/// Repairs all faults and starts all hosts that may start.
pub fn repair(world: &mut World, parameters: &Parameters) {
    let parameters = Parameters { loss: 0, ..parameters.clone() };
    reset_faults(world, &parameters);
    world.store_lag_millis = 0;
    world.has_old_versions = false;
    world.are_faults_over = true;
    let ids: Vec<u64> = world.hosts.keys().copied().collect();
    for id in ids {
        // Cancel faults that have not happened yet.
        world.host(id).disk.heal();
        revive(world, id);
    }
    world.note(format_args!("all faults repaired"));
}

/// Returns the hosts that must run after the faults are repaired: members that have run before, and
/// members whose addition was acknowledged.
pub fn expected(world: &World) -> BTreeSet<u64> {
    let takes_part = |host: &&Host| host.generation > 0 || world.added.contains(&host.id);
    let is_healthy =
        |host: &&Host| host.state == State::Healthy && !host.wiped && !world.removals.contains_key(&host.id);
    world.hosts.values().filter(is_healthy).filter(takes_part).map(|host| host.id).collect()
}

/// Checks that the membership matches the responses to clients, and that the simulation left a
/// majority of the voters.
pub fn check_members(world: &World) -> Result<(), String> {
    let (members, voters) = (world.oracle.members(), world.oracle.voters());
    if let Some(id) = world.removed.intersection(members).next() {
        return Err(format!("member {id} still exists, but the client was told that it is removed"));
    }
    let is_healthy = |id: &&u64| world.hosts[*id].process.is_some() && !world.hosts[*id].wiped;
    let healthy = voters.iter().filter(is_healthy).count();
    // Beside a dead voter, a learner waits if the quorum would need it.
    let promotions_wait = healthy < voters.len() && healthy <= voters.len().div_ceil(2);
    let mut added = world.added.iter().filter(|id| !world.removals.contains_key(id) && !promotions_wait);
    if let Some(id) = added.find(|id| !voters.contains(id) && world.hosts[id].state == State::Healthy) {
        return Err(format!("member {id} was added, but does not vote"));
    }
    if healthy <= voters.len() / 2 {
        return Err(format!("no majority of the voters {voters:?} is running"));
    }
    Ok(())
}
