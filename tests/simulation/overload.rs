//! Checks the admission of writes on narrow links, distant quorums, and narrow or high-latency
//! disks.
//!
//! Unlike the other simulations, these have the sizes of production. For the table of the grid, run
//! `long_overload_grid_works_at_capacity` with `--ignored --nocapture`.

use std::cell::RefCell;
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::{join, join_all};
use raftkv_store::testing::caller;
use raftkv_store::{Block, Error, KeyRange, Op, Rejection};
use tokio::time::{Instant, sleep, timeout};

use crate::disk_stalls::{leader, open_lease, renew, set_hung};
use crate::latency::round_trips::{check_cluster_with, service};
use crate::world::settings::Settings;
use crate::world::shared_link::SharedLink;
use crate::world::slow_link::SlowLink;
use crate::world::{Millis, Shared, lock};

const VALUE_BYTES: usize = 100_000;
const BUSY: Error = Error::NotApplied(Rejection::Busy);
const UNLIMITED: u64 = 1 << 40;

/// The way of a write. The bandwidths are in bytes per second, for each copy of the log.
#[derive(Debug, Clone, Copy)]
struct Path {
    link: u64,
    round_trip: Millis,
    disk: u64,
    fsync: Millis,
}

const FAST: Path = Path { link: UNLIMITED, round_trip: 50, disk: UNLIMITED, fsync: 1 };
const NARROW_LINK: Path = Path { link: 600_000, ..FAST };
const NARROW_DISK: Path = Path { disk: 600_000, ..FAST };
const LATE_DISK: Path = Path { round_trip: 2, fsync: 600, ..FAST };
const DISTANT: Path = Path { round_trip: 600, ..FAST };

/// Three members.
#[derive(Clone, Copy)]
struct Cluster<'a> {
    world: &'a Shared,
    /// The leader comes first.
    members: [u64; 3],
}

impl Cluster<'_> {
    fn leader(&self) -> &[u64] {
        &self.members[..1]
    }

    fn set_path(self, path: Path) {
        let mut world = lock(self.world);
        world.net.latency = path.round_trip / 2;
        for follower in &self.members[1..] {
            world.net.slow.insert(*follower, SlowLink::unbounded(path.link));
            world.net.slow_outbound.insert(*follower, SlowLink::unbounded(path.link));
        }
        for id in self.members {
            world.host(id).sync_millis = path.fsync;
            world.host(id).disk_bytes_per_second = Some(path.disk);
        }
    }

    /// Lets the followers share the leader's link. The first one gets this percentage of it.
    fn share_link(self, bytes_per_second: u64, percent: u64) {
        let [leader, first, second] = self.members;
        let mut world = lock(self.world);
        let link = SharedLink::new(bytes_per_second, &[(first, percent), (second, 100 - percent)], world.now());
        world.net.shared_outbound.insert(leader, link);
    }

    /// Sends writes at random times, whatever becomes of the earlier ones. Returns their errors.
    async fn arrivals(self, members: &[u64], writes: usize, time: Duration, bytes: usize) -> Vec<Error> {
        let write = async |at: u64, delay: Duration| {
            sleep(delay).await;
            self.put(at, bytes).await.err()
        };
        let mut rng = Rng::with_seed(1);
        let writes = members.iter().cycle().take(writes).map(|at| write(*at, time.mul_f64(rng.f64())));
        join_all(writes).await.into_iter().flatten().collect()
    }

    async fn put(self, at: u64, bytes: usize) -> Result<(), Error> {
        let value = Bytes::from(vec![0; bytes]);
        lock(self.world).oracle.sent_write(&value);
        let outcome = service(self.world, at).session(&caller()).put(b"key", &value).await.map_err(Error::from);
        if let Err(Error::NotApplied(_)) = outcome {
            lock(self.world).oracle.rejected(&value);
        }
        outcome.map(drop)
    }

    async fn delete(self, at: u64, bytes: usize) -> Result<(), Error> {
        let delete = Op::Delete { keys: KeyRange::One(vec![b'k'; 1000].into()), prev: false };
        let txn = vec![Block { then: vec![delete; bytes.div_ceil(1000)], ..Block::default() }];
        service(self.world, at).session(&caller()).transact(txn, Some(b"once")).await?;
        Ok(())
    }

    /// Sends concurrent writes, and returns how many are rejected. No outcome may be unknown.
    async fn burst(self, members: &[u64], writes: usize, bytes: usize) -> usize {
        let outcomes = join_all(members.iter().cycle().take(writes).map(|at| self.put(*at, bytes))).await;
        assert!(outcomes.iter().all(|outcome| matches!(outcome, Ok(()) | Err(BUSY))), "{outcomes:?}");
        outcomes.iter().filter(|outcome| outcome.is_err()).count()
    }

    /// Runs `task` while clients write one value after the other.
    async fn beside_load<T>(self, members: &[u64], clients: usize, bytes: usize, task: impl Future<Output = T>) -> T {
        let write = async |at: &u64| {
            loop {
                let outcome = self.put(*at, bytes).await;
                assert!(matches!(outcome, Ok(()) | Err(BUSY)), "{outcome:?}");
            }
        };
        tokio::select! {
            biased;
            _ = join_all(members.iter().cycle().take(clients).map(write)) => unreachable!("the load never ends"),
            result = task => result,
        }
    }

    /// Returns the time of the slowest of 15 small writes, one after the other.
    async fn slowest_small_write(self, at: u64) -> Millis {
        let mut slowest = 0;
        for _ in 0..15 {
            let began = Instant::now();
            self.put(at, 10).await.unwrap();
            slowest = slowest.max(began.elapsed().as_millis() as Millis);
        }
        slowest
    }
}

/// Runs `check` on a cluster that has been quiet since its last small write.
async fn on_path(path: Path, check: impl AsyncFnOnce(Cluster<'_>)) {
    on_path_with(Settings::default(), path, check).await;
}

async fn on_path_with(settings: Settings, path: Path, check: impl AsyncFnOnce(Cluster<'_>)) {
    let sizes = Settings {
        snapshot_count: u64::MAX,
        snapshot_log_bytes: 1 << 30,
        segment_bytes: 16 << 20,
        message_bytes_max: 1 << 20,
        value_bytes_max: 1 << 20,
        requests_max: 8192,
        ..settings
    };
    let run = async |world: &Shared| {
        let leader = leader(world);
        let cluster = Cluster { world, members: [leader, leader % 3 + 1, (leader + 1) % 3 + 1] };
        cluster.set_path(path);
        cluster.put(leader, 10).await.unwrap();
        // A member believes a longer round trip only after it has lasted for 10 s.
        sleep(Duration::from_secs(if path.round_trip > FAST.round_trip { 12 } else { 5 })).await;
        check(cluster).await;
        Vec::new()
    };
    check_cluster_with(3, sizes, run).await;
}

/// The 64 writes of the load would fill the path for more than 10 s.
#[tokio::test(start_paused = true)]
async fn small_writes_overtake_a_bulk_load() {
    for path in [NARROW_LINK, NARROW_DISK] {
        on_path(path, async |cluster| {
            let small_writes = join_all(cluster.members.map(|at| cluster.slowest_small_write(at)));
            let slowest = cluster.beside_load(&cluster.members, 64, VALUE_BYTES, small_writes).await;
            assert!(slowest.iter().all(|millis| *millis < 1700), "{path:?}: {slowest:?}");
        })
        .await;
    }
}

/// A write stays in the window after its client has left.
#[tokio::test(start_paused = true)]
async fn small_writes_overtake_impatient_clients() {
    on_path(NARROW_LINK, async |cluster| {
        let leader = cluster.members[0];
        let write = async |_| loop {
            timeout(Duration::from_millis(700), cluster.put(leader, VALUE_BYTES)).await.ok();
        };
        tokio::select! {
            biased;
            _ = join_all((0..64).map(write)) => {}
            slowest = cluster.slowest_small_write(leader) => assert!(slowest < 1500, "{slowest}"),
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn burst_fills_a_slow_link_and_the_rest_is_rejected() {
    on_path(NARROW_LINK, async |cluster| {
        let rejected = cluster.burst(cluster.leader(), 64, VALUE_BYTES).await;
        assert!((43..=47).contains(&rejected), "the link carries 18 of 64 writes in 3 s: {rejected}");
        assert_eq!(cluster.burst(&cluster.members, 15, VALUE_BYTES).await, 0, "these take 2.5 s");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn single_write_beyond_the_window_succeeds() {
    on_path(Path { link: 300_000, ..FAST }, async |cluster| cluster.put(cluster.members[0], 1 << 20).await.unwrap())
        .await;
}

#[tokio::test(start_paused = true)]
async fn burst_on_a_wide_link_takes_three_commits() {
    for path in [FAST, DISTANT] {
        on_path(path, async |cluster| {
            let burst = cluster.burst(cluster.leader(), 64, VALUE_BYTES);
            assert_eq!(timeout(Duration::from_millis(3 * path.round_trip + 20), burst).await, Ok(0), "{path:?}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_burst_succeeds_at_any_latency() {
    // A cluster with a latency of 1.5 s needs longer timeouts.
    let patient = Settings { election_ticks: 40, request_timeout: Duration::from_secs(10), ..Settings::default() };
    for (millis, settings) in [(600, Settings::default()), (1500, patient)] {
        for path in [Path { fsync: millis, ..LATE_DISK }, Path { round_trip: millis, ..DISTANT }] {
            for (members, bytes) in [(1, 20_000), (1, VALUE_BYTES), (3, VALUE_BYTES)] {
                on_path_with(settings.clone(), path, async |cluster| {
                    let rejected = cluster.burst(&cluster.members[..members], 100, bytes).await;
                    assert_eq!(rejected, 0, "{path:?}, {members} members, {bytes} bytes");
                })
                .await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn burst_succeeds_beside_small_writes() {
    on_path(LATE_DISK, async |cluster| {
        let burst = async {
            sleep(Duration::from_millis(2100)).await;
            cluster.burst(cluster.leader(), 100, VALUE_BYTES).await
        };
        assert_eq!(cluster.beside_load(&cluster.members, 10, 8000, burst).await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_burst_succeeds_after_the_latency_has_risen() {
    on_path(Path { link: 2_000_000, ..FAST }, async |cluster| {
        let burst = async {
            sleep(Duration::from_secs(3)).await;
            cluster.set_path(LATE_DISK);
            cluster.burst(cluster.leader(), 100, VALUE_BYTES).await
        };
        assert_eq!(cluster.beside_load(cluster.leader(), 4, VALUE_BYTES, burst).await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_load_on_a_distant_narrow_link_adds_a_second() {
    for bytes in [20_000, VALUE_BYTES] {
        on_path(Path { round_trip: 600, ..NARROW_LINK }, async |cluster| {
            let small_writes = cluster.slowest_small_write(cluster.members[0]);
            let slowest = cluster.beside_load(cluster.leader(), 200, bytes, small_writes).await;
            assert!(slowest < 1800, "{bytes} bytes: {slowest}");
        })
        .await;
    }
}

/// The stall must not pass for the latency of a wide disk.
#[tokio::test(start_paused = true)]
async fn stall_of_a_narrow_disk_does_not_open_the_window() {
    on_path(NARROW_DISK, async |cluster| {
        let stall = async {
            cluster.set_path(Path { fsync: 800, ..NARROW_DISK });
            cluster.put(cluster.members[0], 10).await.unwrap();
            cluster.set_path(NARROW_DISK);
            sleep(Duration::from_secs(1)).await;
            cluster.slowest_small_write(cluster.members[0]).await
        };
        let slowest = cluster.beside_load(cluster.leader(), 64, VALUE_BYTES, stall).await;
        assert!(slowest < 1500, "{slowest}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn wide_window_ends_after_a_pause() {
    on_path(FAST, async |cluster| {
        assert_eq!(cluster.burst(cluster.leader(), 64, VALUE_BYTES).await, 0);
        cluster.set_path(NARROW_LINK);
        sleep(Duration::from_millis(1100)).await;
        let small_writes = cluster.slowest_small_write(cluster.members[0]);
        assert!(cluster.beside_load(cluster.leader(), 64, VALUE_BYTES, small_writes).await < 1500);
    })
    .await;
}

/// The first renewal of a lease goes through the log.
#[tokio::test(start_paused = true)]
async fn deletions_and_renewals_overtake_waiting_puts() {
    for (link, bytes) in [(600_000, VALUE_BYTES), (20_000, 1000)] {
        on_path(Path { link, ..FAST }, async |cluster| {
            let lease = service(cluster.world, cluster.members[0]).session(&caller()).grant(0, 10_000, None).await;
            let requests = async {
                sleep(Duration::from_secs(4)).await;
                let deletions = join_all(cluster.members.map(|at| cluster.delete(at, bytes)));
                let renewal = renew(cluster.world, cluster.members[1], lease.unwrap().value);
                timeout(Duration::from_secs(2), join(deletions, renewal)).await
            };
            let (deletions, renewal) = cluster.beside_load(&cluster.members, 99, bytes, requests).await.unwrap();
            assert_eq!((deletions, renewal), (vec![Ok(()); 3], Ok(10_000)));
        })
        .await;
    }
}

/// Each deletion takes 4 s, so the last one would wait for 76 s. The store keeps the result of its
/// retry for 60 s.
#[tokio::test(start_paused = true)]
async fn large_deletion_ends_before_its_key_expires() {
    let settings = Settings { request_timeout: Duration::from_secs(600), ..Settings::default() };
    on_path_with(settings, Path { link: 75_000, ..FAST }, async |cluster| {
        let deletions = join_all((0..20).map(|_| cluster.delete(cluster.members[0], 300_000)));
        let outcomes = timeout(Duration::from_secs(20), deletions).await.unwrap();
        let rejected = outcomes.iter().filter(|outcome| **outcome == Err(BUSY)).count();
        assert_eq!(rejected, 16, "four start within 15 s: {outcomes:?}");
        assert_eq!(cluster.delete(cluster.members[0], 300_000).await, Ok(()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn large_write_succeeds_beside_too_many_small_ones() {
    on_path(Path { link: 50_000, ..FAST }, async |cluster| {
        let large = async {
            sleep(Duration::from_secs(4)).await;
            cluster.put(cluster.members[0], 50_000).await
        };
        assert_eq!(cluster.beside_load(cluster.leader(), 300, 1000, large).await, Ok(()));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn slow_follower_does_not_slow_the_others() {
    on_path(FAST, async |cluster| {
        let slow = cluster.members[1];
        lock(cluster.world).net.slow.insert(slow, SlowLink::unbounded(50_000));
        lock(cluster.world).host(slow).sync_millis = 600;
        let others = [cluster.members[0], cluster.members[2]];
        assert_eq!(timeout(Duration::from_millis(300), cluster.burst(&others, 64, VALUE_BYTES)).await, Ok(0));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn flood_at_the_leader_leaves_followers_a_share() {
    on_path(NARROW_LINK, async |cluster| {
        let writes = async {
            sleep(Duration::from_secs(4)).await;
            let began = Instant::now();
            assert_eq!(cluster.burst(&cluster.members[1..], 6, VALUE_BYTES).await, 0);
            began.elapsed()
        };
        let elapsed = cluster.beside_load(cluster.leader(), 200, VALUE_BYTES, writes).await;
        assert!(elapsed < Duration::from_secs(3), "{elapsed:?}");
    })
    .await;
}

/// The load is a small part of the capacity, but fills the window during the stall.
#[tokio::test(start_paused = true)]
async fn short_stall_rejects_no_write() {
    for (stalled, writes, bytes) in [(0..3, 450, 5000), (0..3, 50, VALUE_BYTES), (1..2, 450, 5000)] {
        on_path(FAST, async |cluster| {
            let stall = async {
                for (millis, is_hung) in [(1570, true), (2800, false)] {
                    sleep(Duration::from_millis(millis)).await;
                    cluster.members[stalled.clone()].iter().for_each(|id| set_hung(cluster.world, *id, is_hung));
                }
            };
            let (errors, ()) =
                join(cluster.arrivals(&cluster.members, writes, Duration::from_secs(5), bytes), stall).await;
            assert_eq!(errors, [], "members {stalled:?}, {bytes} bytes");
        })
        .await;
    }
}

/// Retransmissions lengthen single round trips, which must not pass for a distant, wide link.
#[tokio::test(start_paused = true)]
async fn retransmissions_do_not_open_the_window() {
    on_path(Path { link: 300_000, round_trip: 2, ..FAST }, async |cluster| {
        let leader = cluster.members[0];
        let hiccups = async {
            for millis in (300..700).step_by(50) {
                sleep(Duration::from_millis(2170)).await;
                let mut world = lock(cluster.world);
                let until = world.now() + millis;
                world.net.delayed_until.insert(leader, until);
            }
        };
        let deletions = async {
            loop {
                let deleted = timeout(Duration::from_millis(1800), cluster.delete(leader, 1)).await;
                assert_eq!(deleted, Ok(Ok(())), "the log holds half a second, and a hiccup adds its own length");
            }
        };
        let story = async {
            tokio::select! {
                biased;
                () = hiccups => {}
                () = deletions => {}
            }
        };
        cluster.beside_load(cluster.leader(), 256, 10_000, story).await;
    })
    .await;
}

/// An import at the leader fills its link, of which one follower gets only 40 %.
#[tokio::test(start_paused = true)]
async fn small_writes_succeed_at_a_crowded_out_follower() {
    on_path(FAST, async |cluster| {
        cluster.share_link(250_000, 40);
        let small_writes = cluster.arrivals(&cluster.members, 90, Duration::from_secs(30), 10);
        assert_eq!(cluster.beside_load(cluster.leader(), 64, 20_000, small_writes).await, []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn restarted_follower_catches_up_on_a_full_link() {
    on_path(FAST, async |cluster| {
        cluster.share_link(250_000, 50);
        let follower = cluster.members[1];
        let restart = async {
            lock(cluster.world).kill(follower);
            sleep(Duration::from_secs(3)).await;
            lock(cluster.world).start(follower);
            sleep(Duration::from_secs(25)).await;
            cluster.slowest_small_write(follower).await
        };
        let slowest = cluster.beside_load(cluster.leader(), 64, 20_000, restart).await;
        assert!(slowest < 2500, "{slowest}");
    })
    .await;
}

/// The follower's own link carries a fifth of the load, so it falls further and further behind.
#[tokio::test(start_paused = true)]
async fn follower_far_behind_rejects_writes() {
    on_path(FAST, async |cluster| {
        let slow = cluster.members[1];
        lock(cluster.world).net.slow.insert(slow, SlowLink::unbounded(20_000));
        let load = cluster.arrivals(cluster.leader(), 150, Duration::from_secs(15), 10_000);
        let late_write = async {
            sleep(Duration::from_secs(6)).await;
            cluster.put(slow, 10).await
        };
        assert_eq!(join(load, late_write).await, (Vec::new(), Err(Error::NotApplied(Rejection::Behind))));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn patient_leader_admits_a_follower_in_a_hurry() {
    let settings = Settings { request_timeout: Duration::from_secs(30), ..Settings::default() };
    on_path_with(settings, NARROW_LINK, async |cluster| {
        let follower = cluster.members[1];
        lock(cluster.world).kill(follower);
        lock(cluster.world).host(follower).settings.request_timeout = Duration::from_secs(5);
        lock(cluster.world).start(follower);
        sleep(Duration::from_secs(2)).await;
        let writes = async {
            sleep(Duration::from_secs(2)).await;
            cluster.burst(&[follower], 3, VALUE_BYTES).await
        };
        assert_eq!(cluster.beside_load(cluster.leader(), 20, VALUE_BYTES, writes).await, 0);
    })
    .await;
}

/// The outcomes of 25 s at twice the capacity.
#[derive(Debug, Default)]
struct Overload {
    /// The writes that have succeeded after the first 5 s, as a percentage of those that fit.
    goodput_percent: u64,
    writes: u64,
    unknown: u64,
    slowest_small_write: Millis,
}

/// Sends writes to all members at random times, beside a lease holder and a client with small ones.
async fn overload(cluster: Cluster<'_>, bytes_per_second: u64, bytes: usize) -> Overload {
    let (warm_up, end) = (Duration::from_secs(5), Duration::from_secs(25));
    // A write has about 100 bytes besides its value.
    let fitting = |time: Duration| time.as_secs() * bytes_per_second / (bytes as u64 + 100);
    let lease = open_lease(cluster.world, cluster.members[0]).await;
    let (began, mut rng) = (Instant::now(), Rng::with_seed(1));
    let result = RefCell::new(Overload { writes: 2 * fitting(end), ..Overload::default() });

    let write = async |at: u64, delay: Duration| {
        sleep(delay).await;
        match cluster.put(at, bytes).await {
            Ok(()) => result.borrow_mut().goodput_percent += 100 * u64::from((warm_up..end).contains(&began.elapsed())),
            Err(Error::Unknown) => result.borrow_mut().unknown += 1,
            Err(error) => assert!(matches!(error, BUSY | Error::NotApplied(Rejection::Behind)), "{error:?}"),
        }
    };
    let members = cluster.members.into_iter().cycle().take(2 * fitting(end) as usize);
    let writes = join_all(members.map(|at| write(at, end.mul_f64(rng.f64()))));
    let others = async {
        while began.elapsed() < end {
            renew(cluster.world, cluster.members[1], lease).await.expect("the lease is renewed");
            let sent = Instant::now();
            cluster.delete(cluster.members[0], 1).await.expect("a deletion gets through");
            let slowest = &mut result.borrow_mut().slowest_small_write;
            *slowest = (sent.elapsed().as_millis() as Millis).max(*slowest);
        }
    };
    join(writes, others).await;
    let result = result.into_inner();
    Overload { goodput_percent: result.goodput_percent / fitting(end - warm_up), ..result }
}

/// Returns whether the cluster has worked at its capacity, and prints a row of the table.
async fn check_overload(path: Path, bytes: usize) -> bool {
    let mut result = Overload::default();
    // A disk writes nothing during the fixed latency of an fsync, and a write can wait for two. So
    // the capacity is that of fsyncs which take a quarter of the request timeout.
    let capacity = path.link.min(path.disk / 1250 * (1250 - path.fsync));
    on_path(path, async |cluster| result = overload(cluster, capacity, bytes).await).await;
    let (narrow, bandwidth) = if path.link < path.disk { ("link", path.link) } else { ("disk", path.disk) };
    let Overload { goodput_percent, writes, unknown, slowest_small_write } = result;
    println!(
        "{narrow} {:>4} kB/s, round trip {:>3} ms, fsync {:>3} ms, {bytes:>7} bytes: {goodput_percent:>3} % of the \
         capacity, {unknown} of {writes} unknown, small writes within {slowest_small_write} ms",
        bandwidth / 1000,
        path.round_trip,
        path.fsync
    );
    // A narrow disk is idle while the acknowledgement of a whole window travels. A larger window would
    // use that time, but would delay the small writes.
    let (goodput_min, unknown_max) = if path.round_trip.max(path.fsync) < 200 { (80, 1) } else { (60, 5) };
    goodput_percent >= goodput_min && 100 * unknown <= unknown_max * writes
}

#[tokio::test(start_paused = true)]
async fn overload_of_small_writes_works_at_capacity() {
    assert!(check_overload(Path { link: 20_000, ..FAST }, 1000).await);
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_overload_of_a_shared_link_works_at_capacity() {
    let mut failures = Vec::new();
    for (link, bytes) in [(1_250_000, 50_000), (250_000, 10_000), (60_000, 1000)] {
        for percent in [50, 45, 40, 35] {
            on_path(Path { round_trip: 2, ..FAST }, async |cluster| {
                cluster.share_link(link, percent);
                let result = overload(cluster, link / 2, bytes).await;
                println!("{link} bytes per second, {percent} % for one follower, {bytes} bytes: {result:?}");
                if result.goodput_percent < 80 || 100 * result.unknown > result.writes {
                    failures.push((link, percent));
                }
            })
            .await;
        }
    }
    assert_eq!(failures, []);
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_overload_grid_works_at_capacity() {
    let mut failures = 0;
    let latencies = [(2, 1), (200, 1), (600, 1), (2, 100), (2, 600), (200, 100)];
    // The largest writes take most of the CPU time.
    for (bandwidth, bytes, count) in
        [(20_000, 1000, 6), (100_000, 8000, 6), (600_000, 100_000, 6), (1_250_000, 1 << 20, 1)]
    {
        for (round_trip, fsync) in latencies.into_iter().take(count) {
            let late = Path { round_trip, fsync, ..FAST };
            for path in [Path { link: bandwidth, ..late }, Path { disk: bandwidth, ..late }] {
                failures += usize::from(!check_overload(path, bytes).await);
            }
        }
    }
    assert_eq!(failures, 0);
}
