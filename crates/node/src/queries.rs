//! Carries queries to the leader's service, which answers them from its memory. No step waits for a
//! disk.
//!
//! 1. A follower sends its client's query to the leader.
//! 2. The leader confirms with a quorum that it still leads, as for a read. If the leader and that
//!    follower are a quorum, the follower's check of the term in step 4 replaces this round.
//! 3. The leader's service gets the query, with the committed entries that it has not applied.
//! 4. The follower accepts the response only if it comes from the leader of its own term.
//!
//! Unlike a read, a query counts only at the member that has confirmed it, in the same term. After
//! a change of leader, it starts again. So the service may see a query more than once.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_channels as channel;
use raftkv_channels::queries::{LeaderQuery, QueryChannel, QueryReply};
use raftkv_channels::{Failure, Rejection};
use raftkv_cluster::MemberId;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::core::Core;
use crate::formats::forward::Forward;
use crate::reads::Reads;
use crate::timer::Tick;

/// The limit for this member's own queries, which are rejected as busy beyond it. The same limit
/// applies to those that it serves: the leader ignores further ones, which are sent again.
const QUERIES_MAX: usize = 65_536;

/// The queries of this member's clients, and those that it serves as the leader.
pub struct Queries {
    /// The minimum election timeout, after which an unanswered query is sent again.
    timeout_ticks: u64,
    own: BTreeMap<u64, OwnQuery>,
    /// Starts at the boot number, a time in microseconds, so that no restart reuses a number.
    last_number: u64,
    /// The numbers of the own queries to send in the next iteration.
    unsent: Vec<u64>,

    unconfirmed: Vec<Unconfirmed>,
    pub service: Arc<QueryChannel>,
    /// The index up to which the service has been told of the committed entries.
    reported: u64,
    /// The followers' queries that the service has, oldest first.
    in_service: VecDeque<InService>,
    /// The messages for this iteration to send.
    pub outbox: Vec<Message>,
}

struct OwnQuery {
    body: Bytes,
    reply: QueryReply,
    deadline: Tick,
    sent_at: Option<Tick>,
}

struct Unconfirmed {
    from: MemberId,
    number: u64,
    body: Bytes,
    /// The read-index request that confirms it, or 0 if it needs none.
    request: u64,
}

struct InService {
    from: MemberId,
    number: u64,
    term: u64,
    response: oneshot::Receiver<Result<Bytes, Failure>>,
}

impl Queries {
    pub fn new(boot: u64, timeout_ticks: u64, service: Arc<QueryChannel>) -> Self {
        Queries {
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

    /// Accepts the query of a client of this member.
    pub fn accept(&mut self, body: Bytes, reply: QueryReply, deadline: Tick) {
        if self.own.len() >= QUERIES_MAX {
            return channel::respond(reply, Err(Failure::Rejected(Rejection::Busy)));
        }
        self.last_number += 1;
        self.own.insert(self.last_number, OwnQuery { body, reply, deadline, sent_at: None });
        self.unsent.push(self.last_number);
    }

    /// Sends the waiting queries to the leader, if there is one.
    pub fn send(&mut self, core: &Core, reads: &mut Reads, now: Tick) {
        if self.unsent.is_empty() {
            return;
        }
        let status = core.status();
        let Some(leader) = status.leader else { return };
        for number in mem::take(&mut self.unsent) {
            let Some(query) = self.own.get_mut(&number) else { continue };
            query.sent_at = Some(now);
            let body = query.body.clone();
            if leader == status.id {
                self.on_query(leader, number, body, core, reads);
            } else {
                self.outbox.push(Forward::Query { number, body }.into_message(status.id, leader));
            }
        }
    }

    /// Begins to confirm a query. Only a leader does: the sender repeats it to the next one.
    pub fn on_query(&mut self, from: MemberId, number: u64, body: Bytes, core: &Core, reads: &mut Reads) {
        if core.is_leader() && self.unconfirmed.len() + self.in_service.len() < QUERIES_MAX {
            let request = if core.is_confirmed_by(from) { 0 } else { reads.confirm_leadership() };
            self.unconfirmed.push(Unconfirmed { from, number, body, request });
        }
    }

    /// Passes the confirmed queries to the service, which has applied the entries up to `applied`.
    pub fn release(&mut self, core: &Core, reads: &Reads, applied: u64) {
        // A leader that has applied its own removal steps down in the middle of an iteration.
        if self.unconfirmed.is_empty() || !core.is_leader() {
            return;
        }
        let status = core.status();
        let confirmed = Vec::from_iter(self.unconfirmed.extract_if(.., |query| reads.is_answered(query.request)));
        for Unconfirmed { from, number, body, .. } in confirmed {
            let reply = if from == status.id {
                let Some(query) = self.own.remove(&number) else { continue };
                query.reply
            } else {
                let (reply, response) = oneshot::channel();
                self.in_service.push_back(InService { from, number, term: status.term, response });
                reply
            };
            // If the service is so far behind that the entries have left memory, it gets no query.
            if let Some(unapplied) = core.committed_payloads_after(self.reported.max(applied))
                && self.service.send(status.term, LeaderQuery { body, unapplied, reply })
            {
                self.reported = status.commit;
            }
        }
    }

    /// Waits until the service has answered the oldest query of a follower, and queues the
    /// response.
    pub async fn forward_response(&mut self, own_id: MemberId) {
        let Some(query) = self.in_service.front_mut() else { return pending().await };
        let body = (&mut query.response).await.ok().and_then(Result::ok);
        self.respond_to_oldest(body, own_id);
    }

    /// Queues all responses that the service has given.
    pub fn forward_ready_responses(&mut self, own_id: MemberId) {
        while let Some(query) = self.in_service.front_mut() {
            match query.response.try_recv() {
                Err(TryRecvError::Empty) => return,
                response => self.respond_to_oldest(response.ok().and_then(Result::ok), own_id),
            }
        }
    }

    fn respond_to_oldest(&mut self, body: Option<Bytes>, own_id: MemberId) {
        let InService { from, number, term, .. } = self.in_service.pop_front().expect("the caller has found it");
        self.outbox.push(Forward::QueryResponse { number, term, body }.into_message(own_id, from));
    }

    /// Handles the response that member `from` has sent as the leader of `term`.
    pub fn on_response(&mut self, from: MemberId, number: u64, term: u64, body: Option<Bytes>, core: &Core) {
        let status = core.status();
        if (Some(from), term) != (status.leader, status.term) {
            return;
        }
        if let Some(query) = self.own.remove(&number)
            && let Some(body) = body
        {
            channel::respond(query.reply, Ok(body));
        }
    }

    /// Drops what this member has served as the leader, and sends its own queries again.
    pub fn leader_changed(&mut self) {
        self.unconfirmed.clear();
        self.in_service.clear();
        self.reported = 0;
        self.unsent = self.own.keys().copied().collect();
    }

    /// Fails the queries that have reached their deadline, and repeats those that may be lost.
    pub fn tick(&mut self, now: Tick) {
        for (_, query) in self.own.extract_if(.., |_, query| query.deadline <= now) {
            let was_sent = query.sent_at.is_some();
            let failure = if was_sent { Failure::Unknown } else { Failure::Rejected(Rejection::NoLeader) };
            channel::respond(query.reply, Err(failure));
        }
        let is_due = |query: &OwnQuery| query.sent_at.is_none_or(|sent_at| sent_at + self.timeout_ticks <= now);
        self.unsent = self.own.iter().filter(|(_, query)| is_due(query)).map(|(number, _)| *number).collect();
    }
}

#[cfg(test)]
mod tests;
