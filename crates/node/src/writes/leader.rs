//! The leader's side of the write path: it appends local and forwarded writes to the log.
//!
//! All writes share the leader's window. The leader serves the members in round-robin order, so
//! that the clients of one member cannot starve those of another.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::Message;
use raftkv_channels::clock::Clock;
use raftkv_channels::{Payload, Rejection};
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use super::own_writes::{OwnWrites, WriteLimits};
use super::pacing::Pacing;
use super::path::{Receipts, RoundTrips};
use super::pending::Proposed;
use super::queue::{ForwardedBatch, ForwardedQueue, size_of_writes};
use super::window::{Class, Window};
use crate::Rules;
use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::formats::forward::Admission;
use crate::membership::members::Members;
use crate::recent_indexes::RecentIndexes;
use crate::timer::{Tick, duration, ticks};

/// The log to which a leader appends, and the members that must be able to apply it.
pub struct Log<'a> {
    pub core: &'a mut Core,
    pub wal: &'a mut DurableLog,
    pub members: &'a Members,
}

/// The state of a leader for one term.
pub struct Leader {
    id: MemberId,
    rules: Rules,
    clock: Arc<Clock>,
    /// Limits the bytes that are appended but not yet committed.
    pub window: Window,
    /// The followers' batches that wait for the window, by class.
    queues: [ForwardedQueue; Class::ALL.len()],
    /// The size limit of each queue. The leader rejects further batches while a queue exceeds it.
    queued_bytes_max: usize,
    pub receipts: Receipts,
    pacing: Pacing,
    /// The commit index at each tick of the last request timeout.
    commit_indexes: RecentIndexes,
    tick: Duration,
}

impl Leader {
    pub fn new(id: MemberId, limits: WriteLimits, rules: Rules, clock: Arc<Clock>) -> Self {
        Leader {
            id,
            rules,
            clock,
            window: Window::new(limits.in_flight_bytes, limits.request_timeout),
            queues: Default::default(),
            queued_bytes_max: limits.in_flight_bytes / 2,
            receipts: Receipts::default(),
            pacing: Pacing::default(),
            commit_indexes: RecentIndexes::new(ticks(limits.request_timeout, limits.tick)),
            tick: limits.tick,
        }
    }

    /// Queues a follower's batch. Rejects the batch as busy if its queue is full, or if the window
    /// is full and the batch has no time left to wait.
    pub fn accept(&mut self, batch: ForwardedBatch, core: &Core, outbox: &mut Vec<Message>) {
        let class = Class::of(&batch.writes[0].1, self.rules);
        let is_late = self.window.room(class) == 0 && self.is_late(&batch, core, Instant::now());
        let queue = &mut self.queues[class as usize];
        if queue.bytes() > self.queued_bytes_max {
            outbox.push(batch.into_rejection(self.id, Rejection::Busy, Admission::Done));
        } else if is_late {
            outbox.push(batch.into_rejection(self.id, Rejection::Busy, Admission::TimedOut));
        } else {
            queue.push(batch);
        }
    }

    /// Returns whether a batch would be applied at its follower too late if it waited any longer.
    fn is_late(&self, batch: &ForwardedBatch, core: &Core, now: Instant) -> bool {
        let forwarding_time = self.window.forwarding_time();
        let mut needed = batch.reserve.max(self.window.commit_time_max() + forwarding_time);
        // The follower's lag counts only while there is a standing queue. Lag from a stall
        // disappears as soon as the stall ends, but in an overload the lag keeps growing.
        if self.window.has_standing_queue() {
            let matched = core.progress(batch.from).map_or(0, |progress| progress.matched);
            let lag = duration(self.commit_indexes.ticks_above(matched), self.tick);
            needed = needed.max(batch.reserve + forwarding_time) + lag * 3 / 2;
        }
        batch.expires_at.saturating_duration_since(now) <= needed
    }

    pub fn tick(&mut self, core: &Core) {
        self.commit_indexes.push(core.commit_index());
        self.window.tick();
    }

    /// Appends as many waiting writes as the window allows.
    ///
    /// Returns the last index of the forwarded writes that were appended, if any.
    pub fn propose<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        log: &mut Log<'_>,
        round_trips: &RoundTrips,
        outbox: &mut Vec<Message>,
        now: Tick,
    ) -> Option<u64> {
        self.update_window(log, round_trips);

        // Rejected writes are handled after the loops. Some of them are requeued at the front, so
        // the loops would otherwise take the same writes forever.
        let mut rejected = Vec::new();
        let mut is_own_due = own.is_due(now);
        let mut is_limited = false;
        let mut forwarded_index = None;
        for class in Class::ALL {
            while own.has_waiting(class) || !self.queues[class as usize].is_empty() {
                let room = self.window.room(class);
                if room == 0 {
                    is_limited = true;
                    break;
                }
                let own_id = (is_own_due && own.has_waiting(class)).then_some(self.id);
                let Some(member) = self.queues[class as usize].next_turn(own_id) else { break };
                if member == self.id {
                    is_own_due = self.append_own(own, class, room, log, &mut rejected, now);
                } else {
                    forwarded_index = self.append_forwarded(member, class, room, log, outbox).or(forwarded_index);
                }
            }
        }
        self.window.set_limited(is_limited);

        // Iterate in reverse to keep the order, because each write is requeued at the front.
        for (proposed, rejection) in rejected.iter().rev() {
            // Here, `NoLeader` means that this leader is not ready yet, so the write is retried.
            if *rejection == Rejection::NoLeader {
                own.pending.not_proposed(std::slice::from_ref(proposed));
            } else {
                own.pending.rejected(proposed, *rejection);
            }
            own.not_before = now + 1;
        }
        forwarded_index
    }

    /// Updates the window with the current path estimate, and with the entries that have reached a
    /// quorum or have been committed.
    fn update_window(&mut self, log: &Log<'_>, round_trips: &RoundTrips) {
        if self.window.is_empty() {
            return;
        }
        let core = &*log.core;
        let (path, arrived) = self.receipts.path_to_quorum(core, round_trips, log.wal.meter.high_latency);
        let released = self.pacing.released_index(|id| self.receipts.arrived(core, id));
        self.window.set_path(path);
        self.window.on_arrived(..=arrived);
        self.window.on_finished(..=core.commit_index().min(core.durable_index()).min(released));
    }

    /// Samples the followers' progress, so that pacing can compare it with the quorum's progress.
    /// Call it once per election timeout.
    pub fn sample_followers(&mut self, core: &Core) {
        let followers = core.configuration().voters.iter().filter(|id| **id != self.id);
        let arrived = followers.map(|id| (*id, self.receipts.arrived(core, *id))).collect();
        self.pacing.sample(core.commit_index(), arrived, self.window.is_limited());
    }

    /// Appends a batch of this member's own writes. Writes that fail the rules are added to
    /// `rejected` instead.
    ///
    /// Returns false if the log currently accepts no more writes.
    fn append_own<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        class: Class,
        room: usize,
        log: &mut Log<'_>,
        rejected: &mut Vec<(Proposed, Rejection)>,
        now: Tick,
    ) -> bool {
        let mut batch = own.take_batch(class, room, Instant::now());
        let Some(last) = batch.last().map(|(request, _)| request.counter) else { return true };
        self.remove_unacceptable(&mut batch, log, |proposed, why| rejected.push((proposed.clone(), why)));
        let Err(rejection) = self.append(&batch, class, log) else {
            own.group_commit.sent(last);
            return true;
        };
        own.pending.not_proposed(&batch);
        match rejection {
            // The next iteration retries.
            Rejection::Busy => {}
            Rejection::DiskFull { .. } => own.pending.reject_waiting(rejection),
            _ => own.not_before = now + 1,
        }
        false
    }

    /// Appends a follower's oldest writes, until they fill `room` bytes. Responds to the follower
    /// once no write of the batch is left.
    ///
    /// Returns the last index of the log, or `None` if the batch has expired or the append has
    /// failed.
    fn append_forwarded(
        &mut self,
        from: MemberId,
        class: Class,
        room: usize,
        log: &mut Log<'_>,
        outbox: &mut Vec<Message>,
    ) -> Option<u64> {
        let mut batch = self.queues[class as usize].pop_if(|batch| batch.from == from)?;
        if batch.expires_at <= Instant::now() {
            outbox.push(batch.into_rejection(self.id, Rejection::Busy, Admission::TimedOut));
            return None;
        }
        let mut writes = batch.take(room);
        self.remove_unacceptable(&mut writes, log, |(request, _), why| batch.rejected.push((*request, why)));
        if let Err(rejection) = self.append(&writes, class, log) {
            batch.writes.append(&mut writes);
            outbox.push(batch.into_rejection(self.id, rejection, Admission::Done));
            return None;
        }
        if batch.writes.is_empty() {
            outbox.push(batch.into_response(self.id, Admission::Done));
        } else {
            self.queues[class as usize].push_front(batch);
        }
        Some(log.core.last_index())
    }

    /// Removes the writes that fail the rules, and passes each of them to `reject`.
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

    /// Appends writes to the log, all or nothing. `Busy` means that the log is still preparing its
    /// next segment.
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

    /// Rejects the queued batches that have expired. While the window is full, also rejects the
    /// batches that have too little time left for their commit.
    pub fn expire(&mut self, core: &Core, why: Rejection, outbox: &mut Vec<Message>) {
        let now = Instant::now();
        for class in Class::ALL {
            let is_full = why == Rejection::Busy && self.window.room(class) == 0;
            let mut queue = mem::take(&mut self.queues[class as usize]);
            while let Some(batch) =
                queue.pop_if(|batch| batch.expires_at <= now || (is_full && self.is_late(batch, core, now)))
            {
                outbox.push(batch.into_rejection(self.id, why, Admission::TimedOut));
            }
            self.queues[class as usize] = queue;
        }
    }

    /// Rejects all queued batches. Their followers may retry the writes.
    pub fn reject_all(&mut self, rejection: Rejection, outbox: &mut Vec<Message>) {
        for queue in &mut self.queues {
            while let Some(batch) = queue.pop_if(|_| true) {
                outbox.push(batch.into_rejection(self.id, rejection, Admission::Done));
            }
        }
    }

    /// Panics if the byte counter of a queue is wrong.
    pub fn check_invariants(&self) {
        self.queues.iter().for_each(ForwardedQueue::check_invariants);
    }
}
