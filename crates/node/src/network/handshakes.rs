//! Decides which peers may connect, and whether a peer's rejection stops this member.
//!
//! A *directory ID* is the random number that identifies a data directory. A directory is *fresh*
//! if it has never participated in a cluster.
//!
//! A member is *replaced* when an empty data directory at its address takes its place. If the old
//! directory returns, the member sets its files aside and rejoins, unless its log contradicts the
//! cluster's. Such a log may hold the only copy of acknowledged writes. Peers accept no messages
//! from a removed member, so the handshake itself carries a summary of the log.

use raftkv_base::rare_paths::count_reached;
use raftkv_channels as channel;
use raftkv_cluster::{LogSummary, MemberId, Process};
use raftkv_transport::{PeerCheck, PeerRejection, Peers};
use raftkv_wal::Append;
use tokio::sync::oneshot;
use tracing::{debug, warn};

use crate::Stopped;
use crate::core::Core;
use crate::disk::durable_log::{DurableLog, OnDurable};
use crate::integrity::Integrity;
use crate::integrity::log_comparison::{LogComparison, PeerEntry, compare_logs, term_hash};
use crate::membership::members::{DirectoryCheck, Members};

/// The parts of the node that a handshake needs.
pub struct Handshakes<'a> {
    pub core: &'a Core,
    pub members: &'a mut Members,
    pub wal: &'a mut DurableLog,
    pub integrity: &'a mut Integrity,
    pub peers: &'a dyn Peers,
    /// Index of the last entry published to the service.
    pub published: u64,
}

impl Handshakes<'_> {
    /// Checks the directory ID in a peer's handshake. A new directory ID is persisted before the
    /// response is sent.
    pub fn check_peer(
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
                // A recent handshake may have queued this directory ID, so the response waits until
                // the ID is durable. Unrelated appends must not delay the response: a leader with a
                // hung disk needs this peer to elect a successor.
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
            // The leader knows all members, so it rejects an unknown peer. A follower may have
            // missed a join, and must accept the new member's messages to catch up. That is safe,
            // because raft ignores responses from non-members.
            DirectoryCheck::NotAMember if self.core.is_leader() => {
                channel::respond(reply, Err(PeerRejection::NotAMember))
            }
            DirectoryCheck::NotAMember => {
                self.members.note_unlisted(peer);
                channel::respond(reply, Ok(()));
            }
        }
    }

    /// Rejects a removed peer, which tells the peer that it can shut down permanently.
    ///
    /// Sends no response if the peer is not removed, or if this member may not confirm removals
    /// yet. The peer then retries.
    pub fn confirm_removal(&self, peer: MemberId, log: Option<LogSummary>, reply: oneshot::Sender<PeerCheck>) {
        if self.members.is_removed(peer) && self.core.may_confirm_removals() {
            channel::respond(reply, self.check_removed(peer, log));
        }
    }

    /// Returns the response to the handshake of a removed peer. It is always a rejection, and only
    /// `MemberReplaced` tells the peer to rejoin.
    fn check_removed(&self, peer: MemberId, log: Option<LogSummary>) -> PeerCheck {
        if self.members.replaced(peer).is_none() {
            return Err(PeerRejection::Removed);
        }
        match log {
            // The peer has a log summary only after its first tick. This rejection makes it retry.
            None => Err(PeerRejection::NotAMember),
            Some(log) if self.is_contradicted_by(log) => Err(PeerRejection::Diverged),
            Some(_) => Err(PeerRejection::MemberReplaced),
        }
    }

    /// Whether the log of a replaced peer contradicts this member's log.
    fn is_contradicted_by(&self, log: LogSummary) -> bool {
        // A replaced peer applies neither the entry that replaced it nor any later entry. So if the
        // peer has applied more entries than this member, the two logs differ.
        if log.applied > self.published {
            return true;
        }

        let term_hash = Some(log.applied_term_hash);
        let applied = PeerEntry { index: log.applied, term: None, log_hash: log.applied_hash, term_hash };
        if compare_logs(self.core, applied, log.applied) == LogComparison::Contradictory {
            return true;
        }

        // The peer's last entry may be uncommitted, so it must match only if the terms are equal.
        let last = PeerEntry { index: log.last, term: Some(log.last_term), log_hash: log.last_hash, term_hash: None };
        compare_logs(self.core, last, 0) == LogComparison::Contradictory
    }

    /// Stops this member if a peer's rejection shows that it must not take part in the cluster.
    pub fn on_rejected(&mut self, peer: MemberId, rejection: PeerRejection) -> Result<(), Stopped> {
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

    /// Returns why this member stops after a peer has rejected it as replaced.
    fn reported_replacement(&self) -> Stopped {
        // During a bootstrap, the rejecting peer may belong to an older cluster. `Removed` is then
        // the safe choice, because it writes no mark file into a data directory that has no cluster
        // ID.
        let is_bootstrapping = self.members.vote_guard.is_fresh() && self.members.cluster_id().is_none();
        if is_bootstrapping { Stopped::Removed } else { Stopped::MemberReplaced }
    }

    /// Stops this member if it is the only voter, but a peer lists a voter that this member has
    /// never known.
    ///
    /// In that case, this member's data directory was rolled back to a time when the cluster had no
    /// other voter. Such a member elects itself, and accepts no messages from the real leader.
    pub fn check_voters(&self, voters: &[MemberId]) -> Result<(), Stopped> {
        let knows_all_changes = self.core.configuration().voters == [self.core.status().id] && self.core.may_change();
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

    /// Summarizes this member's log for its handshakes. Returns `None` while a snapshot is
    /// replacing the log.
    pub fn log_summary(&self) -> Option<LogSummary> {
        let applied = self.published;
        let last = self.core.last_index();
        let applied_hash = self.core.log_hash(applied)?;
        let last_hash = self.core.log_hash(last)?;
        let last_term = self.core.term_at(last)?;
        let applied_term_hash = term_hash(self.core.term_hashes(), applied);
        Some(LogSummary { applied, applied_hash, applied_term_hash, last, last_term, last_hash })
    }

    /// Persists the directory IDs of peers now known to belong to this cluster. Log writes are
    /// ordered, so the IDs are durable before any later vote or entry.
    pub fn write_directory_ids(&mut self) {
        let directory_ids = self.members.take_directory_ids_to_write();
        if !directory_ids.is_empty() {
            self.wal.append(Append { directory_ids, ..Append::default() }, OnDurable::Nothing);
        }
    }
}
