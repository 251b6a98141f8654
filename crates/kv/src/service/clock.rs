//! Advances the store's clock, on which leases and stored results depend.
//!
//! Only the leader proposes timestamps, but every member keeps time: it counts from the moment at
//! which it applied the last timestamp. That moment is later than the one at which the leader read
//! its clock. So a new leader can continue from its own count, and nothing expires early.
//!
//! A member counts only while it knows a leader, and not while it is paused. All members may be
//! paused, as after `docker pause`, and then no client can renew its lease.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftkv_log::{Handle, Leadership};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::command::Command;
use crate::state_machine::Store;

const TICK: Duration = Duration::from_millis(100);
/// More time than this between two ticks does not count: the member was paused.
const TICK_MAX: Duration = Duration::from_secs(1);
/// While leases exist, timestamps are at most this far apart.
const TIMESTAMP_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A follower whose count may be further behind than this asks for a fresh timestamp.
const LOST_MAX: Duration = Duration::from_millis(50);
/// After an unplanned election, clients find the new leader within this time.
const GRACE: Duration = Duration::from_secs(5);

/// This member's reading of the store's clock.
#[derive(Debug)]
pub struct Clock(Mutex<Reading>);

#[derive(Debug)]
struct Reading {
    /// The last timestamp that this member has applied, in milliseconds.
    timestamp: u64,
    /// The store's time at `read_at`.
    time: Duration,
    read_at: Instant,
    has_leader: bool,
    /// The time that has not counted since this member last asked for a timestamp, or
    /// `Duration::MAX` if it is unknown.
    lost: Duration,
}

impl Default for Clock {
    fn default() -> Self {
        // A member does not know how long it was down.
        let (time, lost) = (Duration::ZERO, Duration::MAX);
        Clock(Mutex::new(Reading { timestamp: 0, time, read_at: Instant::now(), has_leader: false, lost }))
    }
}

impl Reading {
    fn time_at(&self, now: Instant) -> Duration {
        let counted = if self.has_leader { (now - self.read_at).min(TICK_MAX) } else { Duration::ZERO };
        // Without a timestamp for longer than this, the leader is gone, or nothing needs the clock.
        let limit = Duration::from_millis(self.timestamp) + TIMESTAMP_INTERVAL_MAX + TICK_MAX;
        self.time.max((self.time + counted).min(limit))
    }

    /// Counts the time since the last call. Unless this member has proposed it, a new timestamp replaces
    /// the count.
    fn advance(&mut self, timestamp: u64, has_leader: bool, keeps_clock: bool) {
        let is_new = std::mem::replace(&mut self.timestamp, timestamp) != timestamp;
        let now = Instant::now();
        let time = self.time_at(now);
        let (passed, counted) = (now - self.read_at, time - self.time);
        self.lost = self.lost.saturating_add(passed - counted);
        (self.time, self.read_at, self.has_leader) = (time, now, has_leader);
        if is_new && !keeps_clock {
            // A count that is far ahead shows that this member has applied the timestamp late.
            if self.since_timestamp() > LOST_MAX {
                self.lost = Duration::MAX;
            }
            self.time = Duration::from_millis(timestamp);
        }
    }

    fn is_late(&self) -> bool {
        // Before the first timestamp, no countdown has started.
        self.timestamp > 0 && self.lost > LOST_MAX
    }

    fn since_timestamp(&self) -> Duration {
        self.time.saturating_sub(Duration::from_millis(self.timestamp))
    }
}

/// The term in which this member keeps the store's clock.
struct Lead {
    term: u64,
    /// The grace period that no timestamp has recorded yet.
    grace: Duration,
}

impl Clock {
    /// Returns the current time of the store's clock, if `timestamp` is its last timestamp.
    pub fn now_millis(&self, timestamp: u64) -> u64 {
        let reading = self.reading();
        // A count from an earlier timestamp may be ahead of the store's clock.
        if reading.timestamp < timestamp { timestamp } else { reading.time_at(Instant::now()).as_millis() as u64 }
    }

    /// Keeps time. While member `id` leads, it proposes timestamps, and its limit for the history.
    pub async fn run(&self, id: u64, log: &Handle<Store>, history_bytes_max: u64) {
        let (mut changes, mut elections) = (log.watch_state(), log.watch_leadership());
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut lead: Option<Lead> = None;
        loop {
            let uses_clock = log.read_stale(|store| store.uses_clock());
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                Ok(()) = elections.changed() => {}
                // A follower must notice a timestamp at once, or each change of leader would lose a tick.
                // The leader waits for the next tick, unless a follower waits for it.
                Ok(()) = changes.changed(), if uses_clock => {
                    if lead.is_some() && !log.read_stale(|store| store.is_clock_requested()) {
                        continue;
                    }
                }
            }
            let leadership = log.leadership();
            lead = lead.filter(|lead| lead.term == leadership.term && leadership.leader == id);
            self.advance(log, lead.is_some());
            if leadership.leader != id {
                self.request_timestamp(log).await;
                continue;
            }
            if log.read_stale(|state| state.lacks_history_limit(history_bytes_max)) {
                propose(log, Command::Settings { history_bytes_max }).await;
            }
            if lead.is_none() && log.read_stale(|store| store.uses_clock()) {
                lead = self.take_over(log, leadership).await;
            }
            if let Some(lead) = &mut lead {
                self.propose_timestamp(log, lead).await;
            }
        }
    }

    fn reading(&self) -> MutexGuard<'_, Reading> {
        self.0.lock()
    }

    fn advance(&self, log: &Handle<Store>, keeps_clock: bool) {
        let (timestamp, has_leader) = (log.read_stale(|store| store.clock_millis()), log.leadership().leader != 0);
        self.reading().advance(timestamp, has_leader, keeps_clock);
    }

    /// Asks for a fresh timestamp if this member has lost time, because it may become the leader next.
    async fn request_timestamp(&self, log: &Handle<Store>) {
        let is_late = self.reading().is_late();
        let may_ask = || log.leadership().leader != 0 && log.read_stale(|store| store.uses_clock());
        if is_late && may_ask() && propose(log, Command::RequestClock).await {
            self.reading().lost = Duration::ZERO;
        }
    }

    /// Continues the clock of the previous leader. Returns `None` if the cluster has no quorum.
    async fn take_over(&self, log: &Handle<Store>, leadership: Leadership) -> Option<Lead> {
        // The previous leader's last timestamps may not be applied yet.
        log.barrier().await.ok()?;
        self.advance(log, false);
        // Since the last timestamp, the previous leader may have been without a quorum.
        let grace = if leadership.is_transferred { Duration::ZERO } else { GRACE + self.reading().since_timestamp() };
        Some(Lead { term: leadership.term, grace })
    }

    async fn propose_timestamp(&self, log: &Handle<Store>, lead: &mut Lead) {
        // Read the index first: the time of an entry must not start before it was applied.
        let (applied, uses_clock) = log.read_stale(|state| (state.applied(), state.uses_clock()));
        self.advance(log, true);
        let (now_millis, since_timestamp) = {
            let reading = self.reading();
            // Followers notice a timestamp only if it differs from the previous one.
            ((reading.time.as_millis() as u64).max(reading.timestamp + 1), reading.since_timestamp())
        };
        let is_due = uses_clock && (since_timestamp >= TIMESTAMP_INTERVAL_MAX || !lead.grace.is_zero());
        if is_due || log.read_stale(|state| state.needs_clock(now_millis)) {
            let grace_millis = lead.grace.as_millis() as u32;
            if propose(log, Command::Clock { term: lead.term, applied, now_millis, grace_millis }).await {
                lead.grace = Duration::ZERO;
            }
        }
    }
}

/// Sets the clocks of all members with a fresh timestamp. It gives up after a second.
pub async fn synchronize(log: &Handle<Store>) {
    let mut changes = log.watch_state();
    let exchange = async {
        if log.read_stale(|store| store.uses_clock()) && propose(log, Command::RequestClock).await {
            while log.read_stale(|store| store.is_clock_requested()) && changes.changed().await.is_ok() {}
        }
    };
    // Without it, leases only expire a little later.
    timeout(TICK_MAX, exchange).await.ok();
}

/// Returns whether the command was applied. If not, the next tick proposes it again.
async fn propose(log: &Handle<Store>, command: Command<'_>) -> bool {
    log.write(command.encode().expect("the command is small")).await.is_ok()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftkv_log::channel::{self, Commit, Proposal, RequestId, Responder, Writes};
    use raftkv_log::replica::Applier;
    use tokio::sync::{mpsc, watch};
    use tokio::time::{advance, timeout_at};

    use super::*;
    use crate::command::Envelope;
    use crate::command::{Block, LeaseOption, Op, VALUE_BYTES_MAX};
    use crate::store::{Results, State};

    const HISTORY_BYTES_MAX: u64 = 100 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    /// Members 1 and 2 with one log, in which proposals commit instantly.
    struct Cluster {
        applier: Applier<Store>,
        log: Handle<Store>,
        proposed: mpsc::Receiver<Proposal<Results>>,
        leadership: watch::Sender<Leadership>,
        members: [tokio::task::JoinHandle<()>; 2],
        index: u64,
    }

    impl Cluster {
        /// Member 1 has just won the first election.
        fn start() -> Self {
            let applier = Applier::new(Store::from(State::bootstrapped(1)));
            let (proposals, proposed) = mpsc::channel(8);
            let (leadership, leads) = watch::channel(Leadership { term: 1, leader: 1, is_transferred: false });
            let log = Handle::new(proposals, leads, applier.view(), Vec::new());
            let members = [1, 2].map(|id| start_member(id, &log));
            Cluster { applier, log, proposed, leadership, members, index: 1 }
        }

        fn restart(&mut self, id: u64) {
            std::mem::replace(&mut self.members[id as usize - 1], start_member(id, &self.log)).abort();
        }

        fn apply(&mut self, command: Command<'_>) {
            self.commit(command.encode().unwrap(), None);
        }

        fn commit(&mut self, command: Bytes, reply: Option<Responder<Results>>) {
            self.index += 1;
            let (index, term) = (self.index, self.leadership.borrow().term);
            let writes = Writes::one(RequestId { node: 1, boot: 1, counter: index }, command);
            self.applier.apply([Commit::Apply { index, term, writes, replies: vec![reply] }]).unwrap();
        }

        fn grant(&mut self, ttl_millis: u64) {
            self.apply(Command::Grant { lease: 0, ttl_millis });
        }

        fn put_with_ttl(&mut self, millis: u64) {
            let put = Op::Put {
                key: b"k".into(),
                value: Some(b"v".into()),
                lease: LeaseOption::TtlMillis(millis),
                prev: false,
            };
            self.apply(Command::Txn(vec![Block { then: vec![put], ..Block::default() }]));
        }

        /// Makes the other member the leader.
        fn elect(&self, is_transferred: bool) {
            let term = self.leadership.borrow().term + 1;
            self.leadership.send_replace(Leadership { term, leader: 2 - term % 2, is_transferred });
        }

        /// Runs for `time`, or until the last lease has expired. Returns whether it has.
        async fn run(&mut self, time: Duration) -> bool {
            let (end, had_leases) = (Instant::now() + time, self.has_leases());
            while let Ok(proposal) = timeout_at(end, self.proposed.recv()).await {
                match proposal {
                    Some(Proposal::Write { command, reply }) => self.commit(command, Some(reply)),
                    Some(Proposal::Read { reply }) => channel::respond(reply, Ok(())),
                    other => panic!("unexpected proposal: {other:?}"),
                }
                if had_leases && !self.has_leases() {
                    return true;
                }
            }
            false
        }

        /// Returns the milliseconds until the last lease expires, with `event` after each `interval`.
        async fn lifetime(&mut self, interval: Duration, mut event: impl FnMut(&mut Self)) -> u128 {
            let began = Instant::now();
            while !self.run(interval).await {
                assert!(began.elapsed() < 100 * SECOND, "the lease does not expire");
                event(self);
            }
            began.elapsed().as_millis()
        }

        fn has_leases(&self) -> bool {
            self.log.read_stale(|state| !state.leases().is_empty())
        }
    }

    fn start_member(id: u64, log: &Handle<Store>) -> tokio::task::JoinHandle<()> {
        let (log, clock) = (log.clone(), Clock::default());
        tokio::spawn(async move { clock.run(id, &log, HISTORY_BYTES_MAX).await })
    }

    #[track_caller]
    fn assert_on_time(lifetime_millis: u128, expected_millis: u128) {
        assert!((expected_millis..=expected_millis + 300).contains(&lifetime_millis), "{lifetime_millis} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn first_lease_of_new_cluster_expires_on_time() {
        let mut cluster = Cluster::start();
        cluster.grant(100);
        assert_on_time(cluster.lifetime(SECOND, |_| {}).await, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn key_expires_on_time_however_often_the_leader_changes() {
        for is_transferred in [true, false] {
            let mut cluster = Cluster::start();
            cluster.put_with_ttl(20_000);
            assert_on_time(cluster.lifetime(SECOND / 3, |cluster| cluster.elect(is_transferred)).await, 20_000);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_add_nothing_to_a_lease() {
        let mut cluster = Cluster::start();
        cluster.grant(10_000);
        assert_on_time(cluster.lifetime(3 * SECOND, |cluster| cluster.elect(true)).await, 10_000);
    }

    /// The restarted member has replayed a timestamp that is seconds old.
    #[tokio::test(start_paused = true)]
    async fn rolling_restart_loses_no_time() {
        let mut cluster = Cluster::start();
        cluster.put_with_ttl(10_000);
        cluster.run(4 * SECOND).await;
        cluster.restart(2);
        cluster.run(SECOND / 100).await;
        cluster.elect(true);
        assert_on_time(cluster.lifetime(SECOND, |_| {}).await, 5990);
    }

    #[tokio::test(start_paused = true)]
    async fn follower_that_applies_a_timestamp_late_asks_for_another() {
        let mut reading = Clock::default().0.into_inner();
        reading.advance(1000, true, false);
        reading.lost = Duration::ZERO;
        advance(SECOND).await;
        reading.advance(1990, true, false);
        assert!(!reading.is_late());
        advance(SECOND).await;
        reading.advance(2200, true, false);
        assert!(reading.is_late());
    }

    /// The old leader may have been cut off since its last timestamp, and its clients with it.
    #[tokio::test(start_paused = true)]
    async fn election_returns_the_unconfirmed_time_and_adds_grace() {
        let mut cluster = Cluster::start();
        cluster.grant(4000);
        cluster.run(3 * SECOND).await;
        cluster.elect(false);
        assert_on_time(cluster.lifetime(SECOND, |_| {}).await, 4000 + 5000);
    }

    #[tokio::test(start_paused = true)]
    async fn lease_expires_although_elections_never_stop() {
        let mut cluster = Cluster::start();
        cluster.grant(2000);
        assert_on_time(cluster.lifetime(SECOND, |cluster| cluster.elect(false)).await, 2000 + 15_000);
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_a_leader_does_not_count() {
        let mut cluster = Cluster::start();
        cluster.put_with_ttl(3000);
        cluster.run(SECOND).await;
        cluster.leadership.send_modify(|leadership| leadership.leader = 0);
        cluster.run(60 * SECOND).await;
        cluster.elect(false);
        assert_on_time(cluster.lifetime(SECOND, |_| {}).await, 2000);
    }

    /// `docker pause` of all members, or a laptop that was closed. No client could renew its lease.
    #[tokio::test(start_paused = true)]
    async fn pause_of_all_members_ends_no_lease() {
        let mut cluster = Cluster::start();
        cluster.grant(10_000);
        cluster.run(SECOND).await;
        advance(40 * SECOND).await;
        assert_on_time(cluster.lifetime(SECOND, |_| {}).await, 9000 - TICK_MAX.as_millis());
    }

    #[tokio::test(start_paused = true)]
    async fn leases_that_end_together_need_one_tick() {
        let mut cluster = Cluster::start();
        (0..5000).for_each(|_| cluster.grant(60_000));
        assert_on_time(cluster.lifetime(SECOND, |_| {}).await, 60_000);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_cluster_writes_only_while_it_needs_the_clock() {
        let mut cluster = Cluster::start();
        let put = Command::Put { key: b"a", value: b"1" };
        cluster.commit(Envelope { idempotency_key: Some(b"once"), ..put.into() }.encode().unwrap(), None);
        cluster.run(100 * SECOND).await;
        assert!(!cluster.log.read_stale(|store| store.uses_clock()), "the stored result has expired");
        assert!(cluster.index < 20, "{} entries", cluster.index);
        let index = cluster.index;
        cluster.run(1000 * SECOND).await;
        assert_eq!(cluster.index, index);
    }

    #[tokio::test(start_paused = true)]
    async fn leader_limits_long_history() {
        let (mut cluster, value) = (Cluster::start(), vec![7; VALUE_BYTES_MAX]);
        (0..10).for_each(|_| cluster.apply(Command::Put { key: b"a", value: &value }));
        assert!(cluster.log.read_stale(|state| state.lacks_history_limit(HISTORY_BYTES_MAX)));
        cluster.run(SECOND).await;
        assert!(!cluster.log.read_stale(|state| state.lacks_history_limit(HISTORY_BYTES_MAX)));
    }
}
