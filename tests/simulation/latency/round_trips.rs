//! Checks how many round trips and fsyncs each kind of request takes in a cluster without faults.
//!
//! The delays are fixed, and the requests start at several offsets from a tick. So a request that
//! waits for a tick or for a timer exceeds its bound. `docs/performance.md` has the same numbers.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use raftkv_cluster::MemberId;
use raftkv_log::ClusterChange;
use raftkv_redis::testing::run_programs;
use raftkv_store::testing::caller;
use raftkv_store::{Block, Consistency, KeyRange, LeaseOption, Op, Query, Service, WatchPosition};
use tokio::time::{Instant, sleep};

use crate::workloads::clients::reconfigure;
use crate::world::host::member;
use crate::world::settings::Settings;
use crate::world::{Millis, Shared, World, lock, run_until};

pub const ROUND_TRIP: Millis = 14;
pub const FSYNC: Millis = 3;

/// A request starts at up to this many offsets from a tick, 5 ms apart.
const OFFSETS: u64 = 20;

#[derive(Debug, Clone, Copy)]
enum Request {
    StaleRead,
    Read,
    /// A read that begins while this member syncs a write.
    ReadBesideWrite,
    Write,
    /// A command with the long work limit.
    Compaction,
    Grant,
    /// A renewal that opens its lease.
    FirstRenewal,
    Renewal,
    /// A write at the leader, until a watcher at this member has its event.
    Event,
    Script,
    Lock,
    /// An unlock, until the next client at the same member holds the lock.
    Handover,
    MemberList,
    AddLearner,
    RemoveLearner,
    /// A transfer of the leadership, and a read at the same member directly after it.
    TransferAndRead,
}

impl Request {
    /// Returns the round trips and the fsyncs, and the milliseconds that batching may add. A
    /// follower needs one more round trip for a read if it forms no quorum with the leader.
    fn bound(self, is_leader: bool, members: u64) -> (f64, u64, Millis) {
        let (hop, read) = (if is_leader { 0.0 } else { 1.0 }, if is_leader || members == 3 { 1.0 } else { 2.0 });
        match self {
            Request::StaleRead => (0.0, 0, 0),
            Request::Read | Request::ReadBesideWrite | Request::Renewal => (read, 0, 2),
            Request::Write | Request::Grant | Request::FirstRenewal | Request::Compaction => (1.0 + hop, 1, 5),
            Request::Event => (1.0 + hop / 2.0, 1, 5),
            Request::Script | Request::Lock | Request::Handover => (1.0 + hop + read, 1, 7),
            Request::MemberList => (read + hop, 0, 2),
            Request::AddLearner | Request::RemoveLearner => (2.0 + hop, 1, 0),
            Request::TransferAndRead => (5.5 + hop, 3, 2),
        }
    }

    /// Whether two clients can send it at once, and neither has to wait for the other.
    fn may_overlap(self) -> bool {
        use Request::*;
        matches!(self, StaleRead | Read | Write | Grant | Renewal | Event | Lock)
    }

    /// Sends the request to a member, and returns how long it took. `number` is unique.
    async fn send(self, world: &Shared, at: u64, number: u64) -> Millis {
        let (service, caller) = (service(world, at), caller());
        let (leader, key) = (MemberId::or_zero(service.leadership().leader), format!("key{number}").into_bytes());
        let kv = service.session(&caller);
        let put = || {
            let put = Op::Put { key: key[..].into(), value: Some(b"v".into()), lease: LeaseOption::None, prev: true };
            vec![Block { then: vec![put], ..Block::default() }]
        };
        let mut start = Instant::now();
        match self {
            Request::StaleRead => drop(kv.get(&key, None, Consistency::Stale).await.unwrap()),
            Request::Read => drop(kv.list(Query::new(KeyRange::ALL), Consistency::Linearizable).await.unwrap()),
            Request::ReadBesideWrite => {
                let read = async {
                    sleep(Duration::from_millis(ROUND_TRIP / 2 + 1)).await;
                    let start = Instant::now();
                    kv.get(&key, None, Consistency::Linearizable).await.unwrap();
                    start.elapsed().as_millis() as Millis
                };
                return join(self::service(world, leader).session(&caller).transact(put(), None), read).await.1;
            }
            Request::Compaction => {
                let revision = kv.transact(put(), None).await.unwrap().header.revision;
                start = Instant::now();
                kv.compact(revision, None).await.unwrap();
            }
            Request::Write => drop(kv.transact(put(), None).await.unwrap()),
            Request::Grant => drop(kv.grant(0, 3_600_000, None).await.unwrap()),
            Request::FirstRenewal => {
                let lease = kv.grant(0, 3_600_000, None).await.unwrap().value;
                start = Instant::now();
                kv.renew(lease).await.unwrap();
                let took = start.elapsed().as_millis() as Millis;
                kv.revoke(lease, None).await.unwrap();
                return took;
            }
            Request::Renewal => {
                kv.renew(LEASE).await.unwrap();
                start = Instant::now();
                kv.renew(LEASE).await.unwrap();
            }
            Request::Event => {
                let next = WatchPosition::start_of(service.position().revision + 1);
                let mut watcher = kv.resume(KeyRange::One(key.clone().into()), next).await.unwrap().value;
                let event = async {
                    while watcher.read().unwrap().events.is_empty() {
                        watcher.changed().await;
                    }
                };
                join(self::service(world, leader).session(&caller).transact(put(), None), event).await.0.unwrap();
            }
            Request::Script => {
                let results = run_programs(&mut kv.pipeline(), 0, 1, |_, call| (drop(call("INCR n")), true)).await;
                assert_eq!(results, [Ok(())]);
            }
            Request::Lock => drop(kv.lock(&key, LEASE, Bytes::new()).await.unwrap()),
            Request::Handover => {
                let held = kv.lock(&key, LEASE, Bytes::new()).await.unwrap().value;
                let unlock = async {
                    sleep(Duration::from_secs(1)).await;
                    start = Instant::now();
                    kv.unlock(&held.key, None).await.unwrap();
                };
                join(kv.lock(&key, 0, Bytes::new()), unlock).await.0.unwrap();
            }
            Request::MemberList => drop(kv.members(Consistency::Linearizable).await.unwrap()),
            Request::AddLearner | Request::RemoveLearner => {
                lock(world).add_host(number, false);
                reconfigure(&service, ClusterChange::Add(member(number))).await.unwrap();
                let added = start.elapsed();
                lock(world).removals.insert(number, false);
                reconfigure(&service, ClusterChange::Remove(MemberId(number))).await.unwrap();
                let took = if matches!(self, Request::AddLearner) { added } else { start.elapsed() - added };
                return took.as_millis() as Millis;
            }
            Request::TransferAndRead => {
                // A transfer waits for the entries in flight. This write postpones the one with
                // which an idle leader logs the time.
                kv.transact(put(), None).await.unwrap();
                start = Instant::now();
                let successor = (1..=3).find(|id| ![at, leader].contains(id)).expect("there are three members");
                reconfigure(&service, ClusterChange::Lead(MemberId(successor))).await.unwrap();
                kv.get(&key, None, Consistency::Linearizable).await.unwrap();
            }
        }
        start.elapsed().as_millis() as Millis
    }
}

const LEASE: u64 = 1;

pub fn service(world: &Shared, id: u64) -> Service {
    lock(world).service(id).expect("the member runs")
}

/// Returns the requests that have exceeded their bounds. Tries only every `stride`th offset.
async fn measure(world: &Shared, members: u64, stride: usize) -> Vec<String> {
    use Request::*;
    let (mut failures, mut number) = (Vec::new(), 100);
    let reads = [StaleRead, Read, ReadBesideWrite, MemberList];
    let writes = [Write, Compaction, Grant, FirstRenewal, Renewal, Event, Script, Lock, Handover];
    for request in [&reads[..], &writes, &[AddLearner, RemoveLearner, TransferAndRead]].concat() {
        for is_leader in [true, false] {
            let (mut alone, mut overlapping) = (0, 0);
            for offset in (0..OFFSETS).step_by(stride) {
                sleep(Duration::from_millis(300 + 5 * offset)).await;
                let leader = MemberId::or_zero(service(world, 1).leadership().leader);
                let at = if is_leader { leader } else { leader % 3 + 1 };
                number += 3;
                alone = alone.max(request.send(world, at, number).await);
                if request.may_overlap() {
                    let later = async {
                        sleep(Duration::from_millis(offset)).await;
                        request.send(world, at, number + 1).await
                    };
                    let (first, second) = join(request.send(world, at, number + 2), later).await;
                    overlapping = overlapping.max(first).max(second);
                }
            }
            let (round_trips, fsyncs, batching) = request.bound(is_leader, members);
            let alone_max = (round_trips * ROUND_TRIP as f64) as Millis + fsyncs * FSYNC + batching;
            // A write may have to wait for the fsync of another.
            if alone > alone_max || overlapping > alone_max + fsyncs * FSYNC {
                let place = if is_leader { "the leader" } else { "a follower" };
                failures.push(format!("{request:?} at {place}: {alone} or {overlapping} ms instead of {alone_max}"));
            }
        }
    }
    failures
}

async fn check_bounds(members: u64, stride: usize) {
    check_cluster(members, async |world| measure(world, members, stride).await).await;
}

/// Starts a cluster with fixed delays and the lease 1. `check` returns its failures.
pub async fn check_cluster(members: u64, check: impl AsyncFnOnce(&Shared) -> Vec<String>) {
    let settings = Settings { snapshot_count: u64::MAX, segment_bytes: 1 << 20, ..Settings::default() };
    check_cluster_with(members, settings, check).await;
}

pub async fn check_cluster_with(members: u64, settings: Settings, check: impl AsyncFnOnce(&Shared) -> Vec<String>) {
    raftkv_base::blocking::in_place();
    let world = World::new(1, settings);
    {
        let mut world = lock(&world);
        (world.scripted, world.net.latency) = (true, ROUND_TRIP / 2);
        for id in 1..=members {
            world.add_host(id, true);
            world.host(id).sync_millis = FSYNC;
        }
        world.oracle.bootstrapped(1..=members);
        (1..=members).for_each(|id| world.start(id));
    }
    run_until(&world, 5000).await;
    let checked = async {
        service(&world, 1).session(&caller()).grant(LEASE, 3_600_000, None).await.unwrap();
        check(&world).await
    };
    tokio::select! {
        biased;
        failures = checked => assert!(failures.is_empty(), "{members} members: {failures:#?}"),
        () = run_until(&world, 3_600_000) => panic!("{:?}", lock(&world).oracle.failure()),
    }
    // The members would otherwise run on beside the caller's next cluster.
    (1..=members).for_each(|id| lock(&world).kill(id));
}

#[tokio::test(start_paused = true)]
async fn three_members_take_the_stated_round_trips() {
    check_bounds(3, 7).await;
}

#[tokio::test(start_paused = true)]
async fn five_members_take_the_stated_round_trips() {
    check_bounds(5, 7).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_requests_take_the_stated_round_trips() {
    check_bounds(3, 1).await;
    check_bounds(5, 1).await;
}
