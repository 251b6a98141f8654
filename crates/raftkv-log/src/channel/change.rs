//! Changes of the membership and of the leader, and why one is not made.

use std::fmt;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::Rejection;
use crate::cluster::{Member, PeerUrl};

/// A change of the membership, or of the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    /// Adds a learner, which becomes a voter when it has caught up.
    ///
    /// For a known ID, this changes the member's URLs.
    Add(Member),
    /// Adds a learner whose ID the leader chooses.
    Join(JoinRequest),
    /// Removes a member. Its ID is never used again.
    Remove(u64),
    /// Makes a learner that has caught up a voter.
    Promote(u64),
    /// Makes a voter the leader. The log has no record of it.
    Lead(u64),
}

/// A member without an ID of its own choice.
///
/// The leader gives it the lowest ID that no member has ever had. A data directory that asks again
/// gets its first ID again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// 0 until the leader has chosen it.
    pub id: u64,
    pub urls: Vec<PeerUrl>,
    /// It stays a learner until an operator promotes it.
    pub stays_learner: bool,
    /// The data directory. `None` if an operator adds the member before its first start.
    pub directory: Option<Directory>,
}

/// What a joining member says about itself, before it has an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// Identifies the data directory.
    #[serde(rename = "nonce")]
    pub directory_id: u64,
    /// The newest format of commands that the member can apply.
    pub command_format: u32,
}

impl Change {
    /// Returns the ID of the member that changes, or 0 for a newcomer without one.
    pub fn member(&self) -> u64 {
        match self {
            Change::Add(Member { id, .. })
            | Change::Join(JoinRequest { id, .. })
            | Change::Remove(id)
            | Change::Promote(id)
            | Change::Lead(id) => *id,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Add(Member { id, urls }) => write!(f, "add member {id} at {}", list(urls)),
            Change::Join(JoinRequest { urls, .. }) => write!(f, "add a member at {}", list(urls)),
            Change::Remove(id) => write!(f, "remove member {id}"),
            Change::Promote(id) => write!(f, "promote member {id} to voter"),
            Change::Lead(id) => write!(f, "make member {id} the leader"),
        }
    }
}

/// Returns URLs for people.
fn list(urls: &[PeerUrl]) -> String {
    urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Receives the ID of the member that was changed.
pub type ChangeReply = oneshot::Sender<Result<u64, ChangeFailure>>;

/// Why a change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ChangeFailure {
    /// The change is invalid for any membership.
    #[error("not applied: {0}")]
    Invalid(String),
    /// The change does not fit the current membership.
    #[error("not applied: {0}")]
    Conflict(Conflict),
    #[error("not applied: {0}")]
    Rejected(Rejection),
    #[error("outcome unknown: the change was proposed but not seen committed in time, and may still be made")]
    Unknown,
}

/// Why a change does not fit the present members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Conflict {
    #[error("there is no member {0}")]
    NoMember(u64),
    #[error("ID {0} was removed, and an ID is never used again: take a new one")]
    RemovedId(u64),
    #[error(
        "{url} is the address of member {id}; if that machine has lost its data directory, first remove the member"
    )]
    AddressInUse { url: PeerUrl, id: u64 },
    #[error(
        "{0}; first give each member a URL that all machines reach: restart it with --advertise-peer, for example \
         http://10.0.0.1:9021"
    )]
    Separated(String),
    #[error("member {0} is the last voter, and a cluster needs at least one")]
    LastVoter(u64),
    #[error("member {0} is not a learner")]
    NotALearner(u64),
    #[error("member {0} is a learner, and only a voter can lead")]
    CannotLead(u64),
    #[error("member {0} lacks a part of the log; try again when it has caught up")]
    Behind(u64),
    #[error("member {0} does not take over; check that it runs and has room on its disk")]
    DoesNotTakeOver(u64),
    #[error("to {change} would leave no quorum, because {}", silence(silent))]
    NoQuorum { change: Box<Change>, silent: Vec<u64> },
    #[error(
        "the new member runs a version that is too old for the cluster: its newest command format is {newest}, and the \
         log has {used}; upgrade it"
    )]
    TooOld { newest: u32, used: u32 },
}

fn silence(silent: &[u64]) -> String {
    match silent {
        [one] => format!("member {one} does not answer; start it first, or remove it instead"),
        many => {
            let many: Vec<String> = many.iter().map(u64::to_string).collect();
            format!("members {} do not answer; start them first, or remove them instead", many.join(" and "))
        }
    }
}

impl From<Conflict> for ChangeFailure {
    fn from(conflict: Conflict) -> Self {
        ChangeFailure::Conflict(conflict)
    }
}
