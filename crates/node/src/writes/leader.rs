//! The leader's part of a write: it appends its own writes and those of its followers to the log.
//!
//! All of them share the leader's window. The members take turns, so that the clients of one cannot
//! crowd out those of another.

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
    /// Counts the entries that are appended, but not committed.
    pub window: Window,
    /// The followers' batches that wait for the window, by class.
    queues: [ForwardedQueue; Class::ALL.len()],
    /// A queue that holds more rejects further batches.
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

    /// Queues a follower's batch, unless too little memory or time is left for a wait.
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
        // A follower's lag ends at once after a stall, but it grows in an overload.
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
    /// Returns the last index of the followers' writes that it has appended, if any.
    pub fn propose<A>(
        &mut self,
        own: &mut OwnWrites<A>,
        log: &mut Log<'_>,
        round_trips: &RoundTrips,
        outbox: &mut Vec<Message>,
        now: Tick,
    ) -> Option<u64> {
        self.update_window(log, round_trips);

        // Rejected writes are handled after the loops. Some return to the front of the queue, where
        // the loops would take them again and again.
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

        // In reverse, because writes are requeued at the front.
        for (proposed, rejection) in rejected.iter().rev() {
            // On the leader itself, `NoLeader` means that it is not ready yet, so the write waits.
            if *rejection == Rejection::NoLeader {
                own.pending.not_proposed(std::slice::from_ref(proposed));
            } else {
                own.pending.rejected(proposed, *rejection);
            }
            own.not_before = now + 1;
        }
        forwarded_index
    }

    /// Tells the window how far its entries have come.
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

    /// Compares the progress of the followers with that of the quorum. Call it once per election
    /// timeout.
    pub fn sample_followers(&mut self, core: &Core) {
        let followers = core.configuration().voters.iter().filter(|id| **id != self.id);
        let arrived = followers.map(|id| (*id, self.receipts.arrived(core, *id))).collect();
        self.pacing.sample(core.commit_index(), arrived, self.window.is_limited());
    }

    /// Appends a batch of this member's writes, and adds those that break a rule to `rejected`.
    /// Returns false if the log accepts no more writes for now.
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

    /// Appends the oldest writes of a follower, until they fill `room` bytes. Responds if that
    /// completes their batch. Returns their last index, unless they are rejected.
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

    /// Rejects the waiting batches that have expired, or that wait for a full window and are late.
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

    /// Returns all waiting batches to their followers, which may retry them.
    pub fn reject_all(&mut self, rejection: Rejection, outbox: &mut Vec<Message>) {
        for queue in &mut self.queues {
            while let Some(batch) = queue.pop_if(|_| true) {
                outbox.push(batch.into_rejection(self.id, rejection, Admission::Done));
            }
        }
    }

    /// Panics if a queue is miscounted.
    pub fn check_invariants(&self) {
        self.queues.iter().for_each(ForwardedQueue::check_invariants);
    }
}
