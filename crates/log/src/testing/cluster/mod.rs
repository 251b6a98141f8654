//! A cluster in memory, for the tests of your own state machine.

mod checker;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::eraftpb::Message;
use raftkv_channels::{ClusterChange, JoinRequest, JoinerDirectory};
use raftkv_cluster::status::PeerStatus;
use raftkv_cluster::{ClusterId, LogSummary, Member, MemberId, PeerUrl, Profile, bootstrap_hash};
use raftkv_node::SnapshotPolicy;
use raftkv_transport::{ForwardError, ForwardFuture, OutgoingSnapshot, Packet, PeerEvent, PeerRejection, Peers};
use raftkv_wal::SEGMENT_BYTES_MIN;
use raftkv_wal::mark::Mark;
use raftkv_wal::snapshot::Snapshots;
use raftkv_wal::testing::{ManualWriter, MemoryDisk};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::checker::{Checker, Difference, difference};
use crate::Handle;
use crate::data_dir::{DataDir, Opened};
use crate::state_machine::StateMachine;
use crate::wiring::{WireOptions, Wired, wire};

/// How long a new member may take to become a voter.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster whose members run the real raft node and WAL, with disks and a network in memory.
/// Member IDs start at 1.
///
/// With `#[tokio::test(start_paused = true)]`, elections take no real time. That needs Tokio's
/// feature `test-util`.
///
/// The cluster checks your state machine at every log entry:
///
/// - A snapshot can be written and restored, and the result equals the original.
/// - A snapshot is unaffected by an entry that is applied before its function runs.
/// - The entry has the same effect on a restored copy of the state as on the original.
///
/// This takes three snapshots per entry, so keep the state small.
///
/// # Panics
///
/// After a failed check or a panic in the state machine, the cluster panics when the test next
/// waits for it, or at the latest when it is dropped. Its methods also panic on an unknown member
/// ID, and outside of a Tokio runtime.
pub struct TestCluster<S: StateMachine> {
    initial_members: Vec<Member>,
    machines: BTreeMap<MemberId, Machine>,
    checker: Arc<Mutex<Checker<S>>>,
    running: BTreeMap<MemberId, (Handle<S>, JoinSet<()>)>,
    network: Arc<Mutex<Network>>,
}

/// What remains of a member after a crash.
struct Machine {
    url: PeerUrl,
    disk: MemoryDisk,
}

impl Machine {
    fn new(number: u64) -> Self {
        let url = PeerUrl::parse(&format!("http://member-{number}:1")).expect("the URL is valid");
        // The seed determines the directory ID, by which the leader recognizes a joining member.
        Machine { url, disk: MemoryDisk::seeded(number) }
    }

    fn data_dir(&self) -> DataDir {
        DataDir {
            disk: Arc::new(self.disk.clone()),
            replay_hook: None,
            path: "/data".into(),
            segment_bytes: SEGMENT_BYTES_MIN,
            // These limits are low, so that members restart and catch up from snapshots even in a
            // short test.
            policy: SnapshotPolicy { writes: 10, log_bytes: 4 << 10, ..SnapshotPolicy::default() },
            metrics: Arc::default(),
        }
    }
}

/// Fails the test with the panic of a member's task.
fn resume_panic(ended: Result<(), JoinError>) {
    if let Err(Ok(panic)) = ended.map_err(JoinError::try_into_panic) {
        std::panic::resume_unwind(panic);
    }
}

impl<S: StateMachine> TestCluster<S> {
    /// Starts a new cluster of `size` members.
    pub fn start(size: u64) -> Self
    where
        S: PartialEq + Debug,
    {
        Self::bootstrap(size, Box::new(difference))
    }

    /// Starts a new cluster that compares only the part of the state that `replicated` returns.
    ///
    /// Use it if the state also has fields that are local to a member, such as channels or caches.
    pub fn start_comparing<T: PartialEq + Debug + 'static>(size: u64, replicated: fn(&S) -> T) -> Self {
        Self::bootstrap(size, Box::new(move |one, other| difference(&replicated(one), &replicated(other))))
    }

    fn bootstrap(size: u64, difference: Difference<S>) -> Self {
        let machines: BTreeMap<_, _> = (1..=size).map(|id| (MemberId(id), Machine::new(id))).collect();
        let mut cluster = TestCluster {
            initial_members: (1..=size)
                .map(MemberId)
                .map(|id| Member { id, urls: vec![machines[&id].url.clone()] })
                .collect(),
            machines,
            checker: Arc::new(Mutex::new(Checker::new(difference))),
            running: BTreeMap::new(),
            network: Arc::default(),
        };
        (1..=size).map(MemberId).for_each(|id| cluster.create(id, None));
        cluster
    }

    /// Returns the handle of a running member.
    pub fn handle(&self, id: MemberId) -> Handle<S> {
        self.running[&id].0.clone()
    }

    /// Waits until the members that are neither crashed nor isolated have a leader, and returns it.
    ///
    /// # Panics
    ///
    /// Panics if they elect none within a few request timeouts.
    pub async fn leader(&mut self) -> MemberId {
        for handle in self.connected().iter().cycle().take(10) {
            let is_caught_up = handle.barrier().await.is_ok();
            self.report_failures();
            if is_caught_up && let Some(leader) = handle.leadership().leader {
                return leader;
            }
        }
        panic!("the cluster has no quorum")
    }

    /// Cuts a member's power. It loses everything that it has not synced.
    pub async fn crash(&mut self, id: MemberId) {
        self.report_failures();
        self.network.lock().ports.remove(&id);
        let (_, mut tasks) = self.running.remove(&id).expect("the member is running");
        tasks.abort_all();
        while let Some(ended) = tasks.join_next().await {
            resume_panic(ended);
        }
        self.machines[&id].disk.crash(&mut || false);
    }

    /// Starts a crashed member from its disk, and ends its isolation.
    pub fn restart(&mut self, id: MemberId) {
        assert!(!self.running.contains_key(&id), "member {id} is running");
        self.report_failures();
        let data_dir = self.machines[&id].data_dir();
        let identity = data_dir.identity().expect("the directory is intact").expect("the member has run before");
        let opened = data_dir.recover(identity, 1).unwrap_or_else(|error| panic!("member {id} cannot start: {error}"));
        self.run(opened, data_dir);
    }

    /// Adds a member with an empty disk, waits until it is a voter, and returns its ID.
    ///
    /// # Panics
    ///
    /// Panics if the cluster has no quorum.
    pub async fn add(&mut self) -> MemberId {
        self.join(self.next_machine(), None).await
    }

    /// Erases the disk of a running or crashed member, and waits until it has rejoined as a voter.
    ///
    /// Returns its new ID. As in production, the old ID is removed, because the member has
    /// forgotten its votes.
    ///
    /// # Panics
    ///
    /// Panics if the other members are not a quorum.
    pub async fn wipe(&mut self, id: MemberId) -> MemberId {
        if self.running.contains_key(&id) {
            self.crash(id).await;
        }
        let machine = Machine { url: self.machines[&id].url.clone(), ..self.next_machine() };
        self.machines.remove(&id);
        self.join(machine, Some(id)).await
    }

    fn next_machine(&self) -> Machine {
        Machine::new(self.machines.keys().last().expect("the cluster has a member").0 + 1)
    }

    async fn join(&mut self, machine: Machine, replaces: Option<MemberId>) -> MemberId {
        let identity = machine.data_dir().provisional_identity(None).expect("the disk has no faults");
        let directory =
            Some(JoinerDirectory { directory_id: identity.directory_id, command_format: S::newest_format() });
        let request = JoinRequest { urls: vec![machine.url.clone()], directory, replaces, ..JoinRequest::default() };
        let deadline = Instant::now() + JOIN_TIMEOUT;
        // The leader replaces a member only after it has been unreachable for an election timeout.
        let (id, cluster_id) = loop {
            let leader = self.leader().await;
            let leader = self.handle(leader);
            match leader.reconfigure(ClusterChange::Join(request.clone())).await {
                Ok(id) => break (id, leader.cluster_id()),
                Err(failure) => assert!(Instant::now() < deadline, "the member cannot join: {failure}"),
            }
            sleep(JOIN_POLL_INTERVAL).await;
        };
        self.machines.insert(id, machine);
        self.create(id, cluster_id);
        loop {
            let status = self.handle(id).status().await;
            self.report_failures();
            if status.is_ok_and(|status| status.members.iter().any(|member| member.id == id && member.votes)) {
                return id;
            }
            assert!(Instant::now() < deadline, "member {id} has joined, but does not become a voter");
            sleep(JOIN_POLL_INTERVAL).await;
        }
    }

    /// Starts a member for the first time. A joining member knows the `cluster_id`.
    fn create(&mut self, id: MemberId, cluster_id: Option<ClusterId>) {
        let data_dir = self.machines[&id].data_dir();
        let opened = data_dir.create(bootstrap_hash(&self.initial_members), id, cluster_id, &self.initial_members, 1);
        self.run(opened.expect("the disk has no faults"), data_dir);
    }

    fn run(&mut self, opened: Opened<S>, data_dir: DataDir) {
        let id = opened.identity.member;
        let profile = Profile { command_format: S::newest_format(), ..Profile::default() };
        let (options, snapshots) =
            (WireOptions::new(&opened, profile, id.0, data_dir.metrics), opened.snapshots.clone());
        let mut log = None;
        let wired = wire(opened, options, ManualWriter::start_into(&mut log), |_, events| {
            self.network.lock().ports.insert(id, Port { events, snapshots });
            Box::new(MemoryPeers { id, network: self.network.clone() })
        });
        let Wired { handle, node, commit_channel, applier } = wired.expect("no thread is started");
        let mut tasks = JoinSet::new();
        tasks.spawn(log.expect("the log was started").run());
        tasks.spawn(async move {
            if let Err(stopped) = node.run(CancellationToken::new()).await {
                assert!(stopped.mark() == Some(Mark::Removed), "member {id} has stopped: {stopped}");
            }
        });
        tasks.spawn(applier.view().with_pulse(Checker::run(self.checker.clone(), applier, commit_channel)));
        self.running.insert(id, (handle, tasks));
        self.reconnect(id);
    }

    /// Drops all messages from and to a member, until [`TestCluster::reconnect`].
    pub fn isolate(&self, id: MemberId) {
        self.network.lock().isolated.insert(id);
    }

    /// Ends the isolation of a member.
    pub fn reconnect(&self, id: MemberId) {
        let mut network = self.network.lock();
        network.isolated.remove(&id);
        for &other in self.running.keys().filter(|other| **other != id) {
            for (peer, to) in [(id, other), (other, id)] {
                network.deliver(peer, to, PeerEvent::Accepted { peer, leader: self.handle(peer).leadership().leader });
                network.deliver(peer, to, PeerEvent::StreamOpened { peer });
            }
        }
    }

    /// Asserts that the members that are not crashed, isolated or removed reach equal states. No
    /// write may be in progress.
    pub async fn assert_equal_states(&mut self) {
        let leader = self.leader().await;
        let members = self.handle(leader).status().await.expect("the leader is running").members;
        let mut handles = self.connected();
        handles.retain(|handle| members.iter().any(|member| member.id == handle.id()));
        for handle in &handles {
            handle.barrier().await.expect("the member catches up");
        }
        self.report_failures();
        let checker = self.checker.lock();
        for pair in handles.windows(2) {
            let mistake = format!("the states differ between members {} and {}", pair[0].id(), pair[1].id());
            let result = pair[0].read_stale(|one| pair[1].read_stale(|other| checker.compare(one, other, &mistake)));
            result.unwrap_or_else(|mistake| panic!("{mistake}"));
        }
    }

    /// Fails the test if a check has failed or a member's task has panicked.
    fn report_failures(&mut self) {
        if let Some(mistake) = self.checker.lock().mistake.take() {
            panic!("{mistake}");
        }
        for (_, tasks) in self.running.values_mut() {
            std::iter::from_fn(|| tasks.try_join_next()).for_each(resume_panic);
        }
    }

    fn connected(&self) -> Vec<Handle<S>> {
        let network = self.network.lock();
        self.running.keys().filter(|id| !network.isolated.contains(id)).map(|id| self.handle(*id)).collect()
    }
}

impl<S: StateMachine> Drop for TestCluster<S> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.report_failures();
        } else if let Some(mistake) = &self.checker.lock().mistake {
            // A second panic would abort all tests. Print the failed check instead, because it may
            // explain the first panic.
            eprintln!("{mistake}");
        }
    }
}

#[derive(Default)]
struct Network {
    ports: BTreeMap<MemberId, Port>,
    isolated: BTreeSet<MemberId>,
}

/// Where a running member receives messages and snapshots.
struct Port {
    events: mpsc::Sender<PeerEvent>,
    snapshots: Arc<Snapshots>,
}

impl Network {
    fn port(&self, from: MemberId, to: MemberId) -> Option<&Port> {
        self.ports.get(&to).filter(|_| from == to || !self.isolated.contains(&from) && !self.isolated.contains(&to))
    }

    /// Returns whether the event has arrived. A full queue drops it, and raft retransmits.
    fn deliver(&self, from: MemberId, to: MemberId, event: PeerEvent) -> bool {
        self.port(from, to).is_some_and(|port| port.events.try_send(event).is_ok())
    }
}

/// The transport of member `id`.
struct MemoryPeers {
    id: MemberId,
    network: Arc<Mutex<Network>>,
}

impl Peers for MemoryPeers {
    fn send(&self, packets: Vec<Packet>) {
        let network = self.network.lock();
        for packet in packets {
            network.deliver(self.id, MemberId(packet.message.to), PeerEvent::Message(packet));
        }
    }

    fn send_snapshot(&self, message: Message, snapshot: OutgoingSnapshot) {
        let (network, peer, mut bytes) = (self.network.lock(), MemberId(message.to), Vec::new());
        (snapshot.write)(&mut bytes).expect("the state machine writes its snapshot");
        let delivered = network.port(self.id, peer).is_some_and(|port| {
            let mut file = port.snapshots.receive().expect("the disk has no faults");
            file.write(&bytes).and_then(|()| file.finish()).expect("the disk has no faults");
            network.deliver(self.id, peer, PeerEvent::Snapshot { message })
        });
        network.deliver(self.id, self.id, PeerEvent::SnapshotSent { peer, delivered });
    }

    fn can_send(&self, peer: MemberId) -> bool {
        self.network.lock().port(self.id, peer).is_some()
    }

    fn call(&self, peer: MemberId, body: Bytes) -> ForwardFuture<Bytes> {
        let (reply, response) = oneshot::channel();
        let is_sent = self.network.lock().deliver(self.id, peer, PeerEvent::Call { body, reply });
        Box::pin(async move {
            let error = if is_sent { ForwardError::Unknown } else { ForwardError::NotSent };
            response.await.map_err(|_| error(format!("member {peer} is unreachable")))
        })
    }

    fn set_leader(&self, _: Option<MemberId>) {}

    fn set_log_summary(&self, _: Option<LogSummary>) {}

    fn set_cluster_id(&self, _: ClusterId) {}

    fn set_peers(&self, _: Vec<Member>, _: Vec<Member>) {}

    /// Stops a removed peer at once, because this network has no handshakes that could reject it.
    fn drop_peer(&self, id: MemberId) {
        let rejected = PeerEvent::Rejected { peer: self.id, rejection: PeerRejection::Removed };
        self.network.lock().deliver(self.id, id, rejected);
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

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::{Error, LogPosition, Timestamp, WriteSnapshot};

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

        fn apply(&mut self, _: LogPosition, command: &[u8], _: Timestamp) {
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
        write(cluster.handle(MemberId(first.0 % 3 + 1))).await;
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
