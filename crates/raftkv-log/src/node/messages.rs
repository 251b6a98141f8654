//! What peers send: raft messages, forwarded writes, handshakes, and reports of the transport.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::oneshot;
use tracing::{debug, warn};

use super::admit::{AdmitError, admit};
use super::durable_log::OnDurable;
use super::members::DirectoryCheck;
use super::report::LAGS_QUESTION;
use super::snapshotter::Received;
use super::{Node, Stopped};
use crate::channel::{self, COMMAND_BYTES_MAX, Change, Proposal, Rejection, RequestId, Space, Writes};
use crate::cluster::{Member, Process};
use crate::metrics::Reason;
use crate::transport::{Event, Introduction, PeerCheck, PeerRejection};
use crate::wal::Append;
use crate::wal::record::entry_bytes;

/// Raft uses the priority of votes only. In the answers of a follower, each of its bits names a
/// hindrance: the disk is full, or many committed entries wait for the service.
const FULL: i64 = 1;
const CONGESTED: i64 = 2;

/// Tells the leader, in the answers to it, what hinders this member.
pub fn tell_hindrances(messages: &mut [Message], is_full: bool, is_congested: bool) {
    let hindrances = if is_full { FULL } else { 0 } | if is_congested { CONGESTED } else { 0 };
    if hindrances != 0 {
        let answers = messages.iter_mut().filter(|message| is_answer_to_leader(message));
        answers.for_each(|answer| answer.priority = hindrances);
    }
}

fn is_answer_to_leader(message: &Message) -> bool {
    matches!(message.get_msg_type(), MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse)
}

impl<A: Send + 'static> Node<A> {
    pub(super) fn on_peer(&mut self, event: Event) -> Result<(), Stopped> {
        match event {
            Event::Message(message) => return self.on_message(message),
            Event::Snapshot { message } => self.snapshotter.open(message),
            Event::SnapshotSent { peer, delivered } => {
                self.snapshotter.on_sent(peer, delivered, &mut self.core, self.now);
            }
            Event::Reconfigure { body, reply, .. } if body == LAGS_QUESTION => self.tell_lags(reply),
            Event::Join { join_request, reply } => {
                self.on_request(Proposal::Reconfigure { change: Change::Join(join_request), reply });
            }
            Event::Reconfigure { body, reply, .. } => {
                let leads = self.core.is_leader() && self.stop_by.is_none();
                let deadline = self.now + self.request_ticks + 1;
                self.changes.accept_forwarded(&body, reply, leads, deadline);
            }
            Event::Introduce { join_request, command_format, reply } => {
                channel::answer(reply, self.introduce(&join_request, command_format));
            }
            Event::Propose { from, proposals, reply } => {
                let outcomes = self.append_forwarded(from, &proposals);
                channel::answer(reply, outcomes);
            }
            Event::CheckPeer { peer, process, reply } => self.check_peer(peer, process, reply),
            Event::Accepted { peer, leader } => {
                self.members.accepted(peer, leader);
                self.write_directory_ids();
                for request in self.members.release_votes() {
                    self.on_message(request)?;
                }
                self.election.campaign_at_start(&mut self.core, &self.members, false);
            }
            Event::StreamOpened { peer } => {
                self.members.attached(peer);
                self.election.campaign_at_start(&mut self.core, &self.members, false);
            }
            Event::Unreachable { peer } => {
                self.members.unreachable(peer);
                self.election.lost(peer);
                self.core.report_unreachable(peer);
            }
            Event::ConnectionRefused { peer } => {
                self.election.lost(peer);
                if peer == self.election.leader() {
                    self.election.on_leader_gone(&mut self.core, &self.members);
                }
            }
            Event::Rejected { peer, rejection: PeerRejection::OtherDirectory } => {
                return self.on_unknown_directory(peer);
            }
            Event::Rejected { peer, rejection: PeerRejection::Superseded } => return Err(Stopped::Superseded { peer }),
            Event::Rejected { rejection: PeerRejection::Removed, .. } => return Err(Stopped::Removed),
            Event::Rejected { peer, rejection: PeerRejection::Replaced } => return Err(Stopped::Replaced { peer }),
            Event::Rejected { peer, rejection } => debug!(peer, ?rejection, "refused by a peer"),
        }
        Ok(())
    }

    /// A peer knows this member by another data directory.
    fn on_unknown_directory(&mut self, peer: u64) -> Result<(), Stopped> {
        // Both have the same store, so this directory was wiped.
        if !self.members.is_fresh() || self.members.cluster_id().is_some() {
            return Err(Stopped::OtherDirectory { peer });
        }
        if self.members.refused(peer) {
            let connections = self.peers.status();
            let urls = connections.iter().filter(|other| other.id == peer).flat_map(|other| &other.urls);
            let urls: Vec<String> = urls.map(ToString::to_string).collect();
            warn!(
                "member {peer} at {} belongs to an older cluster, which knows this machine with another data directory. \
                 This member waits and does not vote. If the old cluster is no longer needed, stop member {peer}, and start \
                 this one again. If it is in use, add this machine to it under a new ID",
                urls.join(" and ")
            );
        }
        Ok(())
    }

    fn on_message(&mut self, message: Message) -> Result<(), Stopped> {
        if self.members.may_be_of_older_cluster(message.from) {
            match message.get_msg_type() {
                MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.members.hold_vote(message),
                _ => self.count_rejected("sender has not accepted this member"),
            }
            return Ok(());
        }
        if let Err(rejection) = admit(&message, &self.core) {
            return self.on_refused(&message, rejection);
        }
        self.election.heard(message.from, self.now);
        if is_answer_to_leader(&message) {
            self.election.note_congestion(message.from, message.priority & CONGESTED != 0);
            let is_full = message.priority & FULL != 0;
            self.log.note_follower(message.from, is_full, &self.core.conf_state().voters);
        }
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote if !self.members.may_vote() => {
                self.members.hold_vote(message);
            }
            MessageType::MsgTimeoutNow if !self.members.may_vote() => self.count_rejected("no vote yet"),
            // It would have to refuse all writes. The present leader tries another member.
            MessageType::MsgTimeoutNow if self.log.is_full() => self.count_rejected("no room in the log"),
            MessageType::MsgTimeoutNow if self.hung_disk.is_late() => self.count_rejected("the disk is late"),
            // The leader must not count on this member, and the answers would wait for the disk.
            MessageType::MsgHeartbeat if self.hung_disk.is_left_behind() => self.count_rejected("the disk hangs"),
            // The leader sends it again, as if it had been lost on its way.
            MessageType::MsgAppend if !self.has_space_for(&message) => self.count_rejected("no room in the log"),
            MessageType::MsgReadIndex => {
                // A client of that follower waits. If the follower lacks committed entries, it
                // should hear of them at once.
                let commit = self.core.status().commit;
                if self.core.reached(message.from).is_some_and(|reached| reached < commit) {
                    self.commits.notifier.await_commit(commit);
                }
                self.core.step(message);
            }
            MessageType::MsgAppendResponse => {
                self.snapshotter.note_answer(message.from, self.now);
                self.core.step(message);
            }
            MessageType::MsgHeartbeatResponse => {
                if message.term == self.core.status().term {
                    self.changes.liveness_check.heard(&message);
                }
                self.core.step(message);
            }
            _ => self.core.step(message),
        }
        Ok(())
    }

    fn on_refused(&self, message: &Message, rejection: AdmitError) -> Result<(), Stopped> {
        match rejection {
            AdmitError::Invalid(reason) => {
                debug!(from = message.from, kind = ?message.get_msg_type(), reason, "message refused");
                self.count_rejected(reason);
                Ok(())
            }
            // This directory never held the entries, so another directory acknowledged them.
            AdmitError::DataLost { .. } if self.members.is_fresh() => {
                Err(Stopped::OtherDirectory { peer: message.from })
            }
            AdmitError::DataLost { commit, last } => Err(Stopped::DataLost { leader: message.from, commit, last }),
        }
    }

    fn count_rejected(&self, reason: &'static str) {
        self.metrics.messages_rejected.get_or_create(&Reason { reason }).inc();
    }

    fn has_space_for(&mut self, append: &Message) -> bool {
        append.entries.is_empty() || self.log.reserve(append.entries.iter().map(entry_bytes).sum())
    }

    /// Steps the message of a received snapshot whose file is open.
    pub(super) fn on_received(&mut self, message: Message, received: Received) -> Result<(), Stopped> {
        if self.snapshotter.is_installing() {
            return Ok(());
        }
        if !received.matches(&message) {
            self.count_rejected("snapshot meta");
            return Ok(());
        }
        match admit(&message, &self.core) {
            Ok(()) => {
                self.snapshotter.install(received);
                self.core.step(message);
                Ok(())
            }
            Err(rejection) => self.on_refused(&message, rejection),
        }
    }

    /// Tells a joining member which cluster it belongs to.
    fn introduce(&self, join_request: &Member, command_format: u32) -> Introduction {
        match self.members.introduce(self.settings.bootstrap_hash, join_request, command_format) {
            Ok(introduction) => {
                let body = serde_json::to_vec(&introduction).expect("an introduction is plain data").into();
                Introduction::Member { body }
            }
            Err(Some(reason)) => Introduction::NotAMember(reason),
            Err(None) => Introduction::Removed,
        }
    }

    /// Appends another member's writes if this one leads, and returns which of them it accepts.
    /// They come back to that member as committed entries.
    fn append_forwarded(&mut self, from: u64, proposals: &[(RequestId, Bytes)]) -> Vec<Result<(), Rejection>> {
        // A command in the log must be one that every member can store and apply.
        let is_valid =
            |(request, command): &(RequestId, Bytes)| request.node == from && command.len() <= COMMAND_BYTES_MAX;
        if !proposals.iter().all(is_valid) {
            warn!(from, "forwarded commands refused: too large, or in another member's name");
            self.count_rejected("forwarded command");
            return vec![Err(Rejection::NotUnderstood { member: self.settings.id }); proposals.len()];
        }
        let check = |(_, command): &(_, Bytes)| self.rules.check(command, &self.core, &self.members, &self.log);
        let checked: Vec<_> = proposals.iter().map(check).collect();
        let accepted = proposals.iter().zip(&checked).filter(|(_, checked)| checked.is_ok());
        let commands: Vec<_> = accepted.map(|(proposal, _)| proposal.clone()).collect();
        match self.append_commands(&commands) {
            Ok(()) => checked,
            Err(rejection) => vec![Err(rejection); proposals.len()],
        }
    }

    fn append_commands(&mut self, commands: &[(RequestId, Bytes)]) -> Result<(), Rejection> {
        // If this member leads since the last message, it first names a new store.
        self.note_leadership();
        // Each command was checked for a full disk.
        if let Some(rejection) = self.write_rejection(|| Space::Frees) {
            return Err(rejection);
        }
        if !self.log.reserve_commands(commands.iter().map(|(_, command)| command.len())) {
            return Err(if self.log.is_full() { Rejection::DiskFull } else { Rejection::Busy });
        }
        self.core.propose(Writes::pack(commands))?;
        self.commits.notifier.await_commit(self.core.last_index());
        Ok(())
    }

    /// Writes the nonces of peers that have turned out to belong to this cluster. The log keeps its
    /// order, so they are durable before any vote or entry that follows.
    pub(super) fn write_directory_ids(&mut self) {
        let directory_ids = self.members.take_directory_ids_to_write();
        if !directory_ids.is_empty() {
            self.log.append(Append { directory_ids, ..Append::default() }, OnDurable::Nothing);
        }
    }

    /// Answers a handshake: is this the data directory that the member always had? A new one is put
    /// on record first.
    fn check_peer(&mut self, peer: u64, process: Process, reply: oneshot::Sender<PeerCheck>) {
        let directory_id = process.directory_id;
        match self.members.check_process(peer, process) {
            DirectoryCheck::Known | DirectoryCheck::New => {
                let directory_ids = self.members.take_directory_ids_to_write();
                // An earlier handshake may have brought the nonce a moment ago. Then it is durable
                // when everything appended is.
                if directory_ids.is_empty() && self.log.is_durable() {
                    channel::answer(reply, PeerCheck::Known);
                } else {
                    self.log.append(Append { directory_ids, ..Append::default() }, OnDurable::AcceptPeer(reply));
                }
            }
            DirectoryCheck::Other => {
                if self.members.is_new_refusal(peer, directory_id) {
                    warn!(peer, "refused: this member used another data directory before");
                }
                channel::answer(reply, PeerCheck::OtherDirectory);
            }
            DirectoryCheck::Removed => channel::answer(reply, PeerCheck::Removed),
            // The leader knows all members. Another member may have been away when this one joined.
            // It must listen to the newcomer to learn of it; raft accepts no answers from
            // non-members.
            DirectoryCheck::NotAMember if self.core.is_leader() => channel::answer(reply, PeerCheck::NotAMember),
            DirectoryCheck::NotAMember => {
                self.members.note_stranger(peer);
                channel::answer(reply, PeerCheck::Known);
            }
        }
    }
}
