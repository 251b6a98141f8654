//! The core: one node's raft state machine, built on raft-rs (see [`raft_rs`]).
//!
//! The core holds each message until the state that it depends on is durable (Raft paper, figure 2;
//! Raft thesis, section 3.8). For that purpose it numbers its *disk writes*: the appends to the
//! write-ahead log that it asks the caller for.
//!
//! The core is pure: it has no clock, no randomness, no I/O and no channels. The node's task drives
//! it.
//!
//! The caller alternates between two steps:
//!
//! 1. Feed in events with [`Core::tick`], [`Core::step`], [`Core::propose`] and the like.
//! 2. Call [`Core::handle_ready`] and do what it asks for. Make the disk writes durable in their
//!    order, and report each by its number to [`Core::persisted`].

#![warn(clippy::disallowed_methods)]

mod configuration;
pub mod disk_log;
mod disk_writes;
mod fetching;
mod flow_control;
pub mod log_hash;
mod logger;
pub mod memory_log;
mod own_removal;
pub mod raft_rs;
mod read_index;
mod ready;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use raft::eraftpb::{ConfChangeV2, Entry, HardState, Message, MessageType, SnapshotMetadata};
use raft::{Config, ReadOnlyOption, SnapshotStatus, StateRole};
use raftkv_channels::{Payload, Rejection};
use raftkv_cluster::status::{Progress, ProgressState, RaftRole};
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_wal::snapshot::{Meta, TermHashes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::configuration::Configuration;
use self::disk_writes::DiskWrites;
use self::flow_control::APPENDS_MAX;
pub use self::memory_log::MemoryLog;
use self::raft_rs::RaftRs;
pub use self::ready::Effects;
#[cfg(test)]
pub use self::tests::bootstrap;
use crate::formats::notice::Notice;

/// The raft state machine of one node.
pub struct Core {
    raft: RaftRs,
    /// The minimum election timeout.
    election_ticks: usize,
    /// See [`Start::message_bytes_max`].
    message_bytes_max: u64,
    /// Seeds this node's election timeouts.
    seed: u64,
    /// Whether this node lets the other voters campaign first.
    campaigns_late: bool,
    waiting_messages: VecDeque<WaitingMessages>,
    disk_writes: DiskWrites,
    /// Index of the last entry in any disk write.
    last_written_index: u64,
    /// Term and vote in the last disk write.
    written_vote: Vote,
    /// Index of the committed entry that removes this node. See [`own_removal`].
    own_removal: Option<u64>,
    /// The commit index sent with the last entries or by [`Core::send_commit`]. Other raft messages
    /// may have carried a newer one.
    sent_commit: u64,
    /// For each follower being probed, the index that precedes the entries of its last
    /// unacknowledged append. A leader *probes* a follower to find out where their logs match
    /// (Raft paper, section 5.3).
    unacked_probes: BTreeMap<MemberId, u64>,
    /// The followers to which [`Core::on_heartbeat_response`] has recently sent an empty append,
    /// each with the number of ticks until the next empty append is allowed.
    empty_append_waits: BTreeMap<MemberId, u32>,
    /// The last read-index request of each follower, held until this leader has committed an entry
    /// in its term.
    early_reads: BTreeMap<MemberId, Message>,
    /// The last *notice* that this node has proposed: an entry that no client has requested.
    last_notice: LogPosition,
    /// The followers that have helped to confirm a read since the last [`Core::read_index`].
    read_quorum: BTreeSet<MemberId>,
    /// Whether the hard state has changed since the last disk write. A change of only the commit
    /// index waits for the next disk write, because it is safe to lose in a crash.
    has_unwritten_hard_state: bool,
    /// The target of the last leadership transfer.
    last_successor: Option<MemberId>,
    restoring: Option<Restoring>,
    /// The hashes by which members compare entries that are no longer in memory.
    term_hashes: TermHashes,
}

/// Messages that wait until the disk write with this number is durable.
#[derive(Debug)]
struct WaitingMessages {
    disk_write: u64,
    messages: Vec<Message>,
}

/// A received snapshot that is being made durable, and the number of its disk write.
struct Restoring {
    disk_write: u64,
    snapshot: SnapshotMetadata,
}

#[derive(PartialEq)]
struct Vote {
    term: u64,
    candidate: Option<MemberId>,
}

/// The state from which a core starts.
#[derive(Debug)]
pub struct Start {
    pub id: MemberId,
    /// The entries, which extend at least to the last applied one.
    pub log: MemoryLog,
    /// Index, term and membership of the last applied entry.
    pub applied: SnapshotMetadata,
    pub hard_state: HardState,
    /// The minimum election timeout.
    pub election_ticks: usize,
    /// Seeds the randomized election timeouts.
    pub seed: u64,
    /// Maximum size of the entries in one message, unless a single entry is larger.
    pub message_bytes_max: u64,
}

/// Term, leader and log positions of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CoreStatus {
    pub id: MemberId,
    pub term: u64,
    pub leader: Option<MemberId>,
    /// Index of the last committed entry.
    pub commit: u64,
    /// Index of the last entry.
    pub last: u64,
}

impl Core {
    pub fn new(start: Start) -> Self {
        let Start { id, mut log, applied, mut hard_state, election_ticks, seed, message_bytes_max } = start;
        // The stored hard state may be older than the applied entry, which is committed.
        hard_state.term = hard_state.term.max(applied.term);
        hard_state.commit = hard_state.commit.max(applied.index);

        let config = Config {
            id: id.0,
            election_tick: election_ticks,
            // Leaves room for the timeout of a node that campaigns late.
            max_election_tick: 3 * election_ticks,
            heartbeat_tick: 1,
            applied: applied.index,
            // A leader that hears from no quorum steps down (Raft thesis, section 6.2).
            check_quorum: true,
            // A member that cannot win does not raise the term (Raft thesis, section 9.6).
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            max_size_per_msg: message_bytes_max,
            max_inflight_msgs: APPENDS_MAX,
            max_committed_size_per_ready: 8 << 20,
            skip_bcast_commit: true,
            ..Config::default()
        };

        let written_vote = Vote { term: hard_state.term, candidate: MemberId::from_optional(hard_state.vote) };
        let last_written_index = log.last();
        log.hard_state = hard_state;
        log.configuration = applied.get_conf_state().into();
        Core {
            raft: RaftRs::new(&config, log),
            election_ticks,
            message_bytes_max,
            seed: xxh3_64_with_seed(&id.0.to_le_bytes(), seed),
            campaigns_late: false,
            waiting_messages: VecDeque::new(),
            disk_writes: DiskWrites::default(),
            last_written_index,
            written_vote,
            own_removal: None,
            sent_commit: 0,
            unacked_probes: BTreeMap::new(),
            empty_append_waits: BTreeMap::new(),
            early_reads: BTreeMap::new(),
            last_notice: LogPosition::default(),
            read_quorum: BTreeSet::new(),
            has_unwritten_hard_state: false,
            last_successor: None,
            restoring: None,
            term_hashes: TermHashes::default(),
        }
    }

    pub fn status(&self) -> CoreStatus {
        CoreStatus {
            id: self.raft.id(),
            term: self.raft.term(),
            leader: self.raft.leader(),
            commit: self.raft.commit_index(),
            last: self.raft.last_index(),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.raft.role() == StateRole::Leader
    }

    pub fn role(&self) -> RaftRole {
        match self.raft.role() {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
            StateRole::Follower if self.raft.is_voter() => RaftRole::Follower,
            StateRole::Follower => RaftRole::Learner,
        }
    }

    /// Returns the voters and learners as of the last applied entry.
    pub fn configuration(&self) -> &Configuration {
        &self.raft.store().configuration
    }

    pub fn is_member(&self, id: MemberId) -> bool {
        self.raft.progress(id).is_some()
    }

    /// Whether this node is the only voter, so that its own vote wins an election.
    ///
    /// In a joint configuration, this holds for both halves.
    fn is_only_voter(&self) -> bool {
        let id = self.raft.id();
        let members = self.configuration();
        members.voters.iter().chain(&members.voters_outgoing).all(|voter| *voter == id)
    }

    /// Returns the term of the entry at `index` unless it is compacted or beyond the log.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.raft.term_at(index)
    }

    /// Returns the hash of the log through `index`, if that entry has reached the in-memory log and
    /// is still there.
    pub fn log_hash(&self, index: u64) -> Option<u64> {
        let is_stored = index < self.raft.unstable().offset && !self.is_restoring();
        if is_stored { self.raft.store().hash(index) } else { None }
    }

    /// Like [`Core::log_hash`], for the entry that precedes `append`. Also works if the entries of
    /// the append were fetched from the WAL.
    pub fn previous_log_hash(&self, append: &Message) -> Option<u64> {
        self.log_hash(append.index).or_else(|| self.raft.store().disk.hash(append.index))
    }

    /// Returns the term hashes of the published entries.
    pub fn term_hashes(&self) -> &TermHashes {
        &self.term_hashes
    }

    /// Extends the term hashes by the next entry that the node publishes.
    pub fn record_term_hash(&mut self, entry: &Entry) {
        let log = self.raft.store();
        self.term_hashes.record(entry, || log.hash(entry.index).expect("an unpublished entry is in memory"));
    }

    /// Sets the hashes as of the last applied entry, at startup or after a snapshot is installed.
    pub fn set_hashes(&mut self, applied: &Meta) {
        self.raft.mut_store().set_hash(applied.index, applied.log_hash);
        self.term_hashes = applied.term_hashes.clone();
    }

    /// Returns the index of the last entry in the log.
    pub fn last_index(&self) -> u64 {
        self.raft.last_index()
    }

    /// Returns the index of the last committed entry.
    pub fn commit_index(&self) -> u64 {
        self.raft.commit_index()
    }

    /// Returns the index up to which this node's entries are durable.
    pub fn durable_index(&self) -> u64 {
        self.raft.durable_index()
    }

    /// Whether every entry is durable, including those not yet issued for writing.
    pub fn log_is_durable(&self) -> bool {
        self.durable_index() == self.last_index()
    }

    /// Whether this node may tell removed members that they can shut down permanently.
    ///
    /// Only a voter that would still know of the removal after a power failure may confirm it. Such
    /// a voter spreads the commit index with its vote requests. A learner cannot do that, because
    /// it takes no part in elections.
    pub fn may_confirm_removals(&self) -> bool {
        self.raft.is_voter() && self.disk_writes.is_durable(self.disk_writes.membership)
    }

    /// Advances the clock for elections and heartbeats.
    pub fn tick(&mut self) {
        self.empty_append_waits.retain(|_, ticks| {
            *ticks -= 1;
            *ticks > 0
        });

        // A removed follower keeps running only to vote. At its election timeout, raft would refuse
        // to campaign and would renew the old leader's lease, during which the follower ignores
        // candidates. So the follower forgets the leader instead.
        let may_time_out = !self.is_leader() && self.raft.election_elapsed() + 1 >= self.election_ticks;
        if self.own_removal.is_some() && may_time_out {
            return self.raft.become_leaderless_follower();
        }

        // A sole voter wins immediately, and raft asserts that a new leader's log is durable.
        let would_win_too_early = self.is_only_voter() && !self.log_is_durable();
        // Raft has already restarted the election timeout, but a vote or a vote request is sent
        // only after its fsync. If the timeout ran during the fsync, each candidate with a slow
        // disk would give up before it could get a response.
        let is_writing_vote = !self.disk_writes.is_durable(self.disk_writes.vote);
        // Before an election, raft reads the entries that it has not applied. That is impossible
        // while a snapshot is being restored, because the snapshot has replaced those entries.
        let is_restoring = self.is_restoring();
        let must_not_campaign = would_win_too_early || is_writing_vote || is_restoring;
        if self.is_leader() || !must_not_campaign {
            self.raft.set_election_timeout(self.election_timeout());
            self.raft.tick();
        }
        // Raft tells the target of a transfer only once to campaign. The message may be lost, or
        // arrive before the target can act on it.
        self.raft.repeat_timeout_now();

        // A learner never campaigns, so raft would remember an unreachable leader forever.
        let knows_leader = self.raft.leader().is_some();
        if self.role() == RaftRole::Learner && knows_leader && self.raft.has_election_timed_out() {
            self.raft.become_leaderless_follower();
        }
    }

    /// Returns the election timeout in ticks, derived from the seed, the node ID and the term.
    ///
    /// This timeout replaces raft's random timeout. Raft uses the thread-local RNG, so simulation
    /// runs would not be reproducible. Like raft's, this timeout is between one and two times the
    /// minimum (Raft paper, section 5.2).
    ///
    /// A follower that campaigns late waits one minimum timeout longer. Once it is a candidate, it
    /// retries without that delay, because no other voter has won the election by then.
    fn election_timeout(&self) -> usize {
        let delay = if self.campaigns_late() && self.role() == RaftRole::Follower { self.election_ticks } else { 0 };
        let random = xxh3_64_with_seed(&self.raft.term().to_le_bytes(), self.seed) % self.election_ticks as u64;
        delay + self.election_ticks + random as usize
    }

    /// Logs the election timer in ticks. The lab draws its timers from this line.
    pub fn trace_election_timer(&self) {
        tracing::trace!(
            target: "raftkv::election_timer",
            elapsed = self.raft.election_elapsed(),
            timeout = self.election_timeout(),
        );
    }

    /// Sets whether this node campaigns later than the other voters. The delay does not affect when
    /// the node grants votes.
    pub fn delay_campaigns(&mut self, is_delayed: bool) {
        self.campaigns_late = is_delayed;
    }

    /// Whether this node lets other voters campaign first.
    pub fn campaigns_late(&self) -> bool {
        self.campaigns_late && !self.is_only_voter()
    }

    /// Ends the lease of a leader that is presumed dead.
    ///
    /// The *lease* is the minimum election timeout after the leader's last message, during which a
    /// follower ignores candidates (Raft thesis, section 4.2.3). Afterwards, only the random part
    /// of its own timeout remains.
    pub fn end_lease(&mut self) {
        self.raft.end_lease();
    }

    /// Counts a follower toward this leader's next quorum check. The follower does not count toward
    /// the quorum that confirms a read.
    pub fn mark_active(&mut self, follower: MemberId) {
        self.raft.mark_active(follower);
    }

    /// Starts an election, provided that all disk writes are durable and this node is not removed.
    pub fn campaign(&mut self) {
        if !self.disk_writes.is_durable(self.disk_writes.last) || !self.log_is_durable() || self.own_removal.is_some() {
            return;
        }
        if let Err(error) = self.raft.campaign() {
            tracing::debug!(%error, "raft did not start an election");
        }
    }

    /// Steps raft with a message that `validate` has accepted.
    pub fn step(&mut self, message: Message) {
        let from = MemberId(message.from);
        let kind = message.get_msg_type();
        if kind == MessageType::MsgReadIndex {
            return self.on_read_index(message);
        }
        if kind == MessageType::MsgHeartbeatResponse && self.raft.is_read_pending(&message.context) {
            self.read_quorum.insert(from);
        }

        let is_empty = message.entries.is_empty();
        let committed = self.raft.commit_index();
        let outbox_len = self.raft.outbox_len();
        if let Err(error) = self.raft.step(message) {
            tracing::debug!(%error, "raft ignored a message");
        }

        match kind {
            // A commit notification needs no response, because the follower acknowledges the
            // entries anyway. If that acknowledgement is lost, the leader sends another empty
            // append, which commits nothing new and therefore gets a response.
            MessageType::MsgAppend if is_empty && self.raft.commit_index() > committed => {
                self.raft.drop_append_response();
            }
            MessageType::MsgAppendResponse => {
                self.unacked_probes.remove(&from);
            }
            MessageType::MsgHeartbeatResponse if self.is_leader() => self.on_heartbeat_response(from, outbox_len),
            _ => {}
        }
    }

    /// Appends one entry per payload, all or nothing.
    ///
    /// Fails with `NoLeader` if this node is not the leader, even if another node is.
    pub fn propose(&mut self, payloads: Vec<Payload>) -> Result<(), Rejection> {
        if !self.is_leader() || self.is_transferring() {
            return Err(Rejection::NoLeader);
        }
        if payloads.is_empty() {
            return Ok(());
        }

        let entries = payloads.into_iter().map(|payload| {
            let (context, data) = payload.into_entry();
            Entry { context, data, ..Entry::default() }
        });
        let mut message = Message { from: self.raft.id().0, entries: entries.collect(), ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        // If raft drops a proposal, it has appended nothing.
        self.raft.step(message).map_err(|_| Rejection::NoLeader)?;
        self.sent_commit = self.raft.commit_index();
        Ok(())
    }

    /// Returns the committed indexes that this leader has not announced to its followers yet.
    ///
    /// The followers learn the commit index from the next entries, a heartbeat, or
    /// [`Core::send_commit`].
    pub fn unsent_commits(&self) -> Range<u64> {
        let leads_others = self.is_leader() && self.raft.member_count() > 1;
        let sent = if leads_others { self.sent_commit } else { self.raft.commit_index() };
        sent + 1..self.raft.commit_index() + 1
    }

    /// Sends the commit index to all followers.
    pub fn send_commit(&mut self) {
        self.sent_commit = self.raft.commit_index();
        self.raft.broadcast_append();
    }

    /// Proposes a membership change.
    ///
    /// This node must be the leader, and no other change may be pending. With one change of
    /// one voter at a time, the old and the new majority overlap (Raft thesis, section 4.1).
    pub fn propose_change(&mut self, change: ConfChangeV2) -> raft::Result<()> {
        // While another change is pending, raft would silently append an empty entry instead.
        if !self.may_change() {
            return Err(raft::Error::ProposalDropped);
        }
        self.raft.propose_conf_change(change)
    }

    /// Whether a membership change can be proposed now.
    pub fn may_change(&self) -> bool {
        self.is_leader() && !self.is_transferring() && !self.raft.has_pending_change()
    }

    /// Proposes a notice. Fails unless this node is the leader and is not transferring leadership.
    pub fn propose_notice(&mut self, notice: &Notice) -> raft::Result<()> {
        self.raft.propose(notice.to_bytes())?;
        self.last_notice = LogPosition { term: self.raft.term(), index: self.last_index() };
        Ok(())
    }

    /// Whether this leader [may change](Core::may_change) the membership, and has also applied all
    /// notices in its log.
    pub fn is_settled(&self) -> bool {
        let applied = LogPosition { term: self.raft.term(), index: self.raft.applied_index() };
        self.may_change() && self.last_notice <= applied
    }

    /// Whether this node has applied an entry of its current term. A leader then knows everything
    /// committed in earlier terms (Raft paper, sections 5.4.2 and 8).
    pub fn has_applied_own_term(&self) -> bool {
        self.term_at(self.raft.applied_index()) == Some(self.raft.term())
    }

    /// Sends heartbeats ahead of the next tick, if this node is the leader. A follower's response
    /// resumes its replication.
    pub fn send_heartbeats(&mut self) {
        self.empty_append_waits.clear();
        self.raft.send_heartbeats();
    }

    /// Sends a heartbeat to every peer. The responses echo `number` as their context.
    pub fn send_liveness_check(&mut self, number: u64) {
        self.raft.send_liveness_check(number);
    }

    /// Starts a leadership transfer to the voter with the longest log among the candidates. If
    /// several voters tie, successive transfers rotate through them from the highest ID to the
    /// lowest, because a voter may reject the transfer.
    ///
    /// The leader stops taking proposals, completes the voter's log, and tells it to campaign at
    /// once (Raft thesis, section 3.10).
    ///
    /// Returns that voter, or `None` if there is none.
    pub fn transfer_leadership(&mut self, is_candidate: impl Fn(MemberId) -> bool) -> Option<MemberId> {
        if !self.is_leader() {
            return None;
        }
        let voters = &self.configuration().voters;
        let candidates = self.raft.peers().filter(|(id, _)| is_candidate(*id) && voters.contains(id));
        let (successor, _) = candidates.max_by_key(|(id, progress)| {
            let is_next_in_rotation = Some(*id) < self.last_successor;
            (progress.matched, is_next_in_rotation, *id)
        })?;

        self.last_successor = Some(successor);
        self.raft.transfer_leader(successor);
        Some(successor)
    }

    /// Whether this leader has begun a leadership transfer, and has not given up on it.
    pub fn is_transferring(&self) -> bool {
        self.raft.transferee().is_some()
    }

    /// Returns a member's replication progress, if this node is the leader.
    pub fn progress(&self, id: MemberId) -> Option<Progress> {
        if !self.is_leader() {
            return None;
        }
        let progress = self.raft.progress(id)?;
        Some(Progress {
            matched: progress.matched,
            next: progress.next_idx,
            state: match progress.state {
                raft::ProgressState::Probe => ProgressState::Probe,
                raft::ProgressState::Replicate => ProgressState::Replicate,
                raft::ProgressState::Snapshot => ProgressState::Snapshot,
            },
            active: progress.recent_active || id == self.raft.id(),
        })
    }

    /// Returns the index that a member's log has reached.
    ///
    /// If this leader is sending a snapshot, the index is at least that of the snapshot.
    pub fn reached(&self, id: MemberId) -> Option<u64> {
        if !self.is_leader() {
            return None;
        }
        let progress = self.raft.progress(id)?;
        Some(progress.matched.max(progress.pending_snapshot))
    }

    /// Whether a snapshot is being sent to this member.
    pub fn is_sending_snapshot(&self, id: MemberId) -> bool {
        self.raft.progress(id).is_some_and(|progress| progress.pending_snapshot > 0)
    }

    /// Records the index of the snapshot that the node sends for raft's `message`. Returns false if
    /// raft no longer waits for that transfer.
    pub fn begin_snapshot_transfer(&mut self, message: &Message, index: u64) -> bool {
        let is_wanted = self.awaits_transfer(message);
        if is_wanted {
            self.raft.set_snapshot_index(MemberId(message.to), index);
        }
        is_wanted
    }

    /// Whether raft still waits for the transfer that its snapshot `message` asks for.
    pub fn awaits_transfer(&self, message: &Message) -> bool {
        self.is_leader() && message.term == self.raft.term() && self.is_sending_snapshot(MemberId(message.to))
    }

    /// Reports the result of a snapshot transfer.
    ///
    /// Until then, raft sends no entries to that member.
    pub fn report_snapshot(&mut self, id: MemberId, delivered: bool) {
        if self.is_member(id) {
            let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
            self.raft.report_snapshot(id, status);
        }
    }

    /// Reports that messages to a member may have been lost.
    pub fn report_unreachable(&mut self, id: MemberId) {
        self.unacked_probes.remove(&id);
        if self.is_member(id) {
            self.raft.report_unreachable(id);
        }
    }

    /// Whether a received snapshot is being made durable, or will be from the next iteration on.
    pub fn is_restoring(&self) -> bool {
        self.restoring.is_some() || self.raft.unstable().snapshot.is_some()
    }

    /// Returns the position of the last entry dropped from memory.
    pub fn memory_start(&self) -> LogPosition {
        self.raft.store().start()
    }

    /// Returns the position of the last compacted entry. A follower that lacks it needs a snapshot.
    pub fn log_start(&self) -> LogPosition {
        self.raft.store().disk.start()
    }

    /// Returns the size of the in-memory log.
    pub fn log_memory_bytes(&self) -> u64 {
        self.raft.store().memory_bytes()
    }

    /// Returns the writes of the committed entries after `index`, with the entries' indexes.
    /// Returns `None` if one of these entries is no longer in memory.
    pub fn committed_payloads_after(&self, index: u64) -> Option<Vec<(u64, Payload)>> {
        let mut payloads = Vec::new();
        for index in index + 1..=self.commit_index() {
            let entry = self.raft.store().entry(index)?;
            // Only writes have a context.
            if !entry.context.is_empty() {
                payloads.push((index, Payload::read(entry.context.clone(), entry.data.clone())?));
            }
        }
        Some(payloads)
    }

    /// Estimates the memory of the entries after `index`.
    pub fn log_memory_bytes_after(&self, index: u64) -> u64 {
        self.raft.store().memory_bytes_between(index, self.last_index())
    }

    /// Drops the oldest entries from memory, until the entries up to `index` fit in `bytes_max`.
    /// These entries must already be applied. They remain part of the log, and can be fetched from
    /// the WAL.
    pub fn shrink(&mut self, index: u64, bytes_max: u64) {
        self.raft.mut_store().shrink(index, bytes_max);
    }

    /// Compacts the oldest entries until the part of the log that is only on disk fits in
    /// `bytes_max`. Never compacts an entry after `index`.
    pub fn trim(&mut self, index: u64, bytes_max: u64) {
        self.raft.mut_store().disk.trim(index, bytes_max);
    }

    /// Compacts at least the entries up to `index`, except those in memory.
    pub fn compact(&mut self, index: u64) {
        self.raft.mut_store().disk.compact(index);
    }

    /// Returns the total size of the entries appended since startup.
    pub fn appended_bytes(&self) -> u64 {
        self.raft.store().appended_bytes()
    }

    /// Panics unless the disk writes are in order, and all waiting messages and snapshots wait for
    /// a disk write that is in flight.
    pub(crate) fn check_invariants(&self) {
        self.disk_writes.check_invariants();
        let in_flight = self.disk_writes.durable + 1..=self.disk_writes.last;
        for WaitingMessages { disk_write, .. } in &self.waiting_messages {
            assert!(in_flight.contains(disk_write), "messages wait for disk write {disk_write}, outside {in_flight:?}");
        }
        if let Some(Restoring { disk_write, .. }) = &self.restoring {
            assert!(
                in_flight.contains(disk_write),
                "a snapshot waits for disk write {disk_write}, outside {in_flight:?}"
            );
        }
    }
}

#[cfg(test)]
mod tests;
