//! Transport tests over real sockets. This file has the fixtures: a transport with a fake node, and
//! hand-built peer requests and responses.

mod calls;
mod frames;
mod joining;
mod messages;
mod peers;
mod proxies;
mod recorded;
mod rejections;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raft::eraftpb::{Entry, MessageType};
use raftkv_cluster::metrics::ReasonLabel;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::protocol::handshake::{
    CALL, DISCOVERY, ENTRY_STREAM, Incarnation, JOIN, LocalIdentity, PING, SNAPSHOT, STREAM,
};
use crate::requests::call::CALL_BYTES_MAX;

const BOOTSTRAP_HASH: u64 = 0xc0ffee;
const DEADLINE: Duration = Duration::from_secs(20);

/// The files of a member that cannot receive snapshots.
pub struct NoSnapshots;

impl SnapshotFiles for NoSnapshots {
    fn receive(&self) -> std::io::Result<Box<dyn SnapshotSink>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

/// A transport with a test double of its node, which accepts all peers by default.
struct Node {
    id: u64,
    url: PeerUrl,
    transport: Transport,
    metrics: Arc<Metrics>,
    events: mpsc::UnboundedReceiver<PeerEvent>,
    /// The response to [`PeerEvent::CheckPeer`] for each peer, `Ok` by default.
    peer_checks: Arc<Mutex<BTreeMap<u64, PeerCheck>>>,
    /// The peer ID and process of each [`PeerEvent::CheckPeer`].
    checked_peers: Arc<Mutex<Vec<(u64, Process)>>>,
    /// Handles [`PeerEvent::CheckPeer`] and passes the other events on.
    event_loop: JoinHandle<()>,
}

fn directory_id(id: u64) -> u64 {
    0x1000 + id
}

fn process(id: u64, boot: u64) -> Process {
    Process { directory_id: directory_id(id), boot, ..Process::default() }
}

/// Binds a port without listening on it.
///
/// No port is returned twice, because another test may still be dialing a node that it has closed.
fn reserve_port() -> (TcpSocket, PeerUrl) {
    static USED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap();
        if USED.lock().unwrap().insert(address.port()) {
            return (socket, PeerUrl::parse(&format!("http://{address}")).unwrap());
        }
    }
}

fn listen() -> (Listener, PeerUrl) {
    let (socket, url) = reserve_port();
    (socket.listen(1024).unwrap().into(), url)
}

/// Returns a URL that refuses connections. Port 1 is below the ephemeral range, so no test gets it.
fn dead_url() -> PeerUrl {
    PeerUrl::parse("http://127.0.0.1:1").unwrap()
}

fn member(id: u64, url: &PeerUrl) -> Member {
    Member { id: MemberId(id), urls: vec![url.clone()] }
}

impl Node {
    fn start(id: u64, boot: u64, listener: Listener, url: &PeerUrl, peers: Vec<Member>) -> Node {
        Node::start_with(id, boot, listener, url, peers, Arc::new(NoSnapshots))
    }

    fn start_with(
        id: u64,
        boot: u64,
        listener: Listener,
        url: &PeerUrl,
        peers: Vec<Member>,
        snapshots: Arc<dyn SnapshotFiles>,
    ) -> Node {
        Node::start_from(settings(id, boot, url, snapshots), listener, peers)
    }

    fn start_from(settings: Settings, listener: Listener, peers: Vec<Member>) -> Node {
        let (id, url) = (settings.id.0, settings.urls[0].clone());
        let metrics = settings.metrics.clone();
        let (sender, mut receiver) = mpsc::channel(64);
        let (passed, events) = mpsc::unbounded_channel();
        let peer_checks = Arc::new(Mutex::new(BTreeMap::new()));
        let checked_peers = Arc::new(Mutex::new(Vec::new()));
        let (checks, checked) = (peer_checks.clone(), checked_peers.clone());
        let event_loop = tokio::spawn(async move {
            while let Some(event) = receiver.recv().await {
                if let PeerEvent::CheckPeer { peer, process, reply, .. } = event {
                    checked.lock().unwrap().push((peer.0, process));
                    reply.send(checks.lock().unwrap().get(&peer.0).copied().unwrap_or(Ok(()))).ok();
                } else if passed.send(event).is_err() {
                    return;
                }
            }
        });
        let transport = Transport::start(settings, vec![listener], peers, sender, CancellationToken::new());
        Node { id, url, transport, metrics, events, peer_checks, checked_peers, event_loop }
    }

    fn alone(id: u64) -> Node {
        let (listener, url) = listen();
        Node::start(id, 1, listener, &url, Vec::new())
    }

    /// Sets peers that run at their logged URLs.
    fn set_peers(&self, peers: Vec<Member>) {
        self.transport.set_peers(peers.clone(), peers);
    }

    /// Waits for an event that `wanted` accepts. Returns the result of `wanted`.
    async fn event<T>(&mut self, what: &str, mut wanted: impl FnMut(PeerEvent) -> Option<T>) -> T {
        let found = timeout(DEADLINE, async {
            loop {
                if let Some(found) = wanted(self.events.recv().await.expect("the transport runs")) {
                    return found;
                }
            }
        });
        found.await.unwrap_or_else(|_| panic!("node {} waited for {what}: {:?}", self.id, self.transport.status()))
    }

    /// Waits for a condition that no event reports.
    async fn until(&self, what: &str, condition: impl Fn(&Node) -> bool) {
        let waiting = timeout(DEADLINE, async {
            while !condition(self) {
                tokio::task::yield_now().await;
            }
        });
        waiting.await.unwrap_or_else(|_| panic!("node {} waited for {what}: {:?}", self.id, self.transport.status()))
    }

    fn send(&self, messages: Vec<Message>) {
        self.transport.send(messages.into_iter().map(Packet::from).collect());
    }

    async fn message(&mut self) -> Message {
        let wanted = |event| if let PeerEvent::Message(packet) = event { Some(packet.message) } else { None };
        self.event("a message", wanted).await
    }

    /// Waits until the streams from and to a peer are open.
    async fn connected(&mut self, with: u64) {
        let (mut accepted, mut attached) = (false, false);
        self.event(&format!("the streams from and to {with}"), |event| {
            accepted |= matches!(event, PeerEvent::Accepted { peer, .. } if peer == MemberId(with));
            attached |= matches!(event, PeerEvent::StreamOpened { peer } if peer == MemberId(with));
            (accepted && attached).then_some(())
        })
        .await
    }

    async fn unreachable(&mut self, peer: u64) {
        let wanted =
            |event| matches!(event, PeerEvent::Unreachable { peer: found } if found == MemberId(peer)).then_some(());
        self.event("an unreachable peer", wanted).await
    }

    async fn rejected(&mut self) -> (u64, PeerRejection) {
        let wanted =
            |event| if let PeerEvent::Rejected { peer, rejection } = event { Some((peer.0, rejection)) } else { None };
        self.event("a rejection", wanted).await
    }

    /// Returns whether the node has received no event but [`PeerEvent::ConnectionRefused`].
    fn has_no_event(&mut self) -> bool {
        std::iter::from_fn(|| self.events.try_recv().ok())
            .all(|event| matches!(event, PeerEvent::ConnectionRefused { .. }))
    }

    /// Returns how many requests, responses and frames the transport has rejected for this reason.
    fn rejected_total(&self, reason: &'static str) -> u64 {
        self.metrics.transport_rejected.get_or_create(&ReasonLabel { reason }).get()
    }

    /// Waits until the transport has rejected a request or response for this reason.
    async fn until_rejected(&self, reason: &'static str) {
        self.until(reason, |node| node.rejected_total(reason) > 0).await;
    }

    async fn close(self) {
        self.transport.close().await;
        // The event loop ends when no task holds the sender of the events.
        drop(self.transport);
        timeout(DEADLINE, self.event_loop).await.expect("all tasks of the transport have ended").unwrap();
    }
}

/// Starts members 1 and 2 and connects them.
async fn pair() -> (Node, Node) {
    let ((one, one_url), (two, two_url)) = (listen(), listen());
    let members = vec![member(1, &one_url), member(2, &two_url)];
    let mut one = Node::start(1, 1, one, &one_url, members.clone());
    let mut two = Node::start(2, 1, two, &two_url, members);
    one.connected(2).await;
    two.connected(1).await;
    (one, two)
}

fn message(from: u64, to: u64, msg_type: MessageType, index: u64) -> Message {
    Message { msg_type, from, to, index, term: 1, ..Message::default() }
}

fn heartbeat(from: u64, to: u64, index: u64) -> Message {
    message(from, to, MessageType::MsgHeartbeat, index)
}

fn append(from: u64, to: u64, index: u64, bytes: usize) -> Message {
    let mut message = message(from, to, MessageType::MsgAppend, index);
    message.entries.push(Entry { index: index + 1, term: 1, data: vec![7; bytes].into(), ..Entry::default() });
    message
}

/// Returns a stream with a frame for each boot number, sequence number and message.
fn frames(frames: impl IntoIterator<Item = (u64, u64, Message)>) -> Bytes {
    let (mut encoder, mut buffer) = (FrameEncoder::default(), bytes::BytesMut::new());
    for (boot, sequence, message) in frames {
        encoder.encode(&mut buffer, frame::PeerFrame { boot, sequence, other_sequence: 0, packet: message.into() });
    }
    buffer.freeze()
}

/// Returns the first frame of a stream.
fn frame(boot: u64, sequence: u64, message: &Message) -> Bytes {
    frames([(boot, sequence, message.clone())])
}

/// Returns the identity of member `id` at its first boot, for requests without a transport.
fn identity(id: u64, url: &PeerUrl) -> LocalIdentity {
    identity_at(id, 1, url)
}

/// Returns the identity of member `id` at this boot.
fn identity_at(id: u64, boot: u64, url: &PeerUrl) -> LocalIdentity {
    LocalIdentity::new(MemberId(id), BOOTSTRAP_HASH, &process(id, boot), std::slice::from_ref(url))
}

/// Returns the headers of a member's response, without the status line.
fn response_headers(id: u64) -> String {
    format!(
        "X-Raft-From: {id}\r\nX-Raft-Bootstrap-Hash: {BOOTSTRAP_HASH:016x}\r\n\
         X-Raft-Directory-ID: {:016x}\r\nX-Raft-Boot: 1\r\nX-Raft-Profile: {{}}\r\n\r\n",
        directory_id(id)
    )
}

async fn call(url: &PeerUrl, request: Request<Full<Bytes>>) -> Response<Incoming> {
    let stream = TcpStream::connect(url.authority()).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    timeout(DEADLINE, sender.send_request(request)).await.unwrap().unwrap()
}

fn rejection(headers: &HeaderMap) -> &str {
    headers.get("x-raft-rejection").map_or("", |code| code.to_str().unwrap())
}

/// Reads the request line and the headers.
async fn read_head(stream: &mut TcpStream) -> Vec<u8> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n")
        && let Ok(byte) = stream.read_u8().await
    {
        head.push(byte);
    }
    head
}

/// Starts a server that responds to stream requests as member `id`, with this status. `body` is the
/// control stream, and the entry stream stays silent.
fn fake_peer(id: u64, status: &'static str, body: Bytes) -> (PeerUrl, JoinHandle<()>) {
    let (listener, url) = listen();
    let serving = tokio::spawn(async move {
        let mut entry_streams = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let request = read_head(&mut stream).await;
            let head = format!("HTTP/1.1 {status}\r\n{}", response_headers(id));
            // A write fails if the transport has closed the connection, which some tests expect.
            if request.starts_with(b"GET /raft/stream/message") {
                stream.write_all(&[head.as_bytes(), &body].concat()).await.ok();
            } else if request.starts_with(b"GET /raft/stream/entries") {
                stream.write_all(head.as_bytes()).await.ok();
                entry_streams.push(stream);
            }
        }
    });
    (url, serving)
}

/// The settings of a member with one URL and metrics of its own.
fn settings(id: u64, boot: u64, url: &PeerUrl, snapshots: Arc<dyn SnapshotFiles>) -> Settings {
    Settings {
        id: MemberId(id),
        bootstrap_hash: BOOTSTRAP_HASH,
        process: process(id, boot),
        cluster_id: None,
        replaces: Vec::new(),
        inbound_peers: Default::default(),
        tls: Default::default(),
        urls: vec![url.clone()],
        metrics: Arc::default(),
        snapshots,
        join_policy: None,
    }
}

/// Tells `node` that member `id` has restarted, as a handshake does. The connections of the
/// previous process stay open, just as they appear to after a machine reboots.
fn announce_restart(id: u64, node: &Node) {
    let peer = node.transport.supervisor.peer(MemberId(id)).unwrap();
    peer.check_incarnation(Incarnation { directory_id: directory_id(id), boot: 2 }).unwrap();
}
