//! The status that a member reports to operators.
//!
//! The field names appear in JSON output, and members exchange some of these types. A *finding* is
//! a failed integrity check, such as a corrupt file.
//!
//! Clients also read the status of older members, so a new field needs `#[serde(default)]`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{LogPosition, MemberId, PeerUrl, Profile, quorum};

/// The largest difference between two members' system clocks that is not reported. Replication does
/// not depend on the system clocks.
pub const CLOCK_DRIFT_SECONDS_MAX: f64 = 1.0;

/// The status of a node, and what it knows about the other members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatus {
    /// This member's ID.
    pub id: MemberId,
    /// The hash of the initial members as 16 hexadecimal digits.
    pub bootstrap_hash: String,
    /// The cluster ID as 16 hexadecimal digits, once this member knows it.
    pub cluster_id: Option<String>,
    /// This member's role.
    pub role: RaftRole,
    /// The current raft term.
    pub term: u64,
    /// The leader, if it is known. JSON has 0 for `None`.
    #[serde(with = "crate::member_id::none_as_zero")]
    pub leader: Option<MemberId>,
    /// Index of the last committed entry.
    pub commit: u64,
    /// What this member reports when another one asks for its position.
    pub position: Position,
    /// All members, including this one.
    pub members: Vec<MemberStatus>,
    /// The members that are not known to run this version, while the cluster uses an older format.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upgrade_waits_for: Vec<MemberId>,
    /// The newest snapshot.
    pub snapshot: SnapshotStatus,
    /// The status of the write-ahead log.
    pub wal: WalStatus,
    /// The requests in progress.
    pub queues: Queues,
    /// The open findings of all members, and those resolved within the last day.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
    /// The error if this member could not read its files during the last verification.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verify_error: Option<String>,
    /// The directories that hold older data, such as files that this member has set aside, or that
    /// a migration has left behind. The directories remain until an operator deletes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub set_aside: Vec<String>,
}

impl NodeStatus {
    /// Returns the number of voters that must store a write.
    pub fn quorum(&self) -> usize {
        quorum(self.members.iter().filter(|member| member.votes).count())
    }
}

/// A failed integrity check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct Finding {
    /// The ID of the member that has failed the check.
    pub member: MemberId,
    /// What is wrong.
    pub kind: FindingKind,
    /// A description for operators, such as the name of a corrupt file.
    pub detail: String,
    /// When the reporting member learned of it.
    pub unix_millis: u64,
    /// False once the member has been repaired or removed.
    pub is_open: bool,
}

/// What an integrity check has found to be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
pub enum FindingKind {
    /// The log contradicts another member's.
    Log,
    /// The same log has led to another state than on another member.
    State,
    /// The state does not match its own hash.
    Memory,
    /// A file that a restart needs is corrupt, missing or unreadable.
    File,
}

impl FindingKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Log, Self::State, Self::Memory, Self::File];

    /// Returns the name in JSON and in the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::State => "state",
            Self::Memory => "memory",
            Self::File => "file",
        }
    }
}

/// The result of checking the memory and the files of all members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Verification {
    /// The members that have completed their checks, with or without a finding.
    pub verified: Vec<MemberId>,
    /// The members that have not, because they do not respond or cannot read their files.
    pub unreachable: Vec<MemberId>,
    /// The findings that were open at any time during the verification.
    pub findings: Vec<Finding>,
}

/// The result of erasing deleted data from the files of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Erasure {
    /// The ID of the member.
    pub member: MemberId,
    /// Where deleted data may remain, and what to do about it. It is empty if all is erased.
    pub remaining: Vec<String>,
}

/// The newest snapshot, and the start of the log after it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotStatus {
    /// Index of the newest snapshot, 0 before the first.
    pub index: u64,
    /// Index of the first entry in the log on disk.
    pub log_from: u64,
    /// Why the last snapshot failed, or `None` if it succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The role of a node in raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    /// Appends and replicates entries.
    Leader,
    /// Receives entries and votes.
    Follower,
    /// Campaigns for leadership.
    Candidate,
    /// Receives entries, but does not vote.
    Learner,
}

/// A member as this node sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member's ID.
    pub id: MemberId,
    /// The URLs of its peer port.
    pub urls: Vec<PeerUrl>,
    /// The attributes that it advertises.
    #[serde(flatten)]
    pub profile: Profile,
    /// The fingerprints of its secrets, starting with the one that signs. They are up to 4 s old,
    /// and empty if it has no secret or is unreachable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// False for a learner.
    pub votes: bool,
    /// Whether the member stays a learner until an operator promotes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_learner: bool,
    /// Whether the member is a learner whose memory is too small for the data, so that it cannot
    /// vote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_too_small: bool,
    /// The replication progress, which only the leader knows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The state of the connections to this member, or `None` for the node itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<PeerStatus>,
}

/// The replication progress of a member, as the leader tracks it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Progress {
    /// Up to this index, the member's log is known to equal the leader's.
    pub matched: u64,
    /// Index of the next entry to send.
    pub next: u64,
    /// How the leader sends entries.
    pub state: ProgressState,
    /// Whether the leader has heard from the member within the last election timeout.
    pub active: bool,
}

/// How far each member is behind the leader, by ID.
pub type Lags = BTreeMap<MemberId, Lag>;

/// How far a member is behind the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lag {
    /// Entries of the leader's log that the member is not known to have.
    pub entries: u64,
    /// Whether the member can store new entries.
    pub health: MemberHealth,
    /// False for a learner.
    pub votes: bool,
    /// Whether the leader is sending a snapshot to the member.
    pub is_receiving_snapshot: bool,
    /// Whether a [stuck](MemberHealth::Stuck) member is catching up. It is `None` for the first
    /// three election timeouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trend: Option<Trend>,
}

/// How the lag of a member has changed in the last seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Trend {
    /// The member receives its entries or its snapshot faster than clients write.
    Gaining,
    /// Clients write at least as fast as the member receives its entries or its snapshot.
    Losing,
    /// The member has acknowledged no entry, and has received no part of a snapshot.
    Stalled,
}

impl Lag {
    /// Whether the leader has heard from the member within the last election timeout.
    pub fn is_reachable(&self) -> bool {
        self.health != MemberHealth::Unreachable
    }
}

/// Whether a member can store new entries, as the leader sees it, or else the reason why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(rename_all = "snake_case")]
pub enum MemberHealth {
    /// It can store new entries.
    Healthy,
    /// The leader has not heard from it within the last election timeout.
    Unreachable,
    /// Its disk hangs, while the others commit entries.
    HungDisk,
    /// Its disk is full.
    FullDisk,
    /// It lacks entries that were committed five election timeouts ago. It may be receiving a
    /// snapshot.
    Stuck,
}

impl MemberHealth {
    /// Returns the name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Unreachable => "unreachable",
            Self::HungDisk => "hung_disk",
            Self::FullDisk => "full_disk",
            Self::Stuck => "stuck",
        }
    }
}

/// Formats the health as the rest of a sentence whose subject is the member, such as "is healthy".
impl fmt::Display for MemberHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MemberHealth::Healthy => "is healthy",
            MemberHealth::Unreachable => "does not respond",
            MemberHealth::HungDisk => "has a hung disk",
            MemberHealth::FullDisk => "has a full disk",
            MemberHealth::Stuck => "is far behind the leader",
        })
    }
}

/// The position of each member that has responded, by ID.
pub type Positions = BTreeMap<MemberId, Position>;

/// A member's role and its position in the log, as it reports them itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct Position {
    /// Its role.
    pub role: RaftRole,
    /// Its current term.
    pub term: u64,
    /// The leader, if it is known. JSON has 0 for `None`.
    #[serde(with = "crate::member_id::none_as_zero")]
    #[cfg_attr(
        feature = "schema",
        schemars(with = "u64", description = "The ID of its leader, or 0 if it knows none.")
    )]
    pub leader: Option<MemberId>,
    /// Index of the last entry on its disk.
    pub stored: u64,
    /// Index of the last entry that it knows to be committed.
    pub committed: u64,
    /// Index of the last entry that its state machine has applied.
    pub applied: u64,
    /// Where each of the last 16 terms begins among its entries in memory, the newest term first.
    pub log_terms: Vec<LogPosition>,
    /// The last round-trip time to its leader.
    pub round_trip_seconds: Option<f64>,
    /// Whether it leads only while no other voter can. JSON omits `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_last_resort: bool,
}

/// How the leader sends entries to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProgressState {
    /// One message at a time, until the leader knows where the member's log ends.
    Probe,
    /// Pipelined, without waiting for each response.
    Replicate,
    /// The member is being sent a snapshot.
    Snapshot,
}

/// The lengths of the node's queues.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Queues {
    /// The number of pending writes.
    pub proposals: usize,
    /// The total size of the commands of the pending writes.
    pub proposed_bytes: usize,
    /// The number of pending reads.
    pub reads: usize,
    /// Bytes of committed commands that the service has not applied.
    pub unapplied_bytes: usize,
}

/// The write-ahead log on disk.
///
/// Appends go to the *active* segment. The *spare* is a preallocated file that becomes the next
/// segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalStatus {
    /// The number of segment files.
    pub segments: u64,
    /// Disk space of the segments and the spare.
    pub disk_bytes: u64,
    /// Used space in the active segment.
    pub active_bytes: u64,
    /// Free space in the active segment and the spare.
    pub available_bytes: u64,
    /// Bytes waiting to be written.
    pub queued_bytes: u64,
    /// Whether the disk lacks space for a spare segment.
    pub full: bool,
    /// Whether the disk hangs, so that writes at the member wait or fail.
    pub hung: bool,
    /// Number of frames that were synced since the start.
    pub syncs: u64,
    /// Bytes written since the start.
    pub written_bytes: u64,
    /// Bytes of the torn tail that the last start removed.
    pub cut_bytes: u64,
}

/// The connection state of one peer, for operators.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The peer's ID.
    pub id: MemberId,
    /// Its peer URLs.
    pub urls: Vec<PeerUrl>,
    /// Whether the stream of the peer's messages is open.
    pub stream_in: bool,
    /// Whether the stream of this member's messages is open.
    pub stream_out: bool,
    /// The last round-trip time.
    pub round_trip_seconds: Option<f64>,
    /// How many round trips have been measured.
    #[serde(skip)]
    pub round_trip_count: u64,
    /// The peer's clock minus this member's.
    pub clock_drift_seconds: Option<f64>,
    /// The number of messages waiting to be sent.
    pub queued_messages: usize,
    /// The size of those messages.
    pub queued_bytes: usize,
    /// Progress of a snapshot that is sent to or received from the peer.
    pub snapshot: Option<SnapshotProgress>,
    /// The most recent connection error.
    pub last_error: Option<String>,
    /// Whether the stream is closed because one side has rejected the other.
    #[serde(skip)]
    pub is_rejected: bool,
    /// Whether the stream is closed because the peer runs, but has not started raft yet.
    #[serde(skip)]
    pub is_starting: bool,
    /// Whether the stream uses a reverse connection, which the peer has opened because this member
    /// cannot dial the peer.
    #[serde(skip)]
    pub is_reversed: bool,
    /// The fingerprints of the peer's secrets, from the last ping. [`MemberStatus::secrets`]
    /// reports them.
    #[serde(skip)]
    pub secrets: Vec<String>,
}

/// How much of a snapshot has been transferred, for operators. The total is an estimate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
#[allow(missing_docs, reason = "the field names describe the variants")]
pub enum SnapshotProgress {
    Sending { sent_bytes: u64, total_bytes: u64 },
    Receiving { received_bytes: u64, total_bytes: u64 },
}
