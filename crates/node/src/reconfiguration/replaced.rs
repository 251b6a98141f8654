//! Decides whether a removed member may rejoin.
//!
//! A member is replaced when an empty data directory at its address takes its place. If the old
//! directory returns, the member sets its files aside and rejoins, unless its log contradicts the
//! cluster's. Such a log may hold the only copy of acknowledged writes. Peers accept no messages
//! from a removed member, so the handshake itself carries a summary of the log.

use raftkv_cluster::{LogSummary, MemberId};
use raftkv_transport::{PeerCheck, PeerRejection};

use crate::integrity::log_comparison::{LogComparison, PeerEntry, compare_logs, term_hash};
use crate::{Node, Stopped};

impl<A: Send + 'static> Node<A> {
    /// Returns why this member stops after it has replayed its own removal at startup.
    pub(crate) fn removal(&self) -> Stopped {
        if self.members.replaced(self.settings.id).is_some() { Stopped::MemberReplaced } else { Stopped::Removed }
    }

    /// Returns why this member stops after a peer has rejected it as replaced.
    pub(crate) fn reported_replacement(&self) -> Stopped {
        // During a bootstrap, the peer may belong to an older cluster. `Removed` is then the
        // harmless choice: it writes no mark into a data directory that has no cluster ID.
        let is_bootstrapping = self.members.vote_guard.is_fresh() && self.members.cluster_id().is_none();
        if is_bootstrapping { Stopped::Removed } else { Stopped::MemberReplaced }
    }

    /// Summarizes this member's log for its handshakes. Returns `None` while a snapshot is
    /// replacing the log.
    pub(crate) fn log_summary(&self) -> Option<LogSummary> {
        let applied = self.commits.published();
        let last = self.core.last_index();
        let applied_hash = self.core.log_hash(applied)?;
        let last_hash = self.core.log_hash(last)?;
        let last_term = self.core.term_at(last)?;
        let applied_term_hash = term_hash(self.core.term_hashes(), applied);
        Some(LogSummary { applied, applied_hash, applied_term_hash, last, last_term, last_hash })
    }

    /// Returns the response to the handshake of a removed peer. It is always a rejection, and only
    /// `MemberReplaced` tells the peer to rejoin.
    pub(crate) fn check_removed(&self, peer: MemberId, log: Option<LogSummary>) -> PeerCheck {
        if self.members.replaced(peer).is_none() {
            return Err(PeerRejection::Removed);
        }
        match log {
            // The peer retries, and has a summary after its first tick.
            None => Err(PeerRejection::NotAMember),
            Some(log) if self.is_contradicted_by(log) => Err(PeerRejection::Diverged),
            Some(_) => Err(PeerRejection::MemberReplaced),
        }
    }

    /// Compares the log of a replaced peer with this member's.
    fn is_contradicted_by(&self, log: LogSummary) -> bool {
        // With the same log, the peer cannot be ahead: it applies nothing from its replacement on.
        if log.applied > self.commits.published() {
            return true;
        }

        let term_hash = Some(log.applied_term_hash);
        let applied = PeerEntry { index: log.applied, term: None, log_hash: log.applied_hash, term_hash };
        if compare_logs(&self.core, applied, log.applied) == LogComparison::Contradictory {
            return true;
        }

        // The peer's last entry may be uncommitted, so it must match only if the terms are equal.
        let last = PeerEntry { index: log.last, term: Some(log.last_term), log_hash: log.last_hash, term_hash: None };
        compare_logs(&self.core, last, 0) == LogComparison::Contradictory
    }
}
