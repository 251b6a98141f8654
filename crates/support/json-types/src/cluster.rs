//! The members of a cluster, and its health.

use raftkv_cluster::MemberId;
use raftkv_cluster::health::ClusterProblem;
use raftkv_cluster::status::{MemberHealth, Positions, RaftRole};
use serde::{Deserialize, Serialize};

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Member {
    /// Its lag behind the leader, in log entries. `None` without a leader, and in a stale list.
    pub behind: Option<u64>,
    /// Where clients reach the member. Empty until its first start.
    pub client_urls: Vec<String>,
    /// `healthy` if the member can store new entries. Otherwise `unreachable`, `hung_disk`,
    /// `full_disk` or `stuck`. Absent without a leader, and in a stale list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// Never 0, and never reused.
    #[cfg_attr(feature = "schema", schemars(range(min = 1)))]
    pub id: MemberId,
    /// Whether this is the leader.
    pub leads: bool,
    /// A name that operators recognize. It need not be unique, and is empty until the first start.
    pub name: String,
    /// The fingerprints of the member's secrets, starting with the signing secret. Empty if the
    /// member has no secret, or if the responding member cannot reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// Whether the leader has heard from the member recently.
    ///
    /// Without a leader, or in a stale list, this says whether the member is connected to the
    /// responding member. The responding member then reports `None` for itself.
    pub up: Option<bool>,
    /// The URLs at which the other members reach it.
    pub urls: Vec<String>,
    /// False for a learner.
    pub votes: bool,
}

/// The response to `GET /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberList {
    /// All voters and learners.
    pub members: Vec<Member>,
}

/// The response to `POST /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddedMember {
    /// The ID that the cluster has chosen.
    #[cfg_attr(feature = "schema", schemars(range(min = 1)))]
    pub id: MemberId,
}

/// The response to `GET /v1/positions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Positions"))]
pub struct PositionList {
    /// The position of each member that has responded, by ID.
    pub positions: Positions,
}

/// The health of a cluster, as far as one member can see.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Verdict {
    /// The ID of the member that has computed it.
    pub seen_by: MemberId,
    /// The verdict in one or two sentences.
    pub summary: String,
    /// Whether writes succeed at the members that are not impaired.
    pub accepts_writes: bool,
    /// How many more voters may fail. It is 0 unless the cluster accepts writes.
    pub tolerated_failures: usize,
    /// The most urgent problem comes first. A healthy cluster has none.
    pub problems: Vec<ClusterProblem>,
    /// All members, by ID.
    pub members: Vec<MemberVerdict>,
    /// The recently slow disks, links and processes, and the members that reject excess writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slow_parts: Option<String>,
}

impl Verdict {
    /// Whether writes succeed at member `id`.
    pub fn accepts_writes_at(&self, id: MemberId) -> bool {
        self.accepts_writes && self.members.iter().any(|member| member.id == id && !member.is_impaired)
    }
}

/// A member in a verdict. Its optional fields are `None` if it has not sent a report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct MemberVerdict {
    /// The member's ID.
    pub id: MemberId,
    /// Its name, which is empty until its first start.
    pub name: String,
    /// False for a learner.
    pub votes: bool,
    /// Whether it can store new entries.
    pub health: MemberHealth,
    /// Whether it is unhealthy, or its clients' writes fail for a reason of its own.
    pub is_impaired: bool,
    /// Whether its process is known to run. It may still be cut off from other members.
    pub is_running: bool,
    /// The members whose peer port it cannot dial. It uses the connections that they open instead.
    pub reverse_peers: Vec<MemberId>,
    /// The healthy followers to which this healthy follower has no connection.
    pub unreachable_followers: Vec<MemberId>,
    /// Its role.
    pub role: Option<RaftRole>,
    /// Its current term.
    pub term: Option<u64>,
    /// Index of the last entry that it has applied.
    pub applied: Option<u64>,
    /// The version of raftkv that it runs.
    pub version: Option<String>,
}
