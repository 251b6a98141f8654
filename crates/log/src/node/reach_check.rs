//! Finds out which voters a *candidate* reaches: a member to which the leader wants to transfer
//! leadership, because that member has a higher priority.
//!
//! Followers exchange no messages, so a broken link between two of them goes unnoticed until one of
//! them leads. For example, member 2 leads, and the link between 1 and 3 is broken. Member 2 sends
//! the voters 1, 2 and 3 to member 1. That member calls the other two, and returns 1 and 2. So
//! member 2 stays the leader, and member 3 keeps serving its clients.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::de::IgnoredAny;
use tokio::sync::oneshot;

use super::call::{Call, call_all, to_json};
use super::members::Members;
use crate::channel;
use crate::transport::Peers;

/// How long a candidate waits for the voters.
const VOTER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader waits for the candidates.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a candidate's calls, which exceeds a jumbo frame. A link with a wrong MTU carries a
/// small call, but would lose the candidate's appends.
const PADDED_BYTES: usize = 10 << 10;

/// The voters that each candidate reaches. A candidate that has not responded is missing.
pub type Reached = BTreeMap<u64, Vec<u64>>;

/// Sends a question to its candidates. The node passes [`ask`], and tests pass a fake.
pub type Ask<'a> = &'a dyn Fn(&Question) -> oneshot::Receiver<Reached>;

/// Which of the voters does each candidate reach?
#[derive(PartialEq)]
pub struct Question {
    pub candidates: Vec<u64>,
    pub voters: Vec<u64>,
}

/// The leader's open question, if it has one.
#[derive(Default)]
pub struct ReachCheck {
    open: Option<OpenQuestion>,
}

struct OpenQuestion {
    question: Question,
    result: oneshot::Receiver<Reached>,
}

impl ReachCheck {
    /// Asks the question unless it is open already. Returns the result once, when it is complete.
    pub fn poll(&mut self, question: Question, ask: Ask<'_>) -> Option<Reached> {
        if self.open.as_ref().is_some_and(|open| open.question != question) {
            self.cancel();
        }
        let open = self.open.get_or_insert_with(|| OpenQuestion { result: ask(&question), question });
        let reached = open.result.try_recv().ok()?;
        self.open = None;
        Some(reached)
    }

    /// Drops the open question, so that no later transfer relies on an old result.
    pub fn cancel(&mut self) {
        self.open = None;
    }
}

/// Calls the candidates on behalf of the leader.
pub fn ask(peers: &dyn Peers, question: &Question) -> oneshot::Receiver<Reached> {
    let (reply, result) = oneshot::channel();
    let call = to_json(&Call::Reach(question.voters.clone()));
    let responses = call_all(peers, &question.candidates, call, CANDIDATE_TIMEOUT);
    tokio::spawn(async move { channel::respond(reply, responses.await) });
    result
}

/// Calls the voters on behalf of a candidate, and replies with the candidate's own ID and the IDs
/// of the voters that have responded.
pub fn respond(peers: &dyn Peers, members: &Members, voters: &[u64], reply: oneshot::Sender<Bytes>) {
    let own = members.own_id();
    let others = Vec::from_iter(members.iter().map(|member| member.id).filter(|id| *id != own && voters.contains(id)));
    // Every version responds to this call, and ignores the spaces after it.
    let mut call = to_json(&Call::Position).to_vec();
    call.resize(PADDED_BYTES, b' ');
    let responses = call_all::<IgnoredAny>(peers, &others, call.into(), VOTER_TIMEOUT);
    tokio::spawn(async move {
        let mut reached = vec![own];
        reached.extend(responses.await.into_keys());
        channel::respond(reply, to_json(&reached));
    });
}
