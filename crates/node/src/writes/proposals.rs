//! Proposes client writes: the leader appends them, and a follower forwards them to the leader.
//!
//! A write waits in the `queue` of its class until the `window` has room, and `group_commit` decides
//! when a batch leaves. If too little time is left for its commit, it is rejected instead. A
//! forwarded write passes the follower's window, and then the leader's.
//!
//! The leader's response only says whether it has appended a write. The client gets its result when
//! its own member applies the entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_channels as channel;
use raftkv_channels::clock::Clock;
use raftkv_channels::{Failure, Payload, Rejection, RequestId, WriteReply};
use raftkv_cluster::MemberId;
use raftkv_cluster::metrics::{Metrics, ReasonLabel};
use raftkv_transport::Peers;

use super::forwards::Forwards;
use super::group_commit::GroupCommit;
use super::path::Paths;
use super::pending::{Expired, Pending, Proposed};
use super::queue::{ForwardedBatch, OwnWrite, Queue, size_of_writes};
use super::window::{Class, Window};
use crate::Rules;
use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::formats::forward::{Admission, Forward};
use crate::membership::members::Members;
use crate::timer::{Tick, duration, ticks};

/// Maximum number of writes per batch.
const BATCH_WRITES_MAX: usize = 1024;

/// A write is rejected as busy if this many are in flight, or wait in the queue of its class.
const WRITES_MAX: usize = 16_384;

/// The longest wait for the window. The store keeps the result for an idempotency key four times as
/// long. A write that outlasted the result of its client's retry would be applied twice.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// The sizes and times that bound a member's writes.
#[derive(Clone, Copy)]
pub struct WriteLimits {
    /// Maximum batch size, unless the first command is larger.
    pub batch_bytes: usize,
    pub in_flight_bytes: usize,
    pub request_timeout: Duration,
    pub tick: Duration,
}

/// The writes that this member accepted and that have no outcome yet.
pub struct Proposals<A> {
    id: MemberId,
    limits: WriteLimits,
    rules: Rules,
    /// By class.
    queues: [Queue<A>; Class::ALL.len()],
    pub window: Window,
    pub paths: Paths,
    pub pending: Pending<A>,
    /// Decides when to flush a batch.
    pub group_commit: GroupCommit,
    /// The messages for this iteration to send: forwarded batches, or the leader's responses.
    pub outbox: Vec<Message>,
    forwards: Forwards,
    /// Whether the leader's last response reported a hung disk. Writes that time out are then
    /// rejected with that reason.
    leader_hangs: bool,
    /// The tick at which a write timed out, unless one has succeeded since. A new leader does not
    /// reset it, because leaders may keep failing at their first large write.
    pub timed_out_at: Option<Tick>,
    /// The tick at which a write was first rejected as busy, unless one has succeeded since.
    shedding_since: Option<Tick>,
    /// The last tick at which a write was rejected as busy.
    pub shed_at: Option<Tick>,
    /// After a failed attempt, no write of this member is proposed before this tick.
    not_before: Tick,
    clock: Arc<Clock>,
    metrics: Arc<Metrics>,
}

/// The log to which a leader appends, and the members that must be able to apply it.
pub struct Log<'a> {
    pub core: &'a mut Core,
    pub wal: &'a mut DurableLog,
    pub members: &'a Members,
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
            queues: Default::default(),
            window: Window::new(limits.in_flight_bytes, limits.request_timeout),
            paths: Paths::default(),
            pending: Pending::new(id, boot),
            group_commit: GroupCommit::default(),
            outbox: Vec::new(),
            forwards: Forwards::new(boot),
            leader_hangs: false,
            timed_out_at: None,
            shedding_since: None,
            shed_at: None,
            not_before: Tick::START,
            clock,
            metrics,
        }
    }

    /// Returns the number of writes whose clients wait at this member.
    pub fn len(&self) -> usize {
        self.pending.len() + self.queues.iter().map(Queue::own_len).sum::<usize>()
    }

    /// Returns the size of those writes.
    pub fn bytes(&self) -> usize {
        self.pending.bytes() + self.queues.iter().map(Queue::own_bytes).sum::<usize>()
    }

    /// Queues a write of this member's clients, or rejects it if too many wait.
    pub fn accept(&mut self, command: Bytes, reply: WriteReply<A>, deadline: Tick) {
        let class = Class::of(&command, self.rules);
        let queue = &mut self.queues[class as usize];
        if class.is_large() {
            // Within a tick, clients can send and abandon more than the memory holds.
            queue.drop_abandoned();
        }
        if self.pending.len() + queue.own_len() >= WRITES_MAX {
            channel::respond(reply, Err(Failure::Rejected(Rejection::Busy)));
        } else {
            queue.push_own(OwnWrite { command, reply, deadline });
        }
    }

    /// Rejects a write of this member's clients at once.
    pub fn reject(&mut self, reply: WriteReply<A>, rejection: Rejection, now: Tick) {
        channel::respond(reply, Err(Failure::Rejected(rejection)));
        if rejection == Rejection::Busy {
            self.note_shed(now);
        }
    }

    /// Queues a follower's batch at this leader, unless too little memory or time is left for a wait.
    pub fn accept_forwarded(&mut self, mut batch: ForwardedBatch, now: Tick) {
        let class = Class::of(&batch.writes[0].1, self.rules);
        let admission = if self.queues[class as usize].forwarded_bytes() > self.limits.in_flight_bytes / 2 {
            Admission::Done
        } else if self.window.room(class) == 0 && batch.deadline <= self.latest_deadline_to_shed(now) {
            Admission::TimedOut
        } else {
            return self.queues[class as usize].push_forwarded(batch);
        };
        batch.reject(Rejection::Busy);
        self.respond(&batch, admission);
    }

    /// Proposes as many waiting writes as the window allows, if there is a leader.
    ///
    /// Returns the last index of the followers' writes that it has appended, if any.
    pub fn propose(&mut self, log: &mut Log<'_>, peers: &dyn Peers, now: Tick) -> Option<u64> {
        let leader = log.core.status().leader?;
        self.measure(log, leader);

        // Rejected writes are handled after the loops. Some return to the front of the queue, where
        // the loops would take them again and again.
        let mut rejected = Vec::new();
        self.window.is_limiting = false;
        let mut may_propose = self.is_batch_due(leader, peers, now);
        // Retries go first.
        may_propose = may_propose && self.propose_pending(log, leader, &mut rejected, now);
        let mut forwarded_index = None;
        for class in Class::ALL {
            while !self.queues[class as usize].is_empty() {
                let room = self.window.room(class);
                if room == 0 {
                    self.window.is_limiting = true;
                    break;
                }
                let Some(member) = self.queues[class as usize].next_turn(may_propose.then_some(self.id)) else { break };
                if member == self.id {
                    self.admit(class, room);
                    may_propose = self.propose_pending(log, leader, &mut rejected, now);
                } else {
                    forwarded_index = self.append_forwarded(log, class, member, room).or(forwarded_index);
                }
            }
        }

        // In reverse, because writes are requeued at the front.
        for (proposed, rejection) in rejected.iter().rev() {
            // On the leader itself, `NoLeader` means that it is not ready yet, so the write waits.
            if *rejection == Rejection::NoLeader {
                self.pending.not_proposed(std::slice::from_ref(proposed));
            } else {
                self.pending.rejected(proposed, *rejection);
            }
            self.not_before = now + 1;
        }
        forwarded_index
    }

    /// Tells the window how far its batches have come, or the leader how far its log has.
    fn measure(&mut self, log: &Log<'_>, leader: MemberId) {
        let own_disk = log.wal.meter.high_latency;
        if leader != self.id {
            self.window.set_path(self.paths.to_peer(leader));
            if let Some(receipt) = self.paths.next_receipt(log.core, own_disk) {
                self.outbox.push(Forward::Receipt(receipt).into_message(self.id, leader));
            }
        } else if !self.window.is_empty() {
            let (path, arrived) = self.paths.to_quorum(log.core, own_disk);
            self.window.set_path(path);
            self.window.on_arrived(..=arrived);
            self.window.on_finished(..=log.core.commit_index().min(log.core.durable_index()));
        }
    }

    /// Whether this member's own writes may leave now.
    fn is_batch_due(&mut self, leader: MemberId, peers: &dyn Peers, now: Tick) -> bool {
        let writes = self.len();
        let waiting = writes - self.pending.len() + self.pending.waiting();
        if waiting == 0 || now < self.not_before || (leader != self.id && !peers.can_send(leader)) {
            return false;
        }
        // Group commit waits for half of the writes. If that half exceeds a batch, waiting would gain
        // nothing.
        self.bytes() > 2 * self.limits.batch_bytes || self.group_commit.is_due(waiting, writes)
    }

    /// Moves this member's oldest writes of a class to `pending`, until they fill `room` bytes.
    fn admit(&mut self, class: Class, mut room: usize) {
        while room > 0
            && let Some(OwnWrite { command, reply, deadline }) = self.queues[class as usize].pop_own(Tick::NEVER)
        {
            room = room.saturating_sub(command.len());
            self.pending.accept(command, class, reply, deadline);
        }
    }

    /// Appends or forwards the admitted writes. Returns false if the window or the log is full.
    fn propose_pending(
        &mut self,
        log: &mut Log<'_>,
        leader: MemberId,
        rejected: &mut Vec<(Proposed, Rejection)>,
        now: Tick,
    ) -> bool {
        while let Some(class) = self.pending.next_class() {
            if self.window.room(class) == 0 {
                self.window.is_limiting = true;
                return false;
            }
            let mut batch = self.pending.take(BATCH_WRITES_MAX, self.limits.batch_bytes);
            let last = batch.last().expect("a write waits").0.counter;
            if leader != self.id {
                self.forward(batch, class, leader, now);
            } else {
                self.remove_unacceptable(&mut batch, log, |proposed, why| rejected.push((proposed.clone(), why)));
                if let Err(rejection) = self.append(&batch, class, log) {
                    self.on_append_failed(&batch, rejection, now);
                    return false;
                }
            }
            self.group_commit.sent(last);
        }
        true
    }

    fn forward(&mut self, writes: Vec<Proposed>, class: Class, leader: MemberId, now: Tick) {
        let batch = self.forwards.send(writes.clone(), class, &mut self.window);
        let deadline = self.pending.deadline(writes[0].0).expect("the write is pending");
        // The leader counts from the arrival of the batch.
        let timeout = duration(deadline - now, self.limits.tick).saturating_sub(self.window.target_latency());
        let timeout_millis = timeout.as_millis() as u64;
        self.outbox.push(Forward::Writes { batch, writes, timeout_millis }.into_message(self.id, leader));
    }

    /// Passes the writes that the rules keep out of the log to `reject`.
    fn remove_unacceptable(
        &self,
        writes: &mut Vec<Proposed>,
        log: &Log<'_>,
        mut reject: impl FnMut(&Proposed, Rejection),
    ) {
        writes.retain(|proposed| {
            let checked = self.rules.check(&proposed.1, log.core, log.members, log.wal);
            checked.map_err(|rejection| reject(proposed, rejection)).is_ok()
        });
    }

    /// Appends writes to the leader's own log, all or nothing. `Busy` means that the log is still
    /// preparing its next segment.
    fn append(&mut self, writes: &[Proposed], class: Class, log: &mut Log<'_>) -> Result<(), Rejection> {
        if !log.wal.reserve_commands(writes.iter().map(|(_, command)| command.len())) {
            return Err(if log.wal.is_full() { Rejection::DiskFull { member: self.id } } else { Rejection::Busy });
        }
        log.core.propose(Payload::pack(self.clock.stamp(), writes))?;
        if !writes.is_empty() {
            self.window.send(log.core.last_index(), class, size_of_writes(writes));
        }
        Ok(())
    }

    fn on_append_failed(&mut self, batch: &[Proposed], rejection: Rejection, now: Tick) {
        self.pending.not_proposed(batch);
        match rejection {
            // The next iteration retries.
            Rejection::Busy => {}
            Rejection::DiskFull { .. } => self.pending.reject_waiting(rejection),
            _ => self.not_before = now + 1,
        }
    }

    /// Appends the oldest writes of a follower, until they fill `room` bytes. Responds if that
    /// completes their batch. Returns their last index, unless the log has rejected them.
    fn append_forwarded(&mut self, log: &mut Log<'_>, class: Class, from: MemberId, room: usize) -> Option<u64> {
        let mut batch = self.queues[class as usize].pop_forwarded(|batch| batch.from == from)?;
        let mut writes = batch.take(room);
        self.remove_unacceptable(&mut writes, log, |(request, _), why| batch.rejected.push((*request, why)));
        let appended = self.append(&writes, class, log);
        if let Err(rejection) = appended {
            batch.writes.append(&mut writes);
            batch.reject(rejection);
        }
        if batch.writes.is_empty() {
            self.respond(&batch, Admission::Done);
        } else {
            self.queues[class as usize].return_forwarded(batch);
        }
        appended.ok().map(|()| log.core.last_index())
    }

    /// Returns all waiting batches to their followers.
    pub fn reject_forwarded(&mut self, rejection: Rejection) {
        for class in Class::ALL {
            while let Some(mut batch) = self.queues[class as usize].pop_forwarded(|_| true) {
                batch.reject(rejection);
                self.respond(&batch, Admission::Done);
            }
        }
    }

    /// Tells a follower which writes of its batch this member has rejected.
    pub fn respond(&mut self, batch: &ForwardedBatch, admission: Admission) {
        let response = Forward::Response { batch: batch.number, rejected: batch.rejected.clone(), admission };
        self.outbox.push(response.into_message(self.id, batch.from));
    }

    /// Handles the leader's response to a forwarded batch.
    pub fn on_response(&mut self, batch: u64, rejected: Vec<(RequestId, Rejection)>, admission: Admission, now: Tick) {
        let Some(writes) = self.forwards.take(batch) else { return };
        self.window.on_finished(batch..=batch);
        self.leader_hangs = rejected.iter().any(|(_, rejection)| *rejection == Rejection::DiskHung);
        let rejected = BTreeMap::from_iter(rejected.into_iter().map(|(request, why)| (request.counter, why)));
        // In reverse, because writes are requeued at the front.
        for proposed in writes.iter().rev() {
            let Some(&rejection) = rejected.get(&proposed.0.counter) else { continue };
            if admission == Admission::TimedOut {
                self.pending.give_up(proposed, rejection);
                self.note_shed(now);
            } else {
                self.on_rejected_by_leader(proposed, rejection);
                self.not_before = now + 1;
            }
        }
    }

    /// Forgets the batches whose writes have ended, because a response may be lost without notice.
    ///
    /// The outbox to the leader must be empty. Otherwise each timeout would add another window of
    /// writes to it, and these would reach the log minutes later.
    pub fn forget_ended_forwards(&mut self) {
        self.forwards.forget_ended(&self.pending, &mut self.window);
    }

    /// Retries the batches in flight, because they or their responses may be lost.
    pub fn retry_forwards(&mut self, now: Tick) {
        let had_batches = self.forwards.retry(&mut self.pending, &mut self.window);
        if had_batches {
            self.not_before = now + 1;
        }
    }

    /// Retries a write if the leader's reason is temporary, and otherwise passes the rejection on.
    fn on_rejected_by_leader(&mut self, proposed: &Proposed, rejection: Rejection) {
        if rejection == Rejection::Busy {
            self.window.back_off();
        }
        match rejection {
            // A busy leader may just be waiting for its next log segment. In the other cases, the
            // next leader can accept the write.
            Rejection::Busy | Rejection::NoLeader | Rejection::Stopping | Rejection::DiskHung | Rejection::Diverged => {
                self.pending.not_proposed(std::slice::from_ref(proposed))
            }
            _ => self.pending.rejected(proposed, rejection),
        }
    }

    /// Removes a committed write, and returns its reply channel and deadline if its client waits
    /// here.
    pub fn committed(&mut self, request: RequestId) -> Option<(WriteReply<A>, Tick)> {
        let client = self.pending.committed(request)?;
        self.timed_out_at = None;
        self.shedding_since = None;
        Some(client)
    }

    /// Tells group commit how far the log is committed.
    pub fn note_committed(&mut self) {
        self.group_commit.committed(self.pending.oldest());
    }

    /// Retries all pending writes with a new leader, which may lack what the previous one accepted.
    pub fn leader_changed(&mut self, leader: Option<MemberId>) {
        self.forwards.leader_changed();
        self.reject_forwarded(Rejection::NoLeader);
        // The previous leader's latency and bandwidth do not apply to the next.
        self.window.reset();
        self.paths.leader_changed();
        self.group_commit = GroupCommit::default();
        self.leader_hangs = false;
        if leader.is_some() {
            self.retry_now();
            self.pending.leader_changed();
        }
    }

    /// Ends the pause after a rejected write.
    pub fn retry_now(&mut self) {
        self.not_before = Tick::START;
    }

    /// Fails the writes that have timed out. `why` is the reason for those never proposed.
    pub fn expire(&mut self, now: Tick, why: Rejection) {
        let why = if self.leader_hangs { Rejection::DiskHung } else { why };
        let Expired { mut rejected, unknown } = self.pending.expire(now, why);
        for class in Class::ALL {
            self.queues[class as usize].drop_abandoned();
            rejected += self.reject_queued(class, now, why);
        }
        if rejected + unknown > 0 {
            self.timed_out_at = Some(now);
        }
        if why == Rejection::Busy {
            rejected += self.shed_load(now);
        }
        self.window.tick();
        for (reason, count) in [("rejected", rejected), ("unknown", unknown)] {
            if count > 0 {
                self.metrics.proposals_timed_out.get_or_create(&ReasonLabel { reason }).inc_by(count);
            }
        }
        self.metrics.proposals_pending.set(self.len() as i64);
    }

    /// Rejects the writes that wait for a full window, and whose commit might come too late. Their
    /// outcome would otherwise be unknown. Returns how many of its own this member has rejected.
    fn shed_load(&mut self, now: Tick) -> u64 {
        let latest_deadline = self.latest_deadline_to_shed(now);
        let mut rejected = 0;
        for class in Class::ALL {
            if self.window.room(class) == 0 {
                rejected += self.reject_queued(class, latest_deadline, Rejection::Busy);
            }
        }
        if rejected > 0 {
            self.note_shed(now);
        }
        rejected
    }

    /// Rejecting the excess is normal. It counts as a timeout once no write has succeeded for that long.
    fn note_shed(&mut self, now: Tick) {
        self.shed_at = Some(now);
        if now - *self.shedding_since.get_or_insert(now) >= ticks(self.limits.request_timeout, self.limits.tick) {
            self.timed_out_at = Some(now);
        }
    }

    /// Returns the last deadline that leaves too little time for a commit behind a full window.
    fn latest_deadline_to_shed(&self, now: Tick) -> Tick {
        let timeout = self.limits.request_timeout;
        let commit_time = (timeout * 2 / 5).max(self.window.latency * 3 / 2).max(timeout.saturating_sub(WAIT_MAX));
        now + ticks(commit_time, self.limits.tick)
    }

    /// Rejects the queued writes that time out by `latest_deadline`. Returns how many of them are
    /// this member's own.
    fn reject_queued(&mut self, class: Class, latest_deadline: Tick, why: Rejection) -> u64 {
        while let Some(mut batch) = self.queues[class as usize].pop_forwarded(|batch| batch.deadline <= latest_deadline)
        {
            batch.reject(why);
            self.respond(&batch, Admission::TimedOut);
        }
        let mut rejected = 0;
        while let Some(write) = self.queues[class as usize].pop_own(latest_deadline) {
            channel::respond(write.reply, Err(Failure::Rejected(why)));
            rejected += 1;
        }
        rejected
    }
}

#[cfg(test)]
mod tests {
    use raftkv_channels::{Applied, Failure, Space};
    use raftkv_wal::FreeSpace;
    use raftkv_wal::snapshot::Meta;
    use raftkv_wal::writer::WalEvent;
    use tokio::sync::oneshot;

    use super::*;
    use crate::fixtures::{FakePeers, new_core, new_log, settle};

    type WriteReceiver = oneshot::Receiver<Result<Applied<()>, Failure>>;

    fn write(proposals: &mut Proposals<()>, bytes: usize) -> WriteReceiver {
        let (reply, response) = oneshot::channel();
        proposals.accept(vec![0; bytes].into(), reply, Tick(5));
        response
    }

    /// Makes the leader propose the waiting writes. Its log has 4 KiB of space.
    fn propose(proposals: &mut Proposals<()>, core: &mut Core, wal: &mut DurableLog, now: Tick) {
        let members = &Members::new(MemberId(1), &Meta::default(), BTreeMap::new(), false);
        proposals.propose(&mut Log { core, wal, members }, &FakePeers::new().0, now);
    }

    fn leader(voters: &[u64]) -> (Proposals<()>, Core) {
        let mut core = new_core(voters, &[]);
        core.campaign();
        settle(&mut core, voters);
        assert!(core.is_leader());
        let space = |command: &[u8]| if command.ends_with(b"free") { Space::Frees } else { Space::Takes };
        let rules = Rules { format: |command| Some(command[0].into()), is_valid: |_| true, space };
        let (request_timeout, tick) = (Duration::from_secs(5), Duration::from_millis(100));
        let limits = WriteLimits { batch_bytes: 1 << 20, in_flight_bytes: 64 << 20, request_timeout, tick };
        (Proposals::new(MemberId(1), 7, limits, rules, Arc::default(), Arc::default()), core)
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
                proposals.expire(Tick(5), Rejection::Busy);
            }
            let reason = if is_full { Rejection::DiskFull { member: MemberId(1) } } else { Rejection::Busy };
            assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(reason)), "it is in no log");
        }
        assert_eq!((core.status().last, proposals.pending.len()), (last, 0));
    }

    #[test]
    fn freeing_write_beyond_reserve_is_rejected() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
        let (reply, mut response) = oneshot::channel();
        proposals.accept([&[0; 5000][..], b"free"].concat().into(), reply, Tick(5));
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    }

    /// The first write has a format that the cluster does not use yet.
    #[test]
    fn held_write_does_not_block_the_next_batch() {
        let (mut proposals, mut core) = leader(&[1]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        let last = core.status().last;
        let (reply, _held) = oneshot::channel();
        proposals.limits.batch_bytes = 100;
        proposals.accept(vec![1].into(), reply, Tick(5));
        let _response = write(&mut proposals, 100);
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert_eq!((core.status().last, proposals.pending.waiting()), (last + 1, 1));
    }

    #[test]
    fn write_during_transfer_waits_for_next_leader() {
        let (mut proposals, mut core) = leader(&[1, 2]);
        let (mut wal, _disk) = new_log(8 << 10, 0);
        assert!(core.transfer_leadership(|_| true).is_some());
        let mut response = write(&mut proposals, 5);
        propose(&mut proposals, &mut core, &mut wal, Tick(0));
        assert!(response.try_recv().is_err());
        proposals.expire(Tick(5), Rejection::Busy);
        assert_eq!(response.try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)), "it is in no log");
    }

    #[test]
    fn writes_beyond_limit_are_rejected() {
        let (mut proposals, _) = leader(&[1]);
        let mut responses: Vec<_> = (0..=WRITES_MAX).map(|_| write(&mut proposals, 1)).collect();
        assert_eq!(responses.pop().unwrap().try_recv().unwrap(), Err(Failure::Rejected(Rejection::Busy)));
        let (reply, _response) = oneshot::channel();
        proposals.accept(Bytes::from_static(b"free"), reply, Tick(5));
        assert_eq!(proposals.len(), WRITES_MAX + 1, "another class still gets in");
    }

    /// Forwards the waiting writes to member 2. Returns the numbers of the batches.
    fn forward(proposals: &mut Proposals<()>, now: Tick) -> Vec<u64> {
        for class in Class::ALL {
            proposals.admit(class, proposals.window.room(class));
        }
        let (mut core, (mut wal, _disk)) = (new_core(&[1, 2], &[]), new_log(8 << 10, 0));
        let members = &Members::new(MemberId(1), &Meta::default(), BTreeMap::new(), false);
        let log = &mut Log { core: &mut core, wal: &mut wal, members };
        proposals.propose_pending(log, MemberId(2), &mut Vec::new(), now);
        proposals.outbox.drain(..).map(|message| message.index).collect()
    }

    #[test]
    fn timed_out_batch_stays_in_the_window() {
        let (mut proposals, _) = leader(&[1]);
        let _response = write(&mut proposals, 1 << 20);
        assert_eq!(forward(&mut proposals, Tick(0)).len(), 1);
        proposals.expire(Tick(5), Rejection::Busy);
        assert_eq!(proposals.window.room(Class::Large), 0, "it may still be in the outbox");
        proposals.forget_ended_forwards();
        assert!(proposals.window.room(Class::Large) > 0);
    }

    #[test]
    fn busy_leader_gets_one_batch_per_retry() {
        let (mut proposals, _) = leader(&[1]);
        let _responses = [(); 4].map(|()| write(&mut proposals, 1 << 20));
        let first = forward(&mut proposals, Tick(0));
        proposals.on_response(first[0], Vec::new(), Admission::Done, Tick(0));
        let batches = forward(&mut proposals, Tick(0));
        assert!(batches.len() > 1, "the window has grown");
        for batch in batches {
            let rejected = vec![(proposals.forwards.first_request(batch), Rejection::Busy)];
            proposals.on_response(batch, rejected, Admission::Done, Tick(0));
        }
        assert_eq!(forward(&mut proposals, Tick(1)).len(), 1);
    }

    #[test]
    fn waiting_forwards_fill_half_of_the_memory() {
        let (mut proposals, _) = leader(&[1]);
        let command = Bytes::from(vec![0; 1 << 20]);
        for counter in 1..=34 {
            let writes = vec![(RequestId { node: MemberId(2), boot: 1, counter }, command.clone())];
            proposals.accept_forwarded(ForwardedBatch::new(MemberId(2), counter, writes, Tick(50)), Tick(0));
        }
        assert_eq!(Vec::from_iter(proposals.outbox.iter().map(|response| response.index)), [34]);
    }

    #[test]
    fn abandoned_writes_leave_the_queue() {
        let (mut proposals, _) = leader(&[1]);
        for bytes in [10, 1 << 20, 1 << 20] {
            drop(write(&mut proposals, bytes));
        }
        assert_eq!(proposals.bytes(), 10 + (1 << 20), "a large write makes room at once");
        proposals.expire(Tick(1), Rejection::NoLeader);
        assert_eq!((proposals.len(), proposals.bytes()), (0, 0));
    }
}
