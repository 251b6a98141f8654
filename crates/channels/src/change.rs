//! Membership changes and leadership transfers, and why they fail.
//!
//! A *voter* counts toward the quorum, and a *learner* only receives the log. Members exchange
//! these types as JSON, so the names of the variants and fields are part of the peer protocol.

use std::fmt;

use raftkv_cluster::settings::TooSmall;
use raftkv_cluster::status::MemberHealth;
use raftkv_cluster::{Member, MemberId, PeerUrl};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::Rejection;

/// A membership change or a leadership transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterChange {
    /// Adds a learner, which becomes a voter when it has caught up.
    ///
    /// If a member with this ID exists, this changes its URLs. `Handle::add_member` checks for that
    /// case first, and fails with `Conflict::IdInUse`.
    Add(Member),
    /// Records the URLs at which an existing member already listens. The log may still list another
    /// member at those URLs, because machines can swap their addresses.
    Move(Member),
    /// Adds a learner whose ID the leader chooses.
    Join(JoinRequest),
    /// Removes a member. Its ID is never used again.
    Remove(MemberId),
    /// Makes a learner that has caught up a voter.
    Promote(MemberId),
    /// Transfers leadership to a voter. The log has no record of it.
    Lead(MemberId),
}

/// A request to add a member under an ID that the leader assigns.
///
/// A retry from the same data directory gets the same ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The preferred ID, or 0. The leader chooses another ID if this one has ever been used.
    pub id: MemberId,
    /// The new member's peer URLs.
    pub urls: Vec<PeerUrl>,
    /// Whether the member stays a learner until an operator promotes it.
    pub stays_learner: bool,
    /// The data directory. `None` if an operator adds the member before its first start.
    pub directory: Option<JoinerDirectory>,
    /// The member that ran at these URLs until it lost its data, and is now unreachable. One log
    /// entry removes that member and adds the new one.
    pub replaces: Option<MemberId>,
}

/// Identifies a joining member before it has an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinerDirectory {
    /// Identifies the data directory.
    pub directory_id: u64,
    /// The newest command format that the member can apply.
    pub command_format: u32,
}

impl ClusterChange {
    /// Returns the ID of the affected member, or 0 if none is assigned yet.
    pub fn member(&self) -> MemberId {
        match self {
            ClusterChange::Add(Member { id, .. })
            | ClusterChange::Move(Member { id, .. })
            | ClusterChange::Join(JoinRequest { id, .. })
            | ClusterChange::Remove(id)
            | ClusterChange::Promote(id)
            | ClusterChange::Lead(id) => *id,
        }
    }

    /// Returns the ID of the member that this change removes.
    pub fn removed(&self) -> Option<MemberId> {
        match self {
            ClusterChange::Remove(id) => Some(*id),
            ClusterChange::Join(request) => request.replaces,
            ClusterChange::Add(_) | ClusterChange::Move(_) | ClusterChange::Promote(_) | ClusterChange::Lead(_) => None,
        }
    }
}

impl fmt::Display for ClusterChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClusterChange::Add(Member { id, urls }) => write!(f, "add member {id} at {}", list(urls)),
            ClusterChange::Move(Member { id, urls }) => write!(f, "move member {id} to {}", list(urls)),
            ClusterChange::Join(JoinRequest { urls, replaces: Some(id), .. }) => {
                write!(f, "replace member {id} at {}", list(urls))
            }
            ClusterChange::Join(JoinRequest { urls, .. }) => write!(f, "add a member at {}", list(urls)),
            ClusterChange::Remove(id) => write!(f, "remove member {id}"),
            ClusterChange::Promote(id) => write!(f, "promote member {id} to voter"),
            ClusterChange::Lead(id) => write!(f, "make member {id} the leader"),
        }
    }
}

/// Formats URLs for a message.
fn list(urls: &[PeerUrl]) -> String {
    urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Receives the ID of the member that was changed.
pub type ChangeReply = oneshot::Sender<Result<MemberId, ChangeFailure>>;

/// Why a change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ChangeFailure {
    /// The change is invalid for any membership.
    #[error("not applied: {0}")]
    Invalid(String),
    /// The change does not fit the current membership.
    #[error("not applied: {0}")]
    Conflict(Conflict),
    /// The cluster cannot accept the change now. It is safe to retry.
    #[error("not applied: {0}")]
    Rejected(Rejection),
    /// The change may have been applied, or may be applied later.
    #[error("outcome unknown: the change was proposed but timed out, and may still take effect")]
    Unknown,
}

/// Why a change conflicts with the current membership.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Conflict {
    #[error("there is no member {0}")]
    NoMember(MemberId),
    #[error("member {0} was removed, and member IDs cannot be reused; choose a new ID")]
    RemovedId(MemberId),
    #[error(
        "{url} is the address of member {id}; if that machine has lost its data, just start the member, and it \
         will rejoin"
    )]
    AddressInUse { url: PeerUrl, id: MemberId },
    #[error("the cluster cannot reach the member at its new peer URL: {0}")]
    JoinerUnreachable(String),
    #[error("{0}; first give each member a peer URL that all machines can reach")]
    Separated(String),
    #[error("member {0} is the last voter, and a cluster needs at least one")]
    LastVoter(MemberId),
    #[error("member {0} is not a learner, so it cannot be promoted")]
    NotALearner(MemberId),
    #[error("member {0} is a learner, and only a voter can lead; choose a voter")]
    CannotLead(MemberId),
    #[error("member {0} is behind the leader; try again when it has caught up")]
    Behind(MemberId),
    #[error("member {0} is still catching up, and members are replaced one at a time; wait until it has caught up")]
    ReplacementInProgress(MemberId),
    #[error("member {0} did not take over leadership; check that it responds, and that it stores and applies entries")]
    DoesNotTakeOver(MemberId),
    #[error(
        "member {member} {priority}, so it would immediately transfer leadership to member {preferred}; choose \
         another member"
    )]
    #[serde(rename = "LessFit")]
    LowerPriority {
        member: MemberId,
        #[serde(rename = "fitness")]
        priority: LeaderPriority,
        #[serde(rename = "fitter")]
        preferred: MemberId,
    },
    #[error("cannot {change}: that would leave no quorum, because {}", describe_unhealthy(unhealthy))]
    NoQuorum { change: Box<ClusterChange>, unhealthy: Vec<(MemberId, MemberHealth)> },
    #[error(
        "the new member runs a version that is too old for the cluster (it supports command format {newest}, but \
         the cluster uses {used}); upgrade the new member"
    )]
    TooOld { newest: u32, used: u32 },
    #[error("member {id} has too little memory to become a voter: {why}")]
    TooSmall { id: MemberId, why: TooSmall },
    /// Only the peer port reports this.
    #[error("authentication is enabled, and root has not added this machine to the cluster")]
    NotAdded,
    /// Only `Handle::add_member` reports this. It is never sent to a peer.
    #[error("member {0} already exists at another URL; choose an unused ID")]
    IdInUse(MemberId),
}

/// How well a voter would lead, from worst to best. A leader transfers leadership to a voter with a
/// higher priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LeaderPriority {
    /// The member's disk hangs, while the other members commit entries.
    HungDisk,
    /// The member's state machine hangs. Only the member itself knows that, so this value is never
    /// sent to a peer.
    HungService,
    /// The member's disk is full.
    FullDisk,
    /// The member has failed an integrity check, and cannot repair the fault while it runs.
    Finding,
    /// The member's disk is much slower than those of a majority.
    SlowDisk,
    /// The member is healthy, but has `Options::is_last_resort`.
    LastResort,
    /// None of the above applies.
    #[serde(rename = "Fit")]
    Normal,
}

/// Completes a sentence whose subject is the member.
impl fmt::Display for LeaderPriority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            LeaderPriority::HungDisk => "has a hung disk",
            LeaderPriority::HungService => "has a hung state machine",
            LeaderPriority::FullDisk => "has a full disk",
            LeaderPriority::Finding => "has failed an integrity check",
            LeaderPriority::SlowDisk => "has a much slower disk than the others",
            LeaderPriority::LastResort => "is configured to lead only as a last resort",
            LeaderPriority::Normal => "is healthy",
        })
    }
}

fn describe_unhealthy(unhealthy: &[(MemberId, MemberHealth)]) -> String {
    let reasons = Vec::from_iter(unhealthy.iter().map(|(id, health)| format!("member {id} {health}")));
    let them = if reasons.len() == 1 { "it" } else { "them" };
    format!("{}; repair {them} first, or remove {them} instead", reasons.join(" and "))
}

impl From<Conflict> for ChangeFailure {
    fn from(conflict: Conflict) -> Self {
        ChangeFailure::Conflict(conflict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_quorum_names_all_unhealthy_members() {
        let unhealthy = vec![(MemberId(4), MemberHealth::Unreachable), (MemberId(5), MemberHealth::FullDisk)];
        let message =
            Conflict::NoQuorum { change: Box::new(ClusterChange::Remove(MemberId(1))), unhealthy }.to_string();
        assert!(message.contains("because member 4 does not respond and member 5 has a full disk"), "{message}");
    }
}
