//! A model of the peer transport that routes by URL, so that any process may respond at a member's
//! address. It has the handshake, the backoff and the reverse connections of the shipped transport.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{EntryType, Message, MessageType};
use raftkv_kv::Store;
use raftkv_log::channel::RequestId;
use raftkv_log::discovery::ClusterView;
use raftkv_log::replica::startup::environment::Environment;
use raftkv_log::status::PeerStatus;
use raftkv_log::transport::{
    Event, ForwardError, ForwardFuture, OutgoingSnapshot, PeerCheck, PeerRejection, Peers, find_duplicate,
};
use raftkv_log::wal::snapshot::Snapshots;
use raftkv_log::{ClusterId, Handle, Member, PeerUrl, Rejection, cluster};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::process::{Port, Process};
use super::world::Defect;

const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// A process that runs raft, as its peers and clients see it.
pub struct Endpoint {
    pub process: Process,
    pub id: u64,
    pub bootstrap_hash: u64,
    pub replaces: Vec<ClusterId>,
    pub is_outside: bool,
    pub advertised: cluster::Process,
    pub handle: Handle<Store>,
    pub events: mpsc::Sender<Event>,
    pub snapshots: Arc<Snapshots>,
    pub cluster_id: OnceLock<ClusterId>,
    pub peers: Mutex<BTreeMap<u64, Peer>>,
}

#[derive(Default)]
pub struct Peer {
    urls: Vec<PeerUrl>,
    is_listed: bool,
    /// The boot number of its newest process that was accepted.
    boot: u64,
    closed: CancellationToken,
    dialed: Connection,
    accepted: Connection,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

#[derive(Default)]
struct Connection {
    remote: Weak<Endpoint>,
    closed_by_remote: CancellationToken,
    /// Whether it runs over a connection that the other side has opened.
    is_reverse: bool,
}

impl Endpoint {
    pub async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Event) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.events.send(request(reply)).await.ok()?;
        timeout(IO_TIMEOUT, response).await.ok()?.ok().filter(|_| self.process.is_up())
    }

    pub async fn view(&self) -> Option<ClusterView> {
        self.ask(|reply| Event::Describe { reply }).await
    }

    /// Shows a linearizable read to the oracle.
    pub async fn check_read(&self) -> Result<(), Rejection> {
        let Process { world, host, .. } = &self.process;
        let count = world.lock().oracle.acknowledged.len();
        self.handle.read(|store| world.lock().oracle.read(*host, count, store)).await
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<u64, Peer>> {
        self.peers.lock().expect("no holder panics")
    }

    /// Sends an event to the node after a network delay.
    fn deliver(self: Arc<Self>, event: Event) {
        self.process.clone().spawn(async move {
            self.process.world.pause(1..5).await;
            self.events.send(event).await.is_ok()
        });
    }

    fn is_same_cluster(&self, other: &Endpoint) -> bool {
        let cluster_ids = self.cluster_id.get().zip(other.cluster_id.get());
        self.bootstrap_hash == other.bootstrap_hash && cluster_ids.is_none_or(|(own, other)| own == other)
    }

    /// Returns the other end of a connection, if it works.
    fn remote(&self, peer: u64, select: fn(&Peer) -> &Connection) -> Option<Arc<Endpoint>> {
        let peers = self.peers();
        let connection = select(peers.get(&peer)?);
        let remote = connection.remote.upgrade().filter(|_| !connection.closed_by_remote.is_cancelled())?;
        let is_reachable = self.process.world.lock().reaches(self.process.host, remote.process.host);
        (is_reachable && self.process.is_up() && remote.process.is_up() && self.is_same_cluster(&remote))
            .then_some(remote)
    }

    fn dialed(&self, peer: u64) -> Option<Arc<Endpoint>> {
        self.remote(peer, |peer| &peer.dialed)
    }

    /// Adds a peer, or changes its URLs. Listed URLs take precedence over those that it claims.
    fn set_peer(self: &Arc<Self>, id: u64, urls: &[PeerUrl], is_listed: bool) {
        let mut peers = self.peers();
        let peer = peers.entry(id).or_default();
        if peer.urls != urls && (is_listed || !peer.is_listed) {
            *peer = Peer::default();
            peer.urls = urls.to_vec();
            let dial = self.clone().dial(id, urls[0].clone());
            self.process.spawn(peer.closed.clone().run_until_cancelled_owned(dial));
        }
        peer.is_listed |= is_listed;
    }

    fn dial(self: Arc<Self>, peer: u64, url: PeerUrl) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let mut backoff_millis = 20;
            loop {
                if let Some(event) = self.handshake(peer, &url).await {
                    self.clone().deliver(event);
                }
                if self.dialed(peer).is_some() {
                    while self.dialed(peer).is_some() {
                        self.process.world.pause(100..500).await;
                    }
                    self.peers().entry(peer).and_modify(|peer| peer.dialed = Connection::default());
                    self.clone().deliver(Event::Unreachable { peer });
                    backoff_millis = 20;
                }
                self.process.world.pause(backoff_millis / 2..backoff_millis).await;
                backoff_millis = (2 * backoff_millis).min(1000);
            }
        })
    }

    /// Tries to open a stream. Returns the event that reports the result to the node, if any.
    async fn handshake(self: &Arc<Self>, peer: u64, url: &PeerUrl) -> Option<Event> {
        let connected = self.process.connect(url).await;
        if let Ok((host, _)) = &connected
            && self.cluster_id.get().is_some()
        {
            self.process.world.lock().hosts.get_mut(host)?.record_caller(self.handle.own_urls());
        }
        let (remote, is_reverse) = match (connected, self.spare(peer)) {
            (Ok((_, Port::Running(remote))), _)
                if remote.replaces.iter().any(|id| self.cluster_id.get() == Some(id)) =>
            {
                return Some(Event::Rejected { peer, rejection: PeerRejection::Replaced });
            }
            (Ok((_, Port::Running(remote))), _) if remote.id == peer && self.is_same_cluster(&remote) => {
                (remote, false)
            }
            (_, Some(remote)) => (remote, true),
            (Err(ErrorKind::ConnectionRefused), None) => return Some(Event::ConnectionRefused { peer }),
            (_, None) => return None,
        };
        let closed = self.peers().get(&peer)?.closed.clone();
        let verdict =
            if remote.is_copy(self).await { Err(PeerRejection::Superseded) } else { remote.check(self).await? };
        let verdict = verdict.map(|()| remote.accept(self, closed, is_reverse));
        self.process.world.pause(1..5).await;
        self.check(&remote).await?.ok()?;
        Some(match verdict {
            Ok(connection) => {
                self.peers().get_mut(&peer).filter(|peer| peer.urls.contains(url))?.dialed = connection;
                Event::Accepted { peer, leader: remote.handle.leadership().leader }
            }
            Err(rejection) => Event::Rejected { peer, rejection },
        })
    }

    /// Returns the peer if it supplies reverse connections, which it does while it can dial.
    fn spare(&self, peer: u64) -> Option<Arc<Endpoint>> {
        let is_direct = !self.peers().get(&peer)?.accepted.is_reverse;
        self.remote(peer, |peer| &peer.accepted).filter(|_| is_direct)
    }

    /// Whether the caller is a new process, and another one with its directory responds at its
    /// address.
    async fn is_copy(&self, caller: &Endpoint) -> bool {
        let cluster::Process { directory_id, boot, .. } = caller.advertised;
        let urls = self.peers().get(&caller.id).filter(|peer| peer.boot != boot).map(|peer| peer.urls.clone());
        let discover = |url| self.process.clone().discover(url);
        find_duplicate(&urls.unwrap_or_default(), directory_id, boot, discover).await.is_some()
    }

    async fn check(&self, other: &Endpoint) -> Option<Result<(), PeerRejection>> {
        Some(
            match self
                .ask(|reply| Event::CheckPeer { peer: other.id, process: other.advertised.clone(), reply })
                .await?
            {
                PeerCheck::Known => Ok(()),
                PeerCheck::OtherDirectory => Err(PeerRejection::OtherDirectory),
                PeerCheck::NotAMember => Err(PeerRejection::NotAMember),
                PeerCheck::Removed => Err(PeerRejection::Removed),
            },
        )
    }

    /// Accepts a stream, and returns the caller's end of it.
    fn accept(
        self: &Arc<Self>,
        caller: &Arc<Self>,
        closed_by_remote: CancellationToken,
        is_reverse: bool,
    ) -> Connection {
        self.set_peer(caller.id, caller.handle.own_urls(), false);
        self.clone().deliver(Event::StreamOpened { peer: caller.id });
        let mut peers = self.peers();
        let peer = peers.get_mut(&caller.id).expect("the peer was just set");
        peer.boot = caller.advertised.boot;
        peer.accepted = Connection { remote: Arc::downgrade(caller), closed_by_remote, is_reverse };
        Connection { remote: Arc::downgrade(self), closed_by_remote: peer.closed.clone(), is_reverse }
    }

    /// Copies a snapshot to a peer. Fails if the peer cannot store it.
    fn copy_snapshot(&self, message: Message, snapshot: OutgoingSnapshot) -> Option<()> {
        let (remote, mut bytes) = (self.dialed(message.to)?, Vec::new());
        (snapshot.write)(&mut bytes).expect("writing to memory succeeds");
        let mut incoming = remote.snapshots.receive().ok()?;
        incoming.write(&bytes).and_then(|()| incoming.finish()).ok()?;
        remote.deliver(Event::Snapshot { message });
        Some(())
    }

    fn forward<T: Send + 'static>(
        &self,
        leader: u64,
        request: impl FnOnce(oneshot::Sender<T>) -> Event + Send + 'static,
    ) -> ForwardFuture<T> {
        let remote = self.dialed(leader);
        Box::pin(async move {
            let remote = remote.ok_or_else(|| ForwardError::NotSent("not connected".to_owned()))?;
            remote.process.world.pause(1..5).await;
            remote.ask(request).await.ok_or_else(|| ForwardError::Unknown("no response".to_owned()))
        })
    }
}

/// Makes the writes in a message as unreadable as the receiver's defect requires.
fn pretend_newer_version(message: &mut Message, defect: Option<Defect>) {
    let is_append = message.get_msg_type() == MessageType::MsgAppend;
    let entries =
        message.entries.iter_mut().filter(|entry| is_append && entry.get_entry_type() == EntryType::EntryNormal);
    for entry in entries.filter(|entry| !entry.context.is_empty()) {
        match defect {
            Some(Defect::NewerEntries) => {
                (entry.context, entry.data) = (Bytes::new(), r#""of a later version""#.into())
            }
            Some(Defect::NewerCommands) => entry.data = vec![u8::MAX; entry.data.len()].into(),
            _ => {}
        }
    }
}

/// The node's side of an [`Endpoint`].
pub struct Transport(pub Arc<Endpoint>);

impl Peers for Transport {
    fn send(&self, messages: Vec<Message>) {
        let own = &self.0;
        for mut message in messages {
            own.process.world.lock().oracle.sent(own.advertised.directory_id, &message);
            match own.remote(message.to, |peer| &peer.accepted) {
                Some(remote) => {
                    let defect = own.process.world.lock().host(remote.process.host).directory.defect;
                    pretend_newer_version(&mut message, defect);
                    remote.deliver(Event::Message(message));
                }
                None => own.clone().deliver(Event::Unreachable { peer: message.to }),
            }
        }
    }

    fn send_snapshot(&self, message: Message, snapshot: OutgoingSnapshot) {
        let (peer, delivered) = (message.to, self.0.copy_snapshot(message, snapshot).is_some());
        self.0.clone().deliver(Event::SnapshotSent { peer, delivered });
    }

    fn propose(&self, leader: u64, proposals: Vec<(RequestId, Bytes)>) -> ForwardFuture<Vec<Result<(), Rejection>>> {
        let from = self.0.id;
        self.0.forward(leader, move |reply| Event::Propose { from, proposals, reply })
    }

    fn call(&self, peer: u64, body: Bytes) -> ForwardFuture<Bytes> {
        self.0.forward(peer, move |reply| Event::Call { body, reply })
    }

    /// The handshake reads the leader from the handle.
    fn set_leader(&self, _: u64) {}

    fn set_cluster_id(&self, cluster_id: ClusterId) {
        self.0.cluster_id.get_or_init(|| cluster_id);
        if !self.0.is_outside {
            self.0.process.world.lock().oracle.identified(self.0.process.host, cluster_id);
        }
    }

    fn set_peers(&self, members: Vec<Member>) {
        self.0.peers().retain(|id, peer| !peer.is_listed || members.iter().any(|member| member.id == *id));
        for member in members.iter().filter(|member| member.id != self.0.id) {
            self.0.set_peer(member.id, &member.urls, true);
        }
    }

    fn drop_peer(&self, id: u64) {
        self.0.peers().remove(&id);
    }

    fn status(&self) -> Vec<PeerStatus> {
        Vec::new()
    }

    fn system_clocks(&self) -> Vec<u64> {
        Vec::new()
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {})
    }
}
