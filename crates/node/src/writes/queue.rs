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
/// The memory of its clients bounds this member's own writes, and their windows bound those of the
/// followers.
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
    fn bytes(&self) -> usize {
        self.writes.iter().map(|(_, command)| command.len()).sum()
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
