//! Validates membership changes on the leader.

use raft::eraftpb::{ConfChangeType, ConfChangeV2, ConfState};

use super::logged_change::LoggedChange;
use super::members::Members;
use crate::channel::{Change, ChangeFailure, Conflict, JoinRequest};
use crate::cluster::{Member, PeerUrl, URLS_MAX, separation};

/// What the leader does with a valid change.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// The change is already in effect. Holds the member ID.
    AlreadyApplied(u64),
    /// The leader must first transfer leadership, to the given member or to any.
    LeadershipTransfer(Option<u64>),
    Propose(ConfChangeV2),
}

impl Members {
    pub fn validate(&self, logged: &LoggedChange, conf_state: &ConfState) -> Result<Decision, ChangeFailure> {
        match &logged.change {
            Change::Move(member) if self.get(member.id).is_none() => Err(Conflict::NoMember(member.id).into()),
            Change::Add(member) | Change::Move(member) => self.validate_addition(member, logged, conf_state),
            Change::Join(join_request) => self.validate_join(join_request, logged, conf_state),
            Change::Evict(_) | Change::Demote(_) => {
                Err(ChangeFailure::Invalid("only the leader itself demotes a voter".to_owned()))
            }
            // Raft has nothing to remove, but the entry keeps the machine from rejoining.
            Change::Remove(id) if self.evicted(*id).is_some() => {
                Ok(Decision::Propose(logged.to_raft(ConfChangeType::RemoveNode, *id)))
            }
            // Removal is idempotent, because the response to an earlier request may have been lost.
            Change::Remove(id) if self.is_removed(*id) => Ok(Decision::AlreadyApplied(*id)),
            Change::Remove(id) if self.get(*id).is_none() => Err(Conflict::NoMember(*id).into()),
            Change::Remove(id) if conf_state.voters == [*id] => Err(Conflict::LastVoter(*id).into()),
            Change::Remove(id) if *id == self.own_id() => Ok(Decision::LeadershipTransfer(None)),
            Change::Remove(id) => Ok(Decision::Propose(logged.to_raft(ConfChangeType::RemoveNode, *id))),
            Change::Promote(id) if conf_state.voters.contains(id) => Ok(Decision::AlreadyApplied(*id)),
            Change::Promote(id) if !conf_state.learners.contains(id) => Err(Conflict::NotALearner(*id).into()),
            Change::Promote(id) => match self.check_memory(*id) {
                Ok(()) => Ok(Decision::Propose(logged.to_raft(ConfChangeType::AddNode, *id))),
                Err(why) => Err(Conflict::TooSmall { id: *id, why }.into()),
            },
            Change::Lead(id) if *id == self.own_id() => Ok(Decision::AlreadyApplied(*id)),
            Change::Lead(id) if self.get(*id).is_none() => Err(Conflict::NoMember(*id).into()),
            Change::Lead(id) if !conf_state.voters.contains(id) => Err(Conflict::CannotLead(*id).into()),
            Change::Lead(id) => Ok(Decision::LeadershipTransfer(Some(*id))),
        }
    }

    /// Validates a new member, or new URLs for an existing one.
    fn validate_addition(
        &self,
        member: &Member,
        logged: &LoggedChange,
        conf_state: &ConfState,
    ) -> Result<Decision, ChangeFailure> {
        let id = member.id;
        // The API checks this too, but another version may not. Such a member could not be stored
        // in a snapshot, or no peer would connect to it.
        if id == 0 || !(1..=URLS_MAX).contains(&member.urls.len()) {
            let reason = format!("a member needs an ID of at least 1, and 1 to {URLS_MAX} URLs");
            return Err(ChangeFailure::Invalid(reason));
        }
        if self.is_removed(id) {
            return Err(Conflict::RemovedId(id).into());
        }
        let may_share_url = matches!(logged.change, Change::Move(_)) || logged.change.removed().is_some();
        for other in self.iter().filter(|other| other.id != id && !may_share_url) {
            if let Some(url) = other.urls.iter().find(|url| member.urls.contains(url)) {
                return Err(Conflict::AddressInUse { url: url.clone(), id: other.id }.into());
            }
        }
        self.check_reachable(member)?;
        if self.get(id) == Some(member) && !matches!(logged.change, Change::Join(_)) {
            return Ok(Decision::AlreadyApplied(id));
        }
        Ok(Decision::Propose(addition(logged, id, conf_state)))
    }

    /// Checks that the other members can reach this member's URLs.
    pub fn check_reachable(&self, member: &Member) -> Result<(), Conflict> {
        // A cluster leaves loopback one member at a time.
        let leaves_loopback = self.get(member.id).is_some() && !member.urls.iter().all(PeerUrl::is_loopback);
        match self.iter().filter(|other| other.id != member.id).find_map(|other| separation(other, member)) {
            Some(reason) if !leaves_loopback => Err(Conflict::Separated(reason)),
            _ => Ok(()),
        }
    }

    /// Chooses the ID of a new member.
    ///
    /// A retry from the same data directory gets the same ID. If an operator added the member by
    /// URL before starting it, the first directory that joins with this URL gets that ID.
    fn validate_join(
        &self,
        join_request: &JoinRequest,
        logged: &LoggedChange,
        conf_state: &ConfState,
    ) -> Result<Decision, ChangeFailure> {
        if let Some(directory) = join_request.directory {
            let (newest, used) = (directory.command_format, self.command_format());
            if newest < used {
                return Err(Conflict::TooOld { newest, used }.into());
            }
            if let Some(id) = self.id_of_directory(directory.directory_id) {
                let member = Member { id, urls: join_request.urls.clone() };
                let moved = LoggedChange { change: Change::Add(member.clone()), ..logged.clone() };
                return self.validate_addition(&member, &moved, conf_state);
            }
        }
        let at_address: Vec<_> = self.iter().filter(|member| member.is_at(&join_request.urls)).collect();
        let mut stays_learner = join_request.stays_learner;
        let id = match (&at_address[..], join_request.replaces) {
            (_, Some(old)) => {
                let old = at_address.iter().find(|member| member.id == old).ok_or(Conflict::NoMember(old))?;
                // Several members have the same URLs if one has moved to the address of a dead one.
                if let Some(other) = at_address.iter().find(|other| other.urls != old.urls) {
                    return Err(Conflict::AddressInUse { url: other.urls[0].clone(), id: other.id }.into());
                }
                stays_learner |= self.is_held(old.id);
                self.unused_id(join_request.id)
            }
            ([member], None) if !self.has_started(member.id) && join_request.directory.is_none() => {
                return Ok(Decision::AlreadyApplied(member.id));
            }
            ([member], None)
                if !self.has_started(member.id)
                    && (member.id == join_request.id || !conf_state.voters.contains(&member.id)) =>
            {
                member.id
            }
            _ => self.unused_id(join_request.id),
        };
        let chosen = LoggedChange {
            change: Change::Join(JoinRequest { id, stays_learner, ..join_request.clone() }),
            ..logged.clone()
        };
        self.validate_addition(&Member { id, urls: join_request.urls.clone() }, &chosen, conf_state)
    }
}

/// Builds the raft change that adds a learner, or updates the URLs of an existing member.
fn addition(logged: &LoggedChange, id: u64, conf_state: &ConfState) -> ConfChangeV2 {
    let votes = conf_state.voters.contains(&id);
    logged.to_raft(if votes { ConfChangeType::AddNode } else { ConfChangeType::AddLearnerNode }, id)
}

/// Returns the voters after a change, or `None` if it does not affect them.
pub fn voters_after(change: &Change, conf_state: &ConfState) -> Option<Vec<u64>> {
    let voters = conf_state.voters.iter().copied();
    match change {
        Change::Promote(id) if !conf_state.voters.contains(id) => Some(voters.chain([*id]).collect()),
        Change::Demote(id) => Some(voters.filter(|voter| voter != id).collect()),
        _ => {
            let removed = change.removed().filter(|id| conf_state.voters.contains(id))?;
            Some(voters.filter(|voter| *voter != removed).collect())
        }
    }
}
