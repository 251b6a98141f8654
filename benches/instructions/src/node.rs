//! The whole write path of a single-node cluster in one thread, without sockets: service, node,
//! log, store, and response. The disk is in memory. The parts are connected as in `server`, except
//! that a task does the work of the log's threads.

use std::future::{Future, pending, ready};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::Message;
use raftkv_channels::Leadership;
use raftkv_cluster::{ClusterId, LogSummary, Member, MemberId, PeerUrl, Profile, bootstrap_hash};
use raftkv_log::StateMachine;
use raftkv_log::status::PeerStatus;
use raftkv_log::testing::{DataDir, Opened, WireOptions, Wired, wire};
use raftkv_node::SnapshotPolicy;
use raftkv_store::testing::caller;
use raftkv_store::{Service, Store};
use raftkv_transport::{ForwardFuture, OutgoingSnapshot, Packet, Peers};
use raftkv_wal::SEGMENT_BYTES_MIN;
use raftkv_wal::testing::ManualWriter;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::disk::PlainDisk;
use super::{Run, VALUE, key};

/// The number of writes in a run, over all clients.
pub const WRITES: u64 = 1024;

const ID: MemberId = MemberId(1);
const KEYS: u64 = 10_000;
/// The number of clients that fill the store before the first run.
const FILL_CLIENTS: u64 = 64;

/// Runs `clients` clients, each with one write in flight.
pub fn write(clients: u64) -> Run {
    let node = SingleNode::start();
    node.write(FILL_CLIENTS, 0..KEYS.next_multiple_of(FILL_CLIENTS));
    let mut next = 0;
    Box::new(move || {
        node.write(clients, next..next + WRITES);
        next += WRITES;
    })
}

/// The leader of a cluster with one member.
struct SingleNode {
    runtime: Runtime,
    service: Service,
    keys: Arc<[Vec<u8>]>,
}

impl SingleNode {
    fn start() -> Self {
        // A paused clock advances only when all tasks are idle, so no raft tick comes between two
        // writes.
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without threads and sockets starts");
        let service = runtime.block_on(async {
            let (service, mut leadership) = start_tasks();
            leadership.wait_for(|leadership| leadership.leader == Some(ID)).await.expect("the node runs");
            service.caught_up().await.expect("the node runs");
            service
        });
        SingleNode { runtime, service, keys: (0..KEYS).map(|n| key(n, KEYS)).collect() }
    }

    /// Sends the writes with the numbers `writes`. Each client sends its share of them, one at a
    /// time.
    fn write(&self, clients: u64, writes: std::ops::Range<u64>) {
        self.runtime.block_on(async {
            let mut tasks = JoinSet::new();
            for client in 0..clients {
                let (service, keys, writes) = (self.service.clone(), self.keys.clone(), writes.clone());
                tasks.spawn(async move {
                    let caller = caller();
                    for n in writes.skip(client as usize).step_by(clients as usize) {
                        service
                            .session(&caller)
                            .put(&keys[(n % KEYS) as usize], &VALUE)
                            .await
                            .expect("the node accepts writes");
                    }
                });
            }
            while let Some(outcome) = tasks.join_next().await {
                outcome.expect("no client panics");
            }
        });
    }
}

/// Starts node, log and store as tasks.
fn start_tasks() -> (Service, watch::Receiver<Leadership>) {
    let member = Member { id: ID, urls: vec![PeerUrl::parse("http://10.0.0.1:1").expect("the URL is valid")] };
    let initial_members = [member];
    let data_dir = DataDir {
        disk: Arc::new(PlainDisk::default()),
        replay_hook: None,
        path: "/data".into(),
        segment_bytes: SEGMENT_BYTES_MIN,
        // No snapshots: a separate thread writes them, and would run while instructions are
        // counted.
        policy: SnapshotPolicy { writes: u64::MAX, log_bytes: 1 << 30, ..SnapshotPolicy::default() },
        metrics: Arc::default(),
    };
    let opened: Opened<Store> = data_dir
        .create(bootstrap_hash(&initial_members), ID, None, &initial_members, 1)
        .expect("the disk has no faults");
    let profile = Profile { command_format: Store::newest_format(), ..Profile::default() };
    let (options, mut log) = (WireOptions::new(&opened, profile, 1, data_dir.metrics.clone()), None);
    let wired = wire(opened, options, ManualWriter::start_into(&mut log), |_, _events| Box::new(NoPeers { _events }));
    let Wired { handle, node, commit_channel, applier } = wired.expect("no thread is started");
    tokio::spawn(node.run(CancellationToken::new()));
    tokio::spawn(write_log(log.expect("the log was started")));
    tokio::spawn(applier.run(commit_channel));
    (Service::new(ID, handle.clone(), VALUE.len()), handle.watch_leadership())
}

/// Does the work of the log's threads.
async fn write_log(mut writer: ManualWriter) {
    loop {
        writer.work().await;
        if !writer.iterate() {
            return;
        }
        writer.prepare_spare(false);
    }
}

/// The transport of a member without peers.
struct NoPeers {
    /// Keeps the channel open: the node expects peer events while it has a transport.
    _events: mpsc::Sender<raftkv_transport::PeerEvent>,
}

impl Peers for NoPeers {
    fn send(&self, messages: Vec<Packet>) {
        assert!(messages.is_empty(), "a single-node cluster has no peers");
    }

    fn send_snapshot(&self, _message: Message, _snapshot: OutgoingSnapshot) {
        unreachable!("a single-node cluster has no peers");
    }

    fn can_send(&self, _peer: MemberId) -> bool {
        false
    }

    fn call(&self, _peer: MemberId, _body: Bytes) -> ForwardFuture<Bytes> {
        Box::pin(pending())
    }

    fn set_leader(&self, _leader: Option<MemberId>) {}

    fn set_log_summary(&self, _: Option<LogSummary>) {}

    fn set_cluster_id(&self, _store: ClusterId) {}

    fn set_peers(&self, _peers: Vec<Member>, _logged: Vec<Member>) {}

    fn drop_peer(&self, _id: MemberId) {}

    fn status(&self) -> Vec<PeerStatus> {
        Vec::new()
    }

    fn system_clocks(&self) -> Vec<u64> {
        Vec::new()
    }

    fn close(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(ready(()))
    }
}
