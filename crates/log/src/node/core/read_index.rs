//! ReadIndex: the leader tells a reader its commit index, once a quorum has confirmed that it still
//! leads (Raft thesis, section 6.4).
//!
//! Raft confirms it with a round of heartbeats. That round is unnecessary if the leader and the
//! follower that asks are a quorum, as in a cluster of three. The response carries the leader's
//! term, and the follower drops it if its own term is higher. So if the follower accepts it, neither
//! member had voted in a later term when the read began. Every quorum includes one of them, so no
//! later leader existed. No clock is involved.

use raft::eraftpb::{Message, MessageType};
use raftkv_base::rare_paths::count_reached;

use super::Core;
use crate::channel::RequestId;

impl Core {
    /// Asks the leader for its commit index. Returns false if the request cannot be served now.
    ///
    /// A *thrifty* leader asks only the quorum that has confirmed its previous read (Moraru et al.,
    /// Egalitarian Paxos). The caller must retry soon if one of them does not respond.
    pub fn read_index(&mut self, context: RequestId, is_thrifty: bool) -> bool {
        let raft = &self.raw.raft;
        // Raft silently drops the request if there is no leader, or if this leader has not
        // committed an entry in its term yet.
        if raft.leader_id == raft::INVALID_ID || (self.is_leader() && !raft.commit_to_current_term()) {
            return false;
        }
        let quorum = std::mem::take(&mut self.read_quorum).into_iter().chain([raft.id]).collect();
        let context = context.to_bytes();
        self.raw.read_index(context.to_vec());
        if is_thrifty && self.raw.raft.prs().has_quorum(&quorum) {
            count_reached("node: only a quorum is asked to confirm a read");
            self.raw.raft.msgs.retain(|message| message.context != context[..] || quorum.contains(&message.to));
        }
        true
    }

    /// Handles a follower's request at the leader.
    pub(super) fn on_read_index(&mut self, request: Message) {
        let raft = &self.raw.raft;
        if !raft.commit_to_current_term() {
            // Raft would drop it, and the follower would retry only on its next tick.
            self.early_reads.insert(request.from, request);
        } else if raft.prs().has_quorum(&[raft.id, request.from].into_iter().collect()) {
            self.respond_with_read_index(request);
        } else if let Err(error) = self.raw.step(request) {
            tracing::debug!(%error, "raft ignored a read-index request");
        }
    }

    /// Handles the requests that arrived before this leader's first commit.
    pub(super) fn retry_early_reads(&mut self) {
        while (!self.is_leader() || self.raw.raft.commit_to_current_term())
            && let Some((_, request)) = self.early_reads.pop_first()
        {
            if self.is_leader() {
                self.on_read_index(request);
            }
        }
    }

    fn respond_with_read_index(&mut self, request: Message) {
        let raft = &mut self.raw.raft;
        let from = raft.id;
        let to = request.from;
        let term = raft.term;
        let index = raft.raft_log.committed;
        let mut response = Message { from, to, term, index, entries: request.entries, ..Message::default() };
        response.set_msg_type(MessageType::MsgReadIndexResp);
        raft.msgs.push(response);
    }
}
