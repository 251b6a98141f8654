//! One iteration of the core: what it asks the caller to write, send and apply, and in which order.
//!
//! Raft hands out its work in numbered batches, each called a `Ready`. A disk write has the number
//! of its `Ready`. The *hard state* is the term, the vote and the commit index.

use protobuf::Message as _;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, HardState, Message, MessageType, SnapshotMetadata,
};
use raft::{ReadState, Ready};
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_wal::Append;

use super::disk_writes::DiskWrites;
use super::{Configuration, Core, Restoring, Vote, WaitingMessages};

/// Maximum number of message batches that wait for the disk. A member with a hung disk would
/// otherwise queue responses without bound. At the limit, a new batch replaces the newest queued
/// batch, which has the same effect as message loss in the network. The older batches stay, because
/// a slow disk releases them first.
pub(super) const WAITING_BATCHES_MAX: usize = 1024;

/// What the caller must do after an iteration.
#[derive(Debug, Default)]
pub struct Effects {
    /// Messages to send now.
    pub messages: Vec<Message>,
    /// Disk writes to make durable, in this order.
    pub disk_writes: Vec<Append>,
    /// A received snapshot that is durable now. The committed entries follow it.
    pub restored: Option<SnapshotMetadata>,
    /// Entries that are committed, and durable on this node, in log order.
    pub committed: Vec<Entry>,
    /// The membership changes among `committed` that took effect, by index.
    pub changes: Vec<(u64, ConfChangeV2)>,
    /// Reads that may be served once the entry at their index is applied.
    pub reads: Vec<ReadState>,
}

impl Core {
    /// Returns the effects of the events since the last iteration.
    pub fn handle_ready(&mut self) -> Effects {
        let mut effects = Effects::default();
        self.raft.mut_store().free_dropped();
        self.release_messages(&mut effects);
        self.send_entries();
        if !self.early_reads.is_empty() {
            self.retry_early_reads();
        }
        if let Some(restored) = self.restoring.take_if(|restoring| self.disk_writes.is_durable(restoring.disk_write)) {
            effects.restored = Some(restored.snapshot);
        }

        while self.raft.has_ready() {
            let mut ready = self.raft.ready();
            let number = ready.number();
            let mut committed = ready.take_committed_entries();
            self.truncate_at_own_removal(&mut committed);
            self.issue_disk_write(&mut ready, &mut effects);
            effects.reads.append(&mut ready.take_read_states());

            // A leader's messages (`take_messages`) rely on its term and vote only, so it writes
            // entries in parallel with its followers (Raft thesis, section 10.2.1). Most other
            // messages (`take_persisted_messages`) rely on everything written before.
            let mut messages = ready.take_messages();
            self.strip_duplicate_probes(&mut messages);
            self.send_after(self.disk_writes.vote, messages, &mut effects);
            self.send_after(self.disk_writes.last, ready.take_persisted_messages(), &mut effects);
            self.raft.advance_append_async(ready);

            let changes_before = effects.changes.len();
            self.take_committed(committed, &mut effects);
            if effects.changes.len() > changes_before {
                self.write_commit_index(number, &mut effects);
            }
        }
        effects
    }

    /// Copies the snapshot, the entries and the hard state of `ready` to the in-memory log, in this
    /// order, and asks the caller to write them.
    fn issue_disk_write(&mut self, ready: &mut Ready, effects: &mut Effects) {
        let number = ready.number();
        let mut snapshot = None;
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata().clone();
            self.raft.mut_store().restore(&metadata);
            self.last_written_index = metadata.index;
            self.disk_writes.replacing = number;
            snapshot = Some(LogPosition { term: metadata.term, index: metadata.index });
            self.restoring = Some(Restoring { disk_write: number, snapshot: metadata });
        }

        let entries = ready.take_entries();
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            if first.index <= self.last_written_index {
                self.disk_writes.replacing = number;
            }
            self.last_written_index = last.index;
            self.raft.mut_store().append(entries.clone());
        }

        if let Some(hard_state) = ready.hs() {
            self.raft.mut_store().hard_state = hard_state.clone();
            self.has_unwritten_hard_state = true;
        }

        // A new commit index alone needs no write.
        if ready.must_sync() {
            let hard_state = &self.raft.store().hard_state;
            let vote = Vote { term: hard_state.term, candidate: MemberId::from_optional(hard_state.vote) };
            if self.written_vote != vote {
                self.written_vote = vote;
                self.disk_writes.vote = number;
            }
            self.disk_writes.last = number;
            let hard_state = self.unwritten_hard_state();
            effects.disk_writes.push(Append { number, snapshot, entries, hard_state, ..Append::default() });
        }
    }

    /// Asks the caller to write the commit index now, because a membership change is committed.
    ///
    /// Elections use the membership that is known to be committed. If a power cut made all members
    /// forget that a removal was committed, they would request a vote from the removed member,
    /// which may be gone.
    fn write_commit_index(&mut self, number: u64, effects: &mut Effects) {
        if let Some(hard_state) = self.unwritten_hard_state() {
            self.disk_writes.last = number;
            effects.disk_writes.push(Append { number, hard_state: Some(hard_state), ..Append::default() });
        }
        self.disk_writes.membership = self.disk_writes.last;
    }

    /// Reports that the disk write with this number, and all before it, are durable.
    pub fn persisted(&mut self, number: u64) {
        let DiskWrites { durable, last, .. } = self.disk_writes;
        assert!((durable..=last).contains(&number), "disk write {number} is durable after {durable}, of {last}");

        // Raft identifies entries by index and term. Suppose that write 1 appends an entry, write 2
        // replaces it for a new leader, and write 3 brings it back for a third leader. After write
        // 1, raft would count the entry as durable, although write 2 is about to remove it.
        if number < self.disk_writes.replacing {
            return;
        }
        self.disk_writes.durable = number;
        self.raft.on_persist_ready(number);
        if let Some(restoring) = &self.restoring
            && restoring.disk_write <= number
        {
            self.raft.advance_apply_to(restoring.snapshot.index);
        }
    }

    /// Returns the hard state if it has unwritten changes. The caller must then write it.
    pub fn unwritten_hard_state(&mut self) -> Option<HardState> {
        if !self.has_unwritten_hard_state {
            return None;
        }
        self.has_unwritten_hard_state = false;
        let mut hard_state = self.raft.store().hard_state.clone();
        // Keep the stored commit index below this node's own removal, because a restart applies all
        // entries up to the stored commit index.
        if let Some(removal) = self.own_removal {
            hard_state.commit = removal - 1;
        }
        Some(hard_state)
    }

    /// Sends messages as soon as the disk write with this number is durable.
    ///
    /// Heartbeat responses depend only on the term and vote. If they waited for entries, the leader
    /// would step down whenever all disks are slow. Read-index requests need no entries either.
    fn send_after(&mut self, disk_write: u64, mut messages: Vec<Message>, effects: &mut Effects) {
        if disk_write > self.disk_writes.vote {
            let needs_no_entries = |message: &mut Message| {
                matches!(message.get_msg_type(), MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndex)
            };
            let early = messages.extract_if(.., needs_no_entries).collect();
            self.send_after(self.disk_writes.vote, early, effects);
        }
        if messages.is_empty() {
            return;
        }
        if self.disk_writes.is_durable(disk_write) {
            extend(&mut effects.messages, messages);
        } else {
            if self.waiting_messages.len() == WAITING_BATCHES_MAX {
                self.waiting_messages.pop_back();
            }
            self.waiting_messages.push_back(WaitingMessages { disk_write, messages });
        }
    }

    /// Sends the messages that waited for disk writes that are durable now.
    fn release_messages(&mut self, effects: &mut Effects) {
        // The queue is not sorted by number: a leader's messages wait for its vote only.
        self.waiting_messages.retain_mut(|WaitingMessages { disk_write, messages }| {
            let is_durable = self.disk_writes.is_durable(*disk_write);
            if is_durable {
                extend(&mut effects.messages, std::mem::take(messages));
            }
            !is_durable
        });
    }

    /// Adds committed entries to the effects, and applies the membership changes among them.
    fn take_committed(&mut self, committed: Vec<Entry>, effects: &mut Effects) {
        let Some(last) = committed.last().map(|entry| entry.index) else {
            return;
        };
        for entry in &committed {
            if entry.get_entry_type() == EntryType::EntryConfChangeV2
                && let Some(change) = self.apply_change(&entry.data)
            {
                effects.changes.push((entry.index, change));
            }
        }
        extend(&mut effects.committed, committed);
        self.raft.advance_apply_to(last);
    }

    /// Applies a membership change, and returns it.
    ///
    /// An invalid change has no effect. All members skip the same ones.
    pub(crate) fn apply_change(&mut self, data: &[u8]) -> Option<ConfChangeV2> {
        let mut change = ConfChangeV2::default();
        if let Err(error) = change.merge_from_bytes(data) {
            tracing::error!(
                %error,
                "skipped a malformed membership change; the membership is unchanged. Check the member list, and \
                 retry the change if it is still needed"
            );
            return None;
        }

        let id = self.raft.id();
        let takes_own_vote = |single: &ConfChangeSingle| {
            single.get_change_type() != ConfChangeType::AddNode && MemberId(single.node_id) == id
        };
        if self.is_leader() && change.changes.iter().any(takes_own_vote) {
            // This change takes away this leader's vote, so an earlier leader must have proposed
            // it. Raft does not make a leader step down when it loses its vote, although section
            // 4.2.2 of the Raft thesis requires that.
            self.raft.become_leaderless_follower();
        }

        match self.change_membership(&change) {
            Ok(configuration) => {
                self.raft.mut_store().configuration = configuration;
                Some(change)
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "skipped an invalid membership change; the membership is unchanged. Check the member list, and \
                     retry the change if it is still needed"
                );
                None
            }
        }
    }

    /// Passes a membership change to raft, and returns the new voters and learners.
    fn change_membership(&mut self, change: &ConfChangeV2) -> raft::Result<Configuration> {
        match change.get_changes() {
            // A replacement changes only one voter, so it needs no joint consensus (Raft thesis,
            // sections 4.1 and 4.3). Raft would enter joint consensus for any pair of changes, so
            // the removal and the addition are applied one at a time.
            [removal, addition] if addition.get_change_type() == ConfChangeType::AddLearnerNode => {
                self.raft.apply_conf_change(&change_of(removal))?;
                self.raft.apply_conf_change(&change_of(addition))
            }
            _ => self.raft.apply_conf_change(change),
        }
    }
}

fn change_of(single: &ConfChangeSingle) -> ConfChangeV2 {
    ConfChangeV2 { changes: vec![single.clone()].into(), ..ConfChangeV2::default() }
}

/// Appends `more` to `all`. If `all` is empty, it takes over the allocation of `more`.
fn extend<T>(all: &mut Vec<T>, more: Vec<T>) {
    if all.is_empty() {
        *all = more;
    } else {
        all.extend(more);
    }
}
