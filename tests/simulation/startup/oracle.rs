//! Checks the safety of the cluster with the data. A violation panics.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{Message, MessageType};
use raftkv_kv::Store;
use raftkv_log::ClusterId;

/// What must hold until the next restore.
#[derive(Default)]
pub struct Oracle {
    pub cluster_id: Option<ClusterId>,
    /// The keys of the acknowledged writes, in order.
    pub acknowledged: Vec<String>,
    /// The terms in which a leader has sent a heartbeat.
    pub terms: BTreeSet<u64>,
    /// The directory that has counted toward a quorum under each member ID.
    directories: BTreeMap<u64, u64>,
}

impl Oracle {
    /// Returns the oracle of a cluster that was restored from a backup with these writes.
    pub fn restored(cluster_id: ClusterId, acknowledged: Vec<String>) -> Self {
        Oracle { cluster_id: Some(cluster_id), acknowledged, ..Oracle::default() }
    }

    /// Checks that only one cluster exists. A member learns the ID before it serves.
    pub fn identified(&mut self, host: u64, cluster_id: ClusterId) {
        assert_eq!(*self.cluster_id.get_or_insert(cluster_id), cluster_id, "host {host} is in a second cluster");
    }

    /// Checks that only one directory votes or acknowledges entries under each ID.
    pub fn sent(&mut self, directory_id: u64, message: &Message) {
        use MessageType::{MsgAppendResponse, MsgHeartbeat, MsgRequestVote, MsgRequestVoteResponse};
        match message.get_msg_type() {
            MsgRequestVote | MsgRequestVoteResponse | MsgAppendResponse if !message.reject => {
                let first = *self.directories.entry(message.from).or_insert(directory_id);
                assert_eq!(first, directory_id, "two directories vote as member {}", message.from);
            }
            MsgHeartbeat => drop(self.terms.insert(message.term)),
            _ => {}
        }
    }

    /// Checks a linearizable read that began after `count` writes were acknowledged.
    pub fn read(&self, host: u64, count: usize, store: &Store) {
        let lost = self.acknowledged[..count].iter().find(|key| store.get(key.as_bytes()).is_none());
        assert_eq!(lost, None, "host {host} serves without an acknowledged write");
    }
}
