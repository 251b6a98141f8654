//! Validates a membership change against the current members. The leader (`changes`) does so
//! before it proposes the change. Nothing here changes any state.

use raft::eraftpb::{ConfChangeType, ConfChangeV2};
use raftkv_channels::{ChangeFailure, ClusterChange, Conflict, JoinRequest};
use raftkv_cluster::{Member, MemberId, PeerUrl, URLS_MAX, quorum, separation};

use crate::core::Configuration;
use crate::formats::logged_change::LoggedChange;
use crate::membership::members::Members;

/// What the leader does with a valid change.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// The change is already in effect. Holds the member ID.
    AlreadyApplied(MemberId),
    /// The leader transfers leadership. With `Some`, that is the requested change. With `None`, the
    /// change removes the leader, so any other voter must take over and propose it.
    LeadershipTransfer(Option<MemberId>),
    Propose(ConfChangeV2),
}

impl Members {
    /// Decides what the leader does with a change. `configuration` has the voters and learners.
    pub fn validate(&self, logged: &LoggedChange, configuration: &Configuration) -> Result<Decision, ChangeFailure> {
        match &logged.change {
            ClusterChange::Move(member) if self.get(member.id).is_none() => Err(Conflict::NoMember(member.id).into()),
            ClusterChange::Add(member) | ClusterChange::Move(member) => {
                self.validate_addition(member, logged, configuration)
            }
            ClusterChange::Join(join_request) => self.validate_join(join_request, logged, configuration),
            ClusterChange::Remove(id) => Ok(self.validate_removal(*id, logged, configuration)?),
            ClusterChange::Promote(id) => Ok(self.validate_promotion(*id, logged, configuration)?),
            ClusterChange::Lead(id) => Ok(self.validate_transfer(*id, configuration)?),
        }
    }

    fn validate_removal(
        &self,
        id: MemberId,
        logged: &LoggedChange,
        configuration: &Configuration,
    ) -> Result<Decision, Conflict> {
        // A replaced member is already removed, but its machine may rejoin. Raft has
        // nothing to remove, but the entry keeps the machine from rejoining.
        if self.replaced(id).is_some() {
            return Ok(Decision::Propose(logged.to_raft(ConfChangeType::RemoveNode, id)));
        }
        // Removal is idempotent, because the response to an earlier request may have been lost.
        if self.is_removed(id) {
            return Ok(Decision::AlreadyApplied(id));
        }
        if self.get(id).is_none() {
            return Err(Conflict::NoMember(id));
        }
        if configuration.voters == [id] {
            return Err(Conflict::LastVoter(id));
        }
        if id == self.own_id() {
            return Ok(Decision::LeadershipTransfer(None));
        }
        Ok(Decision::Propose(logged.to_raft(ConfChangeType::RemoveNode, id)))
    }

    fn validate_promotion(
        &self,
        id: MemberId,
        logged: &LoggedChange,
        configuration: &Configuration,
    ) -> Result<Decision, Conflict> {
        if configuration.voters.contains(&id) {
            return Ok(Decision::AlreadyApplied(id));
        }
        if !configuration.learners.contains(&id) {
            return Err(Conflict::NotALearner(id));
        }
        if let Err(why) = self.check_memory(id) {
            return Err(Conflict::TooSmall { id, why });
        }
        Ok(Decision::Propose(logged.to_raft(ConfChangeType::AddNode, id)))
    }

    fn validate_transfer(&self, id: MemberId, configuration: &Configuration) -> Result<Decision, Conflict> {
        if id == self.own_id() {
            return Ok(Decision::AlreadyApplied(id));
        }
        if self.get(id).is_none() {
            return Err(Conflict::NoMember(id));
        }
        if !configuration.voters.contains(&id) {
            return Err(Conflict::CannotLead(id));
        }
        Ok(Decision::LeadershipTransfer(Some(id)))
    }

    /// Validates a new member, or new URLs for an existing one.
    fn validate_addition(
        &self,
        member: &Member,
        logged: &LoggedChange,
        configuration: &Configuration,
    ) -> Result<Decision, ChangeFailure> {
        let id = member.id;
        // The API checks this too, but a member that runs another version may not. A member with an
        // invalid ID or URL count could not be stored in a snapshot, or no peer would connect to
        // it.
        if id == MemberId(0) || !(1..=URLS_MAX).contains(&member.urls.len()) {
            let reason = format!("a member needs an ID of at least 1, and 1 to {URLS_MAX} URLs");
            return Err(ChangeFailure::Invalid(reason));
        }
        if self.is_removed(id) {
            return Err(Conflict::RemovedId(id).into());
        }

        // Machines can swap their addresses, and a replacement has the address of the old member.
        let may_share_url = matches!(logged.change, ClusterChange::Move(_)) || logged.change.removed().is_some();
        if !may_share_url {
            self.check_urls_unused(member)?;
        }
        self.check_reachable(member)?;

        // A join needs an entry even for a listed member, to record its data directory.
        if self.get(id) == Some(member) && !matches!(logged.change, ClusterChange::Join(_)) {
            return Ok(Decision::AlreadyApplied(id));
        }
        Ok(Decision::Propose(addition(logged, id, configuration)))
    }

    /// Checks that no other member has one of the URLs of `member`.
    fn check_urls_unused(&self, member: &Member) -> Result<(), Conflict> {
        for other in self.iter().filter(|other| other.id != member.id) {
            if let Some(url) = other.urls.iter().find(|url| member.urls.contains(url)) {
                return Err(Conflict::AddressInUse { url: url.clone(), id: other.id });
            }
        }
        Ok(())
    }

    /// Checks that the other members can reach the URLs of `member`.
    pub fn check_reachable(&self, member: &Member) -> Result<(), Conflict> {
        // A cluster moves from loopback to network addresses one member at a time. So an existing
        // member may take a network address while the others still have loopback addresses.
        let leaves_loopback = self.get(member.id).is_some() && !member.urls.iter().all(PeerUrl::is_loopback);
        if leaves_loopback {
            return Ok(());
        }
        for other in self.iter().filter(|other| other.id != member.id) {
            if let Some(reason) = separation(other, member) {
                return Err(Conflict::Separated(reason));
            }
        }
        Ok(())
    }

    /// Checks a join, and chooses the member's ID.
    fn validate_join(
        &self,
        request: &JoinRequest,
        logged: &LoggedChange,
        configuration: &Configuration,
    ) -> Result<Decision, ChangeFailure> {
        let validate = |id, change| {
            let member = Member { id, urls: request.urls.clone() };
            self.validate_addition(&member, &LoggedChange { change, ..logged.clone() }, configuration)
        };
        if let Some(directory) = request.directory {
            let newest = directory.command_format;
            let used = self.command_format();
            if newest < used {
                return Err(Conflict::TooOld { newest, used }.into());
            }
            // A data directory that has joined before keeps its ID.
            if let Some(id) = self.id_of_directory(directory.directory_id) {
                return validate(id, ClusterChange::Add(Member { id, urls: request.urls.clone() }));
            }
        }

        let mut chosen = JoinRequest { id: self.unused_id(request.id), ..request.clone() };
        if let Some(old) = request.replaces {
            self.check_replacement(old, &request.urls)?;
            // If the old member waited for an operator to promote it, so does the new one.
            chosen.stays_learner |= self.awaits_operator(old);
        } else if let Some(listed) = self.unstarted_member_at(&request.urls) {
            // An operator adds the same URLs a second time.
            if request.directory.is_none() {
                return Ok(Decision::AlreadyApplied(listed));
            }
            // The listed member is starting for the first time, and takes the listed ID. If that ID
            // belongs to a voter, the member must have asked for it.
            if listed == request.id || !configuration.voters.contains(&listed) {
                chosen.id = listed;
            }
        }
        validate(chosen.id, ClusterChange::Join(chosen))
    }

    /// Checks that a new member at `urls` can take the place of member `old`.
    fn check_replacement(&self, old: MemberId, urls: &[PeerUrl]) -> Result<(), Conflict> {
        let old = self.get(old).filter(|member| member.is_at(urls)).ok_or(Conflict::NoMember(old))?;
        // Several members can have the same URLs, if a member has moved to the address of a dead
        // member.
        match self.iter().find(|other| other.is_at(urls) && other.urls != old.urls) {
            Some(other) => Err(Conflict::AddressInUse { url: other.urls[0].clone(), id: other.id }),
            None => Ok(()),
        }
    }

    /// Returns the only member at `urls`, if it has not started yet.
    fn unstarted_member_at(&self, urls: &[PeerUrl]) -> Option<MemberId> {
        match Vec::from_iter(self.iter().filter(|member| member.is_at(urls)))[..] {
            [member] if !self.has_started(member.id) => Some(member.id),
            _ => None,
        }
    }
}

/// Builds the raft change that adds a learner, or updates the URLs of an existing member.
fn addition(logged: &LoggedChange, id: MemberId, configuration: &Configuration) -> ConfChangeV2 {
    let is_voter = configuration.voters.contains(&id);
    let kind = if is_voter { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode };
    logged.to_raft(kind, id)
}

/// Whether a promotion must wait, because it would make the quorum of a degraded cluster depend on
/// the new voter.
///
/// For example, two of three voters are healthy. A fourth voter raises the quorum to three, so any
/// mistake in its setup would stop all writes. With four healthy voters of five, the new quorum of
/// four does not need the newcomer.
pub fn promotion_must_wait(voters: usize, healthy_voters: usize) -> bool {
    healthy_voters < voters && quorum(voters + 1) > quorum(voters) && healthy_voters < quorum(voters + 1)
}

/// Returns the voters after a change, or `None` if it does not affect them.
pub fn voters_after(change: &ClusterChange, configuration: &Configuration) -> Option<Vec<MemberId>> {
    let mut voters = configuration.voters.clone();
    match change {
        ClusterChange::Promote(id) if voters.contains(id) => return None,
        ClusterChange::Promote(id) => voters.push(*id),
        ClusterChange::Remove(_) | ClusterChange::Join(_) => {
            let removed = change.removed()?;
            if !voters.contains(&removed) {
                return None;
            }
            voters.retain(|voter| *voter != removed);
        }
        ClusterChange::Add(_) | ClusterChange::Move(_) | ClusterChange::Lead(_) => return None,
    }
    Some(voters)
}
