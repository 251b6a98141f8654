//! Checks that the cluster keeps its leader, and a client its lease, while disks stall for longer
//! than the TTL.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join;
use raftkv_cluster::MemberId;
use raftkv_store::testing::caller;
use raftkv_store::{ApplyError, Block, ChangeFailure, ClusterChange, Error, LeaseOption, Op, Rejection};
use tokio::time::{Instant, sleep, timeout};

use crate::latency::round_trips::{ROUND_TRIP, check_cluster, service};
use crate::world::host::member;
use crate::world::{Millis, Shared, lock};

const TTL: Duration = Duration::from_secs(10);
const STALL: Duration = Duration::from_secs(14);

pub fn leader(world: &Shared) -> u64 {
    let world = lock(world);
    world.running().into_iter().find(|id| world.leads(*id)).expect("a member leads")
}

pub fn set_hung(world: &Shared, id: u64, is_hung: bool) {
    lock(world).host(id).hung.send_replace(is_hung);
}

/// Grants a lease, and opens it with its first renewal.
pub async fn open_lease(world: &Shared, at: u64) -> u64 {
    let (service, caller) = (service(world, at), caller());
    let lease = service.session(&caller).grant(0, TTL.as_millis() as u64, None).await.unwrap().value;
    service.session(&caller).renew(lease).await.unwrap();
    lease
}

pub async fn renew(world: &Shared, at: u64, lease: u64) -> Result<u64, Error> {
    Ok(service(world, at).session(&caller()).renew(lease).await?.value)
}

/// Renews a lease every third of its TTL, and returns the first failure.
async fn hold(world: &Shared, at: u64, lease: u64) -> String {
    loop {
        sleep(TTL / 3).await;
        match timeout(Duration::from_millis(3 * ROUND_TRIP), renew(world, at, lease)).await {
            Ok(Ok(ttl_millis)) if u128::from(ttl_millis) == TTL.as_millis() => {}
            failure => return format!("a renewal at member {at} gets {failure:?}"),
        }
    }
}

pub async fn put(world: &Shared, at: u64) -> Result<(), Error> {
    let put = Op::Put { key: b"k".into(), value: Some(b"v".into()), lease: LeaseOption::None, prev: true };
    service(world, at).session(&caller()).transact(vec![Block { then: vec![put], ..Block::default() }], None).await?;
    Ok(())
}

/// Writes without a pause. During a stall, the writes fail.
async fn write(world: &Shared, at: u64) -> ! {
    loop {
        if put(world, at).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Stalls the disks in this order, at random moments, under a writer. Returns a holder's failure.
async fn stall(world: &Shared, rng: &mut Rng, disks: &[u64]) -> Option<String> {
    let running = lock(world).running();
    let [holder_at, writer_at] = [(); 2].map(|()| rng.choice(&running).copied().expect("members run"));
    let lease = open_lease(world, holder_at).await;
    let faults = async {
        sleep(Duration::from_millis(rng.u64(..200))).await;
        for id in disks {
            set_hung(world, *id, true);
            sleep(Duration::from_millis(rng.u64(..2 * ROUND_TRIP))).await;
        }
        sleep(STALL).await;
        disks.iter().for_each(|id| set_hung(world, *id, false));
    };
    let failure = tokio::select! {
        biased;
        failure = hold(world, holder_at, lease) => Some(format!("with the disks {disks:?} stalled, {failure}")),
        never = write(world, writer_at) => never,
        () = faults => None,
    };
    disks.iter().for_each(|id| set_hung(world, *id, false));
    // The entries that have queued up must not end the lease either.
    sleep(Duration::from_secs(1)).await;
    let after = renew(world, holder_at, lease).await;
    failure.or(after.err().map(|error| format!("after the stall of the disks {disks:?}, a renewal gets {error:?}")))
}

/// In half of the rounds the leader's disk stalls first, so that the followers commit without it.
async fn check_stalls_of_all_disks(members: u64, rounds: u64) {
    check_cluster(members, async |world| {
        let mut rng = Rng::with_seed(members);
        let mut failures = Vec::new();
        for round in 0..rounds {
            let mut disks = Vec::from_iter(1..=members);
            rng.shuffle(&mut disks);
            if round % 2 == 0 {
                let leader = leader(world);
                disks.sort_by_key(|id| *id != leader);
            }
            failures.extend(stall(world, &mut rng, &disks).await);
        }
        failures
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lease_outlasts_a_stall_of_all_disks() {
    check_stalls_of_all_disks(3, 6).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_lease_outlasts_a_stall_of_all_disks() {
    check_stalls_of_all_disks(3, 60).await;
    check_stalls_of_all_disks(5, 30).await;
}

/// Returns the highest term of any member.
fn term(world: &Shared) -> u64 {
    let running = lock(world).running();
    running.into_iter().map(|id| service(world, id).leadership().term).max().expect("members run")
}

/// Stalls the disks of a majority in turn, under a writer and a lease holder. Each stall has a
/// member's distance from the leader, and its time since the previous stall.
///
/// Only a leader whose disk has stalled an election timeout before the majority may hand over. If
/// it does so just before the majority stalls, the holder may lose its lease.
async fn stall_in_turn(world: &Shared, stalls: &[(u64, Millis)]) -> Result<(), String> {
    let members = lock(world).running();
    let (first_leader, first_term) = (leader(world), term(world));
    let member_at = |distance| (first_leader - 1 + distance) % members.len() as u64 + 1;
    let lease = open_lease(world, first_leader).await;

    let mut millis = 1000;
    let mut times = Vec::new();
    for &(distance, gap_millis) in stalls {
        millis += gap_millis;
        times.push(millis);
        let id = member_at(distance);
        lock(world).after(millis, move |world| world.host(id).hung.send_modify(|is_hung| *is_hung = true));
    }
    let majority_millis = times[members.len() / 2];
    let leader_millis = stalls.iter().position(|(distance, _)| *distance == 0).map(|position| times[position]);
    let may_hand_over = leader_millis.is_some_and(|millis| millis + 1000 <= majority_millis);

    let clients = async {
        for round in 0.. {
            let (world, at) = (world.clone(), member_at(round));
            tokio::spawn(async move { join(put(&world, at), renew(&world, at, lease)).await });
            sleep(Duration::from_millis(100)).await;
        }
    };
    let check = async {
        sleep(Duration::from_millis(majority_millis - 400)).await;
        let term_before = term(world);
        sleep(Duration::from_millis(600)).await;
        let stalled_term = term(world);
        if stalled_term != first_term && !may_hand_over {
            return Err("the leader has handed over too early".to_owned());
        }
        // This outlasts the request timeout, after which the leader's commits are overdue.
        for _ in 0..8 {
            sleep(Duration::from_secs(1)).await;
            if term(world) != stalled_term {
                return Err("a term has begun while a majority is stalled".to_owned());
            }
            if stalled_term == term_before {
                let holders = if stalled_term == first_term { members.clone() } else { vec![leader(world)] };
                for at in holders {
                    renew(world, at, lease).await.map_err(|error| format!("a renewal at {at} gets {error:?}"))?;
                }
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        outcome = check => outcome,
        () = clients => unreachable!("the rounds do not end"),
    }
}

/// Runs each order of members with each sequence of gaps.
async fn check_stalls_in_turn(members: u64, orders: &[&[u64]], gaps_millis: &[[Millis; 2]]) {
    for order in orders {
        for &[first_gap, second_gap] in gaps_millis {
            let stalls = Vec::from_iter(order.iter().copied().zip([0, first_gap, second_gap]));
            check_cluster(members, async |world| {
                Vec::from_iter(stall_in_turn(world, &stalls).await.err().map(|why| format!("{stalls:?}: {why}")))
            })
            .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn majority_that_stalls_in_turn_keeps_its_leader() {
    check_stalls_in_turn(3, &[&[1, 0], &[0, 1], &[0, 2]], &[[300; 2], [2000; 2]]).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_majority_that_stalls_in_turn_keeps_leader() {
    let even_gaps = Vec::from_iter((0..=3000).step_by(200).map(|gap| [gap; 2]));
    check_stalls_in_turn(3, &[&[0, 1], &[0, 2], &[1, 0], &[1, 2], &[2, 0], &[2, 1]], &even_gaps).await;

    const GAPS: [Millis; 4] = [0, 700, 1600, 3000];
    let gaps = Vec::from_iter(GAPS.into_iter().flat_map(|first| GAPS.map(|second| [first, second])));
    check_stalls_in_turn(3, &[&[0, 1, 2], &[0, 2, 1], &[1, 0, 2], &[1, 2, 0], &[2, 0, 1], &[2, 1, 0]], &gaps).await;
    check_stalls_in_turn(5, &[&[0, 1, 2], &[0, 4, 3], &[1, 0, 2], &[1, 2, 0], &[1, 2, 3]], &gaps).await;
}

/// The stalled follower is needed for the quorum only after the other one has died.
#[tokio::test(start_paused = true)]
async fn lease_outlasts_a_death_beside_a_stalled_member() {
    check_cluster(3, async |world| {
        let leader = leader(world);
        let [dead, stalled] = [leader % 3 + 1, (leader + 1) % 3 + 1];
        let lease = open_lease(world, leader).await;
        set_hung(world, stalled, true);
        for _ in 0..10 {
            put(world, leader).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
        lock(world).kill(dead);
        Vec::from_iter(timeout(STALL, hold(world, leader, lease)).await.ok())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_a_hung_disk_until_its_timeout() {
    check_cluster(3, async |world| {
        let leader = leader(world);
        let hung = leader % 3 + 1;
        set_hung(world, hung, true);
        for _ in 0..10 {
            put(world, leader).await.unwrap();
            sleep(Duration::from_millis(200)).await;
        }
        let revision = service(world, leader).position().revision;

        let request_timeout = lock(world).settings.request_timeout;
        let log = lock(world).process_mut(hung).handle.clone();
        let change = tokio::spawn(async move { log.reconfigure(ClusterChange::Add(member(4))).await });
        for waits in [true, false] {
            let began = Instant::now();
            assert_eq!(put(world, hung).await, Err(Error::NotApplied(Rejection::DiskHung)));
            assert_eq!(began.elapsed() >= request_timeout, waits, "{:?}", began.elapsed());
        }
        assert_eq!(change.await.unwrap(), Err(ChangeFailure::Rejected(Rejection::DiskHung)));
        set_hung(world, hung, false);
        sleep(Duration::from_secs(1)).await;
        put(world, hung).await.unwrap();
        assert_eq!(service(world, hung).position().revision, revision + 1, "a rejected write was applied");
        Vec::new()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lease_outlasts_a_stall_beside_a_dead_member() {
    check_cluster(3, async |world| {
        let leader = leader(world);
        let [dead, follower] = [leader % 3 + 1, (leader + 1) % 3 + 1];
        lock(world).kill(dead);
        let mut rng = Rng::with_seed(1);
        let mut failures = Vec::new();
        for disk in [follower, leader] {
            failures.extend(stall(world, &mut rng, &[disk]).await);
        }
        failures
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_sees_revocation_that_its_disk_lacks() {
    check_cluster(3, async |world| {
        let leader = leader(world);
        let follower = leader % 3 + 1;
        let revoked = open_lease(world, leader).await;
        let other = open_lease(world, leader).await;
        set_hung(world, leader, true);
        service(world, follower).session(&caller()).revoke(revoked, None).await.unwrap();

        assert!(renew(world, leader, other).await.is_ok(), "the revocation concerns only one lease");
        assert_eq!(service(world, leader).leadership().leader, Some(MemberId(leader)));
        assert!(renew(world, leader, revoked).await.is_err());
        set_hung(world, leader, false);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(renew(world, leader, revoked).await, Err(ApplyError::LeaseNotFound(revoked).into()));
        Vec::new()
    })
    .await;
}

/// The first renewal after an election needs the log, and so this member's disk.
#[tokio::test(start_paused = true)]
async fn member_with_hung_disk_rejects_renewal_at_once() {
    check_cluster(3, async |world| {
        let hung = leader(world);
        let lease = open_lease(world, hung).await;
        set_hung(world, hung, true);
        put(world, hung % 3 + 1).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        assert_ne!(leader(world), hung);

        let began = Instant::now();
        assert!(matches!(renew(world, hung, lease).await, Err(Error::NotApplied(_))));
        assert!(began.elapsed() <= Duration::from_millis(2 * ROUND_TRIP), "{:?}", began.elapsed());
        renew(world, leader(world), lease).await.unwrap();
        renew(world, hung, lease).await.expect("the lease is open again, so it needs no disk");
        Vec::new()
    })
    .await;
}
