//! The clients' reads and writes, from the propose channel to their outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::ReadState;
use raft::eraftpb::Message;
use raftkv_channels as channel;
use raftkv_channels::leader_requests::{LeaderChannel, LeaderReply};
use raftkv_channels::{Failure, ProposeReceiver, ReadReply, Rejection, Request};
use raftkv_cluster::MemberId;
use raftkv_cluster::health::Symptom;
use raftkv_cluster::metrics::{Metrics, ReasonLabel};
use raftkv_cluster::status::Queues;

use crate::Settings;
use crate::commits::Commits;
use crate::commits::deadlines::with_deadline;
use crate::core::Core;
use crate::integrity::Integrity;
use crate::leader_requests::LeaderRequests;
use crate::reads::Reads;
use crate::timer::{Tick, duration};
use crate::writes::backlog::UncommittedBacklog;
use crate::writes::proposals::Proposals;

/// The propose channel, and the requests of each kind that have no outcome yet.
pub struct Requests<A> {
    id: MemberId,
    tick: Duration,
    /// The request timeout in ticks.
    timeout_ticks: u64,
    channel: ProposeReceiver<A>,
    pub proposals: Proposals<A>,
    backlog: UncommittedBacklog,
    reads: Reads,
    leader_requests: LeaderRequests,
}

/// What has happened to a stream to or from the leader.
#[derive(Clone, Copy)]
pub enum StreamChange {
    Opened,
    Broken,
}

impl<A> Requests<A> {
    pub fn new(
        settings: &Settings,
        channel: ProposeReceiver<A>,
        proposals: Proposals<A>,
        leader_channel: Arc<LeaderChannel>,
    ) -> Self {
        let election_ticks = settings.election_ticks as u64;
        Requests {
            id: settings.id,
            tick: settings.tick,
            timeout_ticks: settings.request_ticks(),
            channel,
            proposals,
            backlog: UncommittedBacklog::new(settings.request_ticks()),
            reads: Reads::new(settings.id, settings.process.boot, election_ticks),
            leader_requests: LeaderRequests::new(settings.process.boot, election_ticks, leader_channel),
        }
    }

    /// Waits for a new request. Returns `None` instead if a waiting request needs an iteration: a
    /// timer has expired, or the service has answered a leader request.
    pub async fn next(&mut self) -> Option<Request<A>> {
        tokio::select! {
            biased;
            () = self.leader_requests.forward_response(self.id) => None,
            () = self.proposals.due() => None,
            () = self.reads.due() => None,
            Some(request) = self.channel.recv() => Some(request),
        }
    }

    /// Returns a request that is already in the propose channel.
    pub fn try_next(&mut self) -> Option<Request<A>> {
        self.channel.try_recv().ok()
    }

    /// Returns the deadline of a request that arrives now.
    pub fn deadline(&self, now: Tick) -> Tick {
        // The current tick has partly passed. Without the extra tick, a request could time out too
        // early.
        now + self.timeout_ticks + 1
    }

    /// Queues a linearizable read, or fails it with `rejection`.
    pub fn on_read(&mut self, reply: ReadReply, rejection: Option<Rejection>, now: Tick) {
        match rejection {
            Some(rejection) => channel::respond(reply, Err(rejection)),
            None => self.reads.accept(reply, self.deadline(now)),
        }
    }

    /// Queues a local client's request to the leader, or fails it with `rejection`.
    pub fn on_leader_request(&mut self, body: Bytes, reply: LeaderReply, rejection: Option<Rejection>, now: Tick) {
        match rejection {
            Some(rejection) => channel::respond(reply, Err(Failure::Rejected(rejection))),
            None => self.leader_requests.accept(body, reply, self.deadline(now)),
        }
    }

    /// Queues a leader request that a follower has forwarded.
    pub fn on_forwarded_request(&mut self, from: MemberId, number: u64, body: Bytes, core: &Core) {
        self.leader_requests.on_request(from, number, body, core, &mut self.reads);
    }

    /// Handles the leader's response to a forwarded leader request.
    pub fn on_leader_response(&mut self, from: MemberId, number: u64, term: u64, body: Option<Bytes>, core: &Core) {
        self.leader_requests.on_response(from, number, term, body, core);
    }

    /// Queues the service's responses to leader requests for the followers that wait for them.
    pub fn forward_finished_responses(&mut self) {
        self.leader_requests.forward_finished_responses(self.id);
    }

    /// Sends the new leader requests, and asks for the read index of the waiting reads.
    pub fn ask_leader(&mut self, core: &mut Core, has_cluster_id: bool, now: Tick) {
        self.leader_requests.send(core, &mut self.reads, now);
        // Reads wait for the cluster ID, because a reader may need it.
        if has_cluster_id {
            self.reads.request_index(core, now);
        }
    }

    /// Releases the reads whose read index has been published, and the confirmed leader requests.
    /// `responses` are the new responses to read-index requests.
    ///
    /// Returns whether these responses have unblocked the next read-index request, for which other
    /// reads are waiting.
    pub fn release_reads(
        &mut self,
        responses: Vec<ReadState>,
        core: &Core,
        commits: &mut Commits<A>,
        integrity: &Integrity,
        now: Tick,
    ) -> bool {
        let has_responses = !responses.is_empty();
        let released = self.reads.release(responses, commits.published());
        if !released.is_empty() {
            // A leader has responded, so it has compared this member's log with its own.
            integrity.confirm_log();
        }
        let is_loading = commits.is_loading();
        let mut replies = Vec::with_capacity(released.len());
        for (mut reply, deadline) in released {
            if is_loading {
                reply = with_deadline(reply, duration(deadline - now, self.tick), Rejection::Behind);
            }
            replies.push(reply);
        }
        commits.release_reads(replies);
        self.leader_requests.release(core, &self.reads, commits.applied());
        has_responses && self.reads.need_request(now)
    }

    /// Moves the forwarded requests, and the leader's responses to them, to `messages`.
    pub fn take_messages(&mut self, messages: &mut Vec<Message>) {
        messages.append(&mut self.proposals.outbox);
        messages.append(&mut self.leader_requests.outbox);
    }

    /// Records how far the leader's log has grown. Call it once per tick.
    pub fn tick(&mut self, core: &Core) {
        self.backlog.tick(core);
    }

    /// Whether this member leads, and an entry has been uncommitted for a whole request timeout.
    pub fn are_commits_overdue(&self, core: &Core) -> bool {
        self.backlog.is_overdue(core)
    }

    /// Returns the symptom that explains why writes fail at this member, if they do.
    pub fn symptom(&self, core: &Core, has_leader: bool, now: Tick) -> Option<Symptom> {
        if self.backlog.is_overdue(core) {
            return Some(Symptom::CommitsOverdue { waiting_bytes: core.log_memory_bytes_after(core.commit_index()) });
        }
        // Without a leader, the verdict has a better explanation.
        (self.proposals.are_writes_timing_out(now) && has_leader).then_some(Symptom::WriteTimedOut)
    }

    /// Returns the lengths of the queues between the clients and the service.
    pub fn queues(&self, commits: &Commits<A>) -> Queues {
        let (proposals, proposed_bytes) = self.proposals.count_and_bytes();
        Queues { proposals, proposed_bytes, reads: self.reads.len(), unapplied_bytes: commits.backlog_bytes() }
    }

    /// Retries the requests to the leader, because the requests or their responses may have been
    /// lost.
    ///
    /// After a break, reads wait for the next tick. An immediate retry could be reported as lost
    /// again, which would cause a busy loop. A stream that has just opened can carry the retry now.
    /// This matters at each restart, because the leader's stream usually opens first.
    pub fn messages_lost(&mut self, stream: StreamChange, now: Tick) {
        self.proposals.retry_forwards(now);
        self.reads.messages_lost(match stream {
            StreamChange::Opened => now,
            StreamChange::Broken => now + 1,
        });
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
