//! Tracks membership changes from request to commit.
//!
//! A client may send a change to any member, which forwards it to the leader. The leader validates
//! and proposes one change at a time. The client gets its response once its member learns of the
//! commit. The leader also promotes learners that have caught up.
//!
//! Like a write, a change is retried under the same request ID, and `attempts` decides whether a
//! failure is a rejection or an unknown outcome. A duplicate write is skipped when it is applied.
//! But raft applies every change in the log, so the leader must recognize a duplicate change before
//! proposing it.
//!
//! A leadership transfer takes the same path, but leaves no log entry. Only the new leader confirms
//! a transfer, because a transfer that has begun may still fail.

use std::collections::VecDeque;

use bytes::Bytes;
use raftkv_base::blocking;
use raftkv_channels as channel;
use raftkv_channels::{
    ChangeFailure, ChangeReply, ClusterChange, Conflict, Failure, JoinRequest, Rejection, RequestId,
};
use raftkv_cluster::MemberId;
use raftkv_cluster::status::MemberHealth;
use raftkv_transport::{ForwardError, Peers};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tracing::{debug, info, warn};

use super::catch_up::CatchUp;
use super::decision::{Decision, promotion_must_wait, voters_after};
use super::liveness_check::{Liveness, LivenessCheck};
use crate::core::{Configuration, Core};
use crate::formats::call::{Call, to_json};
use crate::formats::logged_change::LoggedChange;
use crate::formats::notice::Notice;
use crate::leadership::succession::Succession;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;
use crate::writes::attempts::Attempts;

/// Maximum number of pending changes per member.
const CHANGES_MAX: usize = 64;

/// Number of applied changes that are remembered to make retries idempotent.
const APPLIED_MAX: usize = 256;

/// Ticks before a follower retries a change that the leader accepted but has not committed.
const RETRY_TICKS: u64 = 10;

/// Timeout of the *liveness check*, which tests that a quorum would be reachable after a change.
/// The forwarding member must receive a rejection before it retries, or the outcome of its request
/// would be unknown.
const LIVENESS_TICKS: u64 = RETRY_TICKS / 2;

/// How long an unreachable learner delays the replacement of a voter, in election timeouts. A new
/// learner needs some time to start.
const LEARNER_UNREACHABLE_TIMEOUTS: u64 = 10;

/// The origin of a change request.
enum ChangeRequester {
    /// A client of this member.
    Client(ChangeReply),
    /// Another member, which only needs to know whether the leader accepts the change. That member
    /// sees the commit in its own log.
    Member(oneshot::Sender<Bytes>),
}

/// A pending change.
struct PendingChange {
    logged: LoggedChange,
    requester: ChangeRequester,
    /// The tick at which the request times out.
    deadline: Tick,
    /// Tracks the attempts that may still take effect. A leadership transfer that has begun also
    /// counts as an open attempt.
    attempts: Attempts,
    /// The earliest tick for the next forwarding attempt.
    retry_at: Tick,
}

impl PendingChange {
    /// Rejects the change, unless an earlier attempt may still take effect. In that case, returns
    /// the change, which keeps waiting for its commit or its deadline.
    fn reject(self, failure: ChangeFailure) -> Option<PendingChange> {
        if self.attempts.may_take_effect() {
            debug!(%failure, "retried membership change rejected");
            return Some(self);
        }
        self.requester.reject(failure);
        None
    }

    /// Tells a forwarding member that the leader has accepted the change. Returns a local client's
    /// change, which keeps waiting until it takes effect.
    fn acknowledge(self) -> Option<PendingChange> {
        match self.requester {
            ChangeRequester::Client(_) => Some(self),
            ChangeRequester::Member(reply) => {
                respond(reply, &LeaderResponse::Accepted);
                None
            }
        }
    }
}

/// The leader's response to a forwarded change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum LeaderResponse {
    /// The change is in the log, or the leadership transfer has begun.
    Accepted,
    /// The change is already in effect. Holds the member ID.
    Applied(MemberId),
    Rejected(ChangeFailure),
    /// The receiver is no longer the leader.
    NotLeader,
}

/// A forwarded change and the leader's response.
pub struct Forwarded {
    request: RequestId,
    response: Result<Bytes, ForwardError>,
}

/// The pending membership changes of this member.
#[derive(Default)]
pub struct Changes {
    id: MemberId,
    boot: u64,
    last_counter: u64,
    waiting: VecDeque<PendingChange>,
    /// The requested change that this leader has proposed but not applied yet.
    in_flight: Option<RequestId>,
    applied: AppliedChanges,
    catch_up: CatchUp,
    liveness_check: LivenessCheck,
    /// The calls to the leader that have no response yet.
    forwards: JoinSet<Forwarded>,
}

impl Changes {
    /// `applied` holds the changes that were replayed at startup.
    pub fn new(id: MemberId, boot: u64, applied: AppliedChanges) -> Self {
        Changes { id, boot, applied, ..Changes::default() }
    }

    /// Accepts a change from a local client.
    pub fn accept(&mut self, change: ClusterChange, reply: ChangeReply, deadline: Tick) {
        let logged = LoggedChange { request: self.next_request(), change };
        self.wait(logged, ChangeRequester::Client(reply), deadline);
    }

    /// Accepts a change that another member forwards. `leads` says whether this member leads and is
    /// not stopping.
    pub fn accept_forwarded(
        &mut self,
        logged: LoggedChange,
        reply: oneshot::Sender<Bytes>,
        leads: bool,
        deadline: Tick,
    ) {
        if !leads {
            return respond(reply, &LeaderResponse::NotLeader);
        }
        self.wait(logged, ChangeRequester::Member(reply), deadline);
    }

    fn next_request(&mut self) -> RequestId {
        self.last_counter += 1;
        RequestId { node: self.id, boot: self.boot, counter: self.last_counter }
    }

    fn wait(&mut self, logged: LoggedChange, requester: ChangeRequester, deadline: Tick) {
        if self.waiting.len() >= CHANGES_MAX {
            return requester.reject(ChangeFailure::Rejected(Rejection::Busy));
        }
        self.waiting.push_back(PendingChange {
            logged,
            requester,
            deadline,
            attempts: Attempts::default(),
            retry_at: Tick::START,
        });
    }

    /// Responds to the requests whose changes this member has applied. If this member is no longer
    /// the leader, also returns forwarded requests to their senders.
    pub fn respond(&mut self, core: &Core) {
        self.confirm_applied(core);
        if !core.is_leader() {
            self.return_forwarded();
        }
    }

    /// Proposes waiting changes and promotions if this member leads, or forwards changes to the
    /// leader. Call [`Changes::respond`] first, so that no applied change is proposed again.
    pub fn propose(
        &mut self,
        core: &mut Core,
        members: &Members,
        table: &PeerTable,
        succession: &Succession,
        peers: &dyn Peers,
        now: Tick,
    ) {
        if !core.is_leader() {
            if let Some(leader) = core.status().leader {
                self.forward(leader, peers, now);
            }
            return;
        }

        // Try each change once. The changes that keep waiting stay in their original order.
        for _ in 0..self.waiting.len() {
            let Some(waiting) = self.waiting.pop_front() else { return };
            let still_waiting = self.propose_one(waiting, core, members, table, succession, now);
            self.waiting.extend(still_waiting);
        }

        if !core.configuration().learners.is_empty() && core.may_change() && self.in_flight.is_none() {
            self.promote_learner(core, members, table, now);
        }
    }

    /// Responds to the requesters of the changes that are applied.
    ///
    /// The response to a removal waits for [`Core::may_confirm_removals`], because the operator may
    /// wipe the removed member right after the response. A learner never confirms a removal itself,
    /// so it keeps forwarding the request until the leader confirms it.
    fn confirm_applied(&mut self, core: &Core) {
        for _ in 0..self.waiting.len() {
            let Some(waiting) = self.waiting.pop_front() else { return };
            let may_confirm = waiting.logged.change.removed().is_none() || core.may_confirm_removals();
            match self.applied.find(waiting.logged.request) {
                Some(member) if may_confirm => waiting.requester.confirm(member),
                _ => self.waiting.push_back(waiting),
            }
        }
    }

    /// Tells the members that have forwarded a waiting change that this member is no longer the
    /// leader. Those members retry with the next leader.
    fn return_forwarded(&mut self) {
        for _ in 0..self.waiting.len() {
            let Some(waiting) = self.waiting.pop_front() else { return };
            match waiting.requester {
                ChangeRequester::Member(reply) => respond(reply, &LeaderResponse::NotLeader),
                ChangeRequester::Client(_) => self.waiting.push_back(waiting),
            }
        }
    }

    /// Sends `leader` the changes whose next attempt is due.
    fn forward(&mut self, leader: MemberId, peers: &dyn Peers, now: Tick) {
        for waiting in &mut self.waiting {
            if waiting.retry_at > now {
                continue;
            }
            waiting.retry_at = now + RETRY_TICKS;
            waiting.attempts.open();
            let request = waiting.logged.request;
            let response = peers.call(leader, to_json(&Call::Change(waiting.logged.clone())));
            self.forwards.spawn(async move { Forwarded { request, response: response.await } });
        }
    }

    /// Proposes a change if possible. Returns the change if it is still waiting to be proposed or
    /// committed.
    fn propose_one(
        &mut self,
        mut waiting: PendingChange,
        core: &mut Core,
        members: &Members,
        table: &PeerTable,
        succession: &Succession,
        now: Tick,
    ) -> Option<PendingChange> {
        let request = waiting.logged.request;
        if self.in_flight == Some(request) {
            return waiting.acknowledge();
        }

        // A transfer to this member is confirmed even while another change is in flight. Otherwise
        // two opposite transfers could keep undoing each other.
        if waiting.logged.change == ClusterChange::Lead(self.id) && !core.is_transferring() {
            waiting.requester.confirm(self.id);
            return None;
        }
        // Wait while a leadership transfer or another change is in progress. A change is in
        // progress until the commit index that covers it is durable.
        if self.in_flight.is_some() || !core.may_change() || !core.may_confirm_removals() {
            return Some(waiting);
        }

        let decision = match self.validate(&waiting.logged, core, members, table, now) {
            Ok(decision) => decision,
            Err(failure) => return waiting.reject(failure),
        };
        if !matches!(decision, Decision::AlreadyApplied(_)) {
            match self.check_liveness(&waiting.logged.change, core, table, now) {
                Liveness::Majority => {}
                Liveness::Unknown => return Some(waiting),
                Liveness::NoQuorum(unhealthy) => {
                    let change = Box::new(waiting.logged.change.clone());
                    return waiting.reject(Conflict::NoQuorum { change, unhealthy }.into());
                }
            }
        }

        match decision {
            Decision::AlreadyApplied(member) => {
                waiting.requester.confirm(member);
                None
            }
            Decision::LeadershipTransfer(Some(to)) => {
                if let Err(conflict) = succession.transfer_to(to, core, table, now) {
                    return waiting.reject(conflict.into());
                }
                waiting.attempts.open();
                waiting.acknowledge()
            }
            // The change removes this member, so the next leader must propose it.
            Decision::LeadershipTransfer(None) => {
                succession.transfer_to_best(core, table, now);
                Some(waiting)
            }
            Decision::Propose(change) => {
                if core.propose_change(change).is_err() {
                    return Some(waiting);
                }
                info!(change = %waiting.logged.change, "membership change proposed");
                self.in_flight = Some(request);
                waiting.attempts.open();
                waiting.acknowledge()
            }
        }
    }

    /// Validates a change against the membership, and against what this leader has observed.
    fn validate(
        &self,
        logged: &LoggedChange,
        core: &Core,
        members: &Members,
        table: &PeerTable,
        now: Tick,
    ) -> Result<Decision, ChangeFailure> {
        let decision = members.validate(logged, core.configuration())?;
        if let Decision::Propose(_) = decision {
            if let ClusterChange::Join(JoinRequest { replaces: Some(old), .. }) = logged.change {
                self.check_replacement(old, core, members, table, now)?;
            }
            if let ClusterChange::Promote(id) = logged.change
                && !self.catch_up.has_caught_up(id)
            {
                return Err(Conflict::Behind(id).into());
            }
        }
        Ok(decision)
    }

    /// Waits for the leader's response to a forwarded change. Returns `None` if none is expected.
    pub async fn next_forwarded(&mut self) -> Option<Result<Forwarded, JoinError>> {
        self.forwards.join_next().await
    }

    /// Handles the leader's response to a forwarded change.
    pub fn on_forwarded(&mut self, done: Result<Forwarded, JoinError>, now: Tick) {
        let Some(Forwarded { request, response }) = blocking::outcome(done) else { return };
        let Some(mut waiting) = self.remove(request) else {
            return;
        };

        match response.map(|body| serde_json::from_slice(&body)) {
            Ok(Ok(LeaderResponse::Accepted)) => {}
            Ok(Ok(LeaderResponse::Applied(member))) => return waiting.requester.confirm(member),
            Ok(Ok(LeaderResponse::Rejected(failure))) => {
                waiting.attempts.close();
                let still_waiting = waiting.reject(failure);
                self.waiting.extend(still_waiting);
                return;
            }
            Ok(Ok(LeaderResponse::NotLeader)) => {
                waiting.attempts.close();
                waiting.retry_at = now + 1;
            }
            Err(ForwardError::NotSent(why)) => {
                debug!(why, "change not forwarded");
                waiting.attempts.close();
                waiting.retry_at = now + 1;
            }
            // The response is unreadable or lost, so the attempt stays open.
            Ok(Err(_)) | Err(ForwardError::Unknown(_)) => waiting.retry_at = now + 1,
        }
        self.waiting.push_back(waiting);
    }

    /// Records an applied change. [`Changes::respond`] tells its requester.
    pub fn on_applied(&mut self, applied: &LoggedChange) {
        self.applied.record(applied);
        if self.in_flight == Some(applied.request) {
            self.in_flight = None;
        }
    }

    /// Records that a committed change had no effect, so the next one can be proposed.
    pub fn on_change_ignored(&mut self) {
        self.in_flight = None;
    }

    /// Responds to the clients that requested this member's removal, and drops all other changes.
    pub fn on_own_removal(&mut self) {
        for PendingChange { logged, requester, .. } in self.waiting.drain(..) {
            if logged.change == ClusterChange::Remove(self.id) {
                requester.confirm(self.id);
            }
        }
    }

    /// Resets the per-leader state. The previous leader's changes may or may not commit.
    pub fn leader_changed(&mut self) {
        self.in_flight = None;
        self.liveness_check.leader_changed();
        self.catch_up = CatchUp::default();
        for waiting in &mut self.waiting {
            waiting.retry_at = Tick::START;
        }
    }

    /// Proposes the leader's own address, and the members' profiles.
    pub fn tick(&mut self, core: &mut Core, members: &Members, now: Tick) {
        self.request_own_move(core, members, now);
        self.propose_profile(core, members);
    }

    /// Fails the changes that have timed out. `why` is the rejection for changes that were never
    /// proposed.
    pub fn expire(&mut self, now: Tick, why: Rejection) {
        while let Some(index) = self.waiting.iter().position(|waiting| waiting.deadline <= now) {
            let waiting = self.waiting.remove(index).expect("the index is valid");
            let failure = match waiting.attempts.failure(why) {
                Failure::Rejected(rejection) => ChangeFailure::Rejected(rejection),
                Failure::Unknown => ChangeFailure::Unknown,
            };
            waiting.requester.reject(failure);
        }
    }

    /// Requests a change that records this member's new URLs in the log, if this member is the only
    /// voter.
    fn request_own_move(&mut self, core: &Core, members: &Members, now: Tick) {
        // With other voters, one of them must first reach this member at its new URL.
        let is_only_voter = core.configuration().voters == [self.id];
        if is_only_voter
            && self.waiting.is_empty()
            && let Some(own) = members.pending_move()
        {
            // The result is ignored, because a later tick retries on failure.
            let (reply, _) = oneshot::channel();
            self.accept(ClusterChange::Move(own), reply, now + RETRY_TICKS);
        }
    }

    /// Replicates the directory ID and profile of a member if the log lacks them. All members can
    /// then detect a wiped member, even if they never connected to it.
    fn propose_profile(&self, core: &mut Core, members: &Members) {
        if !core.is_settled() || self.in_flight.is_some() {
            return;
        }
        let Some((id, process)) = members.pending_update() else { return };
        if let Err(error) = core.propose_notice(&Notice::Member { id, process }) {
            debug!(%error, "cannot propose a member profile; retrying on the next tick");
        }
    }

    /// Checks that member `old` has been unreachable for an election timeout, and that no earlier
    /// replacement has left the cluster short of a voter.
    fn check_replacement(
        &self,
        old: MemberId,
        core: &Core,
        members: &Members,
        table: &PeerTable,
        now: Tick,
    ) -> Result<(), Conflict> {
        let is_unreachable_for = |id, timeouts| table.unreachable_ticks(id, now) >= timeouts * table.timeout_ticks();
        let url = members.get(old).ok_or(Conflict::NoMember(old))?.urls[0].clone();
        if !is_unreachable_for(old, 1) {
            return Err(Conflict::AddressInUse { url, id: old });
        }

        let Configuration { voters, learners, .. } = core.configuration();
        // Only a learner that will soon vote delays the replacement. That excludes one that waits
        // for an operator or for a repair, has too little memory, is unreachable, or is stuck.
        let is_catching_up = |id: &&MemberId| {
            !members.awaits_operator(**id)
                && promotion_obstacle(**id, voters, table, now).is_none()
                && members.check_memory(**id).is_ok()
                && !is_unreachable_for(**id, LEARNER_UNREACHABLE_TIMEOUTS)
                && !self.catch_up.is_stuck(**id, table, now)
        };
        match learners.iter().find(is_catching_up) {
            Some(learner) if voters.contains(&old) => Err(Conflict::ReplacementInProgress(*learner)),
            _ => Ok(()),
        }
    }

    /// Proposes to promote the first learner that has caught up, and waits neither for an operator
    /// nor for a repair.
    fn promote_learner(&mut self, core: &mut Core, members: &Members, table: &PeerTable, now: Tick) {
        let learners = core.configuration().learners.clone();
        self.catch_up.retain(&learners);
        for id in learners {
            let has_caught_up = self.catch_up.advance(id, core, table, now);
            if !has_caught_up || members.awaits_operator(id) {
                continue;
            }
            if let Some((member, health)) = promotion_obstacle(id, &core.configuration().voters, table, now) {
                if self.catch_up.report_wait(id) {
                    warn!(
                        "cannot promote learner {id} yet, because member {member} {health}; repair or remove member \
                         {member}"
                    );
                }
                continue;
            }

            let logged = LoggedChange { request: self.next_request(), change: ClusterChange::Promote(id) };
            let Ok(Decision::Propose(change)) = members.validate(&logged, core.configuration()) else { continue };
            let liveness = self.check_liveness(&logged.change, core, table, now);
            if liveness != Liveness::Majority {
                continue;
            }
            if core.propose_change(change).is_ok() {
                info!(id = id.0, "the learner has caught up: promoting it to voter");
                return;
            }
        }
    }

    /// Checks that a quorum of voters would be reachable after a change.
    fn check_liveness(&mut self, change: &ClusterChange, core: &mut Core, table: &PeerTable, now: Tick) -> Liveness {
        match voters_after(change, core.configuration()) {
            Some(voters) => self.liveness_check.poll(change, &voters, core, table, now, LIVENESS_TICKS),
            None => Liveness::Majority,
        }
    }

    fn remove(&mut self, request: RequestId) -> Option<PendingChange> {
        let index = self.waiting.iter().position(|waiting| waiting.logged.request == request)?;
        self.waiting.remove(index)
    }

    /// Panics if a change is overdue, could be rejected although it is in the log, or is left over
    /// from this member's time as leader.
    pub fn check_invariants(&self, core: &Core, now: Tick) {
        if let Some(request) = self.in_flight {
            assert!(core.is_leader(), "{request:?} is in flight on a member that does not lead");
        }
        for waiting in &self.waiting {
            let request = waiting.logged.request;
            assert!(waiting.deadline > now, "{request:?} is overdue at tick {now}");
            match waiting.requester {
                ChangeRequester::Member(_) => assert!(core.is_leader(), "{request:?} waits on a former leader"),
                ChangeRequester::Client(_) if self.in_flight == Some(request) => {
                    assert!(waiting.attempts.may_take_effect(), "{request:?} is in the log without an open attempt");
                }
                ChangeRequester::Client(_) => {}
            }
        }
    }
}

/// Returns the unhealthy member that blocks the automatic promotion of `learner` until it is
/// repaired or removed. That is either a voter, or the learner itself if its disk is full or hung.
pub fn promotion_obstacle(
    learner: MemberId,
    voters: &[MemberId],
    table: &PeerTable,
    now: Tick,
) -> Option<(MemberId, MemberHealth)> {
    if let health @ (MemberHealth::FullDisk | MemberHealth::HungDisk) = table.health(learner, now) {
        return Some((learner, health));
    }
    let unhealthy = table.unhealthy(voters, now);
    unhealthy.first().copied().filter(|_| promotion_must_wait(voters.len(), voters.len() - unhealthy.len()))
}

/// The last [`APPLIED_MAX`] applied changes, oldest first. A leader uses them to recognize a
/// retried request.
#[derive(Default)]
pub struct AppliedChanges(VecDeque<AppliedChange>);

struct AppliedChange {
    request: RequestId,
    /// The member that the change has affected.
    member: MemberId,
}

impl AppliedChanges {
    pub fn record(&mut self, logged: &LoggedChange) {
        self.0.push_back(AppliedChange { request: logged.request, member: logged.change.member() });
        if self.0.len() > APPLIED_MAX {
            self.0.pop_front();
        }
    }

    /// Returns the affected member if the change with this request ID was applied recently.
    fn find(&self, request: RequestId) -> Option<MemberId> {
        let applied = self.0.iter().find(|applied| applied.request == request)?;
        Some(applied.member)
    }
}

impl ChangeRequester {
    fn reject(self, failure: ChangeFailure) {
        match self {
            ChangeRequester::Client(reply) => channel::respond(reply, Err(failure)),
            ChangeRequester::Member(reply) => respond(reply, &LeaderResponse::Rejected(failure)),
        }
    }

    fn confirm(self, member: MemberId) {
        match self {
            ChangeRequester::Client(reply) => channel::respond(reply, Ok(member)),
            ChangeRequester::Member(reply) => respond(reply, &LeaderResponse::Applied(member)),
        }
    }
}

fn respond(reply: oneshot::Sender<Bytes>, response: &LeaderResponse) {
    channel::respond(reply, to_json(response));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_change_beyond_limit_drops_the_oldest() {
        let mut applied = AppliedChanges::default();
        for counter in 0..=APPLIED_MAX as u64 {
            let request = RequestId { node: MemberId(1), boot: 1, counter };
            applied.record(&LoggedChange { request, change: ClusterChange::Remove(MemberId(2)) });
        }
        assert_eq!((applied.0.len(), applied.0[0].request.counter), (APPLIED_MAX, 1));
    }
}
