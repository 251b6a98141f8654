//! Checks the earliest and the latest moment at which leases and keys may expire.

use std::time::Duration;

use fastrand::Rng;
use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::MemberId;
use raftkv_log::ClusterChange;
use raftkv_redis::testing::run_programs;
use raftkv_store::{ApplyError, Block, Error, Failed, LeaseOption, Op, Service};
use tokio::time::{sleep, timeout};

use crate::workloads::clients::reconfigure;
use crate::workloads::operations::{CLIENT_TIMEOUT, PAUSE_MILLIS, service};
use crate::workloads::users::caller;
use crate::world::faults::{Parameters, pick};
use crate::world::{Millis, Shared, World, lock, run_until};

/// The longest TTL is 20 s, and elections add up to 15 s.
const LEASE_MILLIS_MAX: Millis = 40_000;
/// The least and the most that one unplanned election adds to a lease.
const GRACE_MILLIS: [Millis; 2] = [5000, 11_000];
/// No other client uses this lease and this key, which is `probe` in Redis database 2.
const TIMED_LEASE: u64 = 5000;
const TIMED_KEY: &[u8] = b"redis/db2/probe";

/// Starts the clients that check the earliest moment. They stop at the time `until`.
pub fn start(world: &Shared, until: Millis) {
    let (holder, rng) = (world.clone(), lock(world).rng.fork());
    tokio::spawn(async move { hold_leases(&holder, until, rng).await });
    let (world, rng) = (world.clone(), lock(world).rng.fork());
    tokio::spawn(async move { write_expiring_keys(&world, until, rng).await });
}

/// Holds a series of leases and renews each a few times. No lease may expire early, whatever
/// happens to the leaders.
pub async fn hold_leases(world: &Shared, until: Millis, mut rng: Rng) {
    for id in 1000.. {
        sleep(Duration::from_millis(rng.u64(1..2 * PAUSE_MILLIS))).await;
        let ttl_millis = rng.u64(500..8000);
        let Some(granting) = service(world, until, &mut rng).await else { return };
        // The client sent its last successful request at this time. A pause of all members does not
        // count, because no client can renew its lease.
        let now = |world: &Shared| {
            let world = lock(world);
            world.now() - world.paused_millis
        };
        let mut renewed_at = now(world);
        if !matches!(timeout(CLIENT_TIMEOUT, granting.session(&caller()).grant(id, ttl_millis, None)).await, Ok(Ok(_)))
        {
            continue;
        }
        loop {
            sleep(Duration::from_millis(rng.u64(1..ttl_millis + 1000))).await;
            let Some(renewing) = service(world, until, &mut rng).await else { return };
            let sent_at = now(world);
            match timeout(CLIENT_TIMEOUT, renewing.session(&caller()).renew(id)).await {
                Ok(Ok(_)) => renewed_at = sent_at,
                Ok(Err(Failed { error: Error::Apply(ApplyError::LeaseNotFound(_)), .. })) => {
                    let held_millis = now(world) - renewed_at;
                    if held_millis < ttl_millis {
                        let why = format!("lease {id} ended after {held_millis} ms instead of {ttl_millis} ms");
                        lock(world).oracle.fail(why);
                    }
                    break;
                }
                _ => {}
            }
        }
    }
}

/// Writes keys with a TTL, directly and in scripts. Each must exist for its whole TTL, counted from
/// its request.
async fn write_expiring_keys(world: &Shared, until: Millis, mut rng: Rng) {
    for number in 0.. {
        sleep(Duration::from_millis(rng.u64(1..2 * PAUSE_MILLIS))).await;
        let Some(service) = service(world, until, &mut rng).await else { return };
        let (name, ttl_millis, sent_at) = (format!("ttl{number}"), rng.u64(1..4000), lock(world).now());
        let key = format!("redis/db2/{name}").into_bytes();
        let is_written = if rng.bool() {
            timeout(CLIENT_TIMEOUT, put(&service, &key, ttl_millis)).await == Ok(Ok(()))
        } else {
            let (caller, set) = (caller(), format!("SET {name} v PX {ttl_millis}"));
            let mut pipeline = service.session(&caller).pipeline();
            let run = run_programs(&mut pipeline, 2, 1, move |_, call| (drop(call(&set)), true));
            timeout(CLIENT_TIMEOUT, run).await == Ok(vec![Ok(())])
        };
        let left_millis = (sent_at + ttl_millis).saturating_sub(lock(world).now());
        if is_written && left_millis > 0 {
            sleep(Duration::from_millis(left_millis)).await;
            let mut world = lock(world);
            if !world.oracle.model().newest.contains_key(&key) {
                world.oracle.fail(format!("a key has expired within its TTL of {ttl_millis} ms"));
            }
        }
    }
}

async fn put(service: &Service, key: &[u8], ttl_millis: u64) -> Result<(), Error> {
    let put =
        Op::Put { key: key.into(), value: Some(b"v".into()), lease: LeaseOption::TtlMillis(ttl_millis), prev: false };
    service.session(&caller()).transact(vec![Block { then: vec![put], ..Block::default() }], None).await?;
    Ok(())
}

/// Checks that all leases expire after the clients have left.
pub async fn check_leases_end(world: &Shared) {
    let began = lock(world).now();
    while !lock(world).oracle.model().leases.is_empty() && !lock(world).oracle.has_failed() {
        let now = lock(world).now();
        if now > began + LEASE_MILLIS_MAX {
            return lock(world).oracle.fail(format!("leases are left {LEASE_MILLIS_MAX} ms after their last renewal"));
        }
        run_until(world, now + 500).await;
    }
}

/// Checks that the old leases expire, and that new ones expire on time.
pub async fn check_latest(world: &Shared, parameters: &Parameters) {
    check_leases_end(world).await;
    let checked = check_new_expiry(world, parameters).await;
    if let Err(why) = checked.and_then(|()| check_unix_time(&lock(world))) {
        lock(world).oracle.fail(why);
    }
}

/// What happens to the leader while the lease and the key count down.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    Nothing,
    Transfer,
    Kill,
}

/// Lets a lease and a key expire in a cluster without faults, perhaps with a change of leader.
async fn check_new_expiry(world: &Shared, parameters: &Parameters) -> Result<(), String> {
    let Some(leader) = leader(&lock(world)) else { return Ok(()) };
    let (mut rng, term) = (lock(world).rng.fork(), leader.leadership().term);
    let voters = lock(world).oracle.voters().clone();
    let running = lock(world).running();
    let others = Vec::from_iter(voters.iter().copied().filter(|id| *id != leader.id().0 && running.contains(id)));
    let survives = others.len() > voters.len() / 2;
    let event = if survives { pick(&mut rng, &[Event::Nothing, Event::Transfer, Event::Kill]) } else { Event::Nothing };
    let (ttl_millis, sent_at, writer) = (rng.u64(2000..5000), lock(world).now(), leader.clone());
    let written = tokio::spawn(async move {
        let (caller, put) = (caller(), put(&writer, TIMED_KEY, ttl_millis));
        let session = writer.session(&caller);
        let (put, granted) = tokio::join!(biased; put, session.grant(TIMED_LEASE, ttl_millis, None));
        put.and(granted.map(drop).map_err(Error::from))
    });
    run_until(world, sent_at + 1500).await;
    if !written.is_finished() || written.await.is_ok_and(|written| written.is_err()) {
        return Err("a healthy cluster does not accept a lease and a key".to_owned());
    }
    let (event_at, last_index) = (sent_at + 1500, lock(world).oracle.last());
    match event {
        Event::Nothing => {}
        Event::Transfer => {
            drop(tokio::spawn(async move { reconfigure(&leader, ClusterChange::Lead(MemberId(others[0]))).await }))
        }
        Event::Kill => {
            // A higher-priority voter may have taken over meanwhile.
            let current = self::leader(&lock(world)).unwrap_or(leader);
            lock(world).kill(current.id().0);
        }
    }

    // When the next leader has committed an entry, and when the key and the lease have expired.
    let (mut resumed_at, mut key_at, mut lease_at) = (None, None, None);
    while key_at.and(lease_at).is_none() {
        let now = lock(world).now() + 5;
        run_until(world, now).await;
        let world = lock(world);
        if world.oracle.has_failed() || now > sent_at + LEASE_MILLIS_MAX {
            return Err(format!("a TTL of {ttl_millis} ms has not ended after {event:?}"));
        }
        let model = world.oracle.model();
        resumed_at = resumed_at.or((world.oracle.last() > last_index).then_some(now));
        key_at = key_at.or((!model.newest.contains_key(TIMED_KEY)).then_some(now));
        lease_at = lease_at.or((!model.leases.contains_key(&TIMED_LEASE)).then_some(now));
    }
    let elections = self::leader(&lock(world)).map(|leader| leader.leadership().term - term);
    if elections != Some(u64::from(event != Event::Nothing)) {
        return Ok(());
    }
    // The leader may have handed over to a higher-priority voter just before it was killed.
    let event = if lock(world).oracle.began_with_transfer(term + 1) { Event::Transfer } else { event };
    // A check that has returned above could not judge, and counts as not run.
    match event {
        Event::Nothing => count_reached("check: expiry under one leader"),
        Event::Transfer => count_reached("check: expiry after a leadership transfer"),
        Event::Kill => count_reached("check: expiry after the leader's death"),
    }
    // Each of the two writes may wait for the commit before it. A follower is one message behind.
    let commit_millis = 2 * (parameters.latency + parameters.jitter) + 2 * parameters.sync_millis;
    let outage_millis = if event == Event::Nothing { 0 } else { resumed_at.unwrap_or(event_at) - event_at };
    let (earliest, latest) = (ttl_millis, ttl_millis + 15 + 3 * commit_millis + outage_millis);
    let [grace_min, grace_max] = if event == Event::Kill { GRACE_MILLIS } else { [0, 0] };
    let allowed = [("key", key_at, earliest..=latest), ("lease", lease_at, earliest + grace_min..=latest + grace_max)];
    for (what, ended_at, allowed) in allowed {
        let lived_millis = ended_at.expect("the loop has seen it") - sent_at;
        if !allowed.contains(&lived_millis) {
            return Err(format!("after {event:?}, a {what} has lived for {lived_millis} ms instead of {allowed:?}"));
        }
    }
    Ok(())
}

/// The cluster's Unix time must be near the median of the system clocks, however they have jumped.
fn check_unix_time(world: &World) -> Result<(), String> {
    let Some(leader) = leader(world) else { return Ok(()) };
    count_reached("check: the cluster's Unix time");
    let members = world.oracle.members().iter().filter(|id| world.hosts.contains_key(id));
    let mut clocks = Vec::from_iter(members.map(|id| world.wall_clock_micros(*id) / 1000));
    clocks.sort_unstable();
    let (allowed, now) =
        (clocks[(clocks.len() - 1) / 2] - 200..=clocks[clocks.len() / 2] + 1200, leader.now().unix_millis);
    if allowed.contains(&now) { Ok(()) } else { Err(format!("the cluster's time is {now} with the clocks {clocks:?}")) }
}

/// Returns the service of the newest leader.
fn leader(world: &World) -> Option<Service> {
    let services = world.hosts.values().filter_map(|host| Some(&host.process.as_ref()?.service));
    let leaders = services.filter(|service| service.leadership().leader == Some(service.id()));
    leaders.max_by_key(|service| service.leadership().term).cloned()
}
