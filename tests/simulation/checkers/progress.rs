//! Checks liveness. During the faults, a healthy, connected majority must accept writes, whatever
//! happens to the others. After the faults, writes must succeed while all disks are slow.

use std::collections::BTreeMap;
use std::time::Duration;

use raftkv_base::rare_paths::count_reached;
use raftkv_channels::Leadership;
use raftkv_cluster::MemberId;
use raftkv_store::Error;
use tokio::time::sleep;

use crate::checkers::costs::TICK_MILLIS;
use crate::reached::count_exempt;
use crate::workloads::clients::write;
use crate::world::faults::{self, Fault, Parameters};
use crate::world::host::State;
use crate::world::network::FORWARD_TIMEOUT_MILLIS;
use crate::world::{Millis, Shared, World, lock, run_for, run_while};

/// A majority must accept writes after it has been healthy for this time. It has to notice the loss
/// of its leader, elect another one and catch up.
const SETTLE_MILLIS: Millis = 10_000;
/// A majority must accept writes after it has followed one leader for this time.
const LED_MILLIS: Millis = 1000;
/// Maximum write latency under a stable leader.
const WRITE_MILLIS_MAX: Millis = 1000;
/// Maximum write latency, including retries, if the leader changes or the write needs a snapshot.
pub const ELECTION_MILLIS_MAX: Millis = 8000;
/// Delay before a client retries.
const RETRY: Duration = Duration::from_millis(50);
/// Pause between two checks.
const CHECK_MILLIS: Millis = 500;
/// Disks and networks that are slower than this count as faults. So does a network that loses
/// requests.
const SYNC_MILLIS_MAX: Millis = 10;
const JITTER_MILLIS_MAX: Millis = 20;
/// A little longer than most election timeouts. Otherwise a member whose write began later than
/// those of the others would seem to be slower.
const SLOW_SYNC_MILLIS: Millis = 1100;
/// The number of writes while all disks are slow, and their total timeout.
const SLOW_WRITES: usize = 4;
const SLOW_WRITES_MILLIS_MAX: Millis = 30_000;
/// Leadership has settled after this time without an election. A leader waits up to 8.3 s before a
/// transfer to a higher-priority voter.
const QUIET_MILLIS: Millis = 12_000;
/// Elections before it settles: one for a faulty link, a transfer, and one if that transfer fails.
const SETTLING_ELECTIONS_MAX: usize = 3;

const FAILED_TRANSFER: &str = "exempt: a slow write may have waited for a failed transfer";

/// Healthy, connected processes that are a majority of the voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Majority {
    pub since: Millis,
    /// The generation of each process.
    pub processes: BTreeMap<u64, u64>,
}

/// Checks regularly until `until` that the majority accepts writes.
pub fn watch(world: &mut World, until: Millis) {
    schedule_check(world, until, None);
}

/// `led` is the leadership that the majority agreed on at the last check, and since when.
fn schedule_check(world: &mut World, until: Millis, led: Option<(Leadership, Millis)>) {
    world.after(CHECK_MILLIS, move |world| {
        let now = world.now();
        if now >= until {
            return;
        }
        update_majority(world);
        let Some(majority) = world.majority.clone() else { return schedule_check(world, until, None) };
        let led = agreed_leadership(world, &majority).map(|leadership| match led {
            Some((before, since)) if before == leadership => (leadership, since.max(majority.since)),
            _ => (leadership, now),
        });
        // Until a lost request times out, others may wait for it.
        let waits = world.net.has_lost(&majority.processes, now.saturating_sub(FORWARD_TIMEOUT_MILLIS));
        let is_led = led.is_some_and(|(_, since)| now >= since + LED_MILLIS);
        if is_led && !waits || now >= majority.since + SETTLE_MILLIS {
            demand_write(world, majority);
            return world.after(WRITE_MILLIS_MAX, move |world| schedule_check(world, until, led));
        }
        schedule_check(world, until, led);
    });
}

/// Returns the leadership that the whole majority reports, if the leader is part of it.
fn agreed_leadership(world: &World, majority: &Majority) -> Option<Leadership> {
    let mut named = majority.processes.keys().map(|id| leadership(world, *id));
    let first = named.next()??;
    let agree =
        majority.processes.contains_key(&MemberId::or_zero(first.leader)) && named.all(|other| other == Some(first));
    agree.then_some(first)
}

/// Returns the leadership that a host reports, if its process is running.
fn leadership(world: &World, id: u64) -> Option<Leadership> {
    Some(world.hosts[&id].process.as_ref()?.service.leadership())
}

/// Looks for a healthy majority, after a fault or a repair. The old one stays if it is still
/// healthy.
pub fn update_majority(world: &mut World) {
    let stays = world.majority.as_ref().is_some_and(|majority| is_majority(world, &majority.processes));
    if !stays {
        world.majority = find_majority(world).map(|processes| Majority { since: world.now(), processes });
    }
}

/// Writes at a random member of the majority. The write must succeed in time if the majority stays
/// healthy.
pub fn demand_write(world: &mut World, majority: Majority) {
    let ids: Vec<u64> = majority.processes.keys().copied().collect();
    let (id, began, shared) = (ids[world.rng.usize(0..ids.len())], world.now(), world.shared());
    let before = leadership(world, id);
    // The store may lag with this write and with the one before it.
    let store_lag = 2 * world.store_lag_millis;
    let has_leader = before.is_some_and(|before| majority.processes.contains_key(&MemberId::or_zero(before.leader)));
    let leader = before.filter(|_| has_leader).map(|before| MemberId::or_zero(before.leader));
    let failed_transfer = leader.map_or(0, |leader| failed_transfer_millis(world, &majority, leader));
    // Returns whether the client can stop.
    let check = move |world: &mut World, outcome: Result<(), Error>| {
        update_majority(world);
        let took = world.now() - began;
        let has_stable_leader = has_leader && before == leadership(world, id);
        let is_healthy = world.majority.as_ref() == Some(&majority);
        let mut limit = ELECTION_MILLIS_MAX;
        if is_healthy && has_stable_leader && !needed_snapshot(world, &majority, id, began) {
            count_reached("check: a write under a stable leader");
            limit = WRITE_MILLIS_MAX + store_lag + failed_transfer;
            if failed_transfer > 0 && took > WRITE_MILLIS_MAX + store_lag {
                count_exempt(FAILED_TRANSFER);
            }
        } else if is_healthy && has_stable_leader && took > WRITE_MILLIS_MAX + store_lag {
            count_exempt("exempt: a slow write has needed a snapshot");
        }
        if is_healthy && took > limit {
            let (processes, healthy) = (majority.processes.keys(), began - majority.since);
            world.oracle.fail(format!(
                "members {processes:?} had been healthy for {healthy} ms, but a write at {id} takes {took} ms: \
                 {outcome:?}"
            ));
        }
        !is_healthy || took > limit || outcome.is_ok()
    };
    tokio::spawn(async move {
        loop {
            let value = format!("progress.{}", lock(&shared).now()).into();
            let outcome = write(&shared, 2_000_000 + began, id, b"progress".to_vec(), value).await;
            if check(&mut lock(&shared), outcome) {
                return;
            }
            sleep(RETRY).await;
        }
    });
}

/// Returns whether a write at member `id` had to wait for a snapshot: that member has received one
/// since the write began, or the members without one are no quorum.
///
/// Raft sends no entries to a member while it sends a snapshot. With a log as short as in some runs,
/// one reordered message is enough to make it do so.
fn needed_snapshot(world: &World, majority: &Majority, id: u64, began: Millis) -> bool {
    let mut undelayed = majority.processes.clone();
    undelayed.retain(|id, _| world.net.snapshot_received_at.get(id) < Some(&began));
    !undelayed.contains_key(&id) || !is_majority(world, &undelayed)
}

/// Returns how long a failed leadership transfer may delay a write. A fit voter can fail just
/// before a last resort picks it, and raft waits for one election timeout.
fn failed_transfer_millis(world: &World, majority: &Majority, leader: u64) -> Millis {
    let own = &world.hosts[&leader].settings;
    let mut others = world.oracle.voters().iter().filter(|id| !majority.processes.contains_key(id));
    let is_fit = |id| world.hosts.get(id).is_some_and(|host| !host.settings.is_last_resort);
    if own.is_last_resort && others.any(is_fit) { own.election_ticks as Millis * TICK_MILLIS } else { 0 }
}

/// Makes all disks equally slow. No other leader would be faster, so the current one must stay, and
/// writes must succeed.
pub async fn check_slow_disks(world: &Shared, sync_millis: Millis) {
    let set_disks = |millis| lock(world).hosts.values_mut().for_each(|host| host.sync_millis = millis);
    let members = faults::expected(&lock(world));
    // A new member may not know the leader yet.
    let newest = |world: &World| {
        members.iter().filter_map(|id| leadership(world, *id)).max_by_key(|known| (known.term, known.leader))
    };
    // A transfer that is due must come first. Its target may be a voter whose removal has failed.
    let is_outranked = |world: &World| {
        let is_fit = |id: &u64| world.hosts.get(id).map(|host| !host.settings.is_last_resort);
        let own = newest(world).and_then(|known| is_fit(&MemberId::or_zero(known.leader)));
        let running_voters = world.running().into_iter().filter(|id| world.oracle.voters().contains(id));
        members.iter().copied().chain(running_voters).any(|id| is_fit(&id) > own)
    };
    if is_outranked(&lock(world)) {
        let end = lock(world).now() + SETTLE_MILLIS;
        run_while(world, CHECK_MILLIS, |world| is_outranked(world) && world.now() < end).await;
        run_for(world, LED_MILLIS).await;
    }
    if is_outranked(&lock(world)) {
        return count_exempt("exempt: the transfer to a fitter voter is delayed");
    }
    count_reached("check: equally slow disks");
    let before = newest(&lock(world));
    let voters_before = lock(world).oracle.voters().clone();
    let end = lock(world).now() + SLOW_WRITES_MILLIS_MAX;
    set_disks(SLOW_SYNC_MILLIS);
    let (shared, ids) = (world.clone(), members.clone());
    let writes = tokio::spawn(async move {
        for id in ids.iter().cycle().take(SLOW_WRITES) {
            let value = || format!("slow.{id}.{}", lock(&shared).now()).into();
            while write(&shared, 4_000_000, *id, b"slow".to_vec(), value()).await.is_err() {
                sleep(RETRY).await;
            }
        }
    });
    run_while(world, 50, |world| !writes.is_finished() && world.now() < end).await;
    let after = newest(&lock(world));
    // An operator's last addition may still be in progress, and bring in the only fit voter.
    let [was_last_resort, is_last_resort] =
        [before, after].map(|known| Some(lock(world).hosts.get(&known?.leader?.0)?.settings.is_last_resort));
    let is_new_voter = after.and_then(|known| known.leader).is_some_and(|id| !voters_before.contains(&id.0));
    let has_fitter_leader = is_new_voter && was_last_resort == Some(true) && is_last_resort == Some(false);
    if !writes.is_finished() || (after != before && !has_fitter_leader) {
        let done = writes.is_finished();
        lock(world).oracle.fail(format!(
            "all disks are equally slow: writes done {done}, leader before {before:?}, and after {after:?}"
        ));
    }
    set_disks(sync_millis);
}

/// Checks that the elections end after the faults, even if one link stays faulty.
pub async fn check_leadership_settles(world: &Shared, parameters: &Parameters) {
    keep_link_faulty(&mut lock(world), parameters);
    let elections = || lock(world).oracle.elections();
    let before = elections();
    while elections() - before <= SETTLING_ELECTIONS_MAX {
        let known = elections();
        run_for(world, QUIET_MILLIS).await;
        if elections() == known {
            return lock(world).net.faulty.clear();
        }
    }
    let count = elections() - before;
    lock(world).oracle.fail(format!("leadership does not settle: {count} elections after the faults"));
}

/// Breaks a random link, if the run has such faults.
fn keep_link_faulty(world: &mut World, parameters: &Parameters) {
    let mut members = Vec::from_iter(faults::expected(world));
    world.rng.shuffle(&mut members);
    let link_fault = parameters.faults.iter().find(|fault| matches!(fault, Fault::Link(_)));
    if let (Some(Fault::Link(fault)), [one, other, ..]) = (link_fault, &members[..]) {
        count_reached("check: leadership with a faulty link");
        world.note(format_args!("the link between {one} and {other} stays faulty: {fault:?}"));
        world.net.break_link(*one, *other, *fault);
    }
}

/// Returns the largest healthy majority.
fn find_majority(world: &World) -> Option<BTreeMap<u64, u64>> {
    let healthy: Vec<_> = world
        .oracle
        .voters()
        .iter()
        .filter_map(|id| Some((*id, world.hosts.get(id)?.generation)))
        .filter(|(id, generation)| is_healthy(world, *id, *generation))
        .collect();
    let subsets = (0_u32..1 << healthy.len()).map(|subset| {
        let members = healthy.iter().enumerate().filter(|(at, _)| subset & 1 << at != 0);
        members.map(|(_, process)| *process).collect::<BTreeMap<u64, u64>>()
    });
    subsets.filter(|subset| is_majority(world, subset)).max_by_key(BTreeMap::len)
}

fn is_majority(world: &World, processes: &BTreeMap<u64, u64>) -> bool {
    let voters = world.oracle.voters();
    let net = &world.net;
    let mut links = processes.keys().flat_map(|from| processes.keys().map(move |to| (*from, *to)));
    processes.keys().filter(|id| voters.contains(id)).count() > voters.len() / 2
        && net.loss == 0
        && net.jitter <= JITTER_MILLIS_MAX
        && processes.iter().all(|(id, generation)| is_healthy(world, *id, *generation))
        && links.all(|(from, to)| net.reaches(from, to) && !net.is_faulty(from, to))
        && !processes.keys().any(|id| has_faulty_link_to_leader(world, *id))
}

/// A leader stays while a quorum responds to it, and no member relays for another. A leader whose
/// links to a quorum are blocked is no excuse, because the others must replace it.
fn has_faulty_link_to_leader(world: &World, id: u64) -> bool {
    let voters = world.oracle.voters();
    let has_quorum =
        |leader| voters.iter().filter(|voter| !world.net.is_blocked(leader, **voter)).count() > voters.len() / 2;
    world.hosts.keys().any(|other| world.net.is_faulty(id, *other) && world.leads(*other) && has_quorum(*other))
}

fn is_healthy(world: &World, id: u64, generation: u64) -> bool {
    let host = &world.hosts[&id];
    let runs = world.process(id, generation).is_some_and(|process| !process.gate.is_frozen() && !process.stopping);
    let has_space = host.prepares_spares && !host.disk.has_capacity_limit() && host.snapshot_waits_until <= world.now();
    let disk_works = !host.disk_fault && has_space && !host.disk.has_stopped() && !*host.hung.borrow();
    let is_fast = host.sync_millis <= SYNC_MILLIS_MAX && host.syncs_until <= world.now() + SYNC_MILLIS_MAX;
    let is_fast = is_fast && !world.net.is_slow(id);
    runs && disk_works && is_fast && host.state == State::Healthy && !host.wiped
}

/// The cases at the limits of the check. A listed seed would not keep its case, because each new
/// kind of fault changes all runs.
#[cfg(test)]
pub mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::run::{bootstrap_cluster, run_scenario};
    use crate::workloads::clients::{self, ClientLoad};
    use crate::world::run_until;

    /// Returns three members without faults, whose links have this latency.
    pub fn healthy_cluster(latency: Millis) -> Parameters {
        Parameters {
            settings_vary: false,
            store_lag_millis: 0,
            latency,
            jitter: 0,
            loss: 0,
            duplicates: 0,
            sync_millis: 1,
            skew: 0,
            ..Parameters::for_races(&mut Rng::with_seed(0))
        }
    }

    /// Starts a cluster of last resorts, and restarts a follower as a fit voter. Returns that
    /// follower.
    async fn make_a_follower_fit(world: &Shared, parameters: &Parameters) -> u64 {
        bootstrap_cluster(&mut lock(world), parameters);
        run_for(world, SETTLE_MILLIS).await;

        let mut world = lock(world);
        let follower = if world.leads(1) { 2 } else { 1 };
        world.host(follower).settings.is_last_resort = false;
        world.kill(follower);
        world.start(follower);
        follower
    }

    #[test]
    fn failed_transfer_delays_a_write_by_one_timeout() {
        const LATENCY: Millis = 20;
        let mut parameters = healthy_cluster(LATENCY);
        parameters.settings.election_ticks = 15;
        parameters.settings.is_last_resort = true;

        // The first run finds out when the fit voter wins its election.
        let undisturbed = run_scenario(0, parameters.settings.clone(), false, async |world| {
            let fit = make_a_follower_fit(world, &parameters).await;
            run_while(world, 1, |world| !world.leads(fit) && world.now() < 60_000).await;
            assert!(lock(world).leads(fit));
        });
        assert_eq!(undisturbed.failure, None);

        // The votes took one round trip. Half a latency before that, MsgTimeoutNow was in flight.
        let during_transfer = undisturbed.simulated_millis - 2 * LATENCY - LATENCY / 2;
        let disturbed = run_scenario(0, parameters.settings.clone(), false, async |world| {
            let fit = make_a_follower_fit(world, &parameters).await;
            run_until(world, during_transfer).await;
            lock(world).freeze(fit);
            update_majority(&mut lock(world));
            let majority = lock(world).majority.clone().expect("two members are healthy");
            demand_write(&mut lock(world), majority);
            run_for(world, ELECTION_MILLIS_MAX).await;
        });
        assert_eq!(disturbed.failure, None);
        assert!(disturbed.counts.contains_key(FAILED_TRANSFER), "{:#?}", disturbed.counts);
    }

    /// These are the largest bursts that a random seed sends over such links.
    #[test]
    fn bursts_over_long_reordering_links_delay_no_write() {
        const LOAD_MILLIS: Millis = 20_000;
        let parameters = Parameters { jitter: JITTER_MILLIS_MAX, ..healthy_cluster(60) };
        let load = ClientLoad {
            clients: 4,
            pause_millis: 200,
            reads: 20,
            value_bytes: 20,
            concurrency: 1,
            burst: 20,
            ..parameters.client_load
        };
        let outcome = run_scenario(0, parameters.settings.clone(), false, async |world| {
            bootstrap_cluster(&mut lock(world), &parameters);
            clients::start(world, load, LOAD_MILLIS);
            watch(&mut lock(world), LOAD_MILLIS);
            run_until(world, LOAD_MILLIS + ELECTION_MILLIS_MAX).await;
        });
        assert_eq!(outcome.failure, None);
        assert!(outcome.counts.contains_key("check: a write under a stable leader"));
    }
}
