//! Log entries for cluster metadata other than membership changes.
//!
//! The leader proposes these *notices*, and `commits` applies them on every member. Their JSON
//! names are part of the log format.

use raft::eraftpb::Entry;
use raftkv_cluster::{ClusterId, MemberId, Process};
use serde::{Deserialize, Serialize};

/// An entry that the leader generates itself. Its data is JSON. Unlike a write, it has no context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Notice {
    /// Sets the cluster ID. Only the first such notice takes effect. Commands are limited to
    /// `command_format` until every member supports a newer one.
    Bootstrap { id: ClusterId, command_format: u32 },
    /// Announces a process of member `id`: its name, its URLs, and the formats that it can apply.
    Member { id: MemberId, process: Process },
    /// An entry without effect. If it commits, a leader with a hung disk knows that the other
    /// members' disks work.
    #[serde(rename = "probe")]
    DiskCheck,
}

impl Notice {
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a notice is serializable")
    }

    /// Decodes a notice. Returns `None` for a new leader's empty entry, and fails if a newer
    /// version wrote it.
    pub fn read(entry: &Entry) -> Result<Option<Notice>, serde_json::Error> {
        if entry.data.is_empty() { Ok(None) } else { serde_json::from_slice(&entry.data).map(Some) }
    }
}
