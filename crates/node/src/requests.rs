//! The clients' reads and writes, from the propose channel to their outcome.

use raft::eraftpb::Message;
use raftkv_channels::{ProposeReceiver, Rejection, Request};
use raftkv_cluster::MemberId;
use raftkv_cluster::metrics::{Metrics, ReasonLabel};

use crate::core::Core;
use crate::leader_requests::LeaderRequests;
use crate::reads::Reads;
use crate::timer::Tick;
use crate::writes::backlog::UncommittedBacklog;
use crate::writes::proposals::Proposals;

/// The propose channel, and the requests of each kind that have no outcome yet.
pub struct Requests<A> {
    pub channel: ProposeReceiver<A>,
    /// The request timeout in ticks.
    pub timeout_ticks: u64,
    pub proposals: Proposals<A>,
    pub backlog: UncommittedBacklog,
    pub reads: Reads,
    pub leader_requests: LeaderRequests,
}

impl<A> Requests<A> {
    /// Waits for a new request. Returns `None` instead if a waiting request needs an iteration: a
    /// timer has expired, or the service has answered a leader request.
    pub async fn next(&mut self, own_id: MemberId) -> Option<Request<A>> {
        tokio::select! {
            biased;
            () = self.leader_requests.forward_response(own_id) => None,
            () = self.proposals.own.group_commit.due() => None,
            () = self.reads.due() => None,
            Some(request) = self.channel.recv() => Some(request),
        }
    }

    /// Returns the deadline of a request that arrives now.
    pub fn deadline(&self, now: Tick) -> Tick {
        // The current tick has partly passed. Without the extra tick, a request could time out too
        // early.
        now + self.timeout_ticks + 1
    }

    /// Moves the forwarded requests, and the leader's responses to them, to `messages`.
    pub fn take_messages(&mut self, messages: &mut Vec<Message>) {
        messages.append(&mut self.proposals.outbox);
        messages.append(&mut self.leader_requests.outbox);
    }

    /// Retries the requests to the leader, because the requests or their responses may have been
    /// lost.
    pub fn messages_lost(&mut self, now: Tick) {
        self.proposals.retry_forwards(now);
        self.reads.messages_lost(now);
    }

    /// Retries the pending requests after a change of leader.
    pub fn leader_changed(&mut self, leader: Option<MemberId>) {
        self.proposals.leader_changed(leader);
        self.leader_requests.leader_changed();
        if leader.is_some() {
            self.reads.leader_changed();
        }
    }

    /// Fails the requests that have reached their deadline. `why` is the reason reported for the
    /// writes that reached no log.
    pub fn expire(&mut self, core: &Core, now: Tick, why: Rejection, metrics: &Metrics) {
        self.leader_requests.tick(now);
        self.proposals.expire(core, now, why);
        let reads = self.reads.expire(now);
        if reads > 0 {
            metrics.proposals_timed_out.get_or_create(&ReasonLabel { reason: "read" }).inc_by(reads);
        }
    }
}
