//! Holds the writes of one class until the window has room for them.
//!
//! These writes are in no log, so a member can reject them as not applied. On the leader, the
//! members take turns, so that the clients of one cannot crowd out those of another.

use std::collections::VecDeque;

use bytes::Bytes;
use raftkv_channels::{Rejection, RequestId, WriteReply};
use raftkv_cluster::MemberId;

use super::pending::Proposed;
use crate::timer::Tick;

/// The writes that wait for the window, oldest first.
///
/// The memory of its clients bounds this member's own writes, and the limit on the bytes in flight
/// bounds those of the followers.
pub struct Queue<A> {
    own: VecDeque<OwnWrite<A>>,
    own_bytes: usize,
    forwarded: VecDeque<ForwardedBatch>,
    forwarded_bytes: usize,
    last_turn: Option<MemberId>,
}

/// A write of this member's clients. It has no request ID yet: members skip a write as a duplicate
/// if too many with a higher ID have overtaken it.
pub struct OwnWrite<A> {
    pub command: Bytes,
    pub reply: WriteReply<A>,
    pub deadline: Tick,
}

/// A follower's batch. The leader responds once it has appended or rejected all of its writes.
pub struct ForwardedBatch {
    pub from: MemberId,
    pub number: u64,
    /// The writes that still wait.
    pub writes: Vec<Proposed>,
    pub rejected: Vec<(RequestId, Rejection)>,
    /// The tick at which the first write times out on the follower.
    pub deadline: Tick,
}

impl ForwardedBatch {
    pub fn new(from: MemberId, number: u64, writes: Vec<Proposed>, deadline: Tick) -> Self {
        ForwardedBatch { from, number, writes, rejected: Vec::new(), deadline }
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
}

/// Returns the bytes of all commands.
pub fn size_of_writes(writes: &[Proposed]) -> usize {
    writes.iter().map(|(_, command)| command.len()).sum()
}

impl<A> Default for Queue<A> {
    fn default() -> Self {
        Queue { own: VecDeque::new(), own_bytes: 0, forwarded: VecDeque::new(), forwarded_bytes: 0, last_turn: None }
    }
}

impl<A> Queue<A> {
    pub fn is_empty(&self) -> bool {
        self.own.is_empty() && self.forwarded.is_empty()
    }

    pub fn own_len(&self) -> usize {
        self.own.len()
    }

    pub fn own_bytes(&self) -> usize {
        self.own_bytes
    }

    pub fn forwarded_bytes(&self) -> usize {
        self.forwarded_bytes
    }

    pub fn push_own(&mut self, write: OwnWrite<A>) {
        self.own_bytes += write.command.len();
        self.own.push_back(write);
    }

    pub fn push_forwarded(&mut self, batch: ForwardedBatch) {
        self.forwarded_bytes += batch.bytes();
        self.forwarded.push_back(batch);
    }

    /// Puts the rest of a batch back, ahead of its follower's later ones.
    pub fn return_forwarded(&mut self, batch: ForwardedBatch) {
        self.forwarded_bytes += batch.bytes();
        self.forwarded.push_front(batch);
    }

    /// Returns the next member that has a write here, in the order of IDs and then from the start.
    /// `own_id` is this member, unless its writes must wait.
    pub fn next_turn(&mut self, own_id: Option<MemberId>) -> Option<MemberId> {
        let own_id = own_id.filter(|_| !self.own.is_empty());
        let members = self.forwarded.iter().map(|batch| batch.from).chain(own_id);
        let next = members.min_by_key(|id| (Some(*id) <= self.last_turn, *id))?;
        self.last_turn = Some(next);
        Some(next)
    }

    /// Removes this member's oldest write, unless that times out after `latest_deadline`.
    pub fn pop_own(&mut self, latest_deadline: Tick) -> Option<OwnWrite<A>> {
        let write = self.own.pop_front_if(|write| write.deadline <= latest_deadline)?;
        self.own_bytes -= write.command.len();
        Some(write)
    }

    /// Drops the writes whose clients have left, and whose memory thus counts toward no limit.
    pub fn drop_abandoned(&mut self) {
        self.own.retain(|write| {
            let is_abandoned = write.reply.is_closed();
            if is_abandoned {
                self.own_bytes -= write.command.len();
            }
            !is_abandoned
        });
    }

    /// Removes the oldest batch that meets a condition.
    pub fn pop_forwarded(&mut self, condition: impl Fn(&ForwardedBatch) -> bool) -> Option<ForwardedBatch> {
        let position = self.forwarded.iter().position(condition)?;
        self.forwarded.remove(position).inspect(|batch| self.forwarded_bytes -= batch.bytes())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// Returns a batch of writes with these sizes. The counter of each request ID is its size.
    fn batch(from: u64, sizes: &[usize]) -> ForwardedBatch {
        let request = |bytes: usize| RequestId { node: MemberId(from), boot: 1, counter: bytes as u64 };
        let writes = sizes.iter().map(|&bytes| (request(bytes), vec![0; bytes].into())).collect();
        ForwardedBatch::new(MemberId(from), 1, writes, Tick(5))
    }

    fn own_write(bytes: usize, deadline: Tick) -> OwnWrite<()> {
        OwnWrite { command: vec![0; bytes].into(), reply: oneshot::channel().0, deadline }
    }

    #[test]
    fn last_write_that_is_taken_may_exceed_the_room() {
        for (room, taken_bytes) in [(0, 0), (1, 10), (10, 10), (11, 30), (1000, 70)] {
            assert_eq!(size_of_writes(&batch(2, &[10, 20, 40]).take(room)), taken_bytes, "room for {room} bytes");
        }
    }

    #[test]
    fn rest_of_a_batch_stays_ahead_of_later_ones() {
        let mut queue = Queue::<()>::default();
        queue.push_forwarded(batch(2, &[10, 20]));
        queue.push_forwarded(batch(2, &[40]));
        let mut first = queue.pop_forwarded(|_| true).unwrap();
        assert_eq!(queue.forwarded_bytes(), 40);
        first.take(10);
        queue.return_forwarded(first);
        assert_eq!(queue.forwarded_bytes(), 60);
        assert_eq!(queue.pop_forwarded(|_| true).unwrap().bytes(), 20);
        assert!(!queue.is_empty() && queue.pop_forwarded(|_| true).is_some() && queue.is_empty());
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
        let mut queue = Queue::default();
        let turns = |queue: &mut Queue<()>, own_id| [(); 4].map(|()| MemberId::or_zero(queue.next_turn(own_id)));
        assert_eq!(turns(&mut queue, Some(MemberId(2))), [0; 4]);
        for from in [3, 3, 3, 1] {
            queue.push_forwarded(batch(from, &[10]));
        }
        queue.push_own(own_write(10, Tick(5)));
        assert_eq!(turns(&mut queue, Some(MemberId(2))), [1, 2, 3, 1]);
        assert_eq!(turns(&mut queue, None), [3, 1, 3, 1], "the leader's own writes must wait");
    }

    #[test]
    fn own_writes_leave_at_their_deadlines() {
        let mut queue = Queue::default();
        queue.push_own(own_write(10, Tick(5)));
        queue.push_own(own_write(20, Tick(6)));
        while queue.pop_own(Tick(5)).is_some() {}
        assert_eq!((queue.own_len(), queue.own_bytes()), (1, 20));
    }
}
