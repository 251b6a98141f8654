//! Handles the transport's events: raft's messages, forwarded requests, calls, and reports on the
//! connections.
//!
//! A *packet* is a raft message with a header, which carries the sender's health, hashes and time.
//! An incoming packet passes three steps, each of which may drop it. `on_packet` compares the
//! hashes, `on_message` validates the message, and `step_if_able` gives it to the core.
//!
//! The node's own messages are in [`formats`](crate::formats). `on_forward` handles those that
//! share raft's streams, and `on_call` those that are a request with a response.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raftkv_channels as channel;
use raftkv_channels::Request;
use raftkv_channels::clock::Timestamp;
use raftkv_cluster::metrics::ReasonLabel;
use raftkv_cluster::{BOOTSTRAP, MemberId};
use raftkv_transport::{MessageHeader, Packet, PeerEvent, ReportedHealth};
use raftkv_wal::record::entry_bytes;
use tokio::sync::oneshot;
use tracing::{debug, info};

use crate::core::raft_rs;
use crate::formats::call::{Call, to_json};
use crate::formats::forward::Forward;
use crate::integrity::Loss;
use crate::network::handshakes::Handshakes;
use crate::network::validate::{ValidationError, validate};
use crate::requests::StreamChange;
use crate::snapshots::Received;
use crate::writes::queue::ForwardedBatch;
use crate::{Node, Stopped};

impl<A: Send + 'static> Node<A> {
    pub(crate) fn send(&self, messages: Vec<Message>) {
        if !messages.is_empty() {
            self.network.send(messages, self.header(), &self.core);
        }
    }

    pub(crate) fn health(&self) -> ReportedHealth {
        ReportedHealth {
            is_hung: self.disk.hung.should_not_lead(),
            is_full: self.disk.wal.is_full(),
            has_apply_backlog: self.service.hung.is_late()
                || self.service.commits.backlog_bytes() as u64 > self.snapshotter.policy().in_flight_bytes_max(),
            is_corrupt: self.integrity.is_corrupt(),
            is_slow: self.succession.is_slow(),
            is_last_resort: self.settings.is_last_resort,
            connected_voters: self.network.connected_voters(),
            disk_latency: self.disk.wal.latency(),
        }
    }

    pub(crate) fn header(&self) -> MessageHeader {
        let time = self.network.time_to_send(&self.core);
        let hashes = self.integrity.hashes_at(self.service.commits.applied(), &self.core);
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
                self.snapshotter.on_sent(peer, delivered, &mut self.core, self.now);
            }
            // A follower has rejected a snapshot of this member's state. That state may be corrupt,
            // so verify it early.
            PeerEvent::SnapshotRejected => self.integrity.suspect_corruption(),
            PeerEvent::Join { change, reply } => self.on_request(Request::Reconfigure { change, reply }),
            PeerEvent::Call { body, reply } => self.on_call(&body, reply),
            PeerEvent::Describe { reply } => self.on_request(Request::Describe { reply }),
            PeerEvent::Located { peer, url } => {
                if self.members.locate(peer, url.clone()) {
                    info!(peer = peer.0, %url, "found a member at a new address");
                    self.network.connect_members(&mut self.members);
                }
            }
            // A peer already belongs to a cluster. If this member's log is still unused, the member
            // stops, so that its next start can join that cluster.
            PeerEvent::Preempted { by }
                if self.members.vote_guard.is_fresh() && self.members.cluster_id().is_none() =>
            {
                return Err(Stopped::Preempted { by });
            }
            PeerEvent::Preempted { .. } => {}
            PeerEvent::Displaced { by } => return Err(Stopped::Displaced { by }),
            PeerEvent::OtherCluster { at } => return Err(Stopped::OtherCluster { at }),
            PeerEvent::ForeignMembers { urls } => self.network.on_foreign_members(urls),
            PeerEvent::PeerVoters { voters } => return self.handshakes().check_voters(&voters),
            PeerEvent::CheckPeer { peer, process, log, reply } => {
                self.handshakes().check_peer(peer, process, log, reply)
            }
            PeerEvent::CheckRemoved { peer, log, reply } => self.handshakes().confirm_removal(peer, log, reply),
            PeerEvent::Accepted { peer, leader } => {
                self.members.vote_guard.accepted(peer);
                self.network.table.note_accepted(peer, leader);
                self.on_messages_lost(peer, StreamChange::Opened);
                self.handshakes().write_directory_ids();
                for request in self.members.release_votes() {
                    self.on_message(request, None)?;
                }
                self.election.campaign_at_start(&mut self.core, &self.members, &self.network.table, false);
            }
            PeerEvent::StreamOpened { peer } => {
                self.network.table.note_attached(peer);
                self.on_messages_lost(peer, StreamChange::Opened);
                // Send heartbeats now, because the peer's response resumes replication to that
                // peer. Otherwise replication would wait for the next tick.
                self.core.send_heartbeats();
                self.election.campaign_at_start(&mut self.core, &self.members, &self.network.table, false);
            }
            PeerEvent::Unreachable { peer } => {
                self.network.table.note_unreachable(peer);
                self.core.report_unreachable(peer);
                self.on_messages_lost(peer, StreamChange::Broken);
            }
            PeerEvent::ConnectionRefused { peer } => {
                self.network.table.note_refused(peer);
                if Some(peer) == self.election.leader() {
                    self.election.on_leader_gone(&mut self.core, &self.members);
                }
            }
            PeerEvent::Rejected { peer, rejection } => return self.handshakes().on_rejected(peer, rejection),
        }
        Ok(())
    }

    pub(crate) fn handshakes(&mut self) -> Handshakes<'_> {
        Handshakes {
            core: &self.core,
            members: &mut self.members,
            wal: &mut self.disk.wal,
            integrity: &mut self.integrity,
            peers: &*self.network.peers,
            published: self.service.commits.published(),
        }
    }

    /// Retries the requests to the leader after a stream to or from the leader has broken or
    /// opened. The transport drops messages while there is no stream, so requests may have been
    /// lost.
    fn on_messages_lost(&mut self, peer: MemberId, stream: StreamChange) {
        if Some(peer) == self.election.leader() {
            self.requests.messages_lost(stream, self.now);
        }
    }

    /// Handles a message that has only partly arrived. A part from the leader counts as a
    /// heartbeat, and a part from a follower counts as a heartbeat response.
    ///
    /// On a slow link, a large message fills the router's queue, which delays or drops heartbeats.
    /// The follower must not campaign then, and it must respond, or the leader would lose its
    /// quorum.
    fn on_partial_message(&mut self, peer: MemberId) -> Result<(), Stopped> {
        let status = self.core.status();
        if Some(peer) != status.leader {
            self.network.note_active(peer, &mut self.core, self.now);
            return Ok(());
        }
        let heartbeat = raft_rs::forge_heartbeat(peer, status.id, status.term);
        self.on_message(heartbeat, None)
    }

    /// Handles a message between a follower and the leader that is not for raft.
    fn on_forward(&mut self, message: &Message) {
        let from = MemberId(message.from);
        match Forward::read(message) {
            Some(Forward::Writes { batch, writes, timeout, reserve }) => {
                self.network.note_active(from, &mut self.core, self.now);
                self.on_forwarded_writes(ForwardedBatch::new(from, batch, writes, timeout, reserve));
            }
            Some(Forward::Response { batch, rejected, admission }) => {
                self.requests.proposals.on_response(batch, rejected, admission, self.now)
            }
            Some(Forward::Receipt(receipt)) => self.requests.proposals.on_receipt(from, receipt),
            Some(Forward::LeaderRequest { number, body }) => {
                // Check for a new leader first. A change of leader drops all earlier leader
                // requests, so noticing the change later would drop this request too.
                self.note_leadership();
                if self.member_rejection().is_none() {
                    self.requests.on_forwarded_request(from, number, body, &self.core);
                }
            }
            Some(Forward::LeaderResponse { number, term, body }) => {
                self.requests.on_leader_response(from, number, term, body, &self.core);
            }
            Some(Forward::LateDisk) => self.network.table.note_late_disk(from, self.now),
            None => self.count_rejected("forwarded command"),
        }
    }

    fn on_packet(&mut self, packet: Packet) -> Result<(), Stopped> {
        let from = MemberId(packet.message.from);
        if !self.members.may_be_of_older_cluster(from) && !self.integrity.check_packet(&packet, &self.core, self.now) {
            self.count_rejected("diverged");
            return Ok(());
        }
        self.network.table.note_health(from, packet.header.health);
        // Ignore the applied index in the header of an append. An append may have been queued
        // behind other entries, so its header can be seconds old.
        if let Some(hashes) = packet.header.hashes.filter(|_| packet.message.msg_type != MessageType::MsgAppend) {
            self.network.table.note_applied(from, hashes.index);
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
        if let Err(rejection) = validate(&message, &self.core) {
            return self.on_rejected(&message, rejection);
        }

        self.network.note_message(&message, time, &self.core, self.now);
        self.election.heard(from);
        self.step_if_able(message);
        Ok(())
    }

    /// Passes a valid message to the core, unless this member cannot act on it.
    ///
    /// A member that may not vote yet holds vote requests back. It refuses a leadership transfer if
    /// it may not vote, or if its disk is slow or its service is hung. It drops an append for which
    /// it lacks disk space or memory.
    #[inline]
    fn step_if_able(&mut self, message: Message) {
        let from = MemberId(message.from);
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote if !self.members.may_vote() => {
                self.members.vote_guard.hold_vote(message);
            }
            MessageType::MsgTimeoutNow if !self.members.may_vote() => self.count_rejected("no vote yet"),
            MessageType::MsgTimeoutNow if self.disk.hung.is_late() => self.count_rejected("disk slow"),
            MessageType::MsgTimeoutNow if self.service.hung.should_not_lead() => self.count_rejected("service hung"),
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
                    self.service.commits.mark_awaited(commit);
                }
                self.core.step(message);
            }
            MessageType::MsgAppendResponse => {
                self.network.table.note_append_response(&message, self.now);
                self.network.table.note_watchers(from, raft_rs::has_watchers_tag(&message));
                self.core.step(message);
            }
            MessageType::MsgHeartbeatResponse => {
                if message.term == self.core.status().term {
                    self.network.table.note_heartbeat_response(&message);
                }
                self.core.step(message);
            }
            _ => self.core.step(message),
        }
    }

    fn on_rejected(&mut self, message: &Message, rejection: ValidationError) -> Result<(), Stopped> {
        let from = MemberId(message.from);
        match rejection {
            ValidationError::Invalid(reason) => {
                debug!(from = message.from, kind = ?message.get_msg_type(), reason, "message rejected");
                self.count_rejected(reason);
                Ok(())
            }
            // This data directory is new and never held the entries, so the member must have
            // acknowledged them with another directory.
            ValidationError::DataLost { last, .. } if self.members.vote_guard.is_fresh() && last == BOOTSTRAP.index => {
                Err(Stopped::OtherDirectory { peer: from, is_new: true })
            }
            ValidationError::DataLost { commit, last } => {
                self.integrity.on_loss(Loss { leader: from, commit, last, since: self.now });
                Ok(())
            }
        }
    }

    pub(crate) fn count_rejected(&self, reason: &'static str) {
        self.metrics.messages_rejected.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Reserves space in the WAL for an append. Returns false if the disk or the memory is full.
    fn reserve_space(&mut self, append: &Message) -> bool {
        if append.entries.is_empty() {
            return true;
        }

        // Uncommitted entries do not count toward the memory limit, because committing them may
        // require a later entry. Committed entries that wait to be applied may use all of the log's
        // memory, because they accumulate while a snapshot is being installed.
        let queued_bytes = self.disk.wal.queued_bytes();
        let has_memory = queued_bytes <= self.snapshotter.policy().in_flight_bytes_max()
            && queued_bytes + self.service.commits.backlog_bytes() as u64 <= self.snapshotter.policy().memory_bytes_max;
        if !has_memory {
            return false;
        }
        self.disk.wal.reserve(append.entries.iter().map(entry_bytes).sum())
    }

    /// Steps raft with a received snapshot once its file is open.
    pub(crate) fn on_received(&mut self, message: Message, received: Received) -> Result<(), Stopped> {
        if self.integrity.has_loss() {
            return Ok(());
        }
        if !received.matches(&message) {
            self.count_rejected("snapshot meta");
            return Ok(());
        }
        let from = MemberId(message.from);
        let published = self.service.commits.published();
        if !self.integrity.check_snapshot(from, &received.meta, published, &self.core, self.now) {
            self.count_rejected("diverged");
            return Ok(());
        }
        match validate(&message, &self.core) {
            Ok(()) => {
                self.snapshotter.install(message, received, &mut self.core);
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
                let deadline = self.requests.deadline(self.now);
                self.changes.accept_forwarded(change, reply, leads, deadline);
            }
            Ok(Call::Lags) => channel::respond(reply, to_json(&self.network.lags(&self.core, &self.members, self.now))),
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
}
