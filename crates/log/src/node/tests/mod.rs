//! Tests of a running node with an in-memory disk, a simulated clock and fake peers. The unit tests
//! of the node's components share some of these fixtures.

mod changes;
mod first_start;
mod integrity;
mod leader;
mod peer_events;
mod replacement;
mod requests;
mod slow_link;
mod snapshots;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use raft::eraftpb::{HardState, Message, MessageType};
use raftkv_base::blocking;
use raftkv_channels::{Change, RequestId, WriteSnapshot, Writes};
use raftkv_cluster::status::{NodeStatus, PeerStatus};
use raftkv_cluster::{BOOTSTRAP, LogPosition, LogSummary, Member, PeerUrl, Profile};
use raftkv_transport::{Event, ForwardError, ForwardFuture, Header, OutgoingSnapshot, Packet};
use raftkv_wal::disk_memory::MemoryDisk;
use raftkv_wal::snapshot::Meta;
use raftkv_wal::writer::ManualWriter;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use self::leader::Leader;
use super::core::{Effects, Start, bootstrap};
use super::*;
use crate::replica::Handle;
use crate::replica::data_dir::DataDir;
use crate::replica::wiring::{WireOptions, Wired, wire};
use crate::state_machine::{Error, StateMachine};

const TICK: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const VERIFY_INTERVAL: Duration = Duration::from_secs(120);

/// While [`Counter`] retains this write, its state fails each check.
const CORRUPTION: Bytes = Bytes::from_static(b"keep a flipped bit");

/// The test service. It counts writes, and retains those that begin with `keep` until a `free`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Counter {
    count: u64,
    kept: Vec<Bytes>,
}

impl StateMachine for Counter {
    type Command<'a> = &'a [u8];
    type Output = u64;

    fn initial(_: u64) -> Self {
        Counter::default()
    }

    fn format(command: &[u8]) -> Option<u32> {
        (command != b"invalid").then_some(Self::FORMAT)
    }

    fn space(command: &[u8]) -> Space {
        if command == b"free" { Space::Frees } else { Space::Takes }
    }

    fn decode(bytes: &[u8]) -> Result<&[u8], Error> {
        if bytes == b"malformed" { Err("malformed command".into()) } else { Ok(bytes) }
    }

    fn apply(&mut self, _: LogPosition, command: &[u8]) -> u64 {
        match command {
            b"free" => self.kept.clear(),
            [b'k', b'e', b'e', b'p', ..] => self.kept.push(Bytes::copy_from_slice(command)),
            _ => {}
        }
        self.count += 1;
        self.count
    }

    fn snapshot(&self) -> WriteSnapshot {
        if self.kept.contains(&CORRUPTION) {
            return Box::new(|_| Err(io::Error::new(io::ErrorKind::InvalidData, "a bit has flipped")));
        }
        let state = serde_json::to_vec(self).unwrap();
        Box::new(move |out| out.write_all(&state))
    }

    fn restore(_: u64, data: &mut dyn Read) -> Result<Self, Error> {
        Ok(serde_json::from_reader(data)?)
    }
}

/// The connections to the other members.
#[derive(Clone)]
pub struct FakePeers {
    state: Arc<Mutex<FakePeersState>>,
    events: mpsc::Sender<Event>,
    forwarded: mpsc::UnboundedSender<Forwarded>,
}

#[derive(Default)]
pub struct FakePeersState {
    /// Members that acknowledge every message.
    up: BTreeSet<u64>,
    /// Members without a log, which need a snapshot, and how many transfers to them fail.
    without_log: BTreeMap<u64, u32>,
    /// Members that report watchers.
    watched: BTreeSet<u64>,
    /// Members that always lack the newest entries.
    behind: BTreeSet<u64>,
    /// Members behind slow links, with the last index received, or 0 if the next message is still
    /// in flight.
    slow: BTreeMap<u64, u64>,
    /// Members that have no space for entries, and where their logs end.
    full: BTreeMap<u64, u64>,
    /// The time that a failed transfer takes.
    transfer_time: Duration,
    /// The time and the index of each snapshot that the node has sent.
    snapshots: Vec<(Instant, u64)>,
    /// The peer list that the node last set.
    listed: Vec<Member>,
    dropped: BTreeSet<u64>,
    log: Option<LogSummary>,
    /// The last message that the node has sent.
    last_sent: Option<Message>,
}

/// A request that the node forwards to the leader, and its response channel.
pub enum Forwarded {
    Writes(Vec<(RequestId, Bytes)>, oneshot::Sender<Result<Vec<Result<(), Rejection>>, ForwardError>>),
    Change(Bytes, oneshot::Sender<Result<Bytes, ForwardError>>),
}

impl FakePeers {
    /// Returns connections to members that are all up.
    pub fn new() -> (Self, mpsc::Receiver<Event>, mpsc::UnboundedReceiver<Forwarded>) {
        let (events_in, events) = mpsc::channel(10_000);
        let (peers, forwarded) = FakePeers::sending_to(events_in);
        (peers, events, forwarded)
    }

    fn sending_to(events: mpsc::Sender<Event>) -> (Self, mpsc::UnboundedReceiver<Forwarded>) {
        let (forwarded_in, forwarded) = mpsc::unbounded_channel();
        let state = FakePeersState { up: (2..=9).collect(), ..FakePeersState::default() };
        (FakePeers { state: Arc::new(Mutex::new(state)), events, forwarded: forwarded_in }, forwarded)
    }

    fn state(&self) -> MutexGuard<'_, FakePeersState> {
        self.state.lock().unwrap()
    }

    /// Sends an event to the node, unless it has stopped.
    fn emit(&self, event: Event) {
        self.events.try_send(event).ok();
    }

    /// Sends a message from a healthy member.
    fn deliver(&self, message: Message) {
        let header = Header { term: message.term, ..Header::default() };
        self.emit(Event::Message(Packet { header, message }));
    }

    fn forward<T: Send + 'static>(
        &self,
        request: impl FnOnce(oneshot::Sender<Result<T, ForwardError>>) -> Forwarded,
    ) -> ForwardFuture<T> {
        let (reply, response) = oneshot::channel();
        // The test may have ended.
        self.forwarded.send(request(reply)).ok();
        Box::pin(async { response.await.unwrap_or(Err(ForwardError::Unknown("no response".to_owned()))) })
    }
}

impl Peers for FakePeers {
    fn send(&self, packets: Vec<Packet>) {
        let messages: Vec<Message> = packets.into_iter().map(|packet| packet.message).collect();
        self.state().last_sent = messages.last().cloned();
        for message in messages.into_iter().filter(|message| self.state().up.contains(&message.to)) {
            let mut response = agree(&message);
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && self.state().without_log.contains_key(&message.to)
            {
                (response.reject, response.index, response.reject_hint, response.log_term) =
                    (true, message.index, 1, 1);
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && self.state().behind.contains(&message.to)
            {
                response.index = message.index - 1;
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && let Some(end) = self.state().slow.get(&message.to)
            {
                if *end == 0 {
                    continue;
                }
                response.index = response.index.min(*end);
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && let Some(end) = self.state().full.get(&message.to)
            {
                if !message.entries.is_empty() {
                    continue;
                }
                (response.reject, response.reject_hint) = (message.index > *end, *end);
            }
            if let Some(response) = &mut response
                && response.get_msg_type() == MessageType::MsgAppendResponse
                && self.state().watched.contains(&message.to)
            {
                core::raft_rs::tag_watchers(response);
            }
            response.into_iter().for_each(|response| self.deliver(response));
        }
    }

    fn send_snapshot(&self, message: Message, _: OutgoingSnapshot) {
        let (peer, index) = (message.to, message.get_snapshot().get_metadata().index);
        let mut state = self.state();
        state.snapshots.push((Instant::now(), index));
        let delivered = match state.without_log.get_mut(&peer) {
            Some(failures @ 1..) => {
                *failures -= 1;
                false
            }
            _ => true,
        };
        if delivered {
            self.emit(Event::SnapshotSent { peer, delivered });
            state.without_log.remove(&peer);
            state.full.remove(&peer);
            self.deliver(response_to(&message, MessageType::MsgAppendResponse, index));
        } else {
            let (others, transfer_time) = (self.clone(), state.transfer_time);
            tokio::spawn(async move {
                sleep(transfer_time).await;
                others.emit(Event::SnapshotSent { peer, delivered });
            });
        }
    }

    fn propose(&self, _: u64, proposals: Vec<(RequestId, Bytes)>) -> ForwardFuture<Vec<Result<(), Rejection>>> {
        self.forward(|reply| Forwarded::Writes(proposals, reply))
    }

    fn call(&self, _: u64, body: Bytes) -> ForwardFuture<Bytes> {
        self.forward(|reply| Forwarded::Change(body, reply))
    }

    fn set_leader(&self, _: u64) {}

    fn set_log_summary(&self, log: Option<LogSummary>) {
        self.state().log = log;
    }

    fn set_cluster_id(&self, _: ClusterId) {}

    fn set_peers(&self, peers: Vec<Member>, _: Vec<Member>) {
        self.state().listed = peers;
    }

    fn drop_peer(&self, id: u64) {
        self.state().dropped.insert(id);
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

/// Returns the response of a member that accepts everything.
pub fn agree(message: &Message) -> Option<Message> {
    use MessageType::*;
    let kind = match message.get_msg_type() {
        MsgRequestPreVote => MsgRequestPreVoteResponse,
        MsgRequestVote => MsgRequestVoteResponse,
        MsgAppend => MsgAppendResponse,
        MsgHeartbeat => MsgHeartbeatResponse,
        // It is told to take over, and wins its election immediately.
        MsgTimeoutNow => MsgHeartbeat,
        _ => return None,
    };
    let mut response = response_to(message, kind, message.index + message.entries.len() as u64);
    response.term += u64::from(kind == MsgHeartbeat);
    Some(response)
}

fn response_to(message: &Message, kind: MessageType, index: u64) -> Message {
    let (term, context) = (message.term, message.context.clone());
    let mut response = Message { from: message.to, to: message.from, term, index, context, ..Message::default() };
    response.set_msg_type(kind);
    response
}

/// Returns member 1 of a new cluster.
pub fn new_core(voters: &[u64], learners: &[u64]) -> Core {
    Core::new(Start {
        id: 1,
        base: BOOTSTRAP,
        applied: bootstrap(voters, learners),
        hard_state: HardState::default(),
        entries: Vec::new(),
        election_ticks: 10,
        seed: 7,
        message_bytes_max: 1 << 20,
    })
}

/// Runs iterations until nothing is left to do. These members agree to everything.
pub fn settle(core: &mut Core, others: &[u64]) {
    loop {
        let Effects { writes, messages, .. } = core.handle_ready();
        if writes.is_empty() && messages.is_empty() {
            return;
        }
        writes.iter().for_each(|write| core.persisted(write.number));
        let heard = messages.iter().filter(|message| others.contains(&message.to));
        heard.filter_map(agree).for_each(|response| core.step(response));
    }
}

/// Returns a new log on an in-memory disk, and its writer.
pub fn new_log(segment_bytes: u64, reserve_bytes: u64) -> (DurableLog, ManualWriter) {
    let options = wal::Options { dir: "/data/wal".into(), segment_bytes };
    let (wal, _) = wal::Wal::create(Arc::new(MemoryDisk::new()), &options, &[], 1, Arc::default()).unwrap();
    let (sender, events) = mpsc::unbounded_channel();
    let (writer, disk) = ManualWriter::new(wal, move |event| sender.send(event).unwrap());
    (DurableLog::new(writer, events, reserve_bytes), disk)
}

pub fn member(id: u64) -> Member {
    Member { id, urls: vec![PeerUrl::parse(&format!("http://a:{id}")).unwrap()] }
}

/// Returns the data directory of member 1.
fn data_dir(disk: &MemoryDisk, policy: Policy, metrics: &Arc<Metrics>) -> DataDir {
    let metrics = metrics.clone();
    DataDir {
        disk: Arc::new(disk.clone()),
        path: "/data".into(),
        segment_bytes: 64 << 10,
        policy,
        memory_probe: None,
        metrics,
    }
}

/// A running member 1.
struct TestNode {
    disk: MemoryDisk,
    requests: mpsc::Sender<Request<u64>>,
    handle: Handle<Counter>,
    metrics: Arc<Metrics>,
    others: FakePeers,
    forwarded: mpsc::UnboundedReceiver<Forwarded>,
    stop: CancellationToken,
    node: JoinHandle<Result<(), Stopped>>,
    log: JoinHandle<()>,
}

impl TestNode {
    /// Bootstraps a cluster of `initial_members`, or restarts from the disk. All peers are up.
    fn start(disk: &MemoryDisk, initial_members: u64, policy: Policy) -> TestNode {
        blocking::in_place();
        let metrics = Arc::<Metrics>::default();
        let data_dir = data_dir(disk, policy, &metrics);
        let opened = match data_dir.identity().unwrap() {
            Some(identity) => data_dir.recover::<Counter>(identity, 1),
            None => data_dir.create(7, 1, None, &(1..=initial_members).map(member).collect::<Vec<_>>(), 1),
        };
        let opened = opened.unwrap();
        let profile = Profile { command_format: 1, ..Profile::default() };
        let mut options = WireOptions::new(&opened, profile, 7, metrics);
        (options.node.reserve_bytes, options.requests_max, options.peer_events_max) = (1 << 10, 1000, 10_000);
        options.node.verify_interval = VERIFY_INTERVAL;
        let (mut log, mut peers) = (None, None);
        let wired = wire(opened, options, ManualWriter::start_into(&mut log), |_, events| {
            Box::new(peers.insert(FakePeers::sending_to(events)).0.clone())
        });
        let (Wired { handle, node, commits, applier }, (others, forwarded)) = (wired.unwrap(), peers.unwrap());
        for peer in 2..=initial_members {
            others.emit(Event::Accepted { peer, leader: 0 });
            others.emit(Event::StreamOpened { peer });
        }
        let stop = CancellationToken::new();
        tokio::spawn(applier.run(commits));
        TestNode {
            disk: disk.clone(),
            requests: handle.requests.clone(),
            handle,
            metrics: data_dir.metrics,
            others,
            forwarded,
            stop: stop.clone(),
            node: tokio::spawn(node.run(stop)),
            log: tokio::spawn(log.unwrap().run()),
        }
    }

    /// Waits until the node is the leader and has replicated all directory IDs.
    async fn lead(&self) {
        self.leadership(|leader| leader == 1).await;
        sleep(5 * TICK).await;
    }

    /// Waits until the leader ID satisfies `is_expected`.
    async fn leadership(&self, is_expected: impl Fn(u64) -> bool) {
        let mut leadership = self.handle.watch_leadership();
        let changed = leadership.wait_for(|leadership| is_expected(leadership.leader));
        timeout(Duration::from_secs(60), changed).await.expect("a change of leader in a minute").unwrap();
    }

    async fn status(&self) -> NodeStatus {
        self.handle.status().await.unwrap()
    }

    /// Writes until the log is committed up to this index.
    async fn write_up_to(&self, index: u64) {
        while self.status().await.commit < index {
            self.handle.write(Bytes::from_static(b"x")).await.unwrap();
        }
        // Time for a snapshot, if one is due.
        sleep(TICK).await;
    }

    /// Restarts the node with a new policy.
    async fn restart(self, policy: Policy) -> TestNode {
        self.stop.cancel();
        self.node.await.unwrap().unwrap();
        self.log.await.unwrap();
        TestNode::start(&self.disk, 0, policy)
    }
}
