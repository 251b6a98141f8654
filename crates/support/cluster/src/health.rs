//! What a member knows about its health.
//!
//! The node observes [`Symptom`]s. The service turns each symptom into a [`ClusterProblem`] with
//! advice, because only the service knows which commands and flags its operators have. The node
//! then sends the problems to other members in a [`HealthReport`], which is encoded as JSON in the
//! peer protocol.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::status::{Finding, Lags, MemberHealth, RaftRole};
use crate::{MemberId, PeerUrl};

/// The report of each member that has responded, by ID.
pub type HealthReports = BTreeMap<MemberId, HealthReport>;

/// What one member knows about its own health. The leader also reports the health of the other
/// members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct HealthReport {
    /// The version of raftkv that the member runs.
    pub version: String,
    /// The member's role.
    pub role: RaftRole,
    /// The member's current term.
    pub term: u64,
    /// The leader, if it is known. JSON has 0 for `None`.
    #[serde(with = "crate::member_id::none_as_zero")]
    pub leader: Option<MemberId>,
    /// Index of the last entry that the member has applied.
    pub applied: u64,
    /// Whether the member's disk works. Only the leader can detect that a member is unreachable or
    /// stuck.
    pub health: MemberHealth,
    /// Whether writes at this member fail for a reason other than `health`. `problems` names that
    /// reason.
    pub writes_fail: bool,
    /// Whether the member has rejected a write as busy within the last request timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sheds_writes: bool,
    /// The health of all members, if this member is the leader.
    pub lags: Option<Lags>,
    /// The errors that keep this member from receiving messages from a peer, by the peer's ID.
    pub connection_errors: BTreeMap<MemberId, ConnectionError>,
    /// The peers that this member cannot dial, and reaches through reverse connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reverse_peers: Vec<MemberId>,
    /// The problems that this member has found, other than unhealthy members.
    pub problems: Vec<ClusterProblem>,
    /// The member's recent delays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delays: Option<Delays>,
}

/// The delays that a member has recently measured in its disk, its process and its links.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delays {
    /// The duration of a write to the member's log, including the fsync.
    pub fsync: Delay,
    /// How much later than scheduled the node's ticks have run.
    pub pause: Delay,
    /// The round-trip time to each peer, by the peer's ID.
    pub round_trips: BTreeMap<MemberId, Delay>,
    /// How long each other voter takes to acknowledge this member's entries. Only the leader
    /// measures this.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub acknowledgements: BTreeMap<MemberId, Delay>,
}

/// Summarizes the recent samples of one delay. Both values are 0 without a sample.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delay {
    /// The median. It is 0 for a single sample.
    pub median_millis: u64,
    /// The largest sample.
    pub max_millis: u64,
}

/// Why the last attempt to connect to a peer has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionError {
    /// The error message, as it was logged.
    pub message: String,
    /// Whether a process responded at the peer's address, but one side rejected the other.
    pub is_rejection: bool,
    /// Whether a process has responded that it has not started raft yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_starting: bool,
}

/// A lasting fault that the node has observed. The fault concerns this member, unless the variant
/// names another member.
#[derive(Debug, Clone, PartialEq)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Symptom {
    /// This member is the leader, and its entries have stayed uncommitted for a whole request
    /// timeout.
    CommitsOverdue { waiting_bytes: u64 },
    /// The last write has timed out, although there is a leader.
    WriteTimedOut,
    /// The service has stopped running, or applying entries.
    HungService,
    /// The last snapshot has failed.
    SnapshotFailed(SnapshotFailure),
    /// The disk is about to be too small for the next snapshot.
    DiskLow(DiskSpace),
    /// The next log segment cannot be created, although the disk is not full.
    SegmentFailed { error: String },
    /// The system clock differs from those of most connected peers by at least this much.
    ClockSkewed { seconds: f64 },
    /// The cluster does not accept the new peer URLs that this member advertises.
    MoveOverdue { urls: String },
    /// The last verification could not read the files.
    VerificationFailed { error: String },
    /// A member has failed an integrity check, and is not repaired yet.
    OpenFinding(Finding),
    /// The process at this URL belongs to another cluster, although either this member or that
    /// process has the other in its member list.
    ForeignMember(PeerUrl),
    /// A learner's memory cannot hold the state.
    LearnerTooSmall { learner: MemberId },
    /// A learner is not promoted, because `member` is unhealthy.
    PromotionBlocked { learner: MemberId, member: MemberId, health: MemberHealth },
}

/// The space on the disk of a data directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// The space that is free.
    pub free_bytes: u64,
    /// The space that should be free for the next snapshot and the next segment.
    pub needed_bytes: u64,
    /// The size of the member's log and snapshots.
    pub used_bytes: u64,
    /// The size that the log and the snapshots may reach with the current state, even if disk space
    /// is short.
    pub peak_bytes: u64,
    /// The number of consecutive measurements at which `peak_bytes` did not fit on the disk.
    pub shortfalls: u64,
}

/// Why a snapshot has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFailure {
    /// The error message, as it was logged.
    pub message: String,
    /// The kind of error that the state machine has returned, or `None` if the disk has failed.
    pub state_error: Option<io::ErrorKind>,
}

/// Something that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct ClusterProblem {
    /// A stable name. A newer member may report one that this version lacks.
    pub name: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The ID of the member at fault, or `None` if the problem is the whole cluster's.
    pub member: Option<MemberId>,
    /// What was observed, as a sentence without its period.
    pub cause: String,
    /// What to do next, as a sentence without its period.
    pub action: String,
    /// The section of the documentation about it, relative to the repository.
    pub link: String,
}

/// How urgent a problem is. The more urgent one sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Clients or data are at risk now.
    Critical,
    /// It can wait for working hours.
    Warning,
}
