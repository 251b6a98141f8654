//! Expiry in a cluster of three, through changes of the leader.

use raftkv_log::{ClusterChange, MemberId, TestCluster};
use tokio::task::JoinSet;
use tokio::time::{Instant, advance, timeout};

use super::*;
use crate::command::{Block, Command, LeaseOption, Op, VALUE_BYTES_MAX};
use crate::settings::HISTORY_BYTES;

const HISTORY_BYTES_MAX: u64 = 100 << 20;
const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    members: TestCluster<Store>,
    leader_tasks: JoinSet<()>,
}

impl Cluster {
    async fn start() -> Self {
        let members = TestCluster::start_comparing(3, |store: &Store| store.expect_loaded().clone());
        let mut cluster = Cluster { members, leader_tasks: JoinSet::new() };
        (1..=3).for_each(|id| cluster.start_leader_task(id));
        cluster.members.leader().await;
        cluster
    }

    fn start_leader_task(&mut self, id: u64) {
        let log = self.members.handle(MemberId(id));
        let log = log.with_setting(HISTORY_BYTES, HISTORY_BYTES_MAX);
        self.leader_tasks.spawn(async move { log.while_leading(|term| run(&log, term)).await });
    }

    async fn leader(&mut self) -> Handle<Store> {
        let leader = self.members.leader().await;
        self.members.handle(leader)
    }

    async fn write(&mut self, envelope: impl Into<Envelope<'_>>) {
        self.leader().await.write(envelope.into().encode().unwrap()).await.unwrap();
    }

    async fn put_with_ttl(&mut self, millis: u64) {
        let put =
            Op::Put { key: b"k".into(), value: Some(b"v".into()), lease: LeaseOption::TtlMillis(millis), prev: false };
        self.write(Command::Txn(vec![Block { then: vec![put], ..Block::default() }])).await;
    }

    async fn transfer(&mut self) {
        let leader = self.leader().await;
        leader.reconfigure(ClusterChange::Lead(MemberId(leader.leadership().leader.unwrap().0 % 3 + 1))).await.unwrap();
    }

    async fn restart(&mut self, id: u64) {
        self.members.crash(MemberId(id)).await;
        self.members.restart(MemberId(id));
        self.start_leader_task(id);
    }

    /// Returns the milliseconds until the last lease expires, with `event` after each `interval`.
    async fn lifetime(&mut self, interval: Duration, mut event: impl AsyncFnMut(&mut Self)) -> u128 {
        let began = Instant::now();
        loop {
            let log = self.leader().await;
            let mut changes = log.watch_state();
            let expired = changes.wait_for(|()| log.read_stale(|store| store.expect_loaded().leases().is_empty()));
            if timeout(interval, expired).await.is_ok() {
                return began.elapsed().as_millis();
            }
            assert!(began.elapsed() < 100 * SECOND, "the lease does not expire");
            event(self).await;
        }
    }
}

#[track_caller]
fn assert_within(lifetime_millis: u128, millis_min: u128, late_millis_max: u128) {
    assert!((millis_min..=millis_min + late_millis_max).contains(&lifetime_millis), "{lifetime_millis} ms");
}

#[tokio::test(start_paused = true)]
async fn key_expires_within_a_few_milliseconds() {
    let mut cluster = Cluster::start().await;
    for millis in [1, 30, 12_345] {
        cluster.put_with_ttl(millis).await;
        assert_within(cluster.lifetime(SECOND, async |_| {}).await, millis.into(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn transfers_add_no_grace_to_a_lease() {
    let mut cluster = Cluster::start().await;
    cluster.write(Command::Grant { lease: 0, ttl_millis: 10_000 }).await;
    assert_within(cluster.lifetime(SECOND * 3, Cluster::transfer).await, 10_000, 20);
}

/// The last entry in the log of the restarted member is seconds old.
#[tokio::test(start_paused = true)]
async fn rolling_restart_loses_no_time() {
    let (mut cluster, began) = (Cluster::start().await, Instant::now());
    cluster.put_with_ttl(10_000).await;
    sleep(4 * SECOND).await;
    let follower = MemberId(cluster.members.leader().await.0 % 3 + 1);
    cluster.restart(follower.0).await;
    cluster.transfer().await;
    cluster.lifetime(SECOND, async |_| {}).await;
    assert_within(began.elapsed().as_millis(), 10_000, 20);
}

#[tokio::test(start_paused = true)]
async fn time_without_a_leader_does_not_count() {
    let mut cluster = Cluster::start().await;
    cluster.put_with_ttl(5000).await;
    (1..=3).for_each(|id| cluster.members.isolate(MemberId(id)));
    sleep(60 * SECOND).await;
    (1..=3).for_each(|id| cluster.members.reconnect(MemberId(id)));
    // The old leader counts until it notices that it has no quorum.
    assert_within(cluster.lifetime(SECOND, async |_| {}).await, 3000, 4000);
}

#[tokio::test(start_paused = true)]
async fn lease_expires_although_elections_never_stop() {
    let mut cluster = Cluster::start().await;
    cluster.write(Command::Grant { lease: 0, ttl_millis: 2000 }).await;
    let kill_leader = async |cluster: &mut Cluster| {
        let leader = cluster.members.leader().await;
        cluster.restart(leader.0).await;
    };
    assert_within(cluster.lifetime(SECOND, kill_leader).await, 2000 + 15_000, 15_000);
}

/// `docker pause` of all members, or a laptop that was closed. No client could renew its lease.
#[tokio::test(start_paused = true)]
async fn pause_of_all_members_ends_no_lease() {
    let mut cluster = Cluster::start().await;
    cluster.write(Command::Grant { lease: 0, ttl_millis: 3000 }).await;
    advance(40 * SECOND).await;
    assert_within(cluster.lifetime(SECOND, async |_| {}).await, 1900, 200);
}

#[tokio::test(start_paused = true)]
async fn idle_cluster_writes_only_for_a_deadline() {
    let mut cluster = Cluster::start().await;
    cluster.write(Envelope { idempotency_key: Some(b"once"), ..Command::Put { key: b"a", value: b"1" }.into() }).await;
    let log = cluster.leader().await;
    let applied = || log.read_stale(|store| store.summary().applied);
    sleep(100 * SECOND).await;
    let idle = applied();
    assert!(idle < 25 && log.read_stale(|store| store.expect_loaded().next_clock_entry()).is_none(), "{idle} entries");
    sleep(100 * SECOND).await;
    assert_eq!(applied(), idle);
}

#[tokio::test(start_paused = true)]
async fn leader_limits_long_history() {
    let (mut cluster, value) = (Cluster::start().await, vec![7; VALUE_BYTES_MAX]);
    for _ in 0..2 {
        cluster.write(Command::Put { key: b"a", value: &value }).await;
    }
    sleep(SECOND).await;
    let log = cluster.leader().await;
    assert_eq!(
        [HISTORY_BYTES_MAX, 1].map(|max| log.read_stale(|store| store.expect_loaded().needs_history_limit(max))),
        [false, true]
    );
}
