//! Reports the node status, and what only other members know: the leader has the replication lag,
//! and each member has its own position.

use std::time::Duration;

use tokio::sync::oneshot;

use super::Node;
use super::call::{Call, call_all, to_json};
use super::timer::ticks;
use crate::channel;
use crate::cluster::{ClusterId, LogPosition};
use crate::discovery::ClusterView;
use crate::status::{Lag, Lags, MemberStatus, NodeStatus, Position, Positions, Queues, WalStatus};

/// How long to wait for the positions. A member that does not respond is left out.
const POSITION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the status lists a finding after it was resolved.
const FINDING_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

const LOG_TERMS_MAX: usize = 16;

impl<A: Send + 'static> Node<A> {
    pub(super) fn status(&self) -> NodeStatus {
        let core = self.core.status();
        let connections = self.peers.status();
        let members = self.members.iter().map(|member| MemberStatus {
            id: member.id,
            urls: member.urls.clone(),
            profile: self.members.profile(member.id),
            secrets: Vec::new(),
            votes: self.core.conf_state().voters.contains(&member.id),
            stays_learner: self.members.is_held(member.id),
            is_demoted: self.members.is_demoted(member.id),
            is_too_small: self.core.conf_state().learners.contains(&member.id)
                && self.members.check_memory(member.id).is_err(),
            progress: self.core.progress(member.id),
            connection: connections.iter().find(|peer| peer.id == member.id).cloned(),
        });
        let oldest_finding = self.now.saturating_sub(ticks(FINDING_AGE_MAX, self.settings.tick));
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
            size: self.members.size(),
            upgrade_waits_for: self.outdated_members(),
            snapshot: self.snapshotter.taker.status(),
            wal: WalStatus { hung: self.hung_disk.hangs(), ..self.wal.status() },
            queues: Queues {
                proposals: self.proposals.pending.len(),
                proposed_bytes: self.proposals.pending.bytes(),
                reads: self.reads.len(),
                unapplied_bytes: self.commits.backlog_bytes(),
            },
            findings: self.integrity.findings.open_after(oldest_finding),
            verify_error: self.integrity.verifier.error.clone(),
            set_aside: self.integrity.checks.set_aside.lock().iter().map(|dir| dir.display().to_string()).collect(),
        }
    }

    /// Returns the members that keep the cluster from using this version's command format.
    fn outdated_members(&self) -> Vec<u64> {
        let newest = self.settings.process.profile.command_format;
        // The format in use is 0 until the cluster is bootstrapped.
        let is_upgrading = (1..newest).contains(&self.members.command_format());
        if is_upgrading { self.members.too_old_for(newest).collect() } else { Vec::new() }
    }

    /// Returns this member's view of the cluster, for discovery.
    pub(super) fn view(&self) -> ClusterView {
        let view = self.members.view(self.election.leader(), self.core.status().commit);
        ClusterView { is_temporary: self.settings.is_temporary, ..view }
    }

    /// Finds where the last terms begin. Terms never decrease in a log, so each takes a binary
    /// search.
    fn log_terms(&self) -> Vec<LogPosition> {
        let start_of_term = |mut index: u64| {
            let term = self.core.term_at(index)?;
            let mut low = 0;
            while low < index {
                let middle = low.midpoint(index);
                if self.core.term_at(middle) == Some(term) {
                    index = middle;
                } else {
                    low = middle + 1;
                }
            }
            Some(LogPosition { term, index })
        };
        let newest = start_of_term(self.core.last_index());
        std::iter::successors(newest, |next| start_of_term(next.index.checked_sub(1)?)).take(LOG_TERMS_MAX).collect()
    }

    /// Serves a lag request from a local client.
    pub(super) fn find_lags(&self, reply: oneshot::Sender<Option<Lags>>) {
        let leader = self.election.leader();
        if leader == 0 || self.core.is_leader() {
            return channel::respond(reply, self.lags());
        }
        let asked = self.peers.call(leader, to_json(&Call::Lags));
        // The task ends when the leader responds or the connection closes.
        tokio::spawn(async move {
            let lags = asked.await.ok().and_then(|response| serde_json::from_slice(&response).ok());
            channel::respond(reply, lags.flatten());
        });
    }

    /// Asks all connected members for their positions.
    pub(super) fn find_positions(&self, reply: oneshot::Sender<Positions>) {
        let mut positions = Positions::from([(self.settings.id, self.position())]);
        let connected = Vec::from_iter(self.peers.status().iter().filter(|peer| peer.stream_out).map(|peer| peer.id));
        let responses = call_all::<Position>(&*self.peers, &connected, to_json(&Call::Position), POSITION_TIMEOUT);
        tokio::spawn(async move {
            positions.extend(responses.await);
            channel::respond(reply, positions);
        });
    }

    pub(super) fn position(&self) -> Position {
        let core = self.core.status();
        let to_leader = self.peers.status().into_iter().find(|peer| peer.id == core.leader);
        let followers = self.lags().into_iter().flatten().filter(|(id, lag)| lag.is_up && *id != core.id);
        Position {
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            stored: self.core.durable_index(),
            committed: core.commit,
            applied: self.commits.applied(),
            log_terms: self.log_terms(),
            round_trip_seconds: to_leader.and_then(|peer| peer.round_trip_seconds),
            followers: followers.map(|(id, _)| id).collect(),
            capacity_bytes: *self.integrity.checks.capacity_bytes.lock(),
        }
    }

    /// Returns `None` unless this member is the leader.
    pub(super) fn lags(&self) -> Option<Lags> {
        let last = self.core.last_index();
        let lag = |id: u64| {
            let progress = self.core.progress(id)?;
            let is_up = self.peer_table.is_up(id, self.now);
            let priority = is_up.then(|| self.peer_table.get(id).health.priority);
            Some((id, Lag { entries: last.saturating_sub(progress.matched), is_up, priority }))
        };
        self.members.iter().map(|member| lag(member.id)).collect()
    }
}
