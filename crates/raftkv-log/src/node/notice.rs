//! What the log records about the cluster itself, beside membership changes.

use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterId, Process};

/// An entry that the leader writes by itself. Its data is JSON, and it has no context, unlike a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Notice {
    /// Founds the store. Only the first such notice in the log counts. Until every member can apply
    /// a newer format, commands have at most the format `command_format`.
    Store { id: ClusterId, command_format: u32 },
    /// Announces a process of member `id`: its name, its URLs, and the formats that it can apply.
    Member { id: u64, process: Process },
    /// Has no effect. A leader whose disk hangs sees from its commit that the others' disks work.
    Probe,
}

impl Notice {
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a notice is plain data")
    }

    /// Reads the notice in a normal entry. Returns `None` for the empty entry with which a term begins,
    /// and an error if a newer version wrote the notice.
    pub fn read(entry: &Entry) -> Result<Option<Notice>, serde_json::Error> {
        if entry.data.is_empty() { Ok(None) } else { serde_json::from_slice(&entry.data).map(Some) }
    }
}
