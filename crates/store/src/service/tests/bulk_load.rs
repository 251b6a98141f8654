//! Large writes on narrow links, delayed links and slow disks. The clock is simulated.

use raftkv_channels::propose_channel;
use raftkv_log::{Handle, MemberId};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::*;
use crate::command::Envelope;
use crate::state::KEPT_MILLIS;
use crate::{Leadership, Service};

const VALUE_BYTES: usize = 100_000;
const ROUND_TRIP: Duration = Duration::from_millis(50);
const BUSY: Error = Error::NotApplied(Rejection::Busy);

/// The way of a write: a link that sends one write after the other, and a disk with group commit.
#[derive(Debug, Clone, Copy)]
struct Path {
    bytes_per_second: u32,
    round_trip: Duration,
    fsync: Duration,
}

const FAST: Path = Path { bytes_per_second: 1_000_000_000, round_trip: ROUND_TRIP, fsync: Duration::ZERO };
const NARROW: Path = Path { bytes_per_second: 600_000, ..FAST };

fn slow_fsync(millis: u64) -> Path {
    Path { round_trip: Duration::ZERO, fsync: Duration::from_millis(millis), ..FAST }
}

fn delayed(millis: u64) -> Path {
    Path { round_trip: Duration::from_millis(millis), ..FAST }
}

/// Three members that share a log.
struct Cluster {
    members: [Service; 3],
    path: watch::Sender<Path>,
}

impl Cluster {
    fn start(path: Path) -> Self {
        let (member, path) = (Member::start(), watch::Sender::new(path));
        let (sender, mut requests) = propose_channel(1024);
        let (_, leadership) = watch::channel(Leadership { leader: Some(MemberId(1)), ..Leadership::default() });
        let log = || Handle::new(sender.clone(), leadership.clone(), member.applier.view(), Vec::new());
        let members = [1, 2, 3].map(|id| Service::new(MemberId(id), log(), 1));

        let (link, disk) = (path.subscribe(), path.subscribe());
        let (arrivals, mut arrived) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut sent_at = Instant::now();
            while let Some(Request::Write { command, reply }) = requests.recv().await {
                let Path { bytes_per_second, round_trip, .. } = *link.borrow();
                sent_at = sent_at.max(Instant::now()) + Duration::from_secs(command.len() as u64) / bytes_per_second;
                arrivals.send((sent_at + round_trip, Request::Write { command, reply })).unwrap();
            }
        });
        tokio::spawn(async move {
            let mut next = arrived.recv().await;
            while let Some((arrives_at, first)) = next {
                sleep_until(arrives_at).await;
                let mut batch = vec![first];
                next = arrived.try_recv().ok();
                // An idle disk starts its fsync before the second write arrives.
                while let Some((_, request)) = next.take_if(|(at, _)| *at + Duration::from_millis(2) < Instant::now()) {
                    batch.push(request);
                    next = arrived.try_recv().ok();
                }
                let fsync = disk.borrow().fsync;
                if !fsync.is_zero() {
                    sleep(fsync).await;
                }
                batch.into_iter().for_each(|request| member.commit(request));
                if next.is_none() {
                    next = arrived.recv().await;
                }
            }
        });
        Cluster { members, path }
    }
}

fn behind_link(bytes_per_second: u32) -> Service {
    Cluster::start(Path { bytes_per_second, ..FAST }).members[0].clone()
}

/// Starts clients that write large values until the result is dropped.
fn load(members: &[Service], clients: usize, bytes: usize) -> JoinSet<()> {
    let write = |service: Service| async move {
        loop {
            let outcome = put(service.clone(), bytes).await;
            assert!(outcome == Ok(()) || outcome == Err(BUSY), "{outcome:?}");
        }
    };
    members.iter().cycle().take(clients).cloned().map(write).collect()
}

/// Returns the time of the slowest of several small writes, one after the other.
async fn slowest_small_write(service: &Service, writes: usize) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..writes {
        let began = Instant::now();
        put(service.clone(), 10).await.unwrap();
        slowest = slowest.max(began.elapsed());
    }
    slowest
}

/// Returns how many of 100 concurrent writes fail.
async fn rejected_of_burst(members: &[Service], bytes: usize) -> usize {
    let writes = JoinSet::from_iter(members.iter().cycle().take(100).map(|service| put(service.clone(), bytes)));
    writes.join_all().await.iter().filter(|outcome| outcome.is_err()).count()
}

async fn delete(service: Service, bytes: usize) -> Result<(), Error> {
    let delete = Op::Delete { keys: KeyRange::One(vec![b'k'; 1000].into()), prev: false };
    let txn = vec![Block { then: vec![delete; bytes / 1000], ..Block::default() }];
    service.session(&caller()).transact(txn, Some(b"once")).await.map(drop).map_err(Error::from)
}

async fn put(service: Service, bytes: usize) -> Result<(), Error> {
    let value = vec![0; bytes];
    let envelope = Envelope::from(Command::Put { key: b"key", value: &value });
    service.session(&caller()).propose(&envelope, &[]).await.map(drop)
}

async fn burst(service: &Service) -> Vec<Result<(), Error>> {
    JoinSet::from_iter((0..64).map(|_| put(service.clone(), VALUE_BYTES))).join_all().await
}

/// The 64 writes of the load would fill the link for more than 10 s.
#[tokio::test(start_paused = true)]
async fn small_writes_overtake_a_bulk_load() {
    for client_timeout in [Duration::from_secs(60), Duration::from_millis(700)] {
        let service = behind_link(600_000);
        let mut load = JoinSet::new();
        for service in vec![service.clone(); 64] {
            load.spawn(async move {
                loop {
                    timeout(client_timeout, put(service.clone(), VALUE_BYTES)).await.ok();
                }
            });
        }
        for _ in 0..15 {
            assert_eq!(timeout(Duration::from_millis(1500), put(service.clone(), 10)).await, Ok(Ok(())));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn burst_fills_a_slow_link_and_the_rest_is_rejected() {
    let outcomes = burst(&behind_link(600_000)).await;
    let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    assert!((25..=34).contains(&errors.len()), "the link carries 30 of 64 writes in 5 s: {}", errors.len());
    assert!(errors.iter().all(|error| *error == Error::NotApplied(Rejection::Busy)), "{errors:?}");
}

#[tokio::test(start_paused = true)]
async fn single_write_beyond_the_window_succeeds() {
    assert_eq!(put(behind_link(300_000), 1 << 20).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn fast_link_soon_takes_all_writes_at_once() {
    let service = behind_link(1_000_000_000);
    for round_trips in [6, 1] {
        assert_eq!(timeout((round_trips + 1) * ROUND_TRIP, burst(&service)).await, Ok(vec![Ok(()); 64]));
    }
}

#[tokio::test(start_paused = true)]
async fn burst_succeeds_at_any_latency() {
    for path in [600, 1500].into_iter().flat_map(|millis| [slow_fsync(millis), delayed(millis)]) {
        for (members, bytes) in [(1, 20_000), (1, VALUE_BYTES), (3, VALUE_BYTES)] {
            let cluster = Cluster::start(path);
            let rejected = rejected_of_burst(&cluster.members[..members], bytes).await;
            assert_eq!(rejected, 0, "{path:?}, {members} members, {bytes} bytes");
        }
    }
}

/// The first two writes, the probe, and two rounds of the other 98.
#[tokio::test(start_paused = true)]
async fn burst_on_a_distant_cluster_takes_four_commits() {
    let cluster = Cluster::start(delayed(600));
    let burst = rejected_of_burst(&cluster.members[..1], VALUE_BYTES);
    assert_eq!(timeout(Duration::from_millis(2500), burst).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn burst_succeeds_beside_small_writes() {
    let cluster = Cluster::start(slow_fsync(600));
    let _small_writes = load(&cluster.members, 3, 10);
    sleep(Duration::from_millis(900)).await;
    assert_eq!(rejected_of_burst(&cluster.members[..1], VALUE_BYTES).await, 0);
}

#[tokio::test(start_paused = true)]
async fn burst_succeeds_after_the_latency_has_risen() {
    let cluster = Cluster::start(Path { bytes_per_second: 2_000_000, ..FAST });
    let _load = load(&cluster.members[..1], 4, VALUE_BYTES);
    sleep(WAIT).await;
    cluster.path.send_replace(slow_fsync(600));
    assert_eq!(rejected_of_burst(&cluster.members[..1], VALUE_BYTES).await, 0);
}

/// A probe that waits behind the writes of other members must not pass for latency.
#[tokio::test(start_paused = true)]
async fn load_on_all_members_keeps_small_writes_fast() {
    let cluster = Cluster::start(Path { bytes_per_second: 2_000_000, ..FAST });
    let mut loads = Vec::new();
    for member in cluster.members.chunks(1) {
        loads.push(load(member, 30, VALUE_BYTES));
        let slowest = slowest_small_write(&cluster.members[0], 15).await;
        assert!(slowest < Duration::from_millis(1500), "{slowest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn load_on_a_long_narrow_link_adds_a_second() {
    for bytes in [20_000, VALUE_BYTES] {
        let cluster = Cluster::start(Path { round_trip: Duration::from_millis(600), ..NARROW });
        let _load = load(&cluster.members[..1], 200, bytes);
        let slowest = slowest_small_write(&cluster.members[0], 30).await;
        assert!(slowest < Duration::from_millis(1800), "{bytes} bytes: {slowest:?}");
    }
}

/// The test is the log. It takes 500 ms for each put, and holds back the third probe as long.
#[tokio::test(start_paused = true)]
async fn stall_during_a_probe_does_not_open_the_window() {
    let (sender, mut requests) = propose_channel(1024);
    let (member, (_leader, leadership)) = (Member::start(), watch::channel(Leadership::default()));
    let service = Service::new(MemberId(1), Handle::new(sender, leadership, member.applier.view(), Vec::new()), 1);
    let _load = load(&[service], 20, 300_000);
    let mut probes = 0;
    while probes < 6 {
        let request = requests.recv().await.unwrap();
        let is_probe = matches!(&request, Request::Write { command, .. } if command.len() < 100);
        probes += usize::from(is_probe);
        sleep(Duration::from_millis(if is_probe && probes != 3 { 1 } else { 500 })).await;
        assert!(requests.len() <= 2, "{} writes are queued after {probes} probes", requests.len());
        member.commit(request);
    }
}

#[tokio::test(start_paused = true)]
async fn window_of_a_slow_disk_ends_after_a_pause() {
    let cluster = Cluster::start(slow_fsync(600));
    assert_eq!(rejected_of_burst(&cluster.members[..1], VALUE_BYTES).await, 0);
    cluster.path.send_replace(NARROW);
    sleep(Duration::from_millis(1100)).await;
    let _load = load(&cluster.members[..1], 64, VALUE_BYTES);
    assert!(slowest_small_write(&cluster.members[0], 15).await < Duration::from_millis(1500));
}

#[tokio::test(start_paused = true)]
async fn large_deletion_overtakes_waiting_puts() {
    let cluster = Cluster::start(NARROW);
    let _load = load(&cluster.members[..1], 64, VALUE_BYTES);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(timeout(Duration::from_secs(2), delete(cluster.members[0].clone(), 300_000)).await, Ok(Ok(())));
}

/// Each deletion takes 4 s, so the last one would wait for 76 s.
#[tokio::test(start_paused = true)]
async fn large_deletion_ends_before_its_key_expires() {
    let service = behind_link(75_000);
    let deletions = JoinSet::from_iter((0..20).map(|_| delete(service.clone(), 300_000)));
    let outcomes = timeout(Duration::from_millis(KEPT_MILLIS / 2), deletions.join_all()).await.unwrap();
    let rejected = outcomes.iter().filter(|outcome| **outcome == Err(BUSY)).count();
    assert_eq!(rejected, 16, "four start within 15 s: {outcomes:?}");
    assert_eq!(delete(service, 300_000).await, Ok(()));
}
