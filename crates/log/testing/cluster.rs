//! A cluster in memory, for the tests of your own state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::eraftpb::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::channel::{Rejection, RequestId};
use crate::cluster::{ClusterId, LogSummary, Member, PeerUrl, Profile, bootstrap_hash};
use crate::node::Policy;
use crate::replica::Handle;
use crate::replica::data_dir::DataDir;
use crate::replica::wiring::{WireOptions, Wired, wire};
use crate::state_machine::StateMachine;
use crate::status::PeerStatus;
use crate::transport::{Event, ForwardError, ForwardFuture, OutgoingSnapshot, Packet, Peers};
use crate::wal::SEGMENT_BYTES_MIN;
use crate::wal::disk_memory::MemoryDisk;
use crate::wal::snapshot::Snapshots;
use crate::wal::writer::ManualWriter;

/// Members with IDs from 1 that run the real node and WAL, with disks and a network in memory.
///
/// Members take a snapshot every 10 writes, so that tests cover [`StateMachine::restore`]. With
/// `#[tokio::test(start_paused = true)]`, elections take no real time.
///
/// All methods panic on an unknown member ID, and outside of a Tokio runtime.
pub struct TestCluster<S: StateMachine> {
    members: Vec<Member>,
    disks: BTreeMap<u64, MemoryDisk>,
    running: BTreeMap<u64, (Handle<S>, JoinSet<()>)>,
    network: Arc<Mutex<Network>>,
}

/// Fails the test with the panic of a member's task.
fn resume_panic(ended: Result<(), JoinError>) {
    if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
        std::panic::resume_unwind(panic);
    }
}

impl<S: StateMachine> TestCluster<S> {
    /// Starts a new cluster of `size` members.
    pub fn start(size: u64) -> Self {
        let url = |id| PeerUrl::parse(&format!("http://member-{id}:1")).expect("the URL is valid");
        let mut cluster = TestCluster {
            members: (1..=size).map(|id| Member { id, urls: vec![url(id)] }).collect(),
            disks: (1..=size).map(|id| (id, MemoryDisk::new())).collect(),
            running: BTreeMap::new(),
            network: Arc::default(),
        };
        (1..=size).for_each(|id| cluster.restart(id));
        cluster
    }

    /// Returns the handle of a running member.
    pub fn handle(&self, id: u64) -> Handle<S> {
        self.running[&id].0.clone()
    }

    /// Waits until the members that are neither crashed nor isolated have a leader, and returns it.
    ///
    /// # Panics
    ///
    /// Panics if they elect none within a few request timeouts, or if a state machine has panicked.
    pub async fn leader(&mut self) -> u64 {
        for handle in self.connected().iter().cycle().take(10) {
            let is_caught_up = handle.barrier().await.is_ok();
            self.running.values_mut().filter_map(|(_, tasks)| tasks.try_join_next()).for_each(resume_panic);
            if is_caught_up && handle.leadership().leader != 0 {
                return handle.leadership().leader;
            }
        }
        panic!("the cluster has no quorum")
    }

    /// Cuts a member's power. It loses everything that it has not synced.
    pub async fn crash(&mut self, id: u64) {
        self.network.lock().ports.remove(&id);
        let (_, mut tasks) = self.running.remove(&id).expect("the member is running");
        tasks.abort_all();
        while let Some(ended) = tasks.join_next().await {
            resume_panic(ended);
        }
        self.disks[&id].crash(&mut || false);
    }

    /// Starts a crashed member from its disk, and ends its isolation.
    pub fn restart(&mut self, id: u64) {
        assert!(!self.running.contains_key(&id), "member {id} is running");
        let data_dir = DataDir {
            disk: Arc::new(self.disks[&id].clone()),
            path: "/data".into(),
            segment_bytes: SEGMENT_BYTES_MIN,
            policy: Policy { writes: 10, log_bytes: 4 << 10, ..Policy::default() },
            metrics: Arc::default(),
            _lock: None,
        };
        let opened = match data_dir.identity().expect("the directory is intact") {
            Some(identity) => data_dir.recover::<S>(identity, 1),
            None => data_dir.create(bootstrap_hash(&self.members), id, None, &self.members, 1),
        };
        let opened = opened.unwrap_or_else(|error| panic!("member {id} cannot start: {error}"));
        let profile = Profile { command_format: S::FORMAT, ..Profile::default() };
        let (options, snapshots) = (WireOptions::new(&opened, profile, id, data_dir.metrics), opened.snapshots.clone());
        let mut log = None;
        let wired = wire(opened, options, ManualWriter::start_into(&mut log), |_, events| {
            self.network.lock().ports.insert(id, Port { events, snapshots });
            Box::new(MemoryPeers { id, network: self.network.clone() })
        });
        let Wired { handle, node, commits, applier } = wired.expect("no thread is started");
        let mut tasks = JoinSet::new();
        tasks.spawn(log.expect("the log was started").run());
        tasks.spawn(async { node.run(CancellationToken::new()).await.expect("the node keeps running") });
        tasks.spawn(async { applier.run(commits).await.expect("the state machine accepts the log") });
        self.running.insert(id, (handle, tasks));
        self.reconnect(id);
    }

    /// Drops all messages from and to a member, until [`TestCluster::reconnect`].
    pub fn isolate(&self, id: u64) {
        self.network.lock().isolated.insert(id);
    }

    /// Ends the isolation of a member.
    pub fn reconnect(&self, id: u64) {
        let mut network = self.network.lock();
        network.isolated.remove(&id);
        for &other in self.running.keys().filter(|other| **other != id) {
            for (peer, to) in [(id, other), (other, id)] {
                network.deliver(peer, to, Event::Accepted { peer, leader: self.handle(peer).leadership().leader });
                network.deliver(peer, to, Event::StreamOpened { peer });
            }
        }
    }

    /// Asserts that the members that are neither crashed nor isolated reach equal states. No write
    /// may be in progress.
    pub async fn assert_equal_states(&mut self)
    where
        S: PartialEq + Debug,
    {
        self.leader().await;
        let handles = self.connected();
        for handle in &handles {
            handle.barrier().await.expect("the member catches up");
        }
        for pair in handles.windows(2) {
            pair[0].read_stale(|one| pair[1].read_stale(|other| assert_eq!(one, other, "the states differ")));
        }
    }

    fn connected(&self) -> Vec<Handle<S>> {
        let network = self.network.lock();
        self.running.keys().filter(|id| !network.isolated.contains(id)).map(|id| self.handle(*id)).collect()
    }
}

#[derive(Default)]
struct Network {
    ports: BTreeMap<u64, Port>,
    isolated: BTreeSet<u64>,
}

/// Where a running member receives messages and snapshots.
struct Port {
    events: mpsc::Sender<Event>,
    snapshots: Arc<Snapshots>,
}

impl Network {
    fn port(&self, from: u64, to: u64) -> Option<&Port> {
        self.ports.get(&to).filter(|_| from == to || !self.isolated.contains(&from) && !self.isolated.contains(&to))
    }

    /// Returns whether the event has arrived. A full queue drops it, and raft retransmits.
    fn deliver(&self, from: u64, to: u64, event: Event) -> bool {
        self.port(from, to).is_some_and(|port| port.events.try_send(event).is_ok())
    }
}

/// The transport of member `id`.
struct MemoryPeers {
    id: u64,
    network: Arc<Mutex<Network>>,
}

impl MemoryPeers {
    fn request<T: Send + 'static>(&self, to: u64, event: impl FnOnce(oneshot::Sender<T>) -> Event) -> ForwardFuture<T> {
        let (reply, response) = oneshot::channel();
        let is_sent = self.network.lock().deliver(self.id, to, event(reply));
        Box::pin(async move {
            let error = if is_sent { ForwardError::Unknown } else { ForwardError::NotSent };
            response.await.map_err(|_| error(format!("member {to} is unreachable")))
        })
    }
}

impl Peers for MemoryPeers {
    fn send(&self, packets: Vec<Packet>) {
        let network = self.network.lock();
        for packet in packets {
            network.deliver(self.id, packet.message.to, Event::Message(packet));
        }
    }

    fn send_snapshot(&self, message: Message, snapshot: OutgoingSnapshot) {
        let (network, peer, mut bytes) = (self.network.lock(), message.to, Vec::new());
        (snapshot.write)(&mut bytes).expect("the state machine writes its snapshot");
        let delivered = network.port(self.id, peer).is_some_and(|port| {
            let mut file = port.snapshots.receive().expect("the disk has no faults");
            file.write(&bytes).and_then(|()| file.finish()).expect("the disk has no faults");
            network.deliver(self.id, peer, Event::Snapshot { message })
        });
        network.deliver(self.id, self.id, Event::SnapshotSent { peer, delivered });
    }

    fn propose(&self, leader: u64, proposals: Vec<(RequestId, Bytes)>) -> ForwardFuture<Vec<Result<(), Rejection>>> {
        self.request(leader, |reply| Event::Propose { from: self.id, proposals, reply })
    }

    fn call(&self, peer: u64, body: Bytes) -> ForwardFuture<Bytes> {
        self.request(peer, |reply| Event::Call { body, reply })
    }

    fn set_leader(&self, _: u64) {}

    fn set_log_summary(&self, _: Option<LogSummary>) {}

    fn set_cluster_id(&self, _: ClusterId) {}

    fn set_peers(&self, _: Vec<Member>) {}

    fn drop_peer(&self, _: u64) {}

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

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::{Error, LogPosition, WriteSnapshot};

    /// Appends its commands. An empty one appends a byte that differs between the members.
    #[derive(Debug, PartialEq)]
    struct Journal(Vec<u8>);

    impl StateMachine for Journal {
        type Command<'a> = &'a [u8];
        type Output = ();

        fn initial(_: u64) -> Self {
            Journal(Vec::new())
        }

        fn decode(bytes: &[u8]) -> Result<&[u8], Error> {
            Ok(bytes)
        }

        fn apply(&mut self, _: LogPosition, command: &[u8]) {
            static LOCAL: AtomicU8 = AtomicU8::new(0);
            self.0.extend(command);
            self.0.extend(command.is_empty().then(|| LOCAL.fetch_add(1, Ordering::Relaxed)));
        }

        fn snapshot(&self) -> WriteSnapshot {
            let bytes = self.0.clone();
            Box::new(move |out| out.write_all(&bytes))
        }

        fn restore(_: u64, data: &mut dyn Read) -> Result<Self, Error> {
            let mut bytes = Vec::new();
            data.read_to_end(&mut bytes)?;
            Ok(Journal(bytes))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_survive_crashes_and_partitions() {
        let mut cluster = TestCluster::<Journal>::start(3);
        let write = async |handle: Handle<Journal>| {
            for _ in 0..50 {
                handle.write(vec![7; 100].into()).await.unwrap();
            }
        };
        let first = cluster.leader().await;
        write(cluster.handle(first % 3 + 1)).await;
        cluster.crash(first).await;
        let second = cluster.leader().await;
        write(cluster.handle(second)).await;
        cluster.restart(first);
        cluster.assert_equal_states().await;

        cluster.isolate(second);
        assert!(cluster.handle(second).barrier().await.is_err());
        let third = cluster.leader().await;
        write(cluster.handle(third)).await;
        cluster.reconnect(second);
        cluster.assert_equal_states().await;
        assert_eq!(cluster.handle(second).read(|journal| journal.0.len()).await, Ok(15_000));
    }

    #[tokio::test(start_paused = true)]
    #[should_panic = "the states differ"]
    async fn nondeterministic_state_machine_is_caught() {
        let mut cluster = TestCluster::<Journal>::start(3);
        let leader = cluster.leader().await;
        cluster.handle(leader).write(Bytes::new()).await.unwrap();
        cluster.assert_equal_states().await;
    }
}
