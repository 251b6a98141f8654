//! Starts and stops the tasks of each peer.
//!
//! Each peer has three tasks: one reads the stream of its raft messages, one pings it, and one
//! looks for it at other addresses while its URLs fail. A peer is *listed* if this member's log has
//! it as a member. An unlisted peer has connected on its own, for example because it joined while
//! this member was down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::{ClusterId, Member, MemberId, PeerUrl, metrics};

use crate::connections::discover::{discover, find_duplicate, possible_urls};
use crate::connections::{hints, ping, stream};
use crate::protocol::handshake::{Incarnation, Requester};
use crate::protocol::rejection::{PeerRejection, RequestError};
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// The maximum number of connected peers that the log does not list yet.
const UNLISTED_PEERS_MAX: usize = 64;

/// Owns the peers. Adding a peer starts its tasks, and removing it stops them.
pub struct PeerSupervisor {
    pub shared: Arc<Shared>,
    peers: Mutex<BTreeMap<MemberId, Arc<Peer>>>,
    /// The members with the URLs that the log records. The transport may dial different URLs.
    pub logged: Mutex<Vec<Member>>,
}

impl PeerSupervisor {
    pub fn new(shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(PeerSupervisor { shared, peers: Mutex::default(), logged: Mutex::default() })
    }

    pub fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.peers.lock().get(&id).cloned()
    }

    /// Returns all peers, sorted by ID.
    pub fn peers(&self) -> Vec<Arc<Peer>> {
        self.peers.lock().values().cloned().collect()
    }

    /// Makes `members` the listed peers.
    ///
    /// Adds new members, updates URLs and removes peers that are no longer listed. Peers that were
    /// never listed stay.
    pub fn set_members(self: &Arc<Self>, members: Vec<Member>) {
        let mut peers = self.peers.lock();
        let listed: BTreeSet<MemberId> = members.iter().map(|member| member.id).collect();
        let removed = peers.values().filter(|peer| peer.is_listed() && !listed.contains(&peer.id));
        let removed: Vec<MemberId> = removed.map(|peer| peer.id).collect();
        for id in removed {
            self.remove_from(&mut peers, id);
        }

        for Member { id, urls } in members {
            if id == self.shared.identity.id {
                continue;
            }
            match peers.get(&id) {
                Some(peer) => peer.set_listed_urls(urls),
                None => {
                    let is_listed = true;
                    let peer = self.start(id, urls, is_listed);
                    peers.insert(id, peer);
                }
            }
        }
    }

    /// Returns the peer that sent a request, if the node accepts it.
    ///
    /// Adds an unlisted peer with the URLs that it advertises. This member may have been offline
    /// while the peer joined, and may need the peer's entries to learn of the change.
    pub async fn accept_peer(self: &Arc<Self>, requester: Requester) -> Result<Arc<Peer>, RequestError> {
        let Requester { id, cluster_id, sender, urls } = requester;
        let incarnation = sender.incarnation;
        let known_peers = &self.shared.known_peers;
        if !known_peers.contains(id, incarnation) {
            self.reject_copy(id, incarnation).await?;
        }

        known_peers.check(&self.shared.events, id, &sender).await?;
        let mut peers = self.peers.lock();
        if !known_peers.contains(id, incarnation) {
            // The peer was removed after the check. The node decides again at its next attempt.
            return Err(RequestError::Busy);
        }
        if let Some(peer) = peers.get(&id) {
            peer.check_incarnation(incarnation)?;
            peer.set_claimed_urls(urls);
            peer.record_cluster_id(cluster_id);
            return Ok(peer.clone());
        }

        if peers.values().filter(|peer| !peer.is_listed()).count() >= UNLISTED_PEERS_MAX {
            return Err(RequestError::Busy);
        }
        tracing::info!(peer = id.0, "accepted a connection from a peer that is not in the local member list yet");
        let is_listed = false;
        let peer = self.start(id, urls, is_listed);
        peer.check_incarnation(incarnation)?;
        peer.record_cluster_id(cluster_id);
        peers.insert(id, peer.clone());
        Ok(peer)
    }

    /// Rejects a new process of a peer if it runs on a copy of the peer's data directory.
    ///
    /// The new process counts as a copy if another process with the same directory ID responds at
    /// one of the peer's URLs. Both the URLs that this member dials and those in the log are
    /// checked.
    async fn reject_copy(
        &self,
        id: MemberId,
        Incarnation { directory_id, boot }: Incarnation,
    ) -> Result<(), PeerRejection> {
        let Some(peer) = self.peer(id) else { return Ok(()) };
        let dialed = peer.urls().into_iter().map(|(_, url)| url).collect();
        let urls = possible_urls(id, dialed, &self.logged.lock());
        let discover = async |url| discover(&self.shared.tls, &url).await;
        let Some(url) = find_duplicate(&urls, directory_id, boot, discover).await else { return Ok(()) };
        if peer.log_throttles.superseded.is_due() {
            tracing::warn!(
                peer = id.0,
                "rejected a peer that uses a copy of the data directory of the member at {url}; stop the process \
                 that uses the copy"
            );
        }
        Err(PeerRejection::Superseded)
    }

    /// Sets the cluster ID, and removes the peers that have reported a different one. A listed peer
    /// is then added again, so that its new connections go through the handshake.
    pub fn set_cluster_id(self: &Arc<Self>, cluster_id: ClusterId) {
        let identity = &self.shared.identity;
        identity.set_cluster_id(cluster_id);
        let mut peers = self.peers.lock();
        let foreign: Vec<_> =
            peers.values().filter(|peer| identity.is_another_cluster(peer.cluster_id())).cloned().collect();
        for peer in foreign {
            self.remove_from(&mut peers, peer.id);
            if peer.is_listed() {
                let urls = peer.urls().into_iter().map(|(_, url)| url).collect();
                let is_listed = true;
                peers.insert(peer.id, self.start(peer.id, urls, is_listed));
            }
        }
    }

    /// Creates a peer and starts its tasks. The caller adds it to `peers`.
    fn start(self: &Arc<Self>, id: MemberId, urls: Vec<PeerUrl>, is_listed: bool) -> Arc<Peer> {
        let shared = &self.shared;
        let tasks = &shared.tasks;
        let peer = Arc::new(Peer::new(id, urls, is_listed, &shared.metrics, tasks.stop.child_token()));
        tasks.spawn_until(&peer.stop, self.clone().keep_stream_open(peer.clone()));
        tasks.spawn_until(&peer.stop, ping::run(shared.clone(), peer.clone()));
        tasks.spawn_until(&peer.stop, hints::run(shared.clone(), peer.clone()));
        peer
    }

    /// Keeps the stream of the peer's messages open. Removes an unlisted peer that is unreachable.
    async fn keep_stream_open(self: Arc<Self>, peer: Arc<Peer>) {
        loop {
            stream::receive::keep_open(&self.shared, &peer).await;
            if self.remove_unlisted(&peer) {
                return;
            }
        }
    }

    /// Removes a peer, unless the log has listed it in the meantime. Returns whether the peer is
    /// removed.
    fn remove_unlisted(&self, peer: &Peer) -> bool {
        // `set_members` takes the same lock, so it cannot list the peer between the check and the
        // removal.
        let mut peers = self.peers.lock();
        if peer.is_listed() {
            return false;
        }
        // If the peer has already been removed, a new `Peer` may have the same ID, and must stay.
        if !peer.stop.is_cancelled() {
            self.remove_from(&mut peers, peer.id);
        }
        true
    }

    /// Removes a peer, and forgets that the node has accepted it.
    ///
    /// `id` need not be a current peer.
    pub fn remove(&self, id: MemberId) {
        self.remove_from(&mut self.peers.lock(), id);
    }

    fn remove_from(&self, peers: &mut BTreeMap<MemberId, Arc<Peer>>, id: MemberId) {
        self.shared.known_peers.forget(id);
        self.shared.address_hints.forget(id);
        if let Some(peer) = peers.remove(&id) {
            peer.stop.cancel();
            peer.outbox.close();
            remove_metrics(&self.shared.metrics, id);
        }
    }
}

fn remove_metrics(metrics: &Metrics, peer: MemberId) {
    let label = metrics::PeerLabel { peer: peer.0 };
    metrics.peer_up.remove(&label);
    metrics.peer_sent_bytes.remove(&label);
    metrics.peer_received_bytes.remove(&label);
    metrics.peer_snapshot_sent_bytes.remove(&label);
    metrics.peer_snapshot_received_bytes.remove(&label);
    metrics.peer_dropped_messages.remove(&label);
    metrics.peer_round_trip_seconds.remove(&label);
    metrics.peer_round_trips.lock().remove(&peer);
    metrics.peer_clock_drift_seconds.remove(&label);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftkv_cluster::Process;
    use tokio::sync::mpsc;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Settings;
    use crate::tests::NoSnapshots;

    /// The log lists the peer just as it times out.
    #[tokio::test]
    async fn peer_listed_at_its_timeout_stays() {
        let settings = Settings {
            id: MemberId(1),
            bootstrap_hash: 1,
            process: Process::default(),
            cluster_id: None,
            replaces: Vec::new(),
            inbound_peers: Default::default(),
            tls: Default::default(),
            urls: vec![],
            metrics: Arc::default(),
            snapshots: Arc::new(NoSnapshots),
            join_policy: None,
        };
        let supervisor = PeerSupervisor::new(Shared::new(settings, mpsc::channel(1).0, CancellationToken::new()));
        let add_unlisted = |id| {
            let peer = supervisor.start(id, vec![], false);
            supervisor.peers.lock().insert(id, peer.clone());
            peer
        };
        let two = add_unlisted(MemberId(2));
        let three = add_unlisted(MemberId(3));
        supervisor.set_members(vec![Member { id: MemberId(2), urls: vec![] }]);
        assert!(!supervisor.remove_unlisted(&two) && supervisor.peer(MemberId(2)).is_some());
        assert!(supervisor.remove_unlisted(&three) && supervisor.peer(MemberId(3)).is_none());

        add_unlisted(MemberId(3));
        assert!(supervisor.remove_unlisted(&three) && supervisor.peer(MemberId(3)).is_some(), "the new peer 3 stays");
        supervisor.shared.tasks.close().await;
    }
}
