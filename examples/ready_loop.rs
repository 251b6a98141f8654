//! A replicated key-value store on the raft core itself: the design of raftkv in one file.
//!
//!     cargo run --example ready_loop -- --id 1 --cluster http://127.0.0.1:12379 --port 12380
//!     curl http://127.0.0.1:12380/my-key -XPUT -d hello
//!     curl http://127.0.0.1:12380/my-key
//!
//! For three members, list three peer URLs in `--cluster`, and start one process for each.
//!
//! ```text
//! PUT ──▶ propose channel ──▶ Node ──▶ commit channel ──▶ map ◀── GET
//!                             │  ▲
//!                     WAL ◀───┤  │
//!                             ▼  │ HTTP
//!                         other members
//! ```
//!
//! Start reading at `Node::run`. ARCHITECTURE.md derives the server's loop from it, and explains
//! what this file leaves out:
//!
//! - Snapshots. The log grows forever, in memory and on disk.
//! - Membership changes. A member that has lost its directory must never start again: it has
//!   forgotten its votes, and raft panics when the leader names an entry that it once had.
//! - Linearizable reads. A `GET` reads the local map, which may be behind. After a restart, even
//!   acknowledged writes can be missing from it until there is a leader.
//! - Batching. Each write has its own fsync, and the loop waits for it.
//! - TLS, authentication and connection limits. A member trusts every raft message.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::{CommandFactory, Parser, error::ErrorKind};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{Method, Request, Response, StatusCode, body::Incoming, http, server::conn::http1, service::service_fn};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use protobuf::Message as _;
use raft::prelude::{Config, Entry, HardState, Message, RawNode, Ready, Snapshot};
use raft::storage::MemStorage;
use raftkv_cluster::{BOOTSTRAP, Member, MemberId, PeerUrl};
use raftkv_wal::{Append, Options, SEGMENT_BYTES_MIN, Wal, disk::RealDisk, identity::DirectoryLock};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tracing::{debug, info, warn};

const TICK: Duration = Duration::from_millis(100);
/// How long a client waits for its commit, and a member for a peer's response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The capacity of each channel.
const QUEUE_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 1 << 20;

#[derive(Parser)]
struct Flags {
    /// This member's position in --cluster. Its data is in ./ready-loop-ID
    #[arg(long, default_value_t = 1)]
    id: u64,
    /// The peer URLs of all members, separated by commas
    #[arg(long, default_value = "http://127.0.0.1:9021", value_delimiter = ',', value_parser = PeerUrl::parse)]
    cluster: Vec<PeerUrl>,
    /// The port for clients, on the host of this member's peer URL
    #[arg(long, default_value_t = 9121)]
    port: u16,
}

impl Flags {
    fn check(&self) -> Result<()> {
        let count = self.cluster.len();
        ensure!((1..=count as u64).contains(&self.id), "--id must be a position in --cluster, from 1 to {count}");
        ensure!(BTreeSet::from_iter(&self.cluster).len() == count, "--cluster must list each URL only once");
        ensure!(!self.cluster.iter().any(PeerUrl::asks_for_tls), "--cluster must list http:// URLs");
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let flags = Flags::parse();
    if let Err(problem) = flags.check() {
        Flags::command().name("ready_loop").error(ErrorKind::InvalidValue, problem).exit();
    }
    let Flags { id, cluster, port } = flags;
    tracing_subscriber::fmt::init();
    let own_url = &cluster[id as usize - 1];
    let peer_port = listen(own_url).await?;
    let client_port = listen(&own_url.with_port(port)).await?;

    // The core continues from what is on disk.
    let dir = format!("./ready-loop-{id}");
    let _lock = DirectoryLock::take(dir.as_ref())?;
    let members: Vec<_> =
        (1..).zip(&cluster).map(|(id, url)| Member { id: MemberId(id), urls: vec![url.clone()] }).collect();
    let (wal, storage) = recover(dir.as_ref(), &members)?;
    let max_size_per_msg = VALUE_BYTES_MAX as u64;
    let config = Config { id, heartbeat_tick: 1, election_tick: 10, max_size_per_msg, ..Config::default() };
    let raft = RawNode::new(&config, storage, &slog::Logger::root(slog::Discard, slog::o!()))?;

    // Clients write into the propose channel, and read the map that the commit channel fills.
    let (propose, proposals) = mpsc::channel(QUEUE_MAX);
    let (publish, commits) = mpsc::channel(QUEUE_MAX);
    let map = Map::default();
    tokio::spawn(apply(commits, map.clone()));
    tokio::spawn(serve(client_port, move |request| on_client_request(request, propose.clone(), map.clone())));

    // Messages from all peers arrive in one channel, and leave through an outbox for each.
    let (deliver, messages) = mpsc::channel(QUEUE_MAX);
    let path = peer_path(id, &cluster);
    tokio::spawn(serve(peer_port, move |request| on_peer_request(request, path.clone(), deliver.clone())));
    let mut outboxes = BTreeMap::new();
    for (peer, url) in (1..).zip(&cluster).filter(|(peer, _)| *peer != id) {
        let (outbox, queued) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(send_to_peer(format!("http://{url}{}", peer_path(peer, &cluster)), queued));
        outboxes.insert(peer, outbox);
    }

    info!("member {id} serves clients at {}, with its data in {dir}", own_url.with_port(port));
    // The node blocks on the disk. It runs on the main thread, so it delays no other task.
    let node = Node { raft, wal, outboxes, commits: publish, waiting: BTreeMap::new() };
    node.run(proposals, messages).await
}

// The node

/// A client's write, in the propose channel.
struct Proposal {
    command: Vec<u8>,
    reply: Reply,
}

/// A committed write, in the commit channel. Only the member that has the client has its reply.
struct Commit {
    command: Bytes,
    reply: Option<Reply>,
}

type Reply = oneshot::Sender<Outcome>;

enum Outcome {
    Applied,
    /// The write is in no log, so the client can safely retry it.
    Rejected,
}

/// Owns the raft core, and gives it what it lacks: a clock, a disk and a network.
struct Node {
    raft: RawNode<MemStorage>,
    wal: Wal,
    /// The messages for each peer, by member ID.
    outboxes: BTreeMap<u64, mpsc::Sender<Message>>,
    commits: mpsc::Sender<Commit>,
    /// The clients that wait for a commit, by request ID.
    waiting: BTreeMap<Bytes, Reply>,
}

impl Node {
    /// Feeds the core one event at a time, and carries out its decisions, until the disk fails.
    async fn run(
        mut self,
        mut proposals: mpsc::Receiver<Proposal>,
        mut messages: mpsc::Receiver<Message>,
    ) -> Result<()> {
        let mut ticks = interval(TICK);
        // After a slow fsync, a burst of ticks would start a needless election.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.tick(),
                Some(proposal) = proposals.recv() => self.propose(proposal),
                Some(message) = messages.recv() => self.step(message),
            }

            while self.raft.has_ready() {
                let mut ready = self.raft.ready();
                if let Some(state) = ready.ss() {
                    info!("{:?} in term {}", state.raft_state, self.raft.raft.term);
                }
                // 1. Persist first: a message may promise that a vote or an entry is on disk.
                self.persist(&ready)?;
                // 2. Send the messages. The core lists a leader's separately from the others.
                self.send(ready.take_messages());
                self.send(ready.take_persisted_messages());
                // 3. Publish the entries that a majority has stored.
                self.publish(ready.take_committed_entries()).await?;
                // 4. Advance. The core now counts this member's copy, which may commit entries.
                let mut rest = self.raft.advance(ready);
                self.send(rest.take_messages());
                self.publish(rest.take_committed_entries()).await?;
                self.raft.advance_apply();
            }
        }
    }

    fn tick(&mut self) {
        self.raft.tick();
        // Forget the clients that have timed out or disconnected.
        self.waiting.retain(|_, reply| !reply.is_closed());
    }

    /// Proposes a write. A leader's core appends it to the log, and a follower's forwards it.
    fn propose(&mut self, Proposal { command, reply }: Proposal) {
        // The entry carries this ID, so that `publish` finds its client. A counter would not do:
        // the log also has the entries of other members, and those from before a restart.
        let request_id = fastrand::u128(..).to_le_bytes().to_vec();
        if self.raft.propose(request_id.clone(), command).is_ok() {
            self.waiting.insert(request_id.into(), reply);
        } else {
            reply.send(Outcome::Rejected).ok();
        }
    }

    fn step(&mut self, message: Message) {
        // For example, a peer has forwarded a write, but this member no longer knows a leader.
        if let Err(error) = self.raft.step(message) {
            warn!(%error, "dropped a peer's message");
        }
    }

    /// Saves the new entries and the hard state, which is the term, the vote and the commit index.
    fn persist(&mut self, ready: &Ready) -> Result<()> {
        let append = Append { entries: ready.entries().clone(), hard_state: ready.hs().cloned(), ..Append::default() };
        // This returns after the fsync.
        self.wal.append(&[append])?;
        // The core never reads the WAL. It reads this copy of the log, in memory.
        self.raft.store().wl().append(ready.entries())?;
        Ok(())
    }

    /// Queues messages without waiting. Raft tolerates their loss, so a full outbox drops them.
    fn send(&self, messages: Vec<Message>) {
        for message in messages {
            if let Some(outbox) = self.outboxes.get(&message.to) {
                outbox.try_send(message).ok();
            }
        }
    }

    /// Sends committed entries into the commit channel, and waits if it is full.
    async fn publish(&mut self, entries: Vec<Entry>) -> Result<()> {
        // Each leader begins its term with an empty entry.
        for entry in entries.into_iter().filter(|entry| !entry.data.is_empty()) {
            let reply = self.waiting.remove(&entry.context);
            self.commits.send(Commit { command: entry.data, reply }).await?;
        }
        Ok(())
    }
}

/// Opens or creates the WAL, and reads it into memory. The core then returns its committed entries
/// again, which refills the map.
fn recover(dir: &Path, members: &[Member]) -> Result<(Wal, MemStorage)> {
    let options = Options { dir: dir.to_owned(), segment_bytes: SEGMENT_BYTES_MIN };
    let (disk, unused_time, metrics) = (Arc::new(RealDisk), 0, Arc::default());
    let (wal, recovered) = if Wal::exists(&RealDisk, dir)? {
        Wal::open(disk, &options, unused_time, metrics)?
    } else {
        Wal::create(disk, &options, members, unused_time, metrics)?
    };
    ensure!(
        recovered.initial_members == members,
        "{} belongs to another cluster; use its original --cluster, or another working directory",
        dir.display()
    );

    // Every log begins after the same empty snapshot, which names the voters.
    let mut start = Snapshot::default();
    start.mut_metadata().index = BOOTSTRAP.index;
    start.mut_metadata().term = BOOTSTRAP.term;
    start.mut_metadata().mut_conf_state().voters = members.iter().map(|member| member.id.0).collect();
    let storage = MemStorage::new();
    storage.wl().apply_snapshot(start)?;
    for entry in recovered.entries.read() {
        storage.wl().append(&[entry?])?;
    }
    if recovered.hard_state != HardState::default() {
        storage.wl().set_hardstate(recovered.hard_state);
    }
    Ok((wal, storage))
}

// The store and its clients

type Map = Arc<Mutex<BTreeMap<String, Bytes>>>;

/// Fills the map from the commit channel. Every member applies the same writes in the same order.
async fn apply(mut commits: mpsc::Receiver<Commit>, map: Map) {
    while let Some(Commit { command, reply }) = commits.recv().await {
        let (key, value) = bincode::deserialize(&command).expect("a command is a key and a value");
        map.lock().insert(key, value);
        if let Some(reply) = reply {
            reply.send(Outcome::Applied).ok();
        }
    }
}

async fn on_client_request(request: Request<Incoming>, proposals: mpsc::Sender<Proposal>, map: Map) -> HttpResult {
    let key = request.uri().path().to_owned();
    match *request.method() {
        Method::PUT => put(&key, &read_body(request, VALUE_BYTES_MAX).await?, proposals).await,
        Method::GET => match map.lock().get(&key) {
            Some(value) => Ok((StatusCode::OK, value.clone())),
            None => Err((StatusCode::NOT_FOUND, "no such key")),
        },
        _ => Err((StatusCode::NOT_IMPLEMENTED, "use PUT or GET")),
    }
}

/// Proposes a write, and waits until this member has applied it.
async fn put(key: &str, value: &[u8], proposals: mpsc::Sender<Proposal>) -> HttpResult {
    let command = bincode::serialize(&(key, value)).expect("bincode can encode any bytes");
    let (reply, outcome) = oneshot::channel();
    if proposals.try_send(Proposal { command, reply }).is_err() {
        return Err((StatusCode::SERVICE_UNAVAILABLE, "too many writes are waiting; try again"));
    }
    match timeout(TIMEOUT, outcome).await {
        Ok(Ok(Outcome::Applied)) => Ok((StatusCode::NO_CONTENT, Bytes::new())),
        Ok(Ok(Outcome::Rejected)) => Err((StatusCode::SERVICE_UNAVAILABLE, "there is no leader; try again")),
        // The write may be in a log, where this leader or the next can still commit it.
        _ => Err((StatusCode::GATEWAY_TIMEOUT, "outcome unknown: the write may still be committed")),
    }
}

// The transport

/// Returns the path at which a member receives messages. Members whose flags disagree use different
/// paths, so two clusters cannot mix.
fn peer_path(id: u64, cluster: &[PeerUrl]) -> String {
    let addresses: Vec<_> = cluster.iter().map(PeerUrl::authority).collect();
    format!("/{}/{id}", addresses.join(","))
}

/// Posts one peer's messages in order. Each peer has its own task, so a slow one delays no other.
async fn send_to_peer(url: String, mut outbox: mpsc::Receiver<Message>) {
    let client = Client::builder(TokioExecutor::new()).build_http();
    while let Some(message) = outbox.recv().await {
        let post = async {
            let request = Request::post(&url).body(Full::new(Bytes::from(message.write_to_bytes()?)))?;
            let status = timeout(TIMEOUT, client.request(request)).await??.status();
            ensure!(status.is_success(), "the peer has responded with {status}");
            Ok(())
        };
        // A retry could apply a forwarded write twice. The core itself repeats what it needs.
        if let Err(error) = post.await {
            debug!(url, %error, "cannot send a message");
        }
    }
}

/// Passes a peer's message to the node, and waits if the channel is full.
async fn on_peer_request(request: Request<Incoming>, path: String, messages: mpsc::Sender<Message>) -> HttpResult {
    if request.uri().path() != path {
        warn!("refused a message for {}, because this is {path}; check --cluster", request.uri());
        return Err((StatusCode::MISDIRECTED_REQUEST, "this is the peer port of another member or cluster"));
    }
    // The largest message has one value of the maximum size, with its key and raft's fields.
    let body = read_body(request, 2 * VALUE_BYTES_MAX).await?;
    let message = Message::parse_from_bytes(&body).or(Err((StatusCode::BAD_REQUEST, "not a raft message")))?;
    messages.send(message).await.or(Err((StatusCode::SERVICE_UNAVAILABLE, "the member is stopping")))?;
    Ok((StatusCode::NO_CONTENT, Bytes::new()))
}

// The HTTP server of both ports

type HttpResult = Result<(StatusCode, Bytes), HttpError>;
type HttpError = (StatusCode, &'static str);

async fn listen(url: &PeerUrl) -> Result<TcpListener> {
    TcpListener::bind(url.authority()).await.with_context(|| format!("cannot listen at {url}"))
}

async fn serve<F>(listener: TcpListener, handle: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static)
where
    F: Future<Output = HttpResult> + Send + 'static,
{
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let handle = handle.clone();
                let service = service_fn(move |request| respond(handle(request)));
                // An error ends only this connection.
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
            // Usually the process is out of file descriptors, until some connections close.
            Err(error) => {
                warn!(%error, "cannot accept a connection; retrying");
                sleep(TICK).await;
            }
        }
    }
}

async fn respond(result: impl Future<Output = HttpResult>) -> http::Result<Response<Full<Bytes>>> {
    let (status, body) = result.await.unwrap_or_else(|(status, message)| (status, format!("{message}\n").into()));
    Response::builder().status(status).header("content-type", "application/octet-stream").body(Full::new(body))
}

async fn read_body(request: Request<Incoming>, bytes_max: usize) -> Result<Bytes, HttpError> {
    match Limited::new(request.into_body(), bytes_max).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err((StatusCode::PAYLOAD_TOO_LARGE, "the body is too large")),
        Err(_) => Err((StatusCode::BAD_REQUEST, "the body is incomplete")),
    }
}
