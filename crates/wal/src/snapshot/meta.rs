//! The metadata at the start of a snapshot file.
//!
//! A snapshot replaces the entries that changed the membership, so it must record their result. The
//! metadata is JSON, and its field names are part of the file format.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_cluster::{BOOTSTRAP, ClusterId, LearnerReason, LogPosition, Member, MemberId, Process, ReplacedMember};
use serde::{Deserialize, Serialize};

use super::term_hashes::TermHashes;

/// A snapshot's log position, and the cluster membership at that position.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Meta {
    /// The index of the last entry in the snapshot.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The hash of the log through that entry.
    pub log_hash: u64,
    /// `None` only before the first leader's first entry.
    pub cluster_id: Option<ClusterId>,
    /// The voter IDs.
    pub voters: Vec<MemberId>,
    /// The old voters during a joint configuration, otherwise empty.
    pub voters_outgoing: Vec<MemberId>,
    /// The learner IDs.
    pub learners: Vec<MemberId>,
    /// Voters that become learners at the end of the joint configuration.
    pub learners_next: Vec<MemberId>,
    /// Whether raft leaves the joint configuration automatically.
    pub auto_leave: bool,
    /// The members and their URLs.
    pub members: Vec<Member>,
    /// The members that bootstrapped the cluster.
    pub initial_members: Vec<Member>,
    /// The process that each member has announced in the log, by member ID. It identifies the
    /// member's data directory, and one start on that directory.
    pub processes: BTreeMap<MemberId, Process>,
    /// The newest command format in the log.
    pub command_format: u32,
    /// The learners that are not ordinary new members, by ID.
    pub learner_reasons: BTreeMap<MemberId, LearnerReason>,
    /// The IDs of removed members. They are never used again.
    pub removed: BTreeSet<MemberId>,
    /// The removed members that may rejoin, oldest first.
    pub replaced: Vec<ReplacedMember>,
    /// The members that the cluster had before a restore or a disaster recovery. Their machines may
    /// join the cluster without being added first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_members: Vec<Member>,
    /// The log hashes at the start of recent terms, up to the last entry in the snapshot.
    pub term_hashes: TermHashes,
    /// Whether the member has taken this snapshot itself, instead of receiving it. If so, the
    /// snapshot's last entry was durable in the member's log. A log without that entry has lost
    /// data, unless the entry was compacted.
    pub is_local: bool,
}

impl Meta {
    /// Returns the synthetic snapshot that every member starts from. It has no file.
    pub fn bootstrap(initial_members: &[Member]) -> Self {
        Meta {
            index: BOOTSTRAP.index,
            term: BOOTSTRAP.term,
            voters: initial_members.iter().map(|member| member.id).collect(),
            members: initial_members.to_vec(),
            initial_members: initial_members.to_vec(),
            ..Meta::default()
        }
    }

    /// Returns the position of the last entry in the snapshot.
    pub fn position(&self) -> LogPosition {
        LogPosition { index: self.index, term: self.term }
    }

    /// Returns an error if the metadata is invalid. Raft would panic on some of these values.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.index == 0 || self.term == 0 {
            return Err("the snapshot has index 0 or term 0");
        }
        if self.voters.is_empty() {
            return Err("the snapshot has no voters");
        }
        let roles = [&self.voters, &self.voters_outgoing, &self.learners, &self.learners_next];
        let mut members = self.members.iter().chain(&self.initial_members);
        if roles.iter().any(|ids| ids.contains(&MemberId(0))) || members.any(|member| member.id == MemberId(0)) {
            return Err("a member of the snapshot has the ID 0");
        }
        if self.learners.iter().any(|id| self.voters.contains(id) || self.voters_outgoing.contains(id)) {
            return Err("a learner of the snapshot is also a voter");
        }
        if self.learners_next.iter().any(|id| !self.voters_outgoing.contains(id)) {
            return Err("the snapshot demotes a member that is not a voter");
        }
        Ok(())
    }
}
