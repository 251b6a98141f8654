//! Sends raft messages, and handles peer events: messages, forwarded writes, handshakes and
//! transport reports.
//!
//! A *packet* is a raft message with a header, which carries the sender's health, hashes and time.
//! An incoming packet passes three steps, each of which may drop it. `on_packet` compares the
//! hashes, `on_message` validates the message, and `step_if_able` gives it to the core.
//!
//! A *directory ID* is the random number that identifies a data directory. A directory is *fresh*
//! if it has never participated in a cluster.

pub mod admit;

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raftkv_base::rare_paths::count_reached;
use raftkv_channels as channel;
use raftkv_channels::clock::Timestamp;
use raftkv_channels::{COMMAND_BYTES_MAX, Rejection, Request, Space};
use raftkv_cluster::metrics::ReasonLabel;
use raftkv_cluster::{BOOTSTRAP, LogSummary, MemberId, Process};
use raftkv_transport::{MessageHeader, Packet, PeerCheck, PeerEvent, PeerRejection, ReportedHealth};
use raftkv_wal::Append;
use raftkv_wal::record::entry_bytes;
use tokio::sync::oneshot;
use tracing::{debug, info, warn};

use self::admit::{AdmitError, admit};
use crate::core::raft_rs;
use crate::disk::durable_log::OnDurable;
use crate::formats::call::{Call, to_json};
use crate::formats::forward::{Admission, Forward};
use crate::integrity::Loss;
use crate::membership::members::DirectoryCheck;
use crate::snapshots::Received;
use crate::timer::ticks;
use crate::writes::pending::Proposed;
use crate::writes::queue::ForwardedBatch;
use crate::{Node, Stopped};

fn is_from_leader(message: &Message) -> bool {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgReadIndexResp, MsgTimeoutNow};
    matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgReadIndexResp | MsgTimeoutNow)
}

impl<A: Send + 'static> Node<A> {
    pub(crate) fn send(&self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let header = self.header();
        let has_watchers = self.has_watchers.load(Ordering::Relaxed);
        let add_header = |mut message: Message| {
            if has_watchers && message.get_msg_type() == MessageType::MsgAppendResponse {
                raft_rs::tag_watchers(&mut message);
            }
            // The receiver would ignore the time and the hashes.
            if message.get_msg_type() == MessageType::MsgPropose {
                return Packet { header: MessageHeader { time: None, hashes: None, ..header }, message };
            }
            // The log may have changed while a former leader's append waited for the disk.
            let is_append = message.get_msg_type() == MessageType::MsgAppend && message.term == header.term;
            let previous_log_hash = if is_append { self.core.previous_log_hash(&message) } else { None };
            Packet { header: MessageHeader { previous_log_hash, ..header }, message }
        };
        self.peers.send(messages.into_iter().map(add_header).collect());
    }

    pub(crate) fn health(&self) -> ReportedHealth {
        ReportedHealth {
            is_hung: self.hung_disk.should_not_lead(),
            is_full: self.wal.is_full(),
            has_apply_backlog: self.hung_service.is_late()
                || self.commits.backlog_bytes() as u64 > self.snapshotter.policy().in_flight_bytes_max(),
            is_corrupt: self.integrity.is_corrupt(),
            is_slow: self.succession.is_slow(),
            is_last_resort: self.settings.is_last_resort,
            connected_voters: self.connected_voters,
            disk_latency: self.wal.meter.latency,
        }
    }

    pub(crate) fn header(&self) -> MessageHeader {
        let time = self.core.is_leader().then(|| self.clock.now());
        let hashes = self.integrity.comparisons.hashes_at(self.commits.applied(), &self.core);
        MessageHeader { term: self.core.status().term, time, health: self.health(), hashes, previous_log_hash: None }
    }

    pub(crate) fn on_peer(&mut self, event: PeerEvent) -> Result<(), Stopped> {
        match event {
            PeerEvent::Message(packet) if packet.message.msg_type == MessageType::MsgPropose => {
                self.on_forward(&packet.message)
            }
            PeerEvent::Message(packet) => return self.on_packet(packet),
            PeerEvent::PartialMessage { peer } => return self.on_partial_message(peer),
            PeerEvent::Snapshot { message } => self.snapshotter.open(message),
            PeerEvent::SnapshotSent { peer, delivered } => {
                self.snapshotter.sender.on_sent(peer, delivered, &mut self.core, self.now);
            }
            // The snapshot was a copy of this member's state, so that state may be corrupt.
            PeerEvent::SnapshotRejected => self.integrity.verifier.expedite(),
            PeerEvent::Join { change, reply } => self.on_request(Request::Reconfigure { change, reply }),
            PeerEvent::Call { body, reply } => self.on_call(&body, reply),
            PeerEvent::Describe { reply } => self.on_request(Request::Describe { reply }),
            PeerEvent::Located { peer, url } => {
                if self.members.locate(peer, url.clone()) {
                    info!(peer = peer.0, %url, "found a member at a new address");
                    self.connect_members();
                }
            }
            // A peer already has a cluster. This member stops, to decide again how to start, only
            // if its own log is still unused.
            PeerEvent::Preempted { by }
                if self.members.vote_guard.is_fresh() && self.members.cluster_id().is_none() =>
            {
                return Err(Stopped::Preempted { by });
            }
            PeerEvent::Preempted { .. } => {}
            PeerEvent::Displaced { by } => return Err(Stopped::Displaced { by }),
            PeerEvent::OtherCluster { at } => return Err(Stopped::OtherCluster { at }),
            PeerEvent::ForeignMembers { urls } => self.foreign_members = urls,
            PeerEvent::PeerVoters { voters } => return self.check_voters(&voters),
            PeerEvent::CheckPeer { peer, process, log, reply } => self.check_peer(peer, process, log, reply),
            PeerEvent::CheckRemoved { peer, log, reply } => self.confirm_removal(peer, log, reply),
            PeerEvent::Accepted { peer, leader } => {
                self.members.vote_guard.accepted(peer);
                self.peer_table.note_accepted(peer, leader);
                self.on_messages_lost(peer);
                self.write_directory_ids();
                for request in self.members.release_votes() {
                    self.on_message(request, None)?;
                }
                self.election.campaign_at_start(&mut self.core, &self.members, &self.peer_table, false);
            }
            PeerEvent::StreamOpened { peer } => {
                self.peer_table.note_attached(peer);
                self.on_messages_lost(peer);
                // The peer's response resumes its replication without waiting for a tick.
                self.core.send_heartbeats();
                self.election.campaign_at_start(&mut self.core, &self.members, &self.peer_table, false);
            }
            PeerEvent::Unreachable { peer } => {
                self.peer_table.note_unreachable(peer);
                self.core.report_unreachable(peer);
                self.on_messages_lost(peer);
            }
            PeerEvent::ConnectionRefused { peer } => {
                self.peer_table.note_refused(peer);
                if Some(peer) == self.election.leader() {
                    self.election.on_leader_gone(&mut self.core, &self.members);
                }
            }
            PeerEvent::Rejected { peer, rejection } => return self.on_handshake_rejected(peer, rejection),
        }
        Ok(())
    }

    /// Handles a stream to or from `peer` that has broken, or that has just opened. Messages are
    /// dropped while there is none.
    fn on_messages_lost(&mut self, peer: MemberId) {
        if Some(peer) == self.election.leader() {
            self.proposals.retry_forwards(self.now);
            self.reads.messages_lost(self.now);
        }
    }

    /// Stops this member if a peer's rejection shows that it must not take part in the cluster.
    fn on_handshake_rejected(&mut self, peer: MemberId, rejection: PeerRejection) -> Result<(), Stopped> {
        match rejection {
            PeerRejection::OtherDirectory => self.on_unknown_directory(peer),
            PeerRejection::Superseded => Err(Stopped::Superseded { peer }),
            PeerRejection::Removed => Err(Stopped::Removed),
            PeerRejection::MemberReplaced => Err(self.reported_replacement()),
            PeerRejection::Diverged => Err(Stopped::Diverged { peer }),
            PeerRejection::ClusterReplaced => Err(Stopped::ClusterReplaced { peer }),
            PeerRejection::BootstrapMismatch
            | PeerRejection::AnotherCluster
            | PeerRejection::WrongReceiver
            | PeerRejection::Version
            | PeerRejection::NotAMember => {
                debug!(peer = peer.0, ?rejection, "rejected by a peer");
                Ok(())
            }
        }
    }

    /// Stops this member if it is the only voter, but a peer lists a voter that it has never known.
    ///
    /// Its data directory was then rolled back to a time when it was alone. Such a member elects
    /// itself, and accepts no messages from the real leader.
    fn check_voters(&self, voters: &[MemberId]) -> Result<(), Stopped> {
        let knows_all_changes = self.core.configuration().voters == [self.settings.id] && self.core.may_change();
        if !knows_all_changes {
            return Ok(());
        }
        for &id in voters {
            if self.members.get(id).is_none() && !self.members.is_removed(id) {
                return Err(Stopped::UnknownVoter { id });
            }
        }
        Ok(())
    }

    /// Handles a peer that knows this member under a different directory ID.
    fn on_unknown_directory(&mut self, peer: MemberId) -> Result<(), Stopped> {
        // A member that has participated or knows its cluster ID belongs to the peer's cluster, so
        // its directory was wiped or swapped. Otherwise the peer may be from an older cluster.
        if !self.members.vote_guard.is_fresh() || self.members.cluster_id().is_some() {
            return Err(Stopped::OtherDirectory { peer, is_new: self.members.vote_guard.is_fresh() });
        }
        if self.members.vote_guard.rejected(peer) {
            let connections = self.peers.status();
            let urls = connections.iter().filter(|other| other.id == peer).flat_map(|other| &other.urls);
            let urls: Vec<String> = urls.map(ToString::to_string).collect();
            warn!(
                "member {peer} at {} belongs to an older cluster, in which this machine had a different data \
                 directory, so this member does not vote. Restart this member to join that cluster. If that cluster is \
                 obsolete, stop member {peer} first",
                urls.join(" and ")
            );
        }
        Ok(())
    }

    /// Treats a part of the leader's message as a heartbeat, and a part of a follower's message as
    /// the response to one.
    ///
    /// On a slow link, a large message fills the router's queue, which delays or drops heartbeats.
    /// The follower must not campaign then, and it must respond, or the leader would lose its
    /// quorum.
    fn on_partial_message(&mut self, peer: MemberId) -> Result<(), Stopped> {
        let status = self.core.status();
        if Some(peer) != status.leader {
            self.note_active(peer);
            return Ok(());
        }
        let heartbeat = raft_rs::forge_heartbeat(peer, status.id, status.term);
        self.on_message(heartbeat, None)
    }

    /// Counts a follower toward this leader's quorum while its forwarded writes keep arriving. On a
    /// slow link, they delay its heartbeat responses.
    fn note_active(&mut self, follower: MemberId) {
        if self.core.is_leader() && self.core.is_member(follower) {
            self.core.mark_active(follower);
            self.peer_table.note_message(follower, self.now);
        }
    }

    /// Handles a message between a follower and the leader that is not for raft.
    fn on_forward(&mut self, message: &Message) {
        let from = MemberId(message.from);
        match Forward::read(message) {
            Some(Forward::Writes { batch, writes, timeout_millis }) => {
                self.note_active(from);
                self.on_forwarded_writes(from, batch, writes, timeout_millis);
            }
            Some(Forward::Response { batch, rejected, admission }) => {
                self.proposals.on_response(batch, rejected, admission, self.now)
            }
            Some(Forward::Receipt(receipt)) => self.proposals.paths.on_receipt(from, receipt),
            Some(Forward::Query { number, body }) => {
                // A change of leader drops the earlier queries, so it must be noted first.
                self.note_leadership();
                if self.member_rejection().is_none() {
                    self.queries.on_query(from, number, body, &self.core, &mut self.reads);
                }
            }
            Some(Forward::QueryResponse { number, term, body }) => {
                self.queries.on_response(from, number, term, body, &self.core);
            }
            Some(Forward::LateDisk) => self.peer_table.note_late_disk(from, self.now),
            None => self.count_rejected("forwarded command"),
        }
    }

    fn on_packet(&mut self, packet: Packet) -> Result<(), Stopped> {
        let from = MemberId(packet.message.from);
        if !self.members.may_be_of_older_cluster(from) && !self.integrity.admit(&packet, &self.core, self.now) {
            self.count_rejected("diverged");
            return Ok(());
        }
        self.peer_table.note_health(from, packet.header.health);
        if let Some(hashes) = packet.header.hashes {
            self.peer_table.note_applied(from, hashes.index);
        }
        self.on_message(packet.message, packet.header.time)
    }

    /// Validates a message, and records that its sender is reachable.
    ///
    /// `time` is the cluster's time, if the sender leads.
    fn on_message(&mut self, message: Message, time: Option<Timestamp>) -> Result<(), Stopped> {
        let from = MemberId(message.from);
        if self.members.may_be_of_older_cluster(from) {
            match message.get_msg_type() {
                MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                    self.members.vote_guard.hold_vote(message)
                }
                _ => self.count_rejected("sender has not accepted this member"),
            }
            return Ok(());
        }
        if self.integrity.has_loss() {
            self.count_rejected("data lost");
            return Ok(());
        }
        if let Err(rejection) = admit(&message, &self.core) {
            return self.on_rejected(&message, rejection);
        }

        self.peer_table.note_message(from, self.now);
        self.election.heard(from);
        if is_from_leader(&message)
            && message.term >= self.core.status().term
            && let Some(time) = time
        {
            self.clock.follow(message.term, time);
        }

        self.step_if_able(message);
        Ok(())
    }

    /// Passes a valid message to the core, unless this member may not vote yet, or lacks the disk,
    /// the memory or the service for what the message asks.
    #[inline]
    fn step_if_able(&mut self, message: Message) {
        let from = MemberId(message.from);
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote if !self.members.may_vote() => {
                self.members.vote_guard.hold_vote(message);
            }
            MessageType::MsgTimeoutNow if !self.members.may_vote() => self.count_rejected("no vote yet"),
            MessageType::MsgTimeoutNow if self.hung_disk.is_late() => self.count_rejected("disk slow"),
            MessageType::MsgTimeoutNow if self.hung_service.should_not_lead() => self.count_rejected("service hung"),
            MessageType::MsgTimeoutNow => {
                self.election.note_transfer(message.term);
                self.core.step(message);
            }
            MessageType::MsgAppend => {
                let has_space = self.reserve_space(&message);
                if has_space {
                    self.core.step(message);
                } else {
                    // The leader retransmits the entries, as after a lost message.
                    self.count_rejected("log full");
                }
            }
            MessageType::MsgReadIndex => {
                // The follower's client is waiting. If the follower is missing committed entries,
                // notify it immediately.
                let commit = self.core.status().commit;
                if self.core.reached(from).is_some_and(|reached| reached < commit) {
                    self.commits.notifier.await_commit(commit);
                }
                self.core.step(message);
            }
            MessageType::MsgAppendResponse => {
                self.peer_table.note_append_response(&message, self.now);
                self.peer_table.note_watchers(from, raft_rs::has_watchers_tag(&message));
                self.core.step(message);
            }
            MessageType::MsgHeartbeatResponse => {
                if message.term == self.core.status().term {
                    self.peer_table.note_heartbeat_response(&message);
                }
                self.core.step(message);
            }
            _ => self.core.step(message),
        }
    }

    fn on_rejected(&mut self, message: &Message, rejection: AdmitError) -> Result<(), Stopped> {
        let from = MemberId(message.from);
        match rejection {
            AdmitError::Invalid(reason) => {
                debug!(from = message.from, kind = ?message.get_msg_type(), reason, "message rejected");
                self.count_rejected(reason);
                Ok(())
            }
            // This directory never held the entries, so another directory acknowledged them.
            AdmitError::DataLost { last, .. } if self.members.vote_guard.is_fresh() && last == BOOTSTRAP.index => {
                Err(Stopped::OtherDirectory { peer: from, is_new: true })
            }
            AdmitError::DataLost { commit, last } => {
                self.integrity.on_loss(Loss { leader: from, commit, last, since: self.now });
                Ok(())
            }
        }
    }

    fn count_rejected(&self, reason: &'static str) {
        self.metrics.messages_rejected.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Reserves space in the WAL for an append. Returns false if the disk or the memory is full.
    fn reserve_space(&mut self, append: &Message) -> bool {
        if append.entries.is_empty() {
            return true;
        }

        // Uncommitted entries do not count, because only a later entry may be able to commit them.
        // The committed entries that wait to be applied may take all of the log's memory, because
        // they pile up while a snapshot is installed.
        let queued_bytes = self.wal.queued_bytes();
        let has_memory = queued_bytes <= self.snapshotter.policy().in_flight_bytes_max()
            && queued_bytes + self.commits.backlog_bytes() as u64 <= self.snapshotter.policy().memory_bytes_max;
        if !has_memory {
            return false;
        }
        self.wal.reserve(append.entries.iter().map(entry_bytes).sum())
    }

    /// Steps raft with a received snapshot once its file is open.
    pub(crate) fn on_received(&mut self, message: Message, received: Received) -> Result<(), Stopped> {
        if self.snapshotter.receiver.is_installing() || self.integrity.has_loss() {
            return Ok(());
        }
        if !received.matches(&message) {
            self.count_rejected("snapshot meta");
            return Ok(());
        }
        // If this member's log contradicts the sender's, it may hold the only copy of acknowledged
        // writes, so the snapshot must not replace it.
        let from = MemberId(message.from);
        let published = self.commits.published();
        self.integrity.comparisons.compare_snapshot(from, &received.meta, published, &self.core, self.now);
        if self.integrity.contradicts(from) {
            self.count_rejected("diverged");
            return Ok(());
        }
        match admit(&message, &self.core) {
            Ok(()) => {
                self.snapshotter.receiver.install(received);
                self.core.step(message);
                Ok(())
            }
            Err(rejection) => self.on_rejected(&message, rejection),
        }
    }

    /// Responds to a peer's request outside of raft.
    fn on_call(&mut self, body: &[u8], reply: oneshot::Sender<Bytes>) {
        match serde_json::from_slice(body) {
            Ok(Call::Change(change)) => {
                let leads = self.core.is_leader() && self.stop_by.is_none();
                // The deadline has one extra tick, because the current tick has partly passed.
                self.changes.accept_forwarded(change, reply, leads, self.now + self.request_ticks + 1);
            }
            Ok(Call::Lags) => channel::respond(reply, to_json(&self.lags())),
            Ok(Call::Position) => channel::respond(reply, to_json(&self.position())),
            Ok(Call::Health) => channel::respond(reply, to_json(&self.health_report())),
            Ok(Call::Integrity(report)) => {
                if !self.members.may_be_of_older_cluster(report.member) {
                    self.integrity.on_report(&report, &self.core, self.now);
                }
                channel::respond(reply, to_json(&self.integrity.report(self.header(), &self.core, self.now)));
            }
            Err(error) => debug!(%error, "ignoring a call that this version does not know"),
        }
    }

    /// Queues forwarded writes for the log, or rejects them all.
    fn on_forwarded_writes(&mut self, from: MemberId, number: u64, writes: Vec<Proposed>, timeout_millis: u64) {
        // A change of leader returns the earlier batches, so it must be noted first.
        self.note_leadership();
        let timeout_ticks = match ticks(Duration::from_millis(timeout_millis), self.settings.tick) {
            // Version 0.5 does not say when its writes time out.
            0 => self.request_ticks,
            timeout_ticks => timeout_ticks.min(self.request_ticks),
        };
        let mut batch = ForwardedBatch::new(from, number, writes, self.now + timeout_ticks);
        if let Some(rejection) = self.forward_rejection(&batch) {
            batch.reject(rejection);
        }
        batch.reject_if(Rejection::NotUnderstood { member: self.settings.id }, |command| {
            !(self.rules.is_valid)(command)
        });
        if batch.writes.is_empty() {
            self.proposals.respond(&batch, Admission::Done);
        } else {
            self.proposals.accept_forwarded(batch, self.now);
        }
    }

    /// Returns why this member rejects a whole forwarded batch, if it does.
    fn forward_rejection(&self, batch: &ForwardedBatch) -> Option<Rejection> {
        // Every member must be able to store and apply each command in the log.
        let is_valid = |(request, command): &Proposed| request.node == batch.from && command.len() <= COMMAND_BYTES_MAX;
        if !batch.writes.iter().all(is_valid) {
            warn!(
                from = batch.from.0,
                "rejected writes forwarded by a peer: they are too large, or have another member's request ID; \
                 check that peer's version"
            );
            self.count_rejected("forwarded command");
            return Some(Rejection::NotUnderstood { member: self.settings.id });
        }
        // `Space::Frees` skips the check for a full disk, which each command must still pass.
        let is_leader = self.core.is_leader();
        self.write_rejection(|| Space::Frees).or((!is_leader).then_some(Rejection::NoLeader))
    }

    /// Persists the directory IDs of peers now known to belong to this cluster. Log writes are
    /// ordered, so the IDs are durable before any later vote or entry.
    pub(crate) fn write_directory_ids(&mut self) {
        let directory_ids = self.members.take_directory_ids_to_write();
        if !directory_ids.is_empty() {
            self.wal.append(Append { directory_ids, ..Append::default() }, OnDurable::Nothing);
        }
    }

    /// Checks the directory ID in a handshake. A new one is persisted before the response is sent.
    fn check_peer(
        &mut self,
        peer: MemberId,
        process: Process,
        log: Option<LogSummary>,
        reply: oneshot::Sender<PeerCheck>,
    ) {
        let directory_id = process.directory_id;
        match self.members.check_process(peer, process) {
            DirectoryCheck::Known | DirectoryCheck::New => {
                self.integrity.on_restart(peer);
                let directory_ids = self.members.take_directory_ids_to_write();
                // A recent handshake may have queued this directory ID. Other appends must not
                // delay the handshake: a leader with a hung disk needs this peer to elect a
                // successor.
                if directory_ids.is_empty() && self.wal.are_directory_ids_durable() {
                    channel::respond(reply, Ok(()));
                } else {
                    self.wal.append(Append { directory_ids, ..Append::default() }, OnDurable::AcceptPeer(reply));
                }
            }
            DirectoryCheck::Other => {
                if self.members.is_new_rejection(peer, directory_id) {
                    count_reached("node: a wiped peer is rejected");
                    warn!(
                        peer = peer.0,
                        "rejected a peer whose data directory was wiped or replaced; it must rejoin under a new ID"
                    );
                }
                channel::respond(reply, Err(PeerRejection::OtherDirectory));
            }
            DirectoryCheck::Removed => self.confirm_removal(peer, log, reply),
            // The leader knows all members, but a follower may have missed a join. It must accept
            // the new member's messages to catch up. Raft ignores responses from non-members.
            DirectoryCheck::NotAMember if self.core.is_leader() => {
                channel::respond(reply, Err(PeerRejection::NotAMember))
            }
            DirectoryCheck::NotAMember => {
                self.members.note_unlisted(peer);
                channel::respond(reply, Ok(()));
            }
        }
    }

    /// Rejects a peer if it was removed, and may leave for good. Without a response, it retries.
    fn confirm_removal(&self, peer: MemberId, log: Option<LogSummary>, reply: oneshot::Sender<PeerCheck>) {
        if self.members.is_removed(peer) && self.core.may_confirm_removals() {
            channel::respond(reply, self.check_removed(peer, log));
        }
    }
}
