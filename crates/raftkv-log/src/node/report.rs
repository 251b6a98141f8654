//! What a node tells operators: its status, and which members lag behind. Only the leader knows the
//! latter, so the others ask it.

use bytes::Bytes;
use tokio::sync::oneshot;

use super::Node;
use crate::channel;
use crate::cluster::ClusterId;
use crate::status::{Lag, Lags, MemberStatus, NodeStatus, Queues, WalStatus};

/// A follower sends this to the leader in the place of a change of the members.
pub const LAGS_QUESTION: &[u8] = b"\"lags\"";

impl<A: Send + 'static> Node<A> {
    pub(super) fn status(&self) -> NodeStatus {
        let core = self.core.status();
        let connections = self.peers.status();
        let members = self.members.iter().map(|member| MemberStatus {
            id: member.id,
            urls: member.urls.clone(),
            profile: self.members.profile(member.id),
            votes: self.core.conf_state().voters.contains(&member.id),
            progress: self.core.progress(member.id),
            connection: connections.iter().find(|peer| peer.id == member.id).cloned(),
        });
        NodeStatus {
            id: core.id,
            bootstrap_hash: format!("{:016x}", self.settings.bootstrap_hash),
            cluster_id: self.members.cluster_id().as_ref().map(ClusterId::to_string),
            role: self.core.role(),
            term: core.term,
            leader: core.leader,
            commit: core.commit,
            members: members.collect(),
            snapshot: self.snapshotter.status(),
            wal: WalStatus { hung: self.hung_disk.hangs(), ..self.log.status() },
            queues: Queues {
                proposals: self.proposals.len(),
                proposed_bytes: self.proposals.bytes(),
                reads: self.reads.len(),
                unapplied_bytes: self.commits.backlog_bytes(),
            },
        }
    }

    /// Answers a client of this member.
    pub(super) fn find_lags(&self, reply: oneshot::Sender<Option<Lags>>) {
        let leader = self.election.leader();
        if leader == 0 || self.core.is_leader() {
            return channel::answer(reply, self.lags());
        }
        let asked = self.peers.reconfigure(leader, Bytes::from_static(LAGS_QUESTION));
        // It ends when the leader answers, or when the connection closes.
        tokio::spawn(async move {
            let lags = asked.await.ok().and_then(|answer| serde_json::from_slice(&answer).ok());
            channel::answer(reply, lags.flatten());
        });
    }

    /// Answers another member.
    pub(super) fn tell_lags(&self, reply: oneshot::Sender<Bytes>) {
        let lags = serde_json::to_vec(&self.lags()).expect("numbers are JSON");
        channel::answer(reply, lags.into());
    }

    /// Returns `None` unless this member leads.
    fn lags(&self) -> Option<Lags> {
        let last = self.core.last_index();
        let lag = |id: u64| {
            let progress = self.core.progress(id)?;
            let is_up = self.election.is_up(id, self.now);
            Some((id, Lag { entries: last.saturating_sub(progress.matched), is_up }))
        };
        self.members.iter().map(|member| lag(member.id)).collect()
    }
}
