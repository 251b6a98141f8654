//! The boundary to raft-rs, the library that implements the Raft algorithm.
//!
//! The library's interface is `RawNode`, but its public field `raft` also exposes the internal
//! state and the *outbox*: the messages for the next `Ready`. `RaftRs` keeps the `RawNode`
//! private, so only this module can reach them. It offers three things to the core:
//!
//! 1. The calls of `RawNode`, with member IDs in place of its numbers.
//! 2. Read-only views of the internal state.
//! 3. *Interventions*, which change that state, or forge, rewrite or remove a message.
//!
//! `docs/design/raft-rs.md` gives the reason, the safety argument and the test of each
//! intervention. A new intervention needs a section there.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfChangeV2, Message, MessageType, SnapshotMetadata};
use raft::{Config, INVALID_ID, Progress, RawNode, Ready, SnapshotStatus, StateRole, Unstable};
use raftkv_cluster::MemberId;

use super::memory_log::MemoryLog;
use super::{Configuration, logger};

/// The context of an append response from a follower with watchers. Part of the peer protocol.
const WATCHERS_CONTEXT: &[u8] = b"w";

/// One node's instance of raft-rs.
pub(super) struct RaftRs {
    raw: RawNode<MemoryLog>,
}

/// The calls of `RawNode`. See its documentation.
impl RaftRs {
    pub fn new(config: &Config, log: MemoryLog) -> Self {
        let raw = RawNode::new(config, log, &logger::into_tracing()).expect("configuration and log are valid");
        RaftRs { raw }
    }

    pub fn store(&self) -> &MemoryLog {
        self.raw.store()
    }

    pub fn mut_store(&mut self) -> &mut MemoryLog {
        self.raw.mut_store()
    }

    pub fn tick(&mut self) {
        self.raw.tick();
    }

    #[inline]
    pub fn step(&mut self, message: Message) -> raft::Result<()> {
        self.raw.step(message)
    }

    pub fn campaign(&mut self) -> raft::Result<()> {
        self.raw.campaign()
    }

    pub fn send_heartbeats(&mut self) {
        self.raw.ping();
    }

    pub fn propose(&mut self, data: Vec<u8>) -> raft::Result<()> {
        self.raw.propose(Vec::new(), data)
    }

    pub fn propose_conf_change(&mut self, change: ConfChangeV2) -> raft::Result<()> {
        self.raw.propose_conf_change(Vec::new(), change)
    }

    pub fn apply_conf_change(&mut self, change: &ConfChangeV2) -> raft::Result<Configuration> {
        self.raw.apply_conf_change(change).map(|state| Configuration::from(&state))
    }

    pub fn read_index(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    pub fn transfer_leader(&mut self, to: MemberId) {
        self.raw.transfer_leader(to.0);
    }

    pub fn report_snapshot(&mut self, id: MemberId, status: SnapshotStatus) {
        self.raw.report_snapshot(id.0, status);
    }

    pub fn report_unreachable(&mut self, id: MemberId) {
        self.raw.report_unreachable(id.0);
    }

    pub fn has_ready(&self) -> bool {
        self.raw.has_ready()
    }

    #[inline]
    pub fn ready(&mut self) -> Ready {
        self.raw.ready()
    }

    #[inline]
    pub fn advance_append_async(&mut self, ready: Ready) {
        self.raw.advance_append_async(ready);
    }

    pub fn on_persist_ready(&mut self, number: u64) {
        self.raw.on_persist_ready(number);
    }

    pub fn advance_apply_to(&mut self, index: u64) {
        self.raw.advance_apply_to(index);
    }
}

/// Read-only views of the internal state.
impl RaftRs {
    pub fn id(&self) -> MemberId {
        MemberId(self.raw.raft.id)
    }

    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    pub fn role(&self) -> StateRole {
        self.raw.raft.state
    }

    pub fn leader(&self) -> Option<MemberId> {
        MemberId::from_optional(self.raw.raft.leader_id)
    }

    /// Returns the target of the leadership transfer in progress.
    pub fn transferee(&self) -> Option<MemberId> {
        self.raw.raft.lead_transferee.map(MemberId)
    }

    /// Whether this node is a voter, and may therefore campaign.
    pub fn is_voter(&self) -> bool {
        self.raw.raft.promotable()
    }

    pub fn has_election_timed_out(&self) -> bool {
        self.raw.raft.pass_election_timeout()
    }

    /// Returns the ticks since the election timer was reset.
    pub fn election_elapsed(&self) -> usize {
        self.raw.raft.election_elapsed
    }

    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    pub fn durable_index(&self) -> u64 {
        self.raw.raft.raft_log.persisted
    }

    pub fn commit_index(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    pub fn applied_index(&self) -> u64 {
        self.raw.raft.raft_log.applied
    }

    /// Returns the term of the entry at `index`, unless the entry is compacted or beyond the log.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let log = &self.raw.raft.raft_log;
        // Outside of this range, raft would return term 0 instead of an error.
        if index < log.first_index() - 1 || index > log.last_index() {
            return None;
        }
        log.term(index).ok()
    }

    /// Returns the entries and the snapshot that the next `Ready` will pass to the [`MemoryLog`].
    pub fn unstable(&self) -> &Unstable {
        &self.raw.raft.raft_log.unstable
    }

    /// Returns the number of messages in the outbox.
    pub fn outbox_len(&self) -> usize {
        self.raw.raft.msgs.len()
    }

    /// Whether an entry of the current term is committed.
    pub fn has_committed_in_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    /// Whether this leader's log may hold a membership change that is not applied yet.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// Whether the read with this context still waits for a quorum of heartbeat responses.
    pub fn is_read_pending(&self, context: &[u8]) -> bool {
        self.raw.raft.read_only.pending_read_index.contains_key(context)
    }

    /// Returns a member's replication progress. Only a leader keeps it up to date.
    pub fn progress(&self, id: MemberId) -> Option<&Progress> {
        self.raw.raft.prs().get(id.0)
    }

    /// Returns the number of voters and learners.
    pub fn member_count(&self) -> usize {
        self.raw.raft.prs().iter().len()
    }

    /// Returns the ID and the progress of each other member.
    pub fn peers(&self) -> impl Iterator<Item = (MemberId, &Progress)> {
        let members = self.raw.raft.prs().iter().map(|(id, progress)| (MemberId(*id), progress));
        members.filter(|(id, _)| *id != self.id())
    }

    /// Whether this node and `peers` together include a majority of the voters.
    pub fn is_quorum_with(&self, peers: impl IntoIterator<Item = MemberId>) -> bool {
        let members = peers.into_iter().chain([self.id()]).map(|id| id.0).collect();
        self.raw.raft.prs().has_quorum(&members)
    }
}

/// Interventions in the internal state.
impl RaftRs {
    /// Replaces the random election timeout. Raft draws a new one whenever it resets its role.
    pub fn set_election_timeout(&mut self, ticks: usize) {
        self.raw.raft.set_randomized_election_timeout(ticks);
    }

    /// Advances a follower's election clock to the minimum timeout, before which the follower
    /// ignores candidates.
    pub fn end_lease(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Follower {
            raft.election_elapsed = raft.election_elapsed.max(raft.election_timeout());
        }
    }

    /// Makes this node a follower that knows no leader. It keeps its term and its vote.
    pub fn become_leaderless_follower(&mut self) {
        self.raw.raft.become_follower(self.term(), INVALID_ID);
    }

    /// Counts a follower toward this leader's next quorum check, as a heartbeat response would.
    pub fn mark_active(&mut self, follower: MemberId) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(follower.0) {
            progress.recent_active = true;
        }
    }

    /// Limits the unacknowledged appends to a follower. A limit of 0 pauses its replication.
    pub fn limit_appends(&mut self, to: MemberId, appends_max: usize) {
        self.raw.raft.adjust_max_inflight_msgs(to.0, appends_max);
    }

    /// Sends a follower its next entries, if any, and the commit index, unless it is paused.
    pub fn send_append(&mut self, to: MemberId) {
        self.raw.raft.send_append(to.0);
    }

    /// Like [`RaftRs::send_append`], for all followers.
    pub fn broadcast_append(&mut self) {
        self.raw.raft.bcast_append();
    }

    /// Sends `MsgTimeoutNow` again, if the target of a leadership transfer has the whole log.
    pub fn repeat_timeout_now(&mut self) {
        if let Some(target) = self.transferee()
            && self.progress(target).is_some_and(|progress| progress.matched == self.last_index())
        {
            self.raw.raft.send_timeout_now(target.0);
        }
    }

    /// Corrects the index of the snapshot that raft has asked this leader to send to a follower.
    pub fn set_snapshot_index(&mut self, to: MemberId, index: u64) {
        if let Some(progress) = self.raw.raft.mut_prs().get_mut(to.0) {
            progress.become_snapshot(index);
        }
    }
}

/// Interventions in the outbox.
impl RaftRs {
    /// Sends each peer a heartbeat whose response echoes `number`. See [`liveness_check_number`].
    pub fn send_liveness_check(&mut self, number: u64) {
        let mut heartbeats = Vec::new();
        for (to, progress) in self.peers() {
            let mut heartbeat = self.new_message(MessageType::MsgHeartbeat, to);
            // A follower commits up to this index without comparing its log with the leader's.
            heartbeat.commit = self.commit_index().min(progress.matched);
            heartbeat.context = number.to_le_bytes().to_vec().into();
            heartbeats.push(heartbeat);
        }
        self.raw.raft.msgs.extend(heartbeats);
    }

    /// Sends an append without entries, even to a paused follower. The follower rejects it unless
    /// it has the entry at `previous_index`. Sends nothing if that entry is compacted.
    pub fn send_empty_append(&mut self, to: MemberId, previous_index: u64) {
        let Some(previous_term) = self.term_at(previous_index) else { return };
        let mut append = self.new_message(MessageType::MsgAppend, to);
        append.index = previous_index;
        append.log_term = previous_term;
        append.commit = self.commit_index();
        self.raw.raft.msgs.push(append);
    }

    /// Responds to a follower's `MsgReadIndex` without a round of heartbeats.
    ///
    /// This leader must have committed an entry in its term, and be a quorum with that follower.
    pub fn respond_to_read_index(&mut self, request: Message) {
        let mut response = self.new_message(MessageType::MsgReadIndexResp, MemberId(request.from));
        response.index = self.commit_index();
        // The only entry holds the context, by which the follower recognizes its request.
        response.entries = request.entries;
        self.raw.raft.msgs.push(response);
    }

    /// Removes the response to the append that raft has just accepted.
    pub fn drop_append_response(&mut self) {
        let response = self.raw.raft.msgs.pop().expect("raft responds to each append");
        assert_eq!(response.get_msg_type(), MessageType::MsgAppendResponse);
        assert!(!response.reject, "raft accepted the append");
    }

    /// Removes the message at `position`, if there is one and it is an append without entries.
    pub fn drop_empty_append(&mut self, position: usize) {
        let is_empty_append =
            |message: &Message| message.msg_type == MessageType::MsgAppend && message.entries.is_empty();
        if self.raw.raft.msgs.get(position).is_some_and(is_empty_append) {
            self.raw.raft.msgs.remove(position);
        }
    }

    /// Removes the heartbeats for the read with this context, except those to `receivers`.
    pub fn restrict_read_heartbeats(&mut self, context: &[u8], receivers: &BTreeSet<MemberId>) {
        self.raw.raft.msgs.retain(|message| message.context != context || receivers.contains(&MemberId(message.to)));
    }

    fn new_message(&self, msg_type: MessageType, to: MemberId) -> Message {
        Message { msg_type, from: self.id().0, to: to.0, term: self.term(), ..Message::default() }
    }
}

// Interventions in messages on their way between raft and the transport.

/// Turns an append into an empty one, which only asks whether the follower has the previous entry.
pub fn strip_entries(append: &mut Message) {
    append.entries.clear();
}

/// Replaces the placeholder in raft's `MsgSnapshot` with the snapshot that the node really sends.
pub fn set_snapshot_metadata(message: &mut Message, metadata: SnapshotMetadata) {
    message.mut_snapshot().set_metadata(metadata);
}

/// Returns a heartbeat that a follower can step as if its leader had sent it.
///
/// The heartbeat has no commit index and no context, so it commits nothing and confirms no read.
pub fn forge_heartbeat(leader: MemberId, follower: MemberId, term: u64) -> Message {
    Message { msg_type: MessageType::MsgHeartbeat, from: leader.0, to: follower.0, term, ..Message::default() }
}

/// Returns the number that a heartbeat response echoes, if it responds to a liveness check.
pub fn liveness_check_number(response: &Message) -> Option<u64> {
    // Other heartbeats have no context, or the longer context of a read.
    let bytes: [u8; 8] = response.context[..].try_into().ok()?;
    Some(u64::from_le_bytes(bytes))
}

/// Tells the leader that this follower has watchers, in a field that raft ignores.
pub fn tag_watchers(append_response: &mut Message) {
    append_response.context = WATCHERS_CONTEXT.into();
}

pub fn has_watchers_tag(append_response: &Message) -> bool {
    append_response.context == WATCHERS_CONTEXT
}
