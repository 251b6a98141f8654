//! Queues writes until the *window*, the limit on the bytes in flight, has room for them.
//!
//! Each `Class` of writes, such as small or large ones, has its own queues. A queued write is in no
//! log yet, so a member can still reject it as not applied.

use std::collections::VecDeque;
use std::time::Duration;

use raft::eraftpb::Message;
use raftkv_channels::{Rejection, RequestId};
use raftkv_cluster::MemberId;
use tokio::time::Instant;

use super::pending::{OwnWrite, Proposed};
use crate::formats::forward::{Admission, Forward};

/// The queued writes of this member's clients, oldest first. Each write counts toward its client's
/// memory limit, which bounds the size of the queue.
///
/// A write gets its request ID only when it is admitted to the window, because many others may
/// overtake it while it is queued. With an earlier ID, it could be mistaken for a duplicate:
/// members skip a write once too many writes with higher IDs have been applied.
pub struct OwnQueue<A> {
    writes: VecDeque<OwnWrite<A>>,
    bytes: usize,
}

impl<A> Default for OwnQueue<A> {
    fn default() -> Self {
        OwnQueue { writes: VecDeque::new(), bytes: 0 }
    }
}

impl<A> OwnQueue<A> {
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(&mut self, write: OwnWrite<A>) {
        self.bytes += write.command.len();
        self.writes.push_back(write);
    }

    /// Removes the oldest write if it meets a condition.
    pub fn pop_if(&mut self, condition: impl FnOnce(&mut OwnWrite<A>) -> bool) -> Option<OwnWrite<A>> {
        self.writes.pop_front_if(condition).inspect(|write| self.bytes -= write.command.len())
    }

    /// Drops the writes whose clients no longer wait for a result. Such a write no longer counts
    /// toward a client's memory limit, so nothing else bounds its memory.
    pub fn drop_abandoned(&mut self) {
        self.writes.retain(|write| {
            let is_abandoned = write.reply.is_closed();
            if is_abandoned {
                self.bytes -= write.command.len();
            }
            !is_abandoned
        });
    }

    pub fn check_invariants(&self) {
        let bytes: usize = self.writes.iter().map(|write| write.command.len()).sum();
        assert_eq!(self.bytes, bytes, "the size of the queued writes");
    }
}

/// The forwarded batches that wait at the leader, oldest first. The leader limits their total size.
#[derive(Default)]
pub struct ForwardedQueue {
    batches: VecDeque<ForwardedBatch>,
    bytes: usize,
    last_turn: Option<MemberId>,
}

impl ForwardedQueue {
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn push(&mut self, batch: ForwardedBatch) {
        self.bytes += batch.bytes();
        self.batches.push_back(batch);
    }

    /// Requeues the rest of a batch at the front, so that it stays ahead of its follower's later
    /// batches.
    pub fn push_front(&mut self, batch: ForwardedBatch) {
        self.bytes += batch.bytes();
        self.batches.push_front(batch);
    }

    /// Removes the oldest batch that meets a condition.
    pub fn pop_if(&mut self, condition: impl Fn(&ForwardedBatch) -> bool) -> Option<ForwardedBatch> {
        let position = self.batches.iter().position(condition)?;
        self.batches.remove(position).inspect(|batch| self.bytes -= batch.bytes())
    }

    /// Returns the next member that has a waiting write, in round-robin order by member ID.
    ///
    /// `own_id` is the leader's ID if the leader has a write of its own to append.
    pub fn next_turn(&mut self, own_id: Option<MemberId>) -> Option<MemberId> {
        let members = self.batches.iter().map(|batch| batch.from).chain(own_id);
        let next = members.min_by_key(|id| (Some(*id) <= self.last_turn, *id))?;
        self.last_turn = Some(next);
        Some(next)
    }

    pub fn check_invariants(&self) {
        let bytes: usize = self.batches.iter().map(ForwardedBatch::bytes).sum();
        assert_eq!(self.bytes, bytes, "the size of the queued batches");
    }
}

/// A follower's batch. The leader responds once it has appended or rejected all of its writes.
pub struct ForwardedBatch {
    pub from: MemberId,
    number: u64,
    /// The writes that are neither appended nor rejected yet.
    pub writes: Vec<Proposed>,
    pub rejected: Vec<(RequestId, Rejection)>,
    /// The time from which its writes must not be appended.
    pub expires_at: Instant,
    /// The time that the follower needs for the commit. The batch stops waiting for a full window
    /// at least this long before `expires_at`.
    pub reserve: Duration,
}

impl ForwardedBatch {
    /// Creates a batch that has just arrived. Its `timeout` starts now, on this member's clock, so
    /// the clocks of two members are never compared.
    pub fn new(from: MemberId, number: u64, writes: Vec<Proposed>, timeout: Duration, reserve: Duration) -> Self {
        ForwardedBatch { from, number, writes, rejected: Vec::new(), expires_at: Instant::now() + timeout, reserve }
    }

    fn bytes(&self) -> usize {
        size_of_writes(&self.writes)
    }

    /// Removes the first writes, until they fill `room` bytes.
    pub fn take(&mut self, mut room: usize) -> Vec<Proposed> {
        let mut count = 0;
        while room > 0 && count < self.writes.len() {
            room = room.saturating_sub(self.writes[count].1.len());
            count += 1;
        }
        self.writes.drain(..count).collect()
    }

    /// Rejects all writes that still wait.
    pub fn reject(&mut self, rejection: Rejection) {
        self.rejected.extend(self.writes.drain(..).map(|(request, _)| (request, rejection)));
    }

    /// Rejects the waiting writes whose command meets a condition.
    pub fn reject_if(&mut self, rejection: Rejection, condition: impl Fn(&[u8]) -> bool) {
        let rejected = self.writes.extract_if(.., |(_, command)| condition(command));
        self.rejected.extend(rejected.map(|(request, _)| (request, rejection)));
    }

    /// Rejects all writes that still wait, and returns the response of the leader `own_id`.
    pub fn into_rejection(mut self, own_id: MemberId, rejection: Rejection, admission: Admission) -> Message {
        self.reject(rejection);
        self.into_response(own_id, admission)
    }

    /// Returns the response of the leader `own_id`, which lists the rejected writes.
    pub fn into_response(self, own_id: MemberId, admission: Admission) -> Message {
        Forward::Response { batch: self.number, rejected: self.rejected, admission }.into_message(own_id, self.from)
    }
}

/// Returns the bytes of all commands.
pub fn size_of_writes(writes: &[Proposed]) -> usize {
    writes.iter().map(|(_, command)| command.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a batch of writes with these sizes. The counter of each request ID is its size.
    fn batch(from: u64, sizes: &[usize]) -> ForwardedBatch {
        let request = |bytes: usize| RequestId { node: MemberId(from), boot: 1, counter: bytes as u64 };
        let writes = sizes.iter().map(|&bytes| (request(bytes), vec![0; bytes].into())).collect();
        ForwardedBatch::new(MemberId(from), 1, writes, Duration::from_secs(5), Duration::ZERO)
    }

    #[test]
    fn last_write_that_is_taken_may_exceed_the_room() {
        for (room, taken_bytes) in [(0, 0), (1, 10), (10, 10), (11, 30), (1000, 70)] {
            assert_eq!(size_of_writes(&batch(2, &[10, 20, 40]).take(room)), taken_bytes, "room for {room} bytes");
        }
    }

    #[test]
    fn rest_of_a_batch_stays_ahead_of_later_ones() {
        let mut queue = ForwardedQueue::default();
        queue.push(batch(2, &[10, 20]));
        queue.push(batch(2, &[40]));
        let mut first = queue.pop_if(|_| true).unwrap();
        assert_eq!(queue.bytes(), 40);
        first.take(10);
        queue.push_front(first);
        assert_eq!(queue.bytes(), 60);
        assert_eq!(queue.pop_if(|_| true).unwrap().bytes(), 20);
        assert!(!queue.is_empty() && queue.pop_if(|_| true).is_some() && queue.is_empty());
    }

    #[test]
    fn response_lists_only_the_rejected_writes() {
        let mut batch = batch(2, &[10, 20, 30, 40]);
        let taken = batch.take(30);
        batch.reject_if(Rejection::Busy, |command| command.len() == 40);
        assert_eq!(Vec::from_iter(batch.rejected.iter().map(|(request, _)| request.counter)), [40]);
        assert_eq!((size_of_writes(&taken), batch.bytes()), (30, 30));
    }

    /// Member 2 leads. Member 3 has forwarded more than the others, and earlier.
    #[test]
    fn members_with_waiting_writes_take_turns() {
        let mut queue = ForwardedQueue::default();
        let turns = |queue: &mut ForwardedQueue, own_id| [(); 4].map(|()| MemberId::or_zero(queue.next_turn(own_id)));
        assert_eq!(turns(&mut queue, None), [0; 4]);
        for from in [3, 3, 3, 1] {
            queue.push(batch(from, &[10]));
        }
        assert_eq!(turns(&mut queue, Some(MemberId(2))), [1, 2, 3, 1]);
        assert_eq!(turns(&mut queue, None), [3, 1, 3, 1], "the leader's own writes must wait");
    }
}
