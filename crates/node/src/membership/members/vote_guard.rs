//! Decides from the peers' handshakes when this node may vote and campaign.
//!
//! A member whose data directory was wiped has forgotten its votes, so it must not vote again under
//! its old ID (Raft thesis, section 3.8). For example, member 3 votes for member 1 and then loses
//! its disk. After a restart with an empty directory, it could vote for member 2 in the same term
//! and elect a second leader. But members 1 and 2 remember its old directory ID, and reject the new
//! one.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use raft::eraftpb::Message;
use raftkv_cluster::{MemberId, quorum};

/// Records which peers have accepted or rejected this member's handshake.
#[derive(Debug, Default)]
pub struct VoteGuard {
    id: MemberId,
    /// Whether this data directory has never participated in the cluster. Only the other members
    /// know whether it is new or was wiped.
    fresh: bool,
    /// Peers that accepted a handshake of this process.
    accepted_by: BTreeSet<MemberId>,
    /// Peers that know this member under a different directory ID.
    rejected_by: BTreeSet<MemberId>,
    /// The newest vote request of each candidate, kept until this node may vote.
    held_votes: BTreeMap<MemberId, Message>,
}

impl VoteGuard {
    pub fn new(id: MemberId, fresh: bool) -> Self {
        VoteGuard { id, fresh, ..VoteGuard::default() }
    }

    pub fn is_accepted_by(&self, peer: MemberId) -> bool {
        self.accepted_by.contains(&peer)
    }

    pub fn is_rejected_by(&self, peer: MemberId) -> bool {
        self.rejected_by.contains(&peer)
    }

    /// Records that `peer` accepted this node's handshake.
    pub fn accepted(&mut self, peer: MemberId) {
        self.accepted_by.insert(peer);
        self.rejected_by.remove(&peer);
    }

    /// Whether this data directory has never participated, as far as this node knows.
    pub fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Records that `peer` rejected this member's directory ID. Returns false if that rejection was
    /// already recorded.
    pub fn rejected(&mut self, peer: MemberId) -> bool {
        self.held_votes.remove(&peer);
        self.rejected_by.insert(peer)
    }

    /// Whether this node may vote and campaign.
    ///
    /// A fresh node may vote once a quorum has accepted its handshake. This is best effort: all
    /// members that know an older directory may be down.
    ///
    /// If a peer knows an older directory, either this member was wiped or the peer is left over
    /// from an older cluster. The node then does not vote until it is restarted or the other
    /// members have bootstrapped the cluster. It keeps waiting even if that peer goes down, because
    /// the peer may come back.
    pub fn may_vote(&self, voters: &BTreeSet<MemberId>, is_bootstrapped: bool) -> bool {
        if !self.fresh {
            return true;
        }
        if !self.rejected_by.is_empty() && !is_bootstrapped {
            return false;
        }
        let accepting = voters.iter().filter(|id| **id == self.id || self.accepted_by.contains(id));
        accepting.count() >= quorum(voters.len())
    }

    /// Holds a vote request until this node may vote.
    pub fn hold_vote(&mut self, request: Message) {
        self.held_votes.insert(MemberId(request.from), request);
    }

    pub fn take_votes(&mut self) -> Vec<Message> {
        mem::take(&mut self.held_votes).into_values().collect()
    }
}
