//! Holds the writes of this member's clients. These writes survive a change of leader.

use std::time::Duration;

use raftkv_channels as channel;
use raftkv_channels::{Failure, Rejection};
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use super::group_commit::GroupCommit;
use super::pending::{OwnWrite, Pending, Proposed};
use super::queue::OwnQueue;
use super::window::Class;
use crate::timer::Tick;

/// Maximum number of writes per batch.
const BATCH_WRITES_MAX: usize = 1024;

/// A new write is rejected as busy once the writes in flight and the queued writes of its class add
/// up to this number.
pub const WRITES_MAX: usize = 16_384;

/// The size and time limits for a member's writes.
#[derive(Clone, Copy)]
pub struct WriteLimits {
    /// Maximum batch size, unless the first command is larger.
    pub batch_bytes: usize,
    pub in_flight_bytes: usize,
    pub request_timeout: Duration,
    pub tick: Duration,
}

impl WriteLimits {
    /// Returns the *reserve*: the part of the request timeout that is set aside for a write's
    /// commit.
    ///
    /// A write that still waits for a full window is rejected when only its reserve is left. If it
    /// were admitted later, it might time out with an unknown outcome.
    pub fn reserve(&self) -> Duration {
        self.request_timeout * 2 / 5
    }
}

/// The writes that this member has accepted, and that have no outcome yet.
pub struct OwnWrites<A> {
    /// The writes that the window has not admitted yet, by class.
    queues: [OwnQueue<A>; Class::ALL.len()],
    pub pending: Pending<A>,
    pub group_commit: GroupCommit,
    /// After a failed attempt, no write is proposed before this tick.
    pub not_before: Tick,
    /// The number of the last forwarded batch. It starts at the boot number, which is a time in
    /// microseconds, so that no batch number is reused after a restart.
    last_batch_number: u64,
    batch_bytes: usize,
}

impl<A> OwnWrites<A> {
    pub fn new(id: MemberId, boot: u64, batch_bytes: usize) -> Self {
        OwnWrites {
            queues: Default::default(),
            pending: Pending::new(id, boot),
            group_commit: GroupCommit::default(),
            not_before: Tick::START,
            last_batch_number: boot,
            batch_bytes,
        }
    }

    pub fn len(&self) -> usize {
        self.pending.len() + self.queued()
    }

    fn queued(&self) -> usize {
        self.queues.iter().map(OwnQueue::len).sum()
    }

    /// Returns the size of all queued and pending commands.
    pub fn bytes(&self) -> usize {
        self.pending.bytes() + self.queues.iter().map(OwnQueue::bytes).sum::<usize>()
    }

    /// Queues a write. Returns the write as the error if too many writes are waiting.
    pub fn accept(&mut self, write: OwnWrite<A>, class: Class) -> Result<(), OwnWrite<A>> {
        let queue = &mut self.queues[class as usize];
        if class.is_large() {
            // Abandoned writes are normally dropped once per tick. That is too late for large
            // writes, because clients can send and abandon enough of them within a tick to exhaust
            // the memory.
            queue.drop_abandoned();
        }
        if self.pending.len() + queue.len() >= WRITES_MAX {
            return Err(write);
        }
        queue.push(write);
        Ok(())
    }

    /// Returns the number of writes that wait for their first attempt or for a retry.
    pub fn waiting(&self) -> usize {
        self.queued() + self.pending.waiting()
    }

    pub fn has_waiting(&self, class: Class) -> bool {
        self.queues[class as usize].len() > 0 || self.pending.has_waiting(class)
    }

    /// Returns whether the waiting writes should be proposed now.
    pub fn is_due(&mut self, now: Tick) -> bool {
        let waiting = self.waiting();
        if waiting == 0 || now < self.not_before {
            return false;
        }
        // Group commit waits until half of the writes have accumulated. If that half exceeds the
        // maximum batch size, waiting would gain nothing.
        self.bytes() > 2 * self.batch_bytes || self.group_commit.is_due(waiting, self.len())
    }

    /// Returns the next batch of a class, and opens an attempt for each of its writes.
    ///
    /// Retries come first. If there are none, new writes are admitted until they fill `room` bytes.
    /// The batch is empty if all of these writes have reached the age limit.
    pub fn take_batch(&mut self, class: Class, mut room: usize, now: Instant) -> Vec<Proposed> {
        if !self.pending.has_waiting(class) {
            while room > 0
                && let Some(write) = self.queues[class as usize].pop_if(|_| true)
            {
                room = room.saturating_sub(write.command.len());
                self.pending.accept(write, class);
            }
        }
        self.pending.take(class, BATCH_WRITES_MAX, self.batch_bytes, now)
    }

    /// Returns the number of the next batch that this member forwards.
    pub fn next_batch_number(&mut self) -> u64 {
        self.last_batch_number += 1;
        self.last_batch_number
    }

    /// Rejects the queued writes of a class that have reached the age limit, or whose deadline is
    /// at or before `latest_deadline`. Returns the number of rejected writes.
    pub fn reject_queued(&mut self, class: Class, latest_deadline: Tick, why: Rejection) -> u64 {
        let (queue, now) = (&mut self.queues[class as usize], Instant::now());
        queue.drop_abandoned();
        let mut rejected = 0;
        while let Some(write) = queue.pop_if(|write| write.deadline <= latest_deadline || write.is_too_old(now)) {
            channel::respond(write.reply, Err(Failure::Rejected(why)));
            rejected += 1;
        }
        rejected
    }

    /// Panics if a write is forgotten, overdue or miscounted.
    pub fn check_invariants(&self, now: Tick) {
        self.pending.check_invariants(now);
        self.queues.iter().for_each(OwnQueue::check_invariants);
    }
}
