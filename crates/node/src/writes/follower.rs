//! The follower's side of the write path: it forwards its clients' writes to the leader in batches.
//!
//! A batch must be admitted by the follower's window, and then by the leader's window. The leader's
//! response only says whether the leader has appended a write. The client gets its result when this
//! member applies the entry. A follower that is far behind the leader could not apply the entry in
//! time, so it forwards nothing.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use raft::eraftpb::Message;
use raftkv_base::rare_paths::count_reached;
use raftkv_channels::{Rejection, RequestId};
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use super::own_writes::{OwnWrites, WriteLimits};
use super::pending::{OwnWrite, Pending, Proposed};
use super::queue::size_of_writes;
use super::window::{Class, PathEstimate, Window};
use crate::core::Core;
use crate::formats::forward::{Admission, Forward, HighLatencyDisk, Receipt};
use crate::recent_indexes::RecentIndexes;
use crate::timer::{Tick, duration, ticks};

/// A follower's state for forwarding writes. Each change of leader replaces it.
pub struct Follower {
    id: MemberId,
    pub leader: MemberId,
    limits: WriteLimits,
    /// Limits the bytes in flight to the leader, and thus the size of `unanswered`.
    pub window: Window,
    /// The forwarded batches to which the leader has not responded yet, by batch number.
    unanswered: BTreeMap<u64, Vec<Proposed>>,
    sent_receipt: Option<Receipt>,
    /// Whether the leader's last response reported a hung disk.
    leader_hangs: bool,
    /// The leader's applied index at each tick of the last request timeout.
    leader_indexes: RecentIndexes,
}

impl Follower {
    pub fn new(id: MemberId, leader: MemberId, limits: WriteLimits) -> Self {
        Follower {
            id,
            leader,
            limits,
            window: Window::new(limits.in_flight_bytes, limits.request_timeout),
            unanswered: BTreeMap::new(),
            sent_receipt: None,
            leader_hangs: false,
            leader_indexes: RecentIndexes::new(ticks(limits.request_timeout, limits.tick)),
        }
    }

    /// Records the leader's applied index and the round trip to the leader. Call it once per tick.
    pub fn observe(&mut self, leader_applied: u64, round_trip: Duration) {
        self.leader_indexes.push(leader_applied);
        self.window.set_path(PathEstimate { round_trip, ..PathEstimate::default() });
    }

    /// Returns this follower's lag: how long ago the leader applied the next entry that the
    /// follower needs.
    ///
    /// The newest sample of the leader's applied index does not count, because its entries may have
    /// arrived only a moment ago.
    fn lag(&self, core: &Core) -> Duration {
        let lag_ticks = self.leader_indexes.ticks_above(core.commit_index().min(core.durable_index()));
        duration(lag_ticks.saturating_sub(1), self.limits.tick)
    }

    /// Returns whether the lag is so long that a new write would have less than its reserve left of
    /// the request timeout.
    fn is_far_behind(&self, core: &Core) -> bool {
        self.lag(core) > self.limits.request_timeout - self.limits.reserve()
    }

    /// Estimates the delay that an overload adds to a write after this member has forwarded it.
    ///
    /// The write takes one forwarding time to reach the leader, and about as long again in the
    /// leader's queue. The follower's lag counts 1.5 times, because it may still grow.
    pub fn overload_delay(&self, core: &Core) -> Duration {
        2 * self.window.forwarding_time() + self.lag(core) * 3 / 2
    }

    /// Returns the cause of write timeouts, if this follower knows a more specific one than `Busy`.
    pub fn delay_cause(&self, core: &Core) -> Option<Rejection> {
        if self.leader_hangs {
            Some(Rejection::DiskHung)
        } else {
            self.is_far_behind(core).then_some(Rejection::Behind)
        }
    }

    /// Sends the leader a receipt with this follower's last index and the speed of its high-latency
    /// disk. Sends nothing if the previous receipt was the same.
    pub fn send_receipt(&mut self, core: &Core, disk: HighLatencyDisk, outbox: &mut Vec<Message>) {
        let receipt = Receipt { index: core.last_index(), disk };
        if self.sent_receipt.replace(receipt) != Some(receipt) {
            outbox.push(Forward::Receipt(receipt).into_message(self.id, self.leader));
        }
    }

    /// Forwards as many waiting writes as the window allows.
    ///
    /// A follower that is far behind holds the writes back until it has caught up. A write that
    /// times out before it is forwarded is in no log, so its client can safely retry at another
    /// member.
    pub fn forward<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        core: &Core,
        is_connected: bool,
        outbox: &mut Vec<Message>,
        now: Tick,
    ) {
        let is_due = is_connected && !self.is_far_behind(core) && own.is_due(now);
        let mut is_limited = false;
        for class in Class::ALL {
            while own.has_waiting(class) {
                let room = self.window.room(class);
                is_limited |= room == 0;
                if room == 0 || !is_due {
                    break;
                }
                self.forward_next(own, class, room, outbox, now);
            }
        }
        self.window.set_limited(is_limited);
    }

    /// Forwards the next writes of a class.
    ///
    /// A batch is dropped as a whole when its time is up. So the writes that reach their age limit
    /// before their deadline get a separate batch, and do not shorten the time of the others.
    fn forward_next<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        class: Class,
        room: usize,
        outbox: &mut Vec<Message>,
        now: Tick,
    ) {
        let sent_at = Instant::now();
        let mut writes = own.take_batch(class, room, sent_at);
        let Some((last, _)) = writes.last() else { return };
        own.group_commit.sent(last.counter);

        let tick = self.limits.tick;
        let ages_first = |write: &OwnWrite<A>| write.is_too_old(sent_at + duration(write.deadline - now, tick));
        let aging = writes.extract_if(.., |(request, _)| own.pending.get(*request).is_some_and(ages_first)).collect();
        for writes in [aging, writes] {
            outbox.extend(self.add_batch(own, class, writes, sent_at, now));
        }
    }

    /// Adds a batch to the window, and returns its message. Returns `None` if there are no writes.
    fn add_batch<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        class: Class,
        writes: Vec<Proposed>,
        sent_at: Instant,
        now: Tick,
    ) -> Option<Message> {
        // The leader must append the batch before any of its writes times out or reaches the age
        // limit.
        let pending = || writes.iter().filter_map(|(request, _)| own.pending.get(*request));
        let until_deadline = duration(pending().map(|write| write.deadline).min()? - now, self.limits.tick);
        let until_age_limits = pending().filter_map(|write| Some(write.expires_at? - sent_at));
        let timeout = until_age_limits.fold(until_deadline, Duration::min);
        let wait = until_deadline.saturating_sub(self.limits.reserve());
        let reserve = timeout.saturating_sub(wait);

        let batch = own.next_batch_number();
        self.window.send(batch, class, size_of_writes(&writes));
        self.unanswered.insert(batch, writes.clone());
        Some(Forward::Writes { batch, writes, timeout, reserve }.into_message(self.id, self.leader))
    }

    /// Handles the leader's response to a batch. Returns the number of writes that the leader has
    /// shed because they ran out of time in its queue.
    pub fn on_response<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        batch: u64,
        rejected: Vec<(RequestId, Rejection)>,
        admission: Admission,
        now: Tick,
    ) -> u64 {
        let Some(writes) = self.unanswered.remove(&batch) else { return 0 };
        self.window.on_finished(batch..=batch);
        if admission == Admission::TimedOut {
            // Further batches would only fill the link with writes that the leader rejects.
            self.window.back_off();
        }
        self.leader_hangs = rejected.iter().any(|(_, rejection)| *rejection == Rejection::DiskHung);
        let rejected = BTreeMap::from_iter(rejected.into_iter().map(|(request, why)| (request.counter, why)));
        let mut shed = 0;
        // Iterate in reverse to keep the order, because each write is requeued at the front.
        for proposed in writes.iter().rev() {
            let Some(&rejection) = rejected.get(&proposed.0.counter) else { continue };
            if admission == Admission::TimedOut {
                own.pending.give_up(proposed, rejection);
                shed += 1;
            } else {
                self.on_rejected(&mut own.pending, proposed, rejection);
                own.not_before = now + 1;
            }
        }
        shed
    }

    /// Retries a write if the leader's rejection is temporary. Otherwise passes the rejection on to
    /// the client.
    fn on_rejected<A>(&mut self, pending: &mut Pending<A>, proposed: &Proposed, rejection: Rejection) {
        if rejection == Rejection::Busy {
            self.window.back_off();
        }
        match rejection {
            // A busy leader may just be waiting for its next log segment. In the other cases, the
            // next leader can accept the write.
            Rejection::Busy | Rejection::NoLeader | Rejection::Stopping | Rejection::DiskHung | Rejection::Diverged => {
                pending.not_proposed(std::slice::from_ref(proposed))
            }
            _ => pending.rejected(proposed, rejection),
        }
    }

    /// Removes the unanswered batches whose writes have all completed or reached the age limit.
    ///
    /// The transport's outbox may have dropped such a batch, or the response may be lost. The batch
    /// would then occupy the window forever.
    pub fn forget_ended<A>(&mut self, pending: &Pending<A>) {
        let now = Instant::now();
        let is_live = |(request, _): &Proposed| pending.get(*request).is_some_and(|write| !write.is_too_old(now));
        for (batch, _) in self.unanswered.extract_if(.., |_, writes| !writes.iter().any(is_live)) {
            self.window.forget(batch..=batch);
        }
    }

    /// Retries the batches in flight, because the batches or their responses may have been lost.
    pub fn retry<A>(&mut self, own: &mut OwnWrites<A>, now: Tick) {
        for (batch, writes) in mem::take(&mut self.unanswered).into_iter().rev() {
            count_reached("node: forwarded writes have an unknown outcome");
            self.window.forget(batch..=batch);
            own.pending.lost(&writes);
            own.not_before = now + 1;
        }
    }
}
