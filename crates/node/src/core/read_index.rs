//! ReadIndex: the leader tells a reader its commit index, once a quorum has confirmed that it still
//! leads (Raft thesis, section 6.4).
//!
//! Raft confirms the leadership with a round of heartbeats. That round is unnecessary if the leader
//! and the requesting follower form a quorum, as in a cluster of three. The response carries the
//! leader's term, and the follower drops the response if its own term is higher. So if the follower
//! accepts the response, neither member had voted in a later term when the read began. Every quorum
//! includes one of the two members, so no later leader existed. This argument does not depend on
//! clocks.

use raft::eraftpb::Message;
use raftkv_base::rare_paths::count_reached;
use raftkv_channels::RequestId;
use raftkv_cluster::MemberId;

use super::Core;

impl Core {
    /// Asks the leader for its commit index, which arrives in `Effects::reads` with this `context`.
    /// Returns false if the request cannot be served now.
    ///
    /// A *thrifty* leader asks only the quorum that has confirmed its previous read (Moraru et al.,
    /// Egalitarian Paxos). The caller must retry soon if one of those members does not respond.
    pub fn read_index(&mut self, context: RequestId, is_thrifty: bool) -> bool {
        // Raft silently drops the request if there is no leader, or if this leader has not
        // committed an entry in its term yet (Raft paper, section 8).
        if self.raft.leader().is_none() || (self.is_leader() && !self.raft.has_committed_in_term()) {
            return false;
        }
        let responders = std::mem::take(&mut self.read_quorum);
        let context = context.to_bytes();
        self.raft.read_index(context.to_vec());
        if is_thrifty && self.raft.is_quorum_with(responders.iter().copied()) {
            count_reached("node: only a quorum is asked to confirm a read");
            self.raft.restrict_read_heartbeats(&context, &responders);
        }
        true
    }

    /// Whether this leader may respond to a request from `member` without a round of heartbeats.
    /// That is the case if the two form a quorum, and the leader has committed an entry in its
    /// term.
    pub fn is_confirmed_by(&self, member: MemberId) -> bool {
        self.raft.has_committed_in_term() && self.raft.is_quorum_with([member])
    }

    /// Handles a follower's read-index request.
    pub(super) fn on_read_index(&mut self, request: Message) {
        // Raft would relay the request under the follower's ID, which the transport rejects. The
        // follower asks again when it learns of the new leader.
        if !self.is_leader() {
            return;
        }
        let follower = MemberId(request.from);
        if !self.raft.has_committed_in_term() {
            // Raft would drop the request, and the follower would repeat it only after an election
            // timeout. The response to a follower's last request also serves its earlier reads.
            self.early_reads.insert(follower, request);
        } else if self.is_confirmed_by(follower) {
            self.raft.respond_to_read_index(request);
        } else if let Err(error) = self.raft.step(request) {
            tracing::debug!(%error, "raft ignored a read-index request");
        }
    }

    /// Handles the requests that arrived before this leader's first commit.
    pub(super) fn retry_early_reads(&mut self) {
        if !self.is_leader() {
            self.early_reads.clear();
        } else if self.raft.has_committed_in_term() {
            for request in std::mem::take(&mut self.early_reads).into_values() {
                self.on_read_index(request);
            }
        }
    }
}
