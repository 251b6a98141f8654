//! The description at the front of a snapshot file: its place in the log and the members of the
//! cluster there.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::{ClusterId, Member, Process};
use crate::wal::record::BOOTSTRAP;

/// The description of a snapshot: its place in the log, and the members of the cluster at that
/// place.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Meta {
    /// Index and term of the last entry in the snapshot.
    pub index: u64,
    pub term: u64,
    /// `None` only before the first leader's first entry.
    #[serde(rename = "store")]
    pub cluster_id: Option<ClusterId>,
    pub voters: Vec<u64>,
    /// The old voters during a joint configuration, otherwise empty.
    pub voters_outgoing: Vec<u64>,
    pub learners: Vec<u64>,
    /// Voters that become learners at the end of the joint configuration.
    pub learners_next: Vec<u64>,
    pub auto_leave: bool,
    /// The members and their URLs.
    pub members: Vec<Member>,
    #[serde(rename = "founders")]
    pub initial_members: Vec<Member>,
    /// What the members say about themselves, by ID.
    pub processes: BTreeMap<u64, Process>,
    /// The newest format of the commands in the log.
    pub command_format: u32,
    /// Learners that wait until an operator promotes them.
    pub held: BTreeSet<u64>,
    /// The IDs of removed members. They are never used again.
    pub removed: BTreeSet<u64>,
}

impl Meta {
    /// Returns the synthetic snapshot that every member starts from. It has no file.
    pub fn bootstrap(initial_members: &[Member]) -> Self {
        Meta {
            index: BOOTSTRAP.0,
            term: BOOTSTRAP.1,
            voters: initial_members.iter().map(|member| member.id).collect(),
            members: initial_members.to_vec(),
            initial_members: initial_members.to_vec(),
            ..Meta::default()
        }
    }

    /// Returns an error if the description is impossible. Raft would panic on some of these values.
    pub fn check(&self) -> Result<(), &'static str> {
        let ids = || self.voters.iter().chain(&self.voters_outgoing).chain(&self.learners).chain(&self.learners_next);
        if self.index == 0 || self.term == 0 {
            return Err("the snapshot has index 0 or term 0");
        }
        if self.voters.is_empty() {
            return Err("the snapshot has no voters");
        }
        if ids().chain(self.members.iter().chain(&self.initial_members).map(|member| &member.id)).any(|id| *id == 0) {
            return Err("a member of the snapshot has the ID 0");
        }
        if self.learners.iter().any(|id| self.voters.contains(id) || self.voters_outgoing.contains(id)) {
            return Err("a learner of the snapshot is also a voter");
        }
        if self.learners_next.iter().any(|id| !self.voters_outgoing.contains(id)) {
            return Err("a future learner of the snapshot is not an old voter");
        }
        Ok(())
    }
}
