//! What one member reports about itself, at `/status`, `/health` and `/version`.

use std::collections::BTreeMap;

use raftkv_cluster::MemberId;
use raftkv_cluster::status::NodeStatus;
use serde::{Deserialize, Serialize};

/// The state of the node and of the store, for `/status`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Status {
    /// The state of raft, the log and the peers.
    #[serde(flatten)]
    pub node: NodeStatus,
    /// The index of the last applied entry.
    pub applied: u64,
    /// Shown only to the role `root`. By comparing the hashes before and after a write, a client
    /// could guess the written value.
    #[serde(flatten)]
    pub hashes: Option<Hashes>,
    /// The store's current revision.
    pub revision: u64,
    /// The oldest revision that can be read.
    pub compacted: u64,
    /// The age of that revision in milliseconds, which is how far back the history goes. It is
    /// absent while the member loads a snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_ms: Option<u64>,
    /// The number of keys.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// Whether the store has too little room for a large value, or has the `NOSPACE` alarm.
    pub is_full: bool,
    /// How much the store can grow before it reaches its quota.
    pub quota_room_bytes: u64,
    /// A breakdown of this member's memory use. An embedded member does not measure it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryStatus>,
    /// The shared settings in effect.
    pub settings: Vec<SettingStatus>,
    /// The scheduled backups, if the member takes any. This is the JSON of `BackupStatus` in
    /// `raftkv-backup`, which a client should not have to compile.
    pub backup: Option<serde_json::Value>,
}

/// Members with the same applied index have the same hashes. Each has 16 hexadecimal digits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hashes {
    /// The hash of all keys with their values, revisions and leases.
    pub state_hash: String,
    /// The hash of all applied entries.
    pub log_hash: String,
}

/// A breakdown of a member's memory use. The total is measured, and its five parts are estimated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryStatus {
    /// The lowest limit on the member's memory.
    pub limit_bytes: u64,
    /// What the member uses of that limit.
    pub used_bytes: u64,
    /// The part for keys, values and leases.
    pub store_bytes: u64,
    /// The part for recent changes.
    pub history_bytes: u64,
    /// The part for log entries.
    pub log_bytes: u64,
    /// The part for connections, requests, responses and watchers.
    pub clients_bytes: u64,
    /// The rest: the program, fragmentation, and snapshots in progress.
    pub overhead_bytes: u64,
    /// What other processes and in-memory files use of the same limit.
    pub others_bytes: u64,
    /// Whether less than a tenth of a limit is free, so that the member may close connections.
    pub is_nearly_exhausted: bool,
}

impl MemoryStatus {
    /// Returns the name and the size of each part of `used_bytes`.
    pub fn parts(&self) -> [(&'static str, u64); 5] {
        [
            ("store", self.store_bytes),
            ("history", self.history_bytes),
            ("log", self.log_bytes),
            ("clients", self.clients_bytes),
            ("overhead", self.overhead_bytes),
        ]
    }
}

/// A shared setting in the status. Its values are formatted for operators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingStatus {
    /// The name of the flag, without the dashes.
    pub name: String,
    /// The value in effect.
    pub value: String,
    /// The voter that has too little memory for a higher value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capped_by: Option<MemberId>,
    /// The value of each voter by ID, if they disagree.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disagreement: BTreeMap<MemberId, String>,
    /// The voters that have not announced their value. Until they have, the cluster postpones
    /// irreversible steps, such as deleting old backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<MemberId>,
}

impl SettingStatus {
    /// Returns the flag with its value in effect, and the voter that caps it.
    pub fn describe(&self) -> String {
        let SettingStatus { name, value, .. } = self;
        match self.capped_by {
            Some(id) => format!("--{name} {value} (capped by the memory of member {id})"),
            None => format!("--{name} {value}"),
        }
    }

    /// Returns a sentence with each voter's value, if they disagree.
    pub fn describe_disagreement(&self) -> Option<String> {
        let SettingStatus { name, value, disagreement, .. } = self;
        if disagreement.is_empty() {
            return None;
        }
        let voters = Vec::from_iter(disagreement.iter().map(|(id, own)| format!("{own} on member {id}"))).join(", ");
        Some(format!("the voters disagree on --{name}: {voters}; in effect: {value}. Set the same value on all voters"))
    }
}

/// The response to `GET /health`, in etcd's format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// `true` or `false`.
    pub health: String,
    /// Empty if the member is healthy.
    pub reason: String,
}

/// The response to `GET /version`. It starts with etcd's fields, in their order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The version that the member reports to etcd's clients.
    pub etcdserver: String,
    /// Like `etcdserver`, without its patch level.
    pub etcdcluster: String,
    /// The same as `etcdcluster`.
    pub storage: String,
    /// The APIs of the client port.
    pub api: Vec<String>,
    /// The version of raftkv.
    pub version: String,
}
