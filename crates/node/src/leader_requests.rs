//! Carries *leader requests* to the leader's service, which answers them from its memory. No step
//! waits for a disk.
//!
//! 1. A follower sends its client's request to the leader.
//! 2. The leader confirms with a quorum that it still leads, as for a read. If the leader and that
//!    follower form a quorum, the leader skips this round, because the follower checks the term in
//!    step 4.
//! 3. The leader passes the request to its service, together with the committed entries that the
//!    service has not applied yet.
//! 4. The follower accepts the response only if it comes from the leader of the follower's current
//!    term.
//!
//! Unlike a read index, a confirmation is valid only at the leader that obtained it, and only in
//! that term. After a change of leader, the request starts again at step 1. So the service may see
//! a request more than once.
//!
//! A follower does not hold a request back to form a batch. A client that renews hundreds of leases
//! one after the other would lose them if each renewal waited.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_channels as channel;
use raftkv_channels::leader_requests::{LeaderChannel, LeaderReply, LeaderRequest};
use raftkv_channels::{Failure, Rejection};
use raftkv_cluster::MemberId;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::core::Core;
use crate::formats::forward::Forward;
use crate::reads::Reads;
use crate::timer::Tick;

/// Maximum number of this member's own requests. Further requests are rejected as busy.
///
/// The same limit applies to the requests that a leader serves. The leader ignores further
/// requests, and their senders retry them.
const REQUESTS_MAX: usize = 65_536;

/// The leader requests of this member's clients, and the requests that this member serves as the
/// leader.
pub struct LeaderRequests {
    /// The minimum election timeout, after which an unanswered request is sent again.
    timeout_ticks: u64,
    own: BTreeMap<u64, OwnRequest>,
    /// The number of the last own request. It starts at the boot number, which is a time in
    /// microseconds, so that no request number is reused after a restart.
    last_number: u64,
    /// The numbers of the own requests to send in the next iteration.
    unsent: Vec<u64>,

    unconfirmed: Vec<Unconfirmed>,
    service: Arc<LeaderChannel>,
    /// The index up to which the committed entries have been passed to the service with a request.
    reported: u64,
    /// The followers' requests that wait for the service's response, oldest first.
    in_service: VecDeque<InService>,
    /// The messages for this iteration to send.
    pub outbox: Vec<Message>,
}

struct OwnRequest {
    body: Bytes,
    reply: LeaderReply,
    deadline: Tick,
    sent_at: Option<Tick>,
}

struct Unconfirmed {
    from: MemberId,
    number: u64,
    body: Bytes,
    /// The number of the read-index request that confirms the leadership for this request, or 0 if
    /// no confirmation is needed.
    confirmation: u64,
}

struct InService {
    from: MemberId,
    number: u64,
    term: u64,
    response: oneshot::Receiver<Result<Bytes, Failure>>,
}

impl LeaderRequests {
    pub fn new(boot: u64, timeout_ticks: u64, service: Arc<LeaderChannel>) -> Self {
        LeaderRequests {
            timeout_ticks,
            own: BTreeMap::new(),
            last_number: boot,
            unsent: Vec::new(),
            unconfirmed: Vec::new(),
            service,
            reported: 0,
            in_service: VecDeque::new(),
            outbox: Vec::new(),
        }
    }

    /// Accepts the request of a client of this member.
    pub fn accept(&mut self, body: Bytes, reply: LeaderReply, deadline: Tick) {
        if self.own.len() >= REQUESTS_MAX {
            return channel::respond(reply, Err(Failure::Rejected(Rejection::Busy)));
        }
        self.last_number += 1;
        self.own.insert(self.last_number, OwnRequest { body, reply, deadline, sent_at: None });
        self.unsent.push(self.last_number);
    }

    /// Sends the waiting requests to the leader, if there is one.
    pub fn send(&mut self, core: &Core, reads: &mut Reads, now: Tick) {
        if self.unsent.is_empty() {
            return;
        }
        let status = core.status();
        let Some(leader) = status.leader else { return };
        for number in mem::take(&mut self.unsent) {
            let Some(request) = self.own.get_mut(&number) else { continue };
            request.sent_at = Some(now);
            let body = request.body.clone();
            if leader == status.id {
                self.on_request(leader, number, body, core, reads);
            } else {
                self.outbox.push(Forward::LeaderRequest { number, body }.into_message(status.id, leader));
            }
        }
    }

    /// Starts to confirm this member's leadership for a request. A member that is not the leader
    /// ignores the request, and the sender retries it with the next leader.
    pub fn on_request(&mut self, from: MemberId, number: u64, body: Bytes, core: &Core, reads: &mut Reads) {
        if core.is_leader() && self.unconfirmed.len() + self.in_service.len() < REQUESTS_MAX {
            let confirmation = if core.is_confirmed_by(from) { 0 } else { reads.confirm_leadership() };
            self.unconfirmed.push(Unconfirmed { from, number, body, confirmation });
        }
    }

    /// Passes the confirmed requests to the service, which has applied the entries up to `applied`.
    pub fn release(&mut self, core: &Core, reads: &Reads, applied: u64) {
        // A leader that has applied its own removal steps down in the middle of an iteration.
        if self.unconfirmed.is_empty() || !core.is_leader() {
            return;
        }
        let status = core.status();
        let confirmed =
            Vec::from_iter(self.unconfirmed.extract_if(.., |request| reads.is_answered(request.confirmation)));
        for Unconfirmed { from, number, body, .. } in confirmed {
            let reply = if from == status.id {
                let Some(request) = self.own.remove(&number) else { continue };
                request.reply
            } else {
                let (reply, response) = oneshot::channel();
                self.in_service.push_back(InService { from, number, term: status.term, response });
                reply
            };
            // If the service is so far behind that its unapplied entries are no longer in memory,
            // the request is dropped.
            if let Some(unapplied) = core.committed_payloads_after(self.reported.max(applied))
                && self.service.send(status.term, LeaderRequest { body, unapplied, reply })
            {
                self.reported = status.commit;
            }
        }
    }

    /// Waits until the service has answered the oldest request of a follower, and queues the
    /// response.
    pub async fn forward_response(&mut self, own_id: MemberId) {
        let Some(request) = self.in_service.front_mut() else { return pending().await };
        let body = (&mut request.response).await.ok().and_then(Result::ok);
        self.respond_to_oldest(body, own_id);
    }

    /// Queues the responses that the service has already given, without waiting for more.
    pub fn forward_finished_responses(&mut self, own_id: MemberId) {
        while let Some(request) = self.in_service.front_mut() {
            match request.response.try_recv() {
                Err(TryRecvError::Empty) => return,
                response => self.respond_to_oldest(response.ok().and_then(Result::ok), own_id),
            }
        }
    }

    fn respond_to_oldest(&mut self, body: Option<Bytes>, own_id: MemberId) {
        let InService { from, number, term, .. } = self.in_service.pop_front().expect("the caller has found it");
        self.outbox.push(Forward::LeaderResponse { number, term, body }.into_message(own_id, from));
    }

    /// Handles the response that member `from` has sent as the leader of `term`.
    pub fn on_response(&mut self, from: MemberId, number: u64, term: u64, body: Option<Bytes>, core: &Core) {
        let status = core.status();
        if (Some(from), term) != (status.leader, status.term) {
            return;
        }
        if let Some(request) = self.own.remove(&number)
            && let Some(body) = body
        {
            channel::respond(request.reply, Ok(body));
        }
    }

    /// Drops the requests that this member was serving as the leader, and resends its own requests.
    pub fn leader_changed(&mut self) {
        self.unconfirmed.clear();
        self.in_service.clear();
        self.reported = 0;
        self.unsent = self.own.keys().copied().collect();
    }

    /// Fails the requests that have reached their deadline, and retries those that may have been
    /// lost.
    pub fn tick(&mut self, now: Tick) {
        for (_, request) in self.own.extract_if(.., |_, request| request.deadline <= now) {
            let was_sent = request.sent_at.is_some();
            let failure = if was_sent { Failure::Unknown } else { Failure::Rejected(Rejection::NoLeader) };
            channel::respond(request.reply, Err(failure));
        }
        let is_due = |request: &OwnRequest| request.sent_at.is_none_or(|sent_at| sent_at + self.timeout_ticks <= now);
        self.unsent = self.own.iter().filter(|(_, request)| is_due(request)).map(|(number, _)| *number).collect();
    }
}

#[cfg(test)]
mod tests;
