//! Proposes client writes: the leader appends them, and a follower forwards them to the leader.
//!
//! A write waits in the queue of its class until the window has room. It is rejected instead if too
//! little time is left for its commit, or if it has an age limit and is older than
//! [`WRITE_AGE_MAX`].
//!
//! The member's own writes survive a change of leader. Measurements that depend on the leader, such
//! as the window, belong to the [`Role`]. Each change of leader replaces the role, and so discards
//! those measurements.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_base::WRITE_AGE_MAX;
use raftkv_channels as channel;
use raftkv_channels::clock::Clock;
use raftkv_channels::{Failure, Rejection, RequestId, WriteReply};
use raftkv_cluster::MemberId;
use raftkv_cluster::metrics::{Metrics, ReasonLabel};
use raftkv_cluster::status::PeerStatus;
use raftkv_transport::Peers;
use tokio::time::Instant;

use super::follower::Follower;
use super::group_commit::GroupCommit;
use super::leader::{Leader, Log};
use super::own_writes::{OwnWrites, WriteLimits};
use super::path::{ROUND_TRIP_INTERVAL, RoundTrips};
use super::pending::{Expired, OwnWrite};
use super::queue::ForwardedBatch;
use super::window::{Class, Window};
use crate::Rules;
use crate::core::Core;
use crate::formats::forward::{Admission, Receipt};
use crate::membership::peer_table::PeerTable;
use crate::timer::{Tick, ticks};

/// How long the health report mentions a timed-out write, in request timeouts. A later successful
/// write clears the report early.
const FAILURE_WINDOW_TIMEOUTS: u64 = 2;

/// The writes that wait at this member, and the state of the member's current role.
pub struct Proposals<A> {
    id: MemberId,
    limits: WriteLimits,
    rules: Rules,
    own: OwnWrites<A>,
    role: Role,
    round_trips: RoundTrips,
    /// The messages for this iteration to send: forwarded batches, or the leader's responses.
    pub outbox: Vec<Message>,
    failures: RecentFailures,
    clock: Arc<Clock>,
    metrics: Arc<Metrics>,
}

enum Role {
    /// No leader is known, so writes wait for an election.
    NoLeader,
    Leader(Box<Leader>),
    Follower(Box<Follower>),
}

impl Role {
    fn window(&self) -> Option<&Window> {
        match self {
            Role::NoLeader => None,
            Role::Leader(leader) => Some(&leader.window),
            Role::Follower(follower) => Some(&follower.window),
        }
    }
}

/// Records when this member's writes last failed. A change of leader does not reset these times,
/// because each new leader may fail again at its first large write.
#[derive(Default)]
struct RecentFailures {
    /// The tick at which a write timed out, unless one has succeeded since.
    timed_out_at: Option<Tick>,
    /// The tick at which a write was first rejected as busy, unless one has succeeded since.
    shedding_since: Option<Tick>,
    /// The last tick at which a write was rejected as busy.
    shed_at: Option<Tick>,
}

impl<A> Proposals<A> {
    pub fn new(
        id: MemberId,
        boot: u64,
        limits: WriteLimits,
        rules: Rules,
        clock: Arc<Clock>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Proposals {
            id,
            limits,
            rules,
            own: OwnWrites::new(id, boot, limits.batch_bytes),
            role: Role::NoLeader,
            round_trips: RoundTrips::default(),
            outbox: Vec::new(),
            failures: RecentFailures::default(),
            clock,
            metrics,
        }
    }

    /// Queues a write from a client of this member, or rejects it if too many writes are waiting.
    /// A write without `received_at` has no age limit.
    pub fn accept(&mut self, command: Bytes, received_at: Option<Instant>, reply: WriteReply<A>, deadline: Tick) {
        let class = Class::of(&command, self.rules);
        let write = OwnWrite { command, reply, deadline, expires_at: received_at.map(|at| at + WRITE_AGE_MAX) };
        if let Err(write) = self.own.accept(write, class) {
            channel::respond(write.reply, Err(Failure::Rejected(Rejection::Busy)));
            self.metrics.admission_rejections.inc();
        }
    }

    /// Rejects a write from a client of this member, without queueing it.
    pub fn reject(&mut self, reply: WriteReply<A>, rejection: Rejection, now: Tick) {
        channel::respond(reply, Err(Failure::Rejected(rejection)));
        if rejection == Rejection::Busy {
            self.note_shed(1, now);
        }
    }

    /// Queues a follower's batch if this member leads, and otherwise rejects it.
    pub fn accept_forwarded(&mut self, batch: ForwardedBatch, core: &Core) {
        match &mut self.role {
            Role::Leader(leader) if !batch.writes.is_empty() => leader.accept(batch, core, &mut self.outbox),
            _ => self.outbox.push(batch.into_rejection(self.id, Rejection::NoLeader, Admission::Done)),
        }
    }

    /// Proposes as many waiting writes as the window allows, if there is a leader.
    ///
    /// Returns the last index of the forwarded writes that were appended, if any.
    pub fn propose(&mut self, log: &mut Log<'_>, peers: &dyn Peers, now: Tick) -> Option<u64> {
        match &mut self.role {
            Role::NoLeader => None,
            Role::Leader(leader) => leader.propose(&mut self.own, log, &self.round_trips, &mut self.outbox, now),
            Role::Follower(follower) => {
                if let Some(disk) = log.wal.meter.high_latency {
                    follower.send_receipt(log.core, disk, &mut self.outbox);
                }
                // `can_send` takes two locks in the transport, so skip it if no write is waiting.
                let is_connected = self.own.waiting() > 0 && peers.can_send(follower.leader);
                follower.forward(&mut self.own, log.core, is_connected, &mut self.outbox, now);
                None
            }
        }
    }

    /// Waits until group commit stops holding back the waiting writes.
    pub async fn due(&mut self) {
        self.own.group_commit.due().await;
    }

    /// Returns the number of this member's queued and pending writes, and their size.
    pub fn count_and_bytes(&self) -> (usize, usize) {
        (self.own.len(), self.own.bytes())
    }

    /// Returns the size of this member's admitted writes that are not committed yet.
    pub fn admitted_bytes(&self) -> u64 {
        self.own.pending.bytes() as u64
    }

    /// Rejects all forwarded batches that are queued at this leader.
    pub fn reject_forwarded(&mut self, rejection: Rejection) {
        if let Role::Leader(leader) = &mut self.role {
            leader.reject_all(rejection, &mut self.outbox);
        }
    }

    pub fn on_receipt(&mut self, from: MemberId, receipt: Receipt) {
        if let Role::Leader(leader) = &mut self.role {
            leader.receipts.insert(from, receipt);
        }
    }

    /// Handles the leader's response to a forwarded batch.
    pub fn on_response(&mut self, batch: u64, rejected: Vec<(RequestId, Rejection)>, admission: Admission, now: Tick) {
        if let Role::Follower(follower) = &mut self.role {
            let shed = follower.on_response(&mut self.own, batch, rejected, admission, now);
            self.note_shed(shed, now);
        }
    }

    /// Retries the batches in flight to the leader, because the batches or their responses may have
    /// been lost.
    pub fn retry_forwards(&mut self, now: Tick) {
        if let Role::Follower(follower) = &mut self.role {
            follower.retry(&mut self.own, now);
        }
    }

    /// Removes a committed write, and returns its reply channel and deadline if its client waits
    /// here.
    pub fn committed(&mut self, request: RequestId) -> Option<(WriteReply<A>, Tick)> {
        let client = self.own.pending.committed(request)?;
        self.failures.timed_out_at = None;
        self.failures.shedding_since = None;
        Some(client)
    }

    /// Tells group commit which of this member's writes have been committed.
    pub fn note_committed(&mut self) {
        self.own.group_commit.committed(self.own.pending.oldest());
    }

    /// Starts a new role, and retries all pending writes. The new leader may lack writes that the
    /// previous leader accepted.
    pub fn leader_changed(&mut self, leader: Option<MemberId>) {
        self.reject_forwarded(Rejection::NoLeader);
        self.role = match leader {
            None => Role::NoLeader,
            Some(id) if id == self.id => {
                Role::Leader(Leader::new(id, self.limits, self.rules, self.clock.clone()).into())
            }
            Some(leader) => Role::Follower(Follower::new(self.id, leader, self.limits).into()),
        };
        self.own.group_commit = GroupCommit::default();
        if leader.is_some() {
            self.retry_now();
            self.own.pending.leader_changed();
        }
    }

    /// Ends the backoff that follows a failed attempt.
    pub fn retry_now(&mut self) {
        self.own.not_before = Tick::START;
    }

    /// Samples the round trips and the followers' progress, if they are due. Call it once per tick.
    pub fn sample(&mut self, core: &Core, connections: &[PeerStatus], election_timeout: Duration, now: Tick) {
        let is_due = |interval| now.ticks_since_start().is_multiple_of(ticks(interval, self.limits.tick));
        if is_due(ROUND_TRIP_INTERVAL) {
            self.round_trips.sample(connections, election_timeout);
        }
        if let Role::Leader(leader) = &mut self.role
            && is_due(election_timeout)
        {
            leader.sample_followers(core);
        }
    }

    /// Updates the role's measurements, and the metrics. Call it once per tick.
    pub fn observe(&mut self, core: &Core, table: &PeerTable) {
        match &mut self.role {
            Role::NoLeader => {}
            Role::Leader(leader) => leader.tick(core),
            Role::Follower(follower) => {
                let leader = follower.leader;
                follower.observe(table.get(leader).applied, self.round_trips.to(leader));
                follower.forget_ended(&self.own.pending);
                follower.window.tick();
            }
        }
        let window = self.role.window();
        self.metrics.admission_window_bytes.set(window.map_or(0, Window::size_bytes) as i64);
        self.metrics.admission_bandwidth_bytes_per_second.set(window.map_or(0.0, Window::bandwidth) as i64);
    }

    /// Fails the writes that have timed out or reached the age limit. `why` is the reason reported
    /// for the writes that are in no log.
    pub fn expire(&mut self, core: &Core, now: Tick, mut why: Rejection) {
        match &mut self.role {
            Role::NoLeader => {}
            Role::Leader(leader) => leader.expire(core, why, &mut self.outbox),
            Role::Follower(follower) if why == Rejection::Busy => why = follower.delay_cause(core).unwrap_or(why),
            Role::Follower(_) => {}
        }
        let Expired { mut rejected, unknown } = self.own.pending.expire(now, why);
        for class in Class::ALL {
            rejected += self.own.reject_queued(class, now, why);
        }
        if rejected + unknown > 0 {
            self.failures.timed_out_at = Some(now);
        }
        if why == Rejection::Busy {
            rejected += self.shed_load(core, now);
        }
        for (reason, count) in [("rejected", rejected), ("unknown", unknown)] {
            if count > 0 {
                self.metrics.proposals_timed_out.get_or_create(&ReasonLabel { reason }).inc_by(count);
            }
        }
        self.metrics.proposals_pending.set(self.own.len() as i64);
    }

    /// Rejects the writes that wait for a full window and have too little time left for their
    /// commit. Returns the number of rejected writes.
    ///
    /// If such a write were admitted, it might time out in the log, and its outcome would be
    /// unknown.
    fn shed_load(&mut self, core: &Core, now: Tick) -> u64 {
        let Some(window) = self.role.window() else { return 0 };
        let mut needed = self.limits.reserve().max(window.commit_time_max());
        if let Role::Follower(follower) = &self.role
            && (window.has_standing_queue() || self.sheds_writes(now))
        {
            needed = needed.max(self.limits.reserve() + follower.overload_delay(core));
        }
        let latest_deadline = now + ticks(needed, self.limits.tick);
        let mut shed = 0;
        for class in Class::ALL {
            if window.room(class) == 0 {
                shed += self.own.reject_queued(class, latest_deadline, Rejection::Busy);
            }
        }
        self.note_shed(shed, now);
        shed
    }

    /// Records writes that were rejected as busy.
    ///
    /// Load shedding is normal in an overload. It is reported as a write timeout only if it has
    /// lasted for a request timeout without any successful write.
    fn note_shed(&mut self, writes: u64, now: Tick) {
        if writes == 0 {
            return;
        }
        self.metrics.admission_rejections.inc_by(writes);
        self.failures.shed_at = Some(now);
        let since = *self.failures.shedding_since.get_or_insert(now);
        if now - since >= self.timeout_ticks() {
            self.failures.timed_out_at = Some(now);
        }
    }

    /// Returns whether a write was rejected as busy within the last request timeout.
    pub fn sheds_writes(&self, now: Tick) -> bool {
        self.failures.shed_at.is_some_and(|tick| now - tick <= self.timeout_ticks())
    }

    /// Returns whether a write has timed out recently, and none has succeeded since.
    pub fn are_writes_timing_out(&self, now: Tick) -> bool {
        self.failures.timed_out_at.is_some_and(|tick| now - tick <= FAILURE_WINDOW_TIMEOUTS * self.timeout_ticks())
    }

    fn timeout_ticks(&self) -> u64 {
        ticks(self.limits.request_timeout, self.limits.tick)
    }

    /// Panics if a write is forgotten or overdue, or if a byte counter is wrong.
    pub fn check_invariants(&self, now: Tick) {
        self.own.check_invariants(now);
        self.role.window().inspect(|window| window.check_invariants());
        if let Role::Leader(leader) = &self.role {
            leader.check_invariants();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftkv_channels::{Applied, Space};
    use raftkv_wal::FreeSpace;
    use raftkv_wal::snapshot::Meta;
    use raftkv_wal::writer::WalEvent;
    use tokio::sync::oneshot;

    use super::*;
    use crate::disk::durable_log::DurableLog;
    use crate::fixtures::{FakePeers, new_core, new_leader, new_log};
    use crate::formats::forward::{Forward, HighLatencyDisk};
    use crate::membership::members::Members;
    use crate::writes::own_writes::WRITES_MAX;

    type WriteReceiver = oneshot::Receiver<Result<Applied<()>, Failure>>;

    /// A write of this size fills a new window.
    const LARGE_BYTES: usize = 100_000;

    /// The deadline of a write at a member with a request timeout of ten minutes.
    const LATE_DEADLINE: Tick = Tick(6000);

    fn write(proposals: &mut Proposals<()>, bytes: usize) -> WriteReceiver {
        write_received_at(proposals, bytes, Instant::now(), Tick(5))
    }

    fn write_received_at(proposals: &mut Proposals<()>, bytes: usize, at: Instant, deadline: Tick) -> WriteReceiver {
        let (reply, response) = oneshot::channel();
        proposals.accept(vec![0; bytes].into(), Some(at), reply, deadline);
        response
    }

    /// Makes the leader propose the waiting writes. Its log has 4 KiB of space.
    fn propose(proposals: &mut Proposals<()>, core: &mut Core, wal: &mut DurableLog, now: Tick) {
        let members = &Members::new(MemberId(1), &Meta::default(), BTreeMap::new(), false);
        proposals.propose(&mut Log { core, wal, members }, &FakePeers::new().0, now);
    }

    fn leader(voters: &[u64]) -> (Proposals<()>, Core) {
        with_batch_bytes(voters, 1 << 20)
    }

    fn with_batch_bytes(voters: &[u64], batch_bytes: usize) -> (Proposals<()>, Core) {
        let space = |command: &[u8]| if command.ends_with(b"free") { Space::Frees } else { Space::Takes };
        let rules = Rules { format: |command| Some(command[0].into()), is_valid: |_| true, space };
        let (request_timeout, tick) = (Duration::from_secs(5), Duration::from_millis(100));
        let limits = WriteLimits { batch_bytes, in_flight_bytes: 64 << 20, request_timeout, tick };
        let mut proposals = Proposals::new(MemberId(1), 7, limits, rules, Arc::default(), Arc::default());
        proposals.leader_changed(Some(MemberId(1)));
        (proposals, new_leader(voters))
    }

    /// The log is still preparing its next segment, or the disk is full.
    #[test]
    fn write_without_space_waits_until_disk_is_full() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        let last = core.status().last;
        for is_full in [false, true] {
            let mut response = write(&mut proposals, 5000);
            propose(&mut proposals, &mut core, &mut wal, Tick(0));
            assert!(response.try_recv().is_err(), "it waits for space");
            if is_full {
                wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
                propose(&mut proposals, &mut core, &mut wal, Tick(0));
            } else {
                proposals.expire(&core, Tick(5), Rejection::Busy);
            }
            let reason = if is_full { Rejection::DiskFull { member: MemberId(1) } } else { Rejection::Busy };
            assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(reason)), "it is in no log");
        }
        assert_eq!((core.status().last, proposals.own.pending.len()), (last, 0));
    }

    #[test]
    fn freeing_write_beyond_reserve_is_rejected() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
        let (reply, mut response) = oneshot::channel();
        proposals.accept([&[0; 5000][..], b"free"].concat().into(), None, reply, Tick(5));
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    }

    /// The first write has a format that the cluster does not use yet.
    #[test]
    fn held_write_does_not_block_the_next_batch() {
        let (mut proposals, mut core) = with_batch_bytes(&[1], 100);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        let last = core.status().last;
        let (reply, _held) = oneshot::channel();
        proposals.accept(vec![1].into(), None, reply, Tick(5));
        let _response = write(&mut proposals, 100);
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert_eq!((core.status().last, proposals.own.pending.waiting()), (last + 1, 1));
    }

    #[test]
    fn write_during_transfer_waits_for_next_leader() {
        let (mut proposals, mut core) = leader(&[1, 2]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        assert!(core.transfer_leadership(|_| true).is_some());
        let mut response = write(&mut proposals, 5);
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert!(response.try_recv().is_err());
        proposals.expire(&core, Tick(5), Rejection::Busy);
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)), "it is in no log");
    }

    #[test]
    fn writes_beyond_limit_are_rejected() {
        let mut proposals = follower();
        let _in_flight = write(&mut proposals, 1);
        forward(&mut proposals, Tick(0));
        let mut responses: Vec<_> = (0..WRITES_MAX).map(|_| write(&mut proposals, 1)).collect();
        assert_eq!(responses.pop().unwrap().try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)));
        let (reply, _response) = oneshot::channel();
        proposals.accept(Bytes::from_static(b"free"), None, reply, Tick(5));
        assert_eq!(proposals.own.len(), WRITES_MAX + 1, "another class still gets in");
    }

    fn follower() -> Proposals<()> {
        let (mut proposals, _) = leader(&[1]);
        proposals.leader_changed(Some(MemberId(2)));
        proposals
    }

    fn take_outbox(proposals: &mut Proposals<()>) -> Vec<Forward> {
        proposals.outbox.drain(..).map(|message| Forward::read(&message).unwrap()).collect()
    }

    /// Forwards the waiting writes to member 2. Returns the number and the first write of each
    /// batch.
    fn forward(proposals: &mut Proposals<()>, now: Tick) -> Vec<(u64, RequestId)> {
        propose(proposals, &mut new_core(&[1, 2], &[]), &mut new_log(8 << 10, 0).0, now);
        let describe = |forward| match forward {
            Forward::Writes { batch, writes, .. } => (batch, writes[0].0),
            other => panic!("{other:?}"),
        };
        take_outbox(proposals).into_iter().map(describe).collect()
    }

    #[test]
    fn busy_leader_gets_one_batch_per_retry() {
        let mut proposals = follower();
        let _responses = [(); 4].map(|()| write(&mut proposals, 1 << 20));
        let first = forward(&mut proposals, Tick(0));
        proposals.on_response(first[0].0, Vec::new(), Admission::Done, Tick(0));
        let batches = forward(&mut proposals, Tick(0));
        assert!(batches.len() > 1, "the window has grown");
        for (batch, request) in batches {
            proposals.on_response(batch, vec![(request, Rejection::Busy)], Admission::Done, Tick(0));
        }
        assert_eq!(forward(&mut proposals, Tick(1)).len(), 1);
    }

    /// The window of the next leader has room for only one of the two large retries.
    #[test]
    fn large_retry_does_not_block_small_writes() {
        let mut proposals = follower();
        let _large = [(); 2].map(|()| write(&mut proposals, 1 << 20));
        let first = forward(&mut proposals, Tick(0));
        proposals.on_response(first[0].0, Vec::new(), Admission::Done, Tick(0));
        forward(&mut proposals, Tick(0));
        proposals.leader_changed(Some(MemberId(2)));
        let _small = write(&mut proposals, 10);
        let counters = Vec::from_iter(forward(&mut proposals, Tick(0)).iter().map(|(_, request)| request.counter));
        assert_eq!(counters, [3, 1]);
    }

    /// No tick passes, as in a paused process.
    #[tokio::test(start_paused = true)]
    async fn old_write_is_rejected_unless_it_may_be_in_a_log() {
        let mut proposals = follower();
        let mut sent = write(&mut proposals, 10);
        forward(&mut proposals, Tick(0));
        let mut unsent = write(&mut proposals, 10);
        tokio::time::advance(WRITE_AGE_MAX).await;
        proposals.retry_forwards(Tick(0));
        assert_eq!(forward(&mut proposals, Tick(1)), []);
        assert_eq!(unsent.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)));
        proposals.check_invariants(Tick(1));

        let core = new_core(&[1, 2], &[]);
        proposals.expire(&core, Tick(4), Rejection::Busy);
        assert!(sent.try_recv().is_err(), "its commit may still arrive");
        proposals.expire(&core, Tick(5), Rejection::Busy);
        assert_eq!(sent.try_recv().unwrap(), Err(Failure::Unknown));
    }

    #[tokio::test(start_paused = true)]
    async fn leader_gets_only_the_rest_of_the_age_limit() {
        let mut proposals = follower();
        let (reply, _response) = oneshot::channel();
        proposals.accept(vec![0].into(), Some(Instant::now()), reply, Tick(6000));
        tokio::time::advance(Duration::from_secs(5)).await;
        propose(&mut proposals, &mut new_core(&[1, 2], &[]), &mut new_log(8 << 10, 0).0, Tick(0));
        let [Forward::Writes { timeout, reserve, .. }] = take_outbox(&mut proposals)[..] else { panic!("a batch") };
        assert_eq!((timeout, reserve), (Duration::from_secs(10), Duration::ZERO));
    }

    /// The first write is older than the second, or has an earlier deadline.
    #[tokio::test(start_paused = true)]
    async fn batch_gets_timeout_of_its_most_urgent_write() {
        for (age_seconds, [first, second], timeout_seconds) in
            [(5, [LATE_DEADLINE; 2], 10), (0, [Tick(30), Tick(50)], 3)]
        {
            let mut proposals = follower();
            let _first = write_received_at(&mut proposals, 10, Instant::now(), first);
            tokio::time::advance(Duration::from_secs(age_seconds)).await;
            let _second = write_received_at(&mut proposals, 10, Instant::now(), second);
            propose(&mut proposals, &mut new_core(&[1, 2], &[]), &mut new_log(8 << 10, 0).0, Tick(0));
            let [Forward::Writes { timeout, .. }] = take_outbox(&mut proposals)[..] else { panic!("a batch") };
            assert_eq!(timeout, Duration::from_secs(timeout_seconds));
        }
    }

    /// The batch of the first write may be dropped on a slow link. That must not affect the second.
    #[tokio::test(start_paused = true)]
    async fn write_without_age_limit_keeps_its_timeout() {
        let (mut proposals, (reply, _response)) = (follower(), oneshot::channel());
        proposals.accept(vec![0].into(), None, reply, LATE_DEADLINE);
        tokio::time::advance(2 * WRITE_AGE_MAX).await;
        let _limited = write_received_at(&mut proposals, 10, Instant::now(), LATE_DEADLINE);
        propose(&mut proposals, &mut new_core(&[1, 2], &[]), &mut new_log(8 << 10, 0).0, Tick(0));
        let timeout = |forward| match forward {
            Forward::Writes { timeout, .. } => timeout,
            other => panic!("{other:?}"),
        };
        let timeouts = Vec::from_iter(take_outbox(&mut proposals).into_iter().map(timeout));
        assert_eq!(timeouts, [WRITE_AGE_MAX, Duration::from_secs(600)]);
    }

    #[test]
    fn write_without_leader_is_rejected_at_deadline() {
        let (mut proposals, core) = leader(&[1]);
        proposals.leader_changed(None);
        let mut response = write(&mut proposals, 10);
        proposals.expire(&core, Tick(4), Rejection::NoLeader);
        assert!(response.try_recv().is_err());
        proposals.expire(&core, Tick(5), Rejection::NoLeader);
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::NoLeader)));
    }

    /// Both writes have waited for 5 s in the service. The leader returns one as it steps down.
    #[tokio::test(start_paused = true)]
    async fn write_without_leader_is_rejected_at_age_limit() {
        let (mut proposals, core, received_at) = (follower(), new_core(&[1, 2], &[]), Instant::now());
        tokio::time::advance(Duration::from_secs(5)).await;
        let returned = write_received_at(&mut proposals, 10, received_at, LATE_DEADLINE);
        let (batch, request) = forward(&mut proposals, Tick(0))[0];
        proposals.on_response(batch, vec![(request, Rejection::NoLeader)], Admission::Done, Tick(0));
        proposals.leader_changed(None);
        let queued = write_received_at(&mut proposals, 10, received_at, LATE_DEADLINE);

        tokio::time::advance(Duration::from_secs(10)).await;
        proposals.expire(&core, Tick(100), Rejection::NoLeader);
        for mut response in [returned, queued] {
            assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::NoLeader)));
        }
    }

    /// The stream breaks during the first attempt of one write. The overloaded leader then sheds
    /// the retry, and a new write.
    #[test]
    fn shed_write_is_rejected_unless_it_may_be_in_a_log() {
        let mut proposals = follower();
        let mut retried = write(&mut proposals, 10);
        forward(&mut proposals, Tick(0));
        proposals.retry_forwards(Tick(0));
        let mut new = write(&mut proposals, 10);
        for (batch, request) in forward(&mut proposals, Tick(1)) {
            proposals.on_response(batch, vec![(request, Rejection::Busy)], Admission::TimedOut, Tick(1));
        }
        assert_eq!(new.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)));
        assert_eq!(forward(&mut proposals, Tick(2)), [], "a retry would add to the overload");
        proposals.expire(&new_core(&[1, 2], &[]), Tick(5), Rejection::Busy);
        assert_eq!(retried.try_recv().unwrap(), Err(Failure::Unknown));
    }

    /// An overloaded member sheds a write at each tick, for two request timeouts. It is healthy as
    /// long as other writes succeed.
    #[test]
    fn shedding_is_a_failure_only_without_any_success() {
        let mut proposals = follower();
        let shed = |proposals: &mut Proposals<()>, now| proposals.reject(oneshot::channel().0, Rejection::Busy, now);
        let timeout = proposals.timeout_ticks();
        for tick in 0..=timeout {
            shed(&mut proposals, Tick(tick));
            assert_eq!(proposals.are_writes_timing_out(Tick(tick)), tick == timeout, "tick {tick}");
        }

        let _response = write_received_at(&mut proposals, 10, Instant::now(), LATE_DEADLINE);
        let (_, request) = forward(&mut proposals, Tick(timeout))[0];
        proposals.committed(request).expect("its client waits");
        assert!(!proposals.are_writes_timing_out(Tick(timeout)));
        for tick in timeout + 1..=2 * timeout {
            shed(&mut proposals, Tick(tick));
            assert!(proposals.sheds_writes(Tick(tick)) && !proposals.are_writes_timing_out(Tick(tick)), "tick {tick}");
        }
    }

    /// The first attempt may be in the previous leader's log.
    #[test]
    fn repeated_rejection_closes_only_one_attempt() {
        let mut proposals = follower();
        let mut response = write(&mut proposals, 10);
        forward(&mut proposals, Tick(0));
        proposals.leader_changed(Some(MemberId(3)));
        let (batch, request) = forward(&mut proposals, Tick(0))[0];
        for _ in 0..2 {
            proposals.on_response(batch, vec![(request, Rejection::Busy)], Admission::Done, Tick(0));
        }
        proposals.expire(&new_core(&[1, 2], &[]), Tick(5), Rejection::Busy);
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Unknown));
    }

    /// The member restarts while its first batch waits at the leader. The first write of each
    /// process has the same counter.
    #[test]
    fn response_to_previous_process_rejects_no_write() {
        let [mut previous, mut restarted] = [1000, 2000].map(|boot| {
            let Proposals { id, limits, rules, .. } = follower();
            let mut proposals = Proposals::new(id, boot, limits, rules, Arc::default(), Arc::default());
            proposals.leader_changed(Some(MemberId(2)));
            proposals
        });
        let _lost = write(&mut previous, 10);
        let (batch, request) = forward(&mut previous, Tick(0))[0];
        let mut response = write(&mut restarted, 10);
        forward(&mut restarted, Tick(0));
        restarted.on_response(batch, vec![(request, Rejection::Busy)], Admission::TimedOut, Tick(0));
        assert!(response.try_recv().is_err(), "the leader may have appended it");
    }

    /// A retry fills the window of the large writes, and the other writes have 0.4 s left.
    #[test]
    fn only_write_behind_a_full_window_is_shed() {
        let mut proposals = follower();
        let mut retried = write(&mut proposals, 1 << 20);
        forward(&mut proposals, Tick(0));
        proposals.leader_changed(Some(MemberId(3)));
        let mut large = write(&mut proposals, 1 << 20);
        assert_eq!(forward(&mut proposals, Tick(0)).len(), 1);
        let mut small = write(&mut proposals, 10);
        proposals.expire(&new_core(&[1, 2], &[]), Tick(1), Rejection::Busy);
        assert_eq!(large.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)));
        assert!(retried.try_recv().is_err() && small.try_recv().is_err());
    }

    #[test]
    fn lost_batch_leaves_the_window_to_its_retry() {
        let mut proposals = follower();
        let _response = write(&mut proposals, LARGE_BYTES);
        forward(&mut proposals, Tick(0));
        proposals.retry_forwards(Tick(0));
        assert_eq!(forward(&mut proposals, Tick(1)).len(), 1);
    }

    /// The outbox has dropped the batch, so no response arrives.
    #[tokio::test(start_paused = true)]
    async fn batch_leaves_the_window_at_the_age_limit() {
        let mut proposals = follower();
        let _dropped = write_received_at(&mut proposals, LARGE_BYTES, Instant::now(), LATE_DEADLINE);
        forward(&mut proposals, Tick(0));
        tokio::time::advance(WRITE_AGE_MAX).await;
        proposals.observe(&new_core(&[1, 2], &[]), &PeerTable::new(MemberId(1), 10));
        let _next = write(&mut proposals, LARGE_BYTES);
        assert_eq!(forward(&mut proposals, Tick(0)).len(), 1);
    }

    /// The leader has applied entries 4 s ago that the follower still lacks.
    #[test]
    fn follower_that_is_far_behind_forwards_nothing() {
        let (mut proposals, core, mut table) = (follower(), new_core(&[1, 2], &[]), PeerTable::new(MemberId(1), 10));
        table.note_applied(MemberId(2), 100);
        for _ in 0..40 {
            proposals.observe(&core, &table);
        }
        let mut response = write(&mut proposals, 10);
        assert_eq!(forward(&mut proposals, Tick(0)), []);
        proposals.expire(&core, Tick(5), Rejection::Busy);
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Behind)));
    }

    fn forwarded(counter: u64, command: Bytes, timeout_seconds: u64) -> ForwardedBatch {
        let writes = vec![(RequestId { node: MemberId(2), boot: 1, counter }, command)];
        ForwardedBatch::new(MemberId(2), counter, writes, Duration::from_secs(timeout_seconds), Duration::ZERO)
    }

    #[tokio::test(start_paused = true)]
    async fn leader_appends_no_batch_beyond_its_timeout() {
        for (seconds, expected) in [(69, Admission::Done), (70, Admission::TimedOut)] {
            let (mut proposals, mut core) = leader(&[1]);
            let last = core.last_index();
            proposals.accept_forwarded(forwarded(1, vec![0].into(), 70), &core);
            tokio::time::advance(Duration::from_secs(seconds)).await;
            propose(&mut proposals, &mut core, &mut new_log(8 << 10, 0).0, Tick(0));
            let [Forward::Response { admission, .. }] = take_outbox(&mut proposals)[..] else { panic!("a response") };
            assert_eq!((admission, core.last_index() > last), (expected, expected == Admission::Done));
        }
    }

    #[test]
    fn leader_that_steps_down_answers_waiting_batches() {
        let (mut proposals, core) = leader(&[1]);
        let batch = forwarded(7, vec![0].into(), 5);
        let rejected = vec![(batch.writes[0].0, Rejection::NoLeader)];
        proposals.accept_forwarded(batch, &core);
        proposals.leader_changed(None);
        assert_eq!(take_outbox(&mut proposals), [Forward::Response { batch: 7, rejected, admission: Admission::Done }]);
    }

    /// The window admits only the first write of the batch before the leader steps down.
    #[test]
    fn partly_appended_batch_has_only_its_rest_rejected() {
        let (mut proposals, mut core) = leader(&[1, 2]);
        let last = core.last_index();
        let mut batch = forwarded(7, vec![0; LARGE_BYTES].into(), 5);
        batch.writes.extend(forwarded(8, vec![0; LARGE_BYTES].into(), 5).writes);
        let rejected = vec![(batch.writes[1].0, Rejection::NoLeader)];
        proposals.accept_forwarded(batch, &core);
        propose(&mut proposals, &mut core, &mut new_log(1 << 20, 0).0, Tick(0));
        assert_eq!((core.last_index(), take_outbox(&mut proposals)), (last + 1, Vec::new()));
        proposals.leader_changed(None);
        assert_eq!(take_outbox(&mut proposals), [Forward::Response { batch: 7, rejected, admission: Admission::Done }]);
    }

    /// Returns the numbers of the batches that the leader has shed since the last call.
    fn shed_batches(proposals: &mut Proposals<()>) -> Vec<u64> {
        let number = |forward| match forward {
            Forward::Response { batch, admission: Admission::TimedOut, .. } => batch,
            other => panic!("{other:?}"),
        };
        take_outbox(proposals).into_iter().map(number).collect()
    }

    /// Both batches have 0.4 s left: batch 1 after waiting, and batch 2 on arrival.
    #[tokio::test(start_paused = true)]
    async fn late_batch_is_shed_early_only_at_a_full_window() {
        for (is_full, expected) in [(true, [vec![2], vec![1], vec![]]), (false, [vec![], vec![], vec![1, 2]])] {
            let (mut proposals, mut core) = leader(&[1, 2]);
            let _own = write_received_at(&mut proposals, LARGE_BYTES, Instant::now(), LATE_DEADLINE);
            if is_full {
                propose(&mut proposals, &mut core, &mut new_log(1 << 20, 0).0, Tick(0));
            }
            let [first, second] = [1, 2].map(|number| forwarded(number, vec![0; LARGE_BYTES].into(), 5));
            proposals.accept_forwarded(first, &core);
            tokio::time::advance(Duration::from_millis(4600)).await;

            proposals.accept_forwarded(second, &core);
            let on_arrival = shed_batches(&mut proposals);
            proposals.expire(&core, Tick(46), Rejection::Busy);
            let at_next_tick = shed_batches(&mut proposals);
            tokio::time::advance(Duration::from_millis(400)).await;
            proposals.expire(&core, Tick(50), Rejection::Busy);
            assert_eq!([on_arrival, at_next_tick, shed_batches(&mut proposals)], expected);
        }
    }

    #[test]
    fn waiting_forwards_fill_half_of_the_memory() {
        let (mut proposals, core) = leader(&[1]);
        let command = Bytes::from(vec![0; 1 << 20]);
        for counter in 1..=34 {
            proposals.accept_forwarded(forwarded(counter, command.clone(), 5), &core);
        }
        assert_eq!(Vec::from_iter(proposals.outbox.iter().map(|response| response.index)), [34]);
    }

    #[test]
    fn each_leader_gets_a_receipt_once() {
        let (mut proposals, core, (mut wal, _disk)) = (follower(), &mut new_core(&[1, 2], &[]), new_log(8 << 10, 0));
        assert_eq!(forward(&mut proposals, Tick(0)), [], "a fast disk needs none");
        let disk = HighLatencyDisk { fixed_millis: 100, bytes_per_second: 1_000_000 };
        wal.meter.high_latency = Some(disk);
        for _ in 0..2 {
            propose(&mut proposals, core, &mut wal, Tick(0));
            propose(&mut proposals, core, &mut wal, Tick(0));
            assert_eq!(take_outbox(&mut proposals), [Forward::Receipt(Receipt { index: core.last_index(), disk })]);
            proposals.leader_changed(Some(MemberId(2)));
        }
    }

    #[test]
    fn abandoned_writes_leave_the_queue() {
        let (mut proposals, core) = leader(&[1]);
        for bytes in [10, 1 << 20, 1 << 20] {
            drop(write(&mut proposals, bytes));
        }
        assert_eq!(proposals.own.bytes(), 10 + (1 << 20), "a large write makes room at once");
        proposals.expire(&core, Tick(1), Rejection::NoLeader);
        assert_eq!((proposals.own.len(), proposals.own.bytes()), (0, 0));
    }
}
