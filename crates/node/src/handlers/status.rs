//! Builds the responses to status requests.
//!
//! Two kinds of request need calls to peers. A member's *lag* is the number of entries that it
//! lacks, which only the leader knows. A member's *position* is how far it has stored and applied
//! the log, which only that member knows.

use std::time::Duration;

use raftkv_channels as channel;
use raftkv_cluster::discovery::ClusterView;
use raftkv_cluster::status::{Lags, MemberStatus, NodeStatus, Position, Positions, WalStatus};
use raftkv_cluster::{ClusterId, LogPosition, MemberId};
use tokio::sync::oneshot;

use crate::Node;
use crate::formats::call::{Call, ask_members, to_json};
use crate::timer::ticks;

/// How long to wait for the positions. A member that does not respond is left out.
const POSITION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the status lists a finding after it was resolved.
const FINDING_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The number of recent terms whose first index a position lists.
const LOG_TERMS_MAX: usize = 16;

impl<A: Send + 'static> Node<A> {
    pub(crate) fn status(&self) -> NodeStatus {
        let core = self.core.status();
        let connections = self.network.peers.status();
        let members = self.members.iter().map(|member| MemberStatus {
            id: member.id,
            urls: member.urls.clone(),
            profile: self.members.profile(member.id),
            secrets: Vec::new(),
            votes: self.core.configuration().voters.contains(&member.id),
            stays_learner: self.members.awaits_operator(member.id),
            is_too_small: self.core.configuration().learners.contains(&member.id)
                && self.members.check_memory(member.id).is_err(),
            progress: self.core.progress(member.id),
            connection: connections.iter().find(|peer| peer.id == member.id).cloned(),
        });
        let oldest_finding = self.now.earlier_by(ticks(FINDING_AGE_MAX, self.settings.tick));
        NodeStatus {
            id: core.id,
            bootstrap_hash: format!("{:016x}", self.settings.bootstrap_hash),
            cluster_id: self.members.cluster_id().as_ref().map(ClusterId::to_string),
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            commit: core.commit,
            position: self.position(),
            members: members.collect(),
            upgrade_waits_for: self.outdated_members(),
            snapshot: self.snapshotter.status(),
            wal: WalStatus { hung: self.disk.hung.hangs(), ..self.disk.wal.status() },
            queues: self.requests.queues(&self.service.commits),
            findings: self.integrity.findings(oldest_finding),
            verify_error: self.integrity.verify_error(),
            set_aside: self.integrity.leftover_copies(),
        }
    }

    /// Returns the members that keep the cluster from using this version's command format.
    fn outdated_members(&self) -> Vec<MemberId> {
        let newest = self.settings.process.profile.command_format;
        // The format in use is 0 until the cluster is bootstrapped.
        let is_upgrading = (1..newest).contains(&self.members.command_format());
        if is_upgrading { self.members.too_old_for(newest).collect() } else { Vec::new() }
    }

    /// Returns this member's view of the cluster, for discovery.
    pub(crate) fn view(&self) -> ClusterView {
        let index = self.core.last_index();
        let last = LogPosition { term: self.core.term_at(index).unwrap_or(0), index };
        let view =
            self.members.view(self.election.leader(), self.core.status().commit, last, self.settings.is_temporary);
        ClusterView { is_fully_connected: self.network.peers.status().iter().all(|peer| peer.stream_in), ..view }
    }

    /// Returns the first retained entry of each recent term, newest first.
    fn log_terms(&self) -> Vec<LogPosition> {
        let mut starts = Vec::new();
        let mut last = self.core.last_index();
        while starts.len() < LOG_TERMS_MAX
            && let Some(start) = self.start_of_term(last)
        {
            starts.push(start);
            let Some(previous) = start.index.checked_sub(1) else { break };
            last = previous;
        }
        starts
    }

    /// Returns the first retained entry that has the same term as the entry at `index`.
    fn start_of_term(&self, index: u64) -> Option<LogPosition> {
        let term = self.core.term_at(index)?;
        // Terms never decrease in a log, which allows a binary search.
        let mut low = 0;
        let mut high = index;
        while low < high {
            let middle = low.midpoint(high);
            if self.core.term_at(middle) == Some(term) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        Some(LogPosition { term, index: high })
    }

    /// Serves a lag request from a local client.
    pub(crate) fn find_lags(&self, reply: oneshot::Sender<Option<Lags>>) {
        let Some(leader) = self.election.leader().filter(|_| !self.core.is_leader()) else {
            return channel::respond(reply, self.network.lags(&self.core, &self.members, self.now));
        };
        let asked = self.network.peers.call(leader, to_json(&Call::Lags));
        // The task ends when the leader responds or the connection closes.
        tokio::spawn(async move {
            let lags: Option<Lags> = match asked.await {
                Ok(body) => serde_json::from_slice(&body).unwrap_or(None),
                Err(_) => None,
            };
            channel::respond(reply, lags);
        });
    }

    /// Asks all connected members for their positions.
    pub(crate) fn find_positions(&self, reply: oneshot::Sender<Positions>) {
        let own = Positions::from([(self.settings.id, self.position())]);
        ask_members(&*self.network.peers, &Call::Position, self.settings.status_timeout(POSITION_TIMEOUT), own, reply);
    }

    pub(crate) fn position(&self) -> Position {
        let core = self.core.status();
        let to_leader = self.network.peers.status().into_iter().find(|peer| Some(peer.id) == core.leader);
        Position {
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            stored: self.core.durable_index(),
            committed: core.commit,
            applied: self.service.commits.applied(),
            log_terms: self.log_terms(),
            round_trip_seconds: to_leader.and_then(|peer| peer.round_trip_seconds),
            is_last_resort: self.settings.is_last_resort,
        }
    }
}
