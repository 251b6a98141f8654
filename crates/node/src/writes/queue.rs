//! Holds the writes of one class until the window has room for them.
//!
//! These writes are in no log, so a member can reject them as not applied. On the leader, the
//! members take turns, so that the clients of one cannot crowd out those of another.

use std::collections::{BTreeMap, VecDeque};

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
    /// All writes, in the order of the batch.
    requests: Vec<RequestId>,
    /// By the counter of the request ID.
    rejections: BTreeMap<u64, Rejection>,
    /// The tick at which the first write times out on the follower.
    pub deadline: Tick,
}

impl ForwardedBatch {
    pub fn new(from: MemberId, number: u64, writes: Vec<Proposed>, deadline: Tick) -> Self {
        let requests = writes.iter().map(|(request, _)| *request).collect();
        ForwardedBatch { from, number, writes, requests, rejections: BTreeMap::new(), deadline }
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
        self.rejections.extend(self.writes.drain(..).map(|(request, _)| (request.counter, rejection)));
    }

    /// Rejects the waiting writes whose command meets a condition.
    pub fn reject_if(&mut self, rejection: Rejection, condition: impl Fn(&[u8]) -> bool) {
        let rejected = self.writes.extract_if(.., |(_, command)| condition(command));
        self.rejections.extend(rejected.map(|(request, _)| (request.counter, rejection)));
    }

    /// Rejects a write that [`ForwardedBatch::take`] has returned.
    pub fn reject_taken(&mut self, request: RequestId, rejection: Rejection) {
        self.rejections.insert(request.counter, rejection);
    }

    /// Returns the rejected writes in the order of the batch, on which version 0.5 relies.
    pub fn rejected(&self) -> Vec<(RequestId, Rejection)> {
        self.requests.iter().filter_map(|request| Some((*request, *self.rejections.get(&request.counter)?))).collect()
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
