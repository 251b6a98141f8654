//! Changes of the members on their way into the log.
//!
//! A client asks any member for a change. That member passes it to the leader, which judges it and
//! proposes it, one change at a time. The client gets its answer when the change is committed and
//! known here. The leader also proposes changes of its own: a learner that has caught up becomes a
//! voter.
//!
//! A client that asks for another leader goes the same way, but the log has no record of it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tracing::{debug, info};

use super::core::Core;
use super::decision::{Decision, addition, voters_after};
use super::election::Election;
use super::liveness_check::{LivenessCheck, Presence};
use super::logged_change::LoggedChange;
use super::members::Members;
use super::notice::Notice;
use crate::blocking;
use crate::channel::{self, Change, ChangeFailure, ChangeReply, Conflict, Rejection, RequestId};
use crate::status::{Progress, ProgressState};
use crate::transport::{Peers, ProposeError};

/// Changes that may wait at one member.
const CHANGES_MAX: usize = 64;

/// Changes that are remembered once made, so that a repeated request finds itself done.
const MADE_MAX: usize = 256;

/// Ticks until the leader is asked again for a change that it took and that was not committed.
const RETRY_TICKS: u64 = 10;

/// Ticks in which a majority must answer before a change of the voters. The member that forwards the
/// change must hear of a refusal before it asks again, or it could not tell what became of its request.
const ANSWER_TICKS: u64 = RETRY_TICKS / 2;

/// Ticks with a leader after which a member tells it that it has moved, if it was not told itself.
const MOVE_TICKS: u64 = 50;

/// Who waits for a change.
enum Requester {
    /// A client of this member.
    Client(ChangeReply),
    /// Another member. It waits for the commit itself and only asks whether the leader takes the
    /// change.
    Member(oneshot::Sender<Bytes>),
}

/// A change that waits to be made.
struct Waiting {
    logged: LoggedChange,
    requester: Requester,
    /// The tick at which the requester gets an answer at the latest.
    deadline: u64,
    /// Whether the change may be in some member's log.
    proposed: bool,
    /// Requests to leaders that have no answer yet. Each may still bring the change into a log.
    open_requests: u32,
    /// The leader is not asked before this tick.
    ask_from: u64,
}

impl Waiting {
    /// Whether the change may be in some log, or may still get into one.
    fn is_in_doubt(&self) -> bool {
        self.proposed || self.open_requests > 0
    }
}

/// The leader's answer to a member that forwards a change.
#[derive(Debug, Serialize, Deserialize)]
enum LeaderResponse {
    /// The change is in the log.
    Taken,
    /// The membership is as the change wants it. Holds the ID of the member.
    Made(u64),
    #[serde(rename = "Refused")]
    Rejected(ChangeFailure),
    /// Another member may lead now.
    NotLeader,
}

/// A forwarded change, and what came back.
type Forwarded = (RequestId, Result<Bytes, ProposeError>);

/// A round in which a learner receives what was committed at its start.
///
/// Each round is shorter than the last, because fewer entries were written meanwhile. Once a round
/// takes less than an election time-out, the learner is as good as level (Raft dissertation, 4.2.1).
struct Round {
    target: u64,
    /// The tick at which it began.
    since: u64,
    /// The learner is as good as level since the last round.
    is_level: bool,
}

/// All membership changes that wait at this member.
pub struct Changes {
    id: u64,
    boot: u64,
    last_counter: u64,
    waiting: VecDeque<Waiting>,
    /// The requested change that this leader proposed and that is not applied yet.
    in_flight: Option<RequestId>,
    /// The last changes that were made, with the member of each.
    made: VecDeque<(RequestId, u64)>,
    /// The round in which each learner catches up.
    rounds: BTreeMap<u64, Round>,
    pub liveness_check: LivenessCheck,
    /// Ticks since this member knows a leader.
    ticks_with_leader: u64,
    forwards: JoinSet<Forwarded>,
}

impl Changes {
    /// `made` are the changes that the log told of at the start.
    pub fn new(id: u64, boot: u64, made: VecDeque<(RequestId, u64)>) -> Self {
        Changes {
            id,
            boot,
            last_counter: 0,
            waiting: VecDeque::new(),
            in_flight: None,
            made,
            rounds: BTreeMap::new(),
            liveness_check: LivenessCheck::default(),
            ticks_with_leader: 0,
            forwards: JoinSet::new(),
        }
    }

    /// Accepts a change that a client of this member asks for.
    pub fn accept(&mut self, change: Change, reply: ChangeReply, deadline: u64) {
        let logged = LoggedChange { request: self.next_request(), change };
        self.wait(logged, Requester::Client(reply), deadline);
    }

    /// Accepts a change that another member forwards. `leads` says whether this member leads and is
    /// not stopping.
    pub fn accept_forwarded(&mut self, body: &[u8], reply: oneshot::Sender<Bytes>, leads: bool, deadline: u64) {
        let Ok(logged) = serde_json::from_slice(body) else {
            let failure = ChangeFailure::Invalid("a change that cannot be read".to_owned());
            return respond(reply, &LeaderResponse::Rejected(failure));
        };
        if !leads {
            return respond(reply, &LeaderResponse::NotLeader);
        }
        self.wait(logged, Requester::Member(reply), deadline);
    }

    fn next_request(&mut self) -> RequestId {
        self.last_counter += 1;
        RequestId { node: self.id, boot: self.boot, counter: self.last_counter }
    }

    fn wait(&mut self, logged: LoggedChange, requester: Requester, deadline: u64) {
        if self.waiting.len() >= CHANGES_MAX {
            return requester.reject(ChangeFailure::Rejected(Rejection::Busy));
        }
        self.waiting.push_back(Waiting { logged, requester, deadline, proposed: false, open_requests: 0, ask_from: 0 });
    }

    /// Proposes waiting changes if this member leads, or forwards them to the leader.
    pub fn propose(&mut self, core: &mut Core, members: &Members, election: &Election, peers: &dyn Peers, now: u64) {
        if core.is_leader() {
            for _ in 0..self.waiting.len() {
                let Some(waiting) = self.waiting.pop_front() else { return };
                if let Some(waiting) = self.propose_one(waiting, core, members, election, now) {
                    self.waiting.push_back(waiting);
                }
            }
        } else {
            self.forward(core.status().leader, peers, now);
        }
    }

    fn forward(&mut self, leader: u64, peers: &dyn Peers, now: u64) {
        // Members asked this one because it led. They ask the next leader themselves.
        while let Some(at) = self.waiting.iter().position(|waiting| matches!(waiting.requester, Requester::Member(_))) {
            if let Some(Waiting { requester: Requester::Member(reply), .. }) = self.waiting.remove(at) {
                respond(reply, &LeaderResponse::NotLeader);
            }
        }
        for waiting in &mut self.waiting {
            if leader == 0 || waiting.ask_from > now {
                continue;
            }
            waiting.ask_from = now + RETRY_TICKS;
            waiting.open_requests += 1;
            let request = waiting.logged.request;
            let body = serde_json::to_vec(&waiting.logged).expect("a change is plain data");
            let answer = peers.reconfigure(leader, body.into());
            self.forwards.spawn(async move { (request, answer.await) });
        }
    }

    /// Proposes a change if it may be made now. Returns it if it has to wait, here or for its
    /// commit.
    fn propose_one(
        &mut self,
        mut waiting: Waiting,
        core: &mut Core,
        members: &Members,
        election: &Election,
        now: u64,
    ) -> Option<Waiting> {
        let request = waiting.logged.request;
        if let Some((_, member)) = self.made.iter().find(|(made, _)| *made == request) {
            waiting.requester.confirm(*member);
            return None;
        }
        if self.in_flight == Some(request) {
            return waiting.requester.taken().map(|requester| Waiting { requester, ..waiting });
        }
        let decision = members.judge(&waiting.logged, core.conf_state());
        // An earlier attempt may be in a log. Then only the log or the deadline can tell.
        if waiting.is_in_doubt() && (self.in_flight.is_some() || decision.is_err()) {
            return Some(waiting);
        }
        // Another change, or a change of leader, is under way.
        if self.in_flight.is_some() || !core.may_change() {
            return Some(waiting);
        }
        let decision = match (decision, &waiting.logged.change) {
            (Ok(Decision::Propose(_)), Change::Promote(id))
                if !self.rounds.get(id).is_some_and(|round| round.is_level) =>
            {
                Err(Conflict::Behind(*id).into())
            }
            (decision @ Ok(Decision::LeadershipTransfer(_) | Decision::Propose(_)), _) => {
                match presence(&mut self.liveness_check, &waiting.logged.change, core, now) {
                    Presence::Majority => decision,
                    Presence::Unknown => return Some(waiting),
                    Presence::Silent(silent) => {
                        Err(Conflict::NoQuorum { change: Box::new(waiting.logged.change.clone()), silent }.into())
                    }
                }
            }
            (decision, _) => decision,
        };
        match decision {
            Err(failure) => {
                waiting.requester.reject(failure);
                None
            }
            Ok(Decision::AlreadySo(member)) => {
                waiting.requester.confirm(member);
                None
            }
            Ok(Decision::LeadershipTransfer(to)) => {
                let begins = core.hand_over(|id| election.is_up(id, now) && to.is_none_or(|to| to == id));
                if let Some(to) = to.filter(|_| !begins) {
                    waiting.requester.reject(Conflict::DoesNotTakeOver(to).into());
                    return None;
                }
                Some(waiting)
            }
            Ok(Decision::Propose(change)) => {
                if core.propose_change(change).is_err() {
                    return Some(waiting);
                }
                info!(change = %waiting.logged.change, "membership change proposed");
                self.in_flight = Some(request);
                waiting.proposed = true;
                waiting.requester.taken().map(|requester| Waiting { requester, ..waiting })
            }
        }
    }

    /// Waits for the leader's answer to a forwarded change.
    pub async fn forwarded(&mut self) -> Option<Result<Forwarded, JoinError>> {
        self.forwards.join_next().await
    }

    pub fn on_forwarded(&mut self, done: Result<Forwarded, JoinError>, now: u64) {
        let Some((request, answer)) = blocking::outcome(done) else { return };
        let Some(mut waiting) = self.remove(request) else {
            return;
        };
        waiting.open_requests -= 1;
        match answer.map(|body| serde_json::from_slice(&body)) {
            Ok(Ok(LeaderResponse::Taken)) => waiting.proposed = true,
            Ok(Ok(LeaderResponse::Made(member))) => return waiting.requester.confirm(member),
            Ok(Ok(LeaderResponse::Rejected(failure))) if !waiting.is_in_doubt() => {
                return waiting.requester.reject(failure);
            }
            // It may collide with its own earlier attempt. Wait for the commit.
            Ok(Ok(LeaderResponse::Rejected(failure))) => debug!(%failure, "a repeated change was refused"),
            Ok(Ok(LeaderResponse::NotLeader)) => waiting.ask_from = now + 1,
            Err(ProposeError::NotSent(why)) => {
                debug!(why, "change not forwarded");
                waiting.ask_from = now + 1;
            }
            Ok(Err(_)) | Err(ProposeError::Unknown(_)) => {
                waiting.proposed = true;
                waiting.ask_from = now + 1;
            }
        }
        self.waiting.push_back(waiting);
    }

    /// A change is committed and applied: its requester gets the answer.
    pub fn on_made(&mut self, made: &LoggedChange) {
        remember(&mut self.made, made);
        if self.in_flight == Some(made.request) {
            self.in_flight = None;
        }
        if let Some(waiting) = self.remove(made.request) {
            waiting.requester.confirm(made.change.member());
        }
    }

    /// A committed change had no effect. So none is under way.
    pub fn on_change_ignored(&mut self) {
        self.in_flight = None;
    }

    /// This member was removed. Clients that asked for that get their answer.
    pub fn on_own_removal(&mut self) {
        for Waiting { logged, requester, .. } in self.waiting.drain(..) {
            if logged.change == Change::Remove(self.id) {
                requester.confirm(self.id);
            }
        }
    }

    /// The last leader's changes may come back committed, or not at all.
    pub fn leader_changed(&mut self) {
        self.in_flight = None;
        self.liveness_check.leader_changed();
        self.rounds.clear();
        self.waiting.iter_mut().for_each(|waiting| waiting.ask_from = 0);
    }

    /// Gives up changes whose deadline has passed. The leader also proposes its own changes.
    pub fn tick(&mut self, core: &mut Core, members: &Members, election: &Election, now: u64) {
        while let Some(at) = self.waiting.iter().position(|waiting| waiting.deadline <= now) {
            let waiting = self.waiting.remove(at).expect("it was found there");
            let failure = match waiting.logged.change {
                Change::Lead(id) if core.status().leader != 0 => Conflict::DoesNotTakeOver(id).into(),
                _ if waiting.is_in_doubt() => ChangeFailure::Unknown,
                _ => ChangeFailure::Rejected(Rejection::NoLeader),
            };
            waiting.requester.reject(failure);
        }
        self.log_moves(members, core, now);
        if core.may_change() && self.in_flight.is_none() {
            self.promote_learner(core, members, election, now);
            // All members learn from the log what each one says about itself. So they recognize a
            // member that was wiped, even if they never met it.
            if let Some((id, process)) = members.news()
                && let Err(error) = core.propose_notice(&Notice::Member { id, process: process.clone() })
            {
                debug!(%error, "what a member says about itself was not proposed; the next tick tries again");
            }
        }
    }

    /// Brings the new URLs of members into the log that an operator has moved together.
    fn log_moves(&mut self, members: &Members, core: &mut Core, now: u64) {
        let leader = core.status().leader;
        self.ticks_with_leader = if leader == 0 { 0 } else { self.ticks_with_leader + 1 };
        if !core.is_leader() {
            // The operator may not have told the leader. Or it has moved again since: then the log
            // says so soon.
            let may_ask = |id| id == self.id || (id == leader && self.ticks_with_leader >= MOVE_TICKS);
            if let Some(member) = members.moved().find(|member| may_ask(member.id))
                && self.waiting.is_empty()
            {
                // Without an answer, the next tick asks again.
                self.accept(Change::Add(member.clone()), oneshot::channel().0, now + RETRY_TICKS);
            }
        } else if let Some(member) = members.moved().next()
            && core.may_change()
            && self.in_flight.is_none()
        {
            // The old URLs of the others do not matter, so `Members::judge` does not check this.
            let logged = LoggedChange { request: self.next_request(), change: Change::Add(member.clone()) };
            if core.propose_change(addition(&logged, member.id, core.conf_state())).is_ok() {
                info!(id = member.id, "the member has moved: its new URLs go into the log");
            }
        }
    }

    fn promote_learner(&mut self, core: &mut Core, members: &Members, election: &Election, now: u64) {
        let commit = core.status().commit;
        let learners = core.conf_state().learners.clone();
        self.rounds.retain(|id, _| learners.contains(id));
        for id in learners {
            let round = self.rounds.entry(id).or_insert(Round { target: commit, since: now, is_level: false });
            let is_short = now - round.since < election.timeout_ticks();
            // If no writes arrive, raft may keep probing a learner that has everything.
            let caught_up =
                |progress: &Progress| progress.matched >= round.target && progress.state != ProgressState::Snapshot;
            if !election.may_lead(id, now) || !core.progress(id).as_ref().is_some_and(caught_up) {
                round.is_level &= is_short;
                continue;
            }
            round.is_level |= is_short;
            if !is_short {
                *round = Round { target: commit, since: now, is_level: round.is_level };
                continue;
            }
            if members.is_held(id) {
                continue;
            }
            let logged = LoggedChange { request: self.next_request(), change: Change::Promote(id) };
            if let Ok(Decision::Propose(change)) = members.judge(&logged, core.conf_state())
                && presence(&mut self.liveness_check, &logged.change, core, now) == Presence::Majority
                && core.propose_change(change).is_ok()
            {
                info!(id, "the learner has caught up: it becomes a voter");
                return;
            }
        }
    }

    fn remove(&mut self, request: RequestId) -> Option<Waiting> {
        let at = self.waiting.iter().position(|waiting| waiting.logged.request == request)?;
        self.waiting.remove(at)
    }
}

/// Adds a change to those that were made, and forgets the oldest if there are too many.
pub(super) fn remember(made: &mut VecDeque<(RequestId, u64)>, change: &LoggedChange) {
    made.push_back((change.request, change.change.member()));
    if made.len() > MADE_MAX {
        made.pop_front();
    }
}

/// Returns whether a majority of the voters after a change is there.
fn presence(liveness_check: &mut LivenessCheck, change: &Change, core: &mut Core, now: u64) -> Presence {
    match voters_after(change, core.conf_state()) {
        Some(voters) => liveness_check.ask(change, &voters, core, now, ANSWER_TICKS),
        None => Presence::Majority,
    }
}

impl Requester {
    fn reject(self, failure: ChangeFailure) {
        match self {
            Requester::Client(reply) => channel::answer(reply, Err(failure)),
            Requester::Member(reply) => respond(reply, &LeaderResponse::Rejected(failure)),
        }
    }

    fn confirm(self, member: u64) {
        match self {
            Requester::Client(reply) => channel::answer(reply, Ok(member)),
            Requester::Member(reply) => respond(reply, &LeaderResponse::Made(member)),
        }
    }

    /// The change is in the log. A member is told so, a client waits for the commit.
    fn taken(self) -> Option<Requester> {
        match self {
            Requester::Client(_) => Some(self),
            Requester::Member(reply) => {
                respond(reply, &LeaderResponse::Taken);
                None
            }
        }
    }
}

fn respond(reply: oneshot::Sender<Bytes>, answer: &LeaderResponse) {
    channel::answer(reply, serde_json::to_vec(answer).expect("an answer is plain data").into());
}
