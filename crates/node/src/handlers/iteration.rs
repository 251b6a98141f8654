//! One iteration of the node: it feeds the waiting requests to raft, and carries out the effects.
//!
//! The event loop in `lib.rs` runs an iteration after each batch of events. The *effects* are what
//! raft asks for: disk writes, messages, and committed entries for the service, which applies them.
//! To *publish* an entry is to add it to the batch that the iteration sends to the service.

use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, MessageType, SnapshotMetadata};
use raftkv_channels::{ClusterChange, Failure, JoinRequest, Rejection};
use raftkv_cluster::ClusterId;
use raftkv_wal::Append;
use tracing::{debug, info, warn};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::commits::deadlines::with_deadline;
use crate::core::Effects;
use crate::formats::logged_change::LoggedChange;
use crate::formats::notice::Notice;
use crate::timer::duration;
use crate::writes::leader::Log;
use crate::{Node, Stopped};

impl<A: Send + 'static> Node<A> {
    /// Runs the steps of one iteration. Their order matters: the service must get a read after the
    /// writes that the read must see, and a snapshot request after all entries that the snapshot
    /// covers.
    ///
    /// Returns whether to iterate again, because the effects have unblocked a request. That request
    /// would otherwise wait for the next event, which may be as late as the next tick.
    pub(crate) fn iterate(&mut self) -> Result<bool, Stopped> {
        self.propose();
        let Effects { disk_writes, messages, restored, committed, changes, reads } = self.core.handle_ready();
        let snapshot_messages = self.dispatch(disk_writes, messages);
        let has_cluster_changed = self.add_commits(restored, committed, changes)?;
        let has_waiting_reads =
            self.requests.release_reads(reads, &self.core, &mut self.service.commits, &self.integrity, self.now);
        self.maintain(snapshot_messages);
        self.flush_commits()?;
        Ok(has_cluster_changed || has_waiting_reads)
    }

    /// Passes the waiting requests and membership changes to raft, or to the leader.
    fn propose(&mut self) {
        let now = self.now;
        // Peer events normally trigger the election at startup. A single voter has no peers, so the
        // check also runs here.
        let at_tick = false;
        self.election.campaign_at_start(&mut self.core, &self.members, &self.network.table, at_tick);
        // Check for a new leader first, because the next steps forward requests to the leader.
        self.note_leadership();
        self.disk.note_full_followers(&self.core, &self.network.table, now);
        self.changes.respond(&self.core);
        // A member with a hung disk proposes nothing, because it could not apply the entries. A
        // request that is never proposed can be rejected as not applied at its deadline.
        if self.disk.hung.hangs() {
            // The followers keep the rejected writes, and retry them with the next leader.
            self.requests.proposals.reject_forwarded(Rejection::DiskHung);
        } else {
            let mut log = Log { core: &mut self.core, wal: &mut self.disk.wal, members: &self.members };
            if let Some(forwarded_index) = self.requests.proposals.propose(&mut log, &*self.network.peers, now) {
                self.service.commits.mark_awaited(forwarded_index);
            }
            self.changes.propose(
                &mut self.core,
                &self.members,
                &self.network.table,
                &self.succession,
                &*self.network.peers,
                now,
            );
        }
        self.requests.ask_leader(&mut self.core, self.members.cluster_id().is_some(), now);
        self.service.commits.notify_followers(&mut self.core, &self.network.table, now);
    }

    /// Tells the parts of the node if the term or the leader has changed.
    pub(crate) fn note_leadership(&mut self) {
        let Some(leadership) = self.election.publish_change(&self.core) else { return };
        self.network.leader_changed(leadership, &self.core);
        if self.core.is_leader() && self.members.cluster_id().is_none() {
            self.propose_cluster_id(leadership.term);
        }
        self.succession.leader_changed(leadership.leader, &self.core, &self.network.table, self.now);
        self.network.table.leader_changed();
        self.changes.leader_changed();
        self.requests.leader_changed(leadership.leader);
    }

    /// Proposes the notice that bootstraps the cluster.
    fn propose_cluster_id(&mut self, term: u64) {
        let process = &self.settings.process;
        // Each leader proposes a different ID. The first one to commit wins.
        let random = xxh3_64_with_seed(&process.directory_id.to_le_bytes(), self.settings.seed ^ term);
        let id = ClusterId::new(random.max(1)).expect("the number is not 0");
        let command_format = process.profile.command_format;
        self.core.propose_notice(&Notice::Bootstrap { id, command_format }).expect("a new leader accepts an entry");
    }

    /// Queues the disk writes and the messages, so that the disk and the peers work in parallel.
    /// The core has held back any message that depends on a disk write.
    ///
    /// Returns the snapshot messages, which cannot leave without a copy of the state.
    fn dispatch(&mut self, disk_writes: Vec<Append>, mut messages: Vec<Message>) -> Vec<Message> {
        self.disk.wal.write(disk_writes);
        let is_snapshot = |message: &mut Message| message.get_msg_type() == MessageType::MsgSnapshot;
        let snapshot_messages = Vec::from_iter(messages.extract_if(.., is_snapshot));
        self.requests.take_messages(&mut messages);
        self.send(messages);
        snapshot_messages
    }

    /// Adds a received snapshot and the committed entries to the batch for the service.
    ///
    /// Returns whether they have changed the membership or established the cluster ID.
    fn add_commits(
        &mut self,
        restored: Option<SnapshotMetadata>,
        committed: Vec<Entry>,
        changes: Vec<(u64, ConfChangeV2)>,
    ) -> Result<bool, Stopped> {
        let had_cluster_id = self.members.cluster_id().is_some();
        let has_changes = !changes.is_empty();
        // A received snapshot must replace the state before any later entry is applied.
        if let Some(metadata) = restored {
            self.add_snapshot(&metadata);
        }
        self.snapshotter.drop_unused(&self.core);
        self.add_entries(committed, changes)?;
        self.service.set_command_format(self.members.command_format(), self.settings.process.profile.command_format)?;
        self.requests.proposals.note_committed();
        if !had_cluster_id && let Some(cluster_id) = self.members.cluster_id() {
            self.on_cluster_id(cluster_id);
            return Ok(true);
        }
        Ok(has_changes)
    }

    fn add_snapshot(&mut self, metadata: &SnapshotMetadata) {
        let was_joining = self.members.is_joining();
        self.snapshotter.restore(metadata, &mut self.core, &mut self.members, &mut self.service.commits);
        if was_joining && !self.members.is_joining() {
            self.service.commits.note_joined();
        }
        self.network.connect_members(&mut self.members);
    }

    /// Adds the committed entries to the batch for the service.
    ///
    /// The membership is updated entry by entry, because a snapshot records the membership at an
    /// exact index.
    fn add_entries(&mut self, committed: Vec<Entry>, changes: Vec<(u64, ConfChangeV2)>) -> Result<(), Stopped> {
        let mut changes = changes.into_iter().peekable();
        for entry in committed {
            if let Some((_, change)) = changes.next_if(|(index, _)| *index == entry.index) {
                self.on_change_applied(&change);
            } else if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
                self.changes.on_change_ignored();
            }
            self.core.record_term_hash(&entry);
            self.snapshotter.on_published(&entry, &self.disk.wal, &self.rules);
            // A diverged state would give wrong results. Dropping the reply channel instead tells
            // the client that the outcome is unknown.
            let has_diverged = self.integrity.has_diverged();
            let is_loading = self.service.commits.is_loading();
            let reply_to = |request| {
                let (mut reply, deadline) = self.requests.proposals.committed(request)?;
                if is_loading {
                    reply = with_deadline(reply, duration(deadline - self.now, self.settings.tick), Failure::Unknown);
                }
                if has_diverged { None } else { Some(reply) }
            };
            self.service.commits.add(entry, &mut self.members, reply_to)?;
        }
        Ok(())
    }

    /// Handles a committed membership change that raft has applied.
    fn on_change_applied(&mut self, change: &ConfChangeV2) {
        let Some(logged) = LoggedChange::of(change) else {
            return;
        };
        let change = &logged.change;
        let was_joining = self.members.is_joining();
        self.members.apply(change, self.core.configuration());
        if was_joining && !self.members.is_joining() {
            self.service.commits.note_joined();
        }
        info!(id = change.member().0, "members changed: {change}");
        // A joining member also applies past replacements, which should not be logged as new
        // warnings.
        if let ClusterChange::Join(JoinRequest { id, replaces: Some(old), .. }) = change
            && !was_joining
        {
            warn!("member {old} has lost its data, and its machine has rejoined as member {id}; check its disk");
            self.metrics.member_replacements.inc();
        }
        self.network.connect_members(&mut self.members);
        self.changes.on_applied(&logged);
    }

    fn on_cluster_id(&mut self, cluster_id: ClusterId) {
        debug!(%cluster_id, "cluster ID established");
        self.network.peers.set_cluster_id(cluster_id);
        self.members.forget_older_cluster();
        self.handshakes().write_directory_ids();
        self.requests.proposals.retry_now();
    }

    /// Requests the snapshots that are due or that followers need, and frees or fetches old
    /// entries.
    fn maintain(&mut self, snapshot_messages: Vec<Message>) {
        let now = self.now;
        self.snapshotter.take_if_due(&self.core, &self.members, &mut self.service.commits, &self.disk.wal, now);
        for message in snapshot_messages {
            let commits = &mut self.service.commits;
            self.snapshotter.copy_for(message, &mut self.core, &self.members, &self.network.table, commits, now);
        }
        let published = self.service.commits.published();
        self.network.reconnect_after_startup(&self.core, &mut self.members, published);
        let has_shrunk = self.snapshotter.shrink_memory(&mut self.core, published);
        if has_shrunk {
            self.trim_log();
        }
        self.disk.fetch_missing(&mut self.core, now);
    }

    /// Sends the batch of this iteration into the commit channel.
    fn flush_commits(&mut self) -> Result<(), Stopped> {
        let has_sent = self.service.commits.flush()?;
        if has_sent {
            self.metrics.raft_commit_index.set(self.core.status().commit.cast_signed());
        }
        Ok(())
    }
}
