//! The header that a node adds to each raft message. `docs/design/formats.md` has its byte map.
//!
//! Raft itself ignores the header. Members use it to share the cluster's time, to choose a healthy
//! leader, and to compare hashes that reveal corruption, all without extra messages.

use raft::eraftpb::Message;
use raftkv_channels::clock::Timestamp;
use serde::{Deserialize, Serialize};

/// A raft message with its header.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Packet {
    pub header: MessageHeader,
    pub message: Message,
}

impl From<Message> for Packet {
    fn from(message: Message) -> Self {
        Packet { header: MessageHeader::default(), message }
    }
}

/// The state of the sender at the moment when it sends a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct MessageHeader {
    /// The sender's current term. The raft message itself may have an older term, if it has waited
    /// for a disk write.
    pub term: u64,
    /// The cluster's time, if the sender is the leader.
    pub time: Option<Timestamp>,
    pub health: ReportedHealth,
    pub hashes: Option<Hashes>,
    /// In an append, the hash of the sender's log up to the entry that precedes the appended
    /// entries.
    pub previous_log_hash: Option<u64>,
}

/// How well a member can store entries and lead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ReportedHealth {
    /// The member's disk hangs, while the other members commit entries.
    pub is_hung: bool,
    /// The member's disk is full.
    pub is_full: bool,
    /// Many committed entries are waiting to be applied, or the member's state machine has stopped
    /// advancing.
    #[serde(rename = "is_congested")]
    pub has_apply_backlog: bool,
    /// An integrity check has failed, and the member cannot repair the fault while it runs.
    pub is_corrupt: bool,
    /// The member's disk is much slower than the disks of a majority. Only a leader hears from
    /// enough members to detect this.
    pub is_slow: bool,
    /// The member should lead only if no other voter has a higher priority.
    pub is_last_resort: bool,
    /// The number of other voters from which the member has an open stream.
    pub connected_voters: u8,
    /// `None` until the member has measured enough appends.
    pub disk_latency: Option<DiskLatency>,
}

/// How long a member's last few appends took to become durable.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct DiskLatency {
    pub median_millis: u32,
    pub slowest_millis: u32,
}

/// The hashes of a member's log and state after the applied entry at `index`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Hashes {
    pub index: u64,
    pub log: u64,
    pub state: u64,
    /// The log hash at the start of that entry's term. A peer that has already compacted the entry
    /// compares this hash instead.
    pub term: u64,
}
