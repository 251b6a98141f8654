//! The header that a node adds to each raft message. `docs/design/formats.md` has its byte map.
//!
//! Raft itself ignores the header. With it, members share the cluster's time, choose a healthy
//! leader, and compare hashes to detect corruption, all without extra messages.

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

/// The state of the sender at the moment when a message leaves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct MessageHeader {
    /// The sender's term. A message that has waited for the disk may have an older one.
    pub term: u64,
    /// The cluster's time, if the sender leads.
    pub time: Option<Timestamp>,
    pub health: ReportedHealth,
    pub hashes: Option<Hashes>,
    /// In an append, the hash of the log before its entries.
    pub previous_log_hash: Option<u64>,
}

/// How well a member can store entries and lead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ReportedHealth {
    /// Its disk hangs, while the others commit entries.
    pub is_hung: bool,
    /// Its disk is full.
    pub is_full: bool,
    /// Many committed entries wait for its state machine, or that has stopped advancing.
    #[serde(rename = "is_congested")]
    pub has_apply_backlog: bool,
    /// An integrity check has failed, and the member cannot repair the fault while it runs.
    pub is_corrupt: bool,
    /// Its disk is much slower than those of a majority. Only a leader hears from enough members to
    /// tell.
    pub is_slow: bool,
    /// It should lead only if no other voter has a higher priority.
    pub is_last_resort: bool,
    /// The number of other voters from which it has an open stream.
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
    /// The log hash at the start of that entry's term, for a peer that has compacted the entry.
    pub term: u64,
}
