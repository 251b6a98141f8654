//! Checks that a client keeps its lease while disks stall for longer than the TTL.

use std::time::Duration;

use fastrand::Rng;
use raftkv_cluster::MemberId;
use raftkv_store::testing::caller;
use raftkv_store::{ApplyError, Block, Error, LeaseOption, Op};
use tokio::time::{Instant, sleep, timeout};

use crate::latency::round_trips::{ROUND_TRIP, check_cluster, service};
use crate::world::{Shared, lock};

const TTL: Duration = Duration::from_secs(10);
const STALL: Duration = Duration::from_secs(14);

fn leader(world: &Shared) -> u64 {
    let world = lock(world);
    world.running().into_iter().find(|id| world.leads(*id)).expect("a member leads")
}

fn set_hung(world: &Shared, id: u64, is_hung: bool) {
    lock(world).host(id).hung.send_replace(is_hung);
}

/// Grants a lease, and opens it with its first renewal.
async fn open_lease(world: &Shared, at: u64) -> u64 {
    let (service, caller) = (service(world, at), caller());
    let lease = service.session(&caller).grant(0, TTL.as_millis() as u64, None).await.unwrap().value;
    service.session(&caller).renew(lease).await.unwrap();
    lease
}

async fn renew(world: &Shared, at: u64, lease: u64) -> Result<u64, Error> {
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

async fn put(world: &Shared, at: u64) -> Result<(), Error> {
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
