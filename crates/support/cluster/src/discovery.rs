//! What a member reports about its data directory and its cluster, at `GET /v1/discovery`.
//!
//! A member with an empty directory collects these reports before it bootstraps or joins a cluster.
//! A running member uses them to find peers that have moved.
//!
//! A *directory ID* is a random number that identifies a data directory. The *boot* number
//! increases with each start on that directory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::settings::Requirements;
use crate::{ClusterId, LogPosition, Member, MemberId, PeerUrl, ReplacedMember, quorum};

/// The state of the process at a URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "most reports come from running members")]
pub enum Report {
    /// The process is reading its data directory.
    Loading {
        /// Identifies the directory, or is 0 if it has no identity.
        directory_id: u64,
        /// Distinguishes this process from one on a copy of the directory.
        boot: u64,
    },
    /// The process waits to bootstrap or join a cluster.
    Empty(EmptyDirectory),
    /// The process runs raft.
    Member(ClusterView),
}

/// A data directory that has never taken part in a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyDirectory {
    /// Identifies the directory.
    pub directory_id: u64,
    /// The member list that the process was started with.
    pub listed: Vec<Member>,
    /// Whether this directory has ever found an existing cluster.
    pub has_seen_cluster: bool,
    /// The members of an existing cluster that have connected to this process.
    pub former_peers: Vec<PeerUrl>,
    /// Whether the process cannot rule out data outside the members' directories, such as backups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forbids_bootstrap: bool,
}

/// A cluster as one of its members knows it. A follower's view may be out of date.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    /// The ID of the reporting member.
    pub id: MemberId,
    /// The boot number of its process.
    pub boot: u64,
    /// The peer URLs that the reporting member advertises.
    pub urls: Vec<PeerUrl>,
    /// Whether the member has moved, and waits for the membership in the log to list its new URLs.
    pub is_moving: bool,
    /// `None` until the first leader has committed the ID, which precedes all writes.
    pub cluster_id: Option<ClusterId>,
    /// The leader, if it is known. JSON has 0 for `None`.
    #[serde(with = "crate::member_id::none_as_zero")]
    pub leader: Option<MemberId>,
    /// Index of the last committed entry.
    pub commit: u64,
    /// The last entry of the reporting member's log, committed or not.
    pub last: LogPosition,
    /// The newest command format in use. This version number increases with each release whose
    /// commands older releases cannot apply.
    pub command_format: u32,
    /// The members that bootstrapped the cluster.
    pub initial_members: Vec<Member>,
    /// The current members, as the log lists them.
    pub members: Vec<Member>,
    /// The IDs of the members that vote.
    pub voters: Vec<MemberId>,
    /// The directory ID of each member that is known to have started.
    pub directories: BTreeMap<MemberId, u64>,
    /// The removed members that may rejoin, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<ReplacedMember>,
    /// The members from before a restore or a recovery. Their machines may join without being
    /// added.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_members: Vec<Member>,
    /// Whether the reporting member loses its data when it stops.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_temporary: bool,
    /// Whether the member has a stream from each other member. This field is not sent to peers.
    #[serde(skip)]
    pub is_fully_connected: bool,
    /// What the cluster needs from a new member's memory.
    pub requirements: Requirements,
}

impl ClusterView {
    /// Returns the member that has one of these URLs.
    pub fn member_at(&self, urls: &[PeerUrl]) -> Option<&Member> {
        self.members.iter().find(|member| member.is_at(urls))
    }

    /// Returns the last replaced member that had one of these URLs.
    pub fn replaced_at(&self, urls: &[PeerUrl]) -> Option<&ReplacedMember> {
        self.replaced.iter().rfind(|replaced| replaced.member.is_at(urls))
    }

    /// Whether a member had one of these URLs before a restore or a recovery.
    pub fn had_member_at(&self, urls: &[PeerUrl]) -> bool {
        self.former_members.iter().any(|former| former.is_at(urls))
    }

    /// Whether the cluster expects a machine at these URLs: a member, a member that it has replaced,
    /// or a former member.
    ///
    /// A joining machine must respond at a member's URL if it names one, and otherwise at any of its
    /// URLs. In the second case, all of them must therefore be known.
    pub fn expects(&self, urls: &[PeerUrl]) -> bool {
        let was_listed = |url: &[PeerUrl]| self.replaced_at(url).is_some() || self.had_member_at(url);
        self.member_at(urls).is_some() || urls.chunks(1).all(was_listed)
    }

    /// Returns the directory ID of the reporting member, or 0 if the view lacks it.
    pub fn directory_id(&self) -> u64 {
        self.directories.get(&self.id).copied().unwrap_or(0)
    }

    /// Whether both members belong to one cluster. A member that does not know its cluster ID yet
    /// matches any cluster ID, as in the peer handshake.
    pub fn is_same_cluster(&self, other: &ClusterView) -> bool {
        let ids_match = match (self.cluster_id, other.cluster_id) {
            (Some(own), Some(other)) => own == other,
            (None, _) | (_, None) => true,
        };
        ids_match && self.initial_members == other.initial_members
    }

    /// Whether a majority of this cluster's voters is among the running members in `views`.
    pub fn has_majority_in<'a>(&self, views: impl Iterator<Item = &'a ClusterView> + Clone) -> bool {
        let runs = |id: &&MemberId| views.clone().any(|view| view.id == **id && view.cluster_id == self.cluster_id);
        self.voters.iter().filter(runs).count() >= quorum(self.voters.len())
    }
}

/// Why a URL returned no report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// Nothing accepts connections there.
    #[error("{0}")]
    Unreachable(String),
    /// A process accepted the connection, but sent no valid report. It may have data.
    #[error("{0}")]
    Unusable(String),
    /// A server responds, but does not know the peer protocol. During a migration, it may be the
    /// previous store.
    #[error("the server at {0} does not speak raftkv's peer protocol; check the URL")]
    OtherProgram(PeerUrl),
    /// A process runs a version of raftkv with another peer protocol. It may have data.
    #[error("{0}")]
    OtherVersion(String),
    /// A process and the requester do not accept each other's certificates. It may have data.
    #[error("{0}")]
    Untrusted(String),
    /// A process requires TLS, which the requester does not have. It may have data.
    #[error("{0} requires TLS; start this member with the cluster's secret or its certificates")]
    NeedsTls(PeerUrl),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_url_does_not_admit_an_unknown_one() {
        let url = |host: &str| PeerUrl::parse(&format!("http://{host}:9021")).unwrap();
        let member = |id, host| Member { id: MemberId(id), urls: vec![url(host)] };
        let view = ClusterView {
            members: vec![member(1, "listed")],
            replaced: vec![ReplacedMember { member: member(2, "replaced"), directory_id: None }],
            former_members: vec![member(3, "former")],
            ..ClusterView::default()
        };
        for host in ["listed", "replaced", "former"] {
            assert!(view.expects(&[url(host)]), "{host}");
        }
        assert!(!view.expects(&[url("new")]));
        assert!(!view.expects(&[url("former"), url("new")]), "the machine may respond only at the new URL");
    }
}
