//! Tests of a running node with an in-memory disk, a simulated clock and fake peers. They connect
//! it to a state machine as the replicated log does.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod admission;
mod after_failure;
mod catch_up;
mod changes;
mod erasure;
mod first_start;
mod integrity;
mod leader;
mod long_command;
mod peer_events;
mod replacement;
mod requests;
mod slow_link;
mod snapshots;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use raftkv_base::blocking;
use raftkv_channels::{
    ChangeFailure, ClusterChange, Failure, Payload, ProposeSender, Rejection, Request, RequestId, Space, WriteSnapshot,
};
use raftkv_cluster::health::Symptom;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::NodeStatus;
use raftkv_cluster::{BOOTSTRAP, ClusterId, LogPosition, LogSummary, Member, MemberId, PeerUrl, Profile};
use raftkv_log::testing::{DataDir, WireOptions, Wired, wire};
use raftkv_log::{Error, Handle, StateMachine, Timestamp, internal};
use raftkv_node::formats::forward::Forward;
use raftkv_node::formats::notice::Notice;
use raftkv_node::testing::fake_peers::{FakePeers, Forwarded, WritesReply, member, response_to};
use raftkv_node::{SnapshotPolicy, Stopped};
use raftkv_transport::{ForwardError, MessageHeader, Packet, PeerEvent};
use raftkv_wal::snapshot::{Meta, Snapshots};
use raftkv_wal::testing::{ManualWriter, MemoryDisk};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::leader::Leader;

const TICK: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const VERIFY_INTERVAL: Duration = Duration::from_secs(120);

/// While [`Counter`] retains this write, its state fails each check.
const CORRUPTION: Bytes = Bytes::from_static(b"keep a flipped bit");

/// While [`Counter`] retains this write, it aborts each snapshot.
const ABORT: Bytes = Bytes::from_static(b"keep too much");

/// While [`Counter`] retains this write, it cannot serialize its state.
const NOT_SERIALIZABLE: Bytes = Bytes::from_static(b"keep an unsupported value");

/// While [`Counter`] retains this write, replacing it by a snapshot takes [`SLOW_LOAD`].
const LARGE_STATE: Bytes = Bytes::from_static(b"keep a large state");
const SLOW_LOAD: Duration = Duration::from_secs(8);

/// While [`Counter`] retains this write, it reports a size of 33 MiB.
const LARGE_SIZE: Bytes = Bytes::from_static(b"keep 33 MiB");

/// [`Counter`] applies this write to a copy, as blocking work.
const LONG_COMMAND: Bytes = Bytes::from_static(b"long");

/// The test service. It counts writes, and retains those that begin with `keep` until a `free`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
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
        (command != b"invalid").then(Self::newest_format)
    }

    fn space(command: &[u8]) -> Space {
        if command == b"free" { Space::Frees } else { Space::Takes }
    }

    fn decode(bytes: &[u8]) -> Result<&[u8], Error> {
        if bytes == b"malformed" { Err("malformed command".into()) } else { Ok(bytes) }
    }

    fn apply(&mut self, _: LogPosition, command: &[u8], _: Timestamp) -> u64 {
        match command {
            b"free" => self.kept.clear(),
            [b'k', b'e', b'e', b'p', ..] => self.kept.push(Bytes::copy_from_slice(command)),
            _ => {}
        }
        self.count += 1;
        self.count
    }

    fn size_bytes(&self) -> u64 {
        if self.kept.contains(&LARGE_SIZE) { 33 << 20 } else { 0 }
    }

    fn copy_for(&self, _: &raftkv_log::Entry<'_>, commands: &[&[u8]]) -> Option<Self> {
        commands.contains(&&LONG_COMMAND[..]).then(|| self.clone())
    }

    fn snapshot(&self) -> WriteSnapshot {
        if self.kept.contains(&CORRUPTION) {
            return Box::new(|_| Err(io::Error::new(io::ErrorKind::InvalidData, "a bit has flipped")));
        }
        if self.kept.contains(&ABORT) {
            return Box::new(|_| Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.kept.contains(&NOT_SERIALIZABLE) {
            return Box::new(|_| Err(io::Error::other("unsupported value")));
        }
        let state = serde_json::to_vec(self).unwrap();
        Box::new(move |out| out.write_all(&state))
    }

    fn unload(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        if self.kept.contains(&LARGE_STATE) { Box::pin(sleep(SLOW_LOAD)) } else { Box::pin(async {}) }
    }

    fn restore(_: u64, data: &mut dyn Read) -> Result<Self, Error> {
        Ok(serde_json::from_reader(data)?)
    }
}

/// Returns the data directory of member 1.
fn data_dir(disk: &MemoryDisk, policy: SnapshotPolicy, metrics: &Arc<Metrics>) -> DataDir {
    let metrics = metrics.clone();
    DataDir {
        disk: Arc::new(disk.clone()),
        path: "/data".into(),
        segment_bytes: 64 << 10,
        policy,
        replay_hook: None,
        metrics,
    }
}

/// A running member 1.
struct TestNode {
    disk: MemoryDisk,
    propose_channel: ProposeSender<u64>,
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
    fn start(disk: &MemoryDisk, initial_members: u64, policy: SnapshotPolicy) -> TestNode {
        TestNode::start_with_writer(disk, initial_members, policy, ManualWriter::run)
    }

    /// Like [`TestNode::start`], but `run_writer` does the work of the WAL's threads.
    fn start_with_writer<F: Future<Output = ()> + Send + 'static>(
        disk: &MemoryDisk,
        initial_members: u64,
        policy: SnapshotPolicy,
        run_writer: impl FnOnce(ManualWriter) -> F,
    ) -> TestNode {
        blocking::in_place();
        let metrics = Arc::<Metrics>::default();
        let data_dir = data_dir(disk, policy, &metrics);
        let opened = match data_dir.identity().unwrap() {
            Some(identity) => data_dir.recover::<Counter>(identity, 1),
            None => data_dir.create(7, MemberId(1), None, &(1..=initial_members).map(member).collect::<Vec<_>>(), 1),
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
        let (Wired { handle, node, commit_channel, applier }, (others, forwarded)) = (wired.unwrap(), peers.unwrap());
        for peer in 2..=initial_members {
            others.emit(PeerEvent::Accepted { peer: MemberId(peer), leader: None });
            others.emit(PeerEvent::StreamOpened { peer: MemberId(peer) });
        }
        let stop = CancellationToken::new();
        tokio::spawn(applier.run(commit_channel));
        TestNode {
            disk: disk.clone(),
            propose_channel: handle.propose_channel(),
            handle,
            metrics: data_dir.metrics,
            others,
            forwarded,
            stop: stop.clone(),
            node: tokio::spawn(node.run(stop)),
            log: tokio::spawn(run_writer(log.unwrap())),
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
        let changed = leadership.wait_for(|leadership| is_expected(MemberId::or_zero(leadership.leader)));
        timeout(Duration::from_secs(60), changed).await.expect("a change of leader in a minute").unwrap();
    }

    async fn status(&self) -> NodeStatus {
        self.handle.status().await.unwrap()
    }

    /// Returns what the node passes to its service for a health report.
    async fn symptoms(&self) -> Vec<Symptom> {
        let (sender, mut received) = mpsc::unbounded_channel();
        let advise = move |symptoms| {
            sender.send(symptoms).unwrap();
            Vec::new()
        };
        internal::set_advisor(&self.handle, Box::new(advise));
        internal::health_reports(&self.handle).await.unwrap();
        received.try_recv().unwrap()
    }

    /// Lets member 2 forward writes, and returns the counters of the rejected ones, with the reason.
    async fn forward_writes(&self, writes: Vec<(RequestId, Bytes)>) -> Vec<(u64, Rejection)> {
        let batch = Forward::Writes { batch: 1, writes, timeout: REQUEST_TIMEOUT, reserve: Duration::ZERO };
        self.others.deliver(batch.into_message(MemberId(2), MemberId(1)));
        sleep(TICK / 100).await;
        let rejected = self.others.state().rejected.take().expect("the node responds");
        rejected.into_iter().map(|(request, rejection)| (request.counter, rejection)).collect()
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
    async fn restart(self, policy: SnapshotPolicy) -> TestNode {
        self.stop.cancel();
        self.node.await.unwrap().unwrap();
        self.log.await.unwrap();
        TestNode::start(&self.disk, 0, policy)
    }
}

fn write_request<A>(command: Bytes, reply: raftkv_channels::WriteReply<A>) -> Request<A> {
    Request::Write { command, received_at: None, reply }
}
