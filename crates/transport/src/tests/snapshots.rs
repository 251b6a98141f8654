//! Tests of snapshot transfers. A proxy between the members can interrupt or corrupt them.

use std::io::{self, Read};
use std::sync::Condvar;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use raft::eraftpb::Snapshot;
use raftkv_cluster::LogPosition;

use super::*;

/// The size of a large snapshot.
const SIZE_BYTES: u64 = 64 << 20;
/// Bytes that may be read and not yet written: blocks at both ends, and the sockets' buffers.
const IN_FLIGHT_MAX: u64 = 24 << 20;

/// The snapshot files of both members. They use no memory: each byte is derived from its offset.
struct Files {
    size_bytes: u64,
    /// The bytes that the source really has.
    readable_bytes: AtomicU64,
    read: AtomicU64,
    written: AtomicU64,
    /// The peak number of bytes that were read and not yet written.
    in_flight: AtomicU64,
    /// Sinks wait here before each block.
    writing: Gate,
    /// Finished sinks wait here before they return.
    finishing: Gate,
    /// The index and term that a finished file contains.
    contained: Mutex<LogPosition>,
    open_sinks: AtomicUsize,
    finished_sinks: AtomicUsize,
}

impl Files {
    fn new(size_bytes: u64) -> Arc<Files> {
        Arc::new(Files {
            size_bytes,
            readable_bytes: AtomicU64::new(size_bytes),
            read: AtomicU64::new(0),
            written: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            writing: Gate::default(),
            finishing: Gate::default(),
            contained: Mutex::new(LogPosition { index: 7, term: 3 }),
            open_sinks: AtomicUsize::new(0),
            finished_sinks: AtomicUsize::new(0),
        })
    }

    /// Returns whether no received file is left, finished or not.
    fn has_no_received_file(&self) -> bool {
        self.open_sinks.load(Ordering::SeqCst) == 0 && self.finished_sinks.load(Ordering::SeqCst) == 0
    }
}

/// Returns a part of the file, which repeats the bytes from 0 to 250.
fn bytes_at(offset: u64, len: usize) -> Vec<u8> {
    let mut period = Vec::from_iter(0..=250);
    period.rotate_left((offset % 251) as usize);
    let mut bytes = period.repeat(len.div_ceil(251));
    bytes.truncate(len);
    bytes
}

/// [`Files`] as the transport sees them.
struct SharedFiles(Arc<Files>);

impl SnapshotFiles for SharedFiles {
    fn receive(&self) -> io::Result<Box<dyn SnapshotSink>> {
        self.0.open_sinks.fetch_add(1, Ordering::SeqCst);
        Ok(Box::new(Sink { files: self.0.clone(), offset: 0, corrupt: false }))
    }
}

fn content(files: &Arc<Files>) -> OutgoingSnapshot {
    let mut source = Source { files: files.clone(), offset: 0 };
    OutgoingSnapshot {
        estimated_bytes: files.size_bytes,
        write: Box::new(move |out| io::copy(&mut source, out).map(drop)),
    }
}

struct Source {
    files: Arc<Files>,
    offset: u64,
}

impl Read for Source {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let left = self.files.readable_bytes.load(Ordering::SeqCst).saturating_sub(self.offset);
        let taken = left.min(bytes.len() as u64);
        bytes[..taken as usize].copy_from_slice(&bytes_at(self.offset, taken as usize));
        self.offset += taken;
        let read = self.files.read.fetch_add(taken, Ordering::SeqCst) + taken;
        let written = self.files.written.load(Ordering::SeqCst);
        self.files.in_flight.fetch_max(read - written, Ordering::SeqCst);
        Ok(taken as usize)
    }
}

/// Blocks threads while it is closed.
#[derive(Default)]
struct Gate {
    is_closed: Mutex<bool>,
    changed: Condvar,
}

impl Gate {
    fn close(&self) {
        *self.is_closed.lock().unwrap() = true;
    }

    fn open(&self) {
        *self.is_closed.lock().unwrap() = false;
        self.changed.notify_all();
    }

    /// Waits until the gate is open. A test that has failed may leave it closed.
    fn pass(&self) {
        let is_closed = self.is_closed.lock().unwrap();
        drop(self.changed.wait_timeout_while(is_closed, DEADLINE, |is_closed| *is_closed).unwrap());
    }
}

struct Sink {
    files: Arc<Files>,
    offset: u64,
    corrupt: bool,
}

impl SnapshotSink for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        assert!(bytes.len() <= 256 << 10, "a block of {}", bytes.len());
        self.files.writing.pass();
        self.corrupt |= bytes != bytes_at(self.offset, bytes.len());
        self.offset += bytes.len() as u64;
        self.files.written.fetch_add(bytes.len() as u64, Ordering::SeqCst);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<LogPosition> {
        if self.corrupt || self.offset != self.files.size_bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.files.finished_sinks.fetch_add(1, Ordering::SeqCst);
        self.files.finishing.pass();
        Ok(*self.files.contained.lock().unwrap())
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.files.open_sinks.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Starts member 1, which has the snapshot, and member 2, which member 1 reaches through a proxy.
async fn pair(files: &Arc<Files>) -> (Node, Node, Arc<Mutex<Fault>>) {
    let ((one, one_url), (two, two_url)) = (listen(), listen_with_small_buffers());
    let (proxy_url, fault) = start_proxy(&two_url);
    let peers = vec![member(1, &one_url), member(2, &proxy_url)];
    let mut one = Node::start_with(1, 1, one, &one_url, peers.clone(), Arc::new(SharedFiles(files.clone())));
    let mut two = Node::start_with(2, 1, two, &two_url, peers, Arc::new(SharedFiles(files.clone())));
    one.connected(2).await;
    two.connected(1).await;
    (one, two, fault)
}

/// Listens with small receive buffers. The default ones could hold half of a large file.
fn listen_with_small_buffers() -> (Listener, PeerUrl) {
    let (socket, url) = reserve_port();
    socket.set_recv_buffer_size(256 << 10).unwrap();
    (socket.listen(1024).unwrap().into(), url)
}

/// What the proxy does to a connection after its first MiB.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    Close,
    FlipBit,
}

/// Starts a proxy that forwards connections to `to`, with a fault that the test can change.
fn start_proxy(to: &PeerUrl) -> (PeerUrl, Arc<Mutex<Fault>>) {
    let (listener, url) = listen_with_small_buffers();
    let (to, fault) = (to.authority(), Arc::new(Mutex::new(Fault::None)));
    let current = fault.clone();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let (to, fault) = (to.clone(), current.clone());
            tokio::spawn(async move {
                let Ok(far) = TcpStream::connect(to).await else { return };
                let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.into_split(), far.into_split());
                let up = async {
                    let (mut buffer, mut passed) = (vec![0; 64 << 10], 0);
                    while let Ok(read @ 1..) = from_near.read(&mut buffer).await {
                        passed += read;
                        let fault = *fault.lock().unwrap();
                        match fault {
                            Fault::Close if passed > 1 << 20 => return,
                            Fault::FlipBit if passed > 1 << 20 && passed - read <= 1 << 20 => buffer[read / 2] ^= 1,
                            _ => {}
                        }
                        if to_far.write_all(&buffer[..read]).await.is_err() {
                            return;
                        }
                    }
                };
                tokio::select! {
                    biased;
                    () = up => {}
                    // An error ends the connection too.
                    _ = tokio::io::copy(&mut from_far, &mut to_near) => {}
                }
            });
        }
    });
    (url, fault)
}

fn snapshot(from: u64, to: u64) -> Message {
    let mut message = message(from, to, MessageType::MsgSnapshot, 0);
    let mut snapshot = Snapshot::default();
    (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = (7, 3);
    snapshot.mut_metadata().mut_conf_state().voters = vec![1, 2];
    message.set_snapshot(snapshot);
    message
}

async fn sent(node: &mut Node) -> (u64, bool) {
    let wanted = |event| match event {
        PeerEvent::SnapshotSent { peer, delivered } => Some((peer.0, delivered)),
        _ => None,
    };
    node.event("the end of a snapshot transfer", wanted).await
}

/// Waits until no byte was read for 300 ms, because all buffers between source and sink are full.
async fn buffers_are_full(files: &Files) {
    let waiting = timeout(DEADLINE, async {
        let (mut read, mut since) = (0, std::time::Instant::now());
        while since.elapsed() < Duration::from_millis(300) {
            let now = files.read.load(Ordering::SeqCst);
            if now != read {
                (read, since) = (now, std::time::Instant::now());
            }
            tokio::task::yield_now().await;
        }
    });
    waiting.await.expect("the source stops being read");
}

async fn received(node: &mut Node) -> Message {
    let wanted = |event| if let PeerEvent::Snapshot { message } = event { Some(message) } else { None };
    node.event("a snapshot", wanted).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_snapshot_uses_bounded_memory() {
    let files = Files::new(SIZE_BYTES);
    let (mut one, mut two, _) = pair(&files).await;
    files.writing.close();
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    one.until("bytes in flight", |_| files.in_flight.load(Ordering::SeqCst) > 1 << 20).await;
    // The receiver's disk stalls. Messages still pass in both directions.
    for index in 0..100 {
        one.send(vec![heartbeat(1, 2, index)]);
        assert_eq!(two.message().await.index, index);
        two.send(vec![heartbeat(2, 1, index)]);
        assert_eq!(one.message().await.index, index);
    }
    let progress = |node: &Node| serde_json::to_value(node.transport.status()[0].snapshot).unwrap();
    assert!(progress(&one)["sent_bytes"].as_u64().unwrap() > 0, "{}", progress(&one));
    assert!(progress(&two)["received_bytes"].is_u64(), "{}", progress(&two));
    assert_eq!(
        (&progress(&one)["total_bytes"], &progress(&two)["total_bytes"]),
        (&SIZE_BYTES.into(), &SIZE_BYTES.into())
    );
    buffers_are_full(&files).await;
    files.writing.open();
    assert_eq!(received(&mut two).await, snapshot(1, 2));
    assert_eq!(sent(&mut one).await, (2, true));
    assert_eq!((files.finished_sinks.load(Ordering::SeqCst), files.written.load(Ordering::SeqCst)), (1, SIZE_BYTES));
    let in_flight = files.in_flight.load(Ordering::SeqCst);
    assert!(in_flight <= IN_FLIGHT_MAX, "{in_flight} bytes were read and not yet written");
    one.until("the end of the transfer", |one| one.transport.status()[0].snapshot.is_none()).await;
    two.until("the end of the transfer", |two| two.transport.status()[0].snapshot.is_none()).await;
    assert_eq!(
        one.metrics.peer_snapshot_sent_bytes.get_or_create(&raftkv_cluster::metrics::PeerLabel { peer: 2 }).get(),
        SIZE_BYTES
    );
    assert_eq!(
        two.metrics.peer_snapshot_received_bytes.get_or_create(&raftkv_cluster::metrics::PeerLabel { peer: 1 }).get(),
        SIZE_BYTES
    );
    one.close().await;
    two.close().await;
}

#[tokio::test]
async fn broken_transfer_leaves_no_file_and_can_be_retried() {
    let files = Files::new(8 << 20);
    let (mut one, mut two, fault) = pair(&files).await;
    *fault.lock().unwrap() = Fault::Close;
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!(sent(&mut one).await, (2, false));
    two.until("the removal of the file", |_| files.has_no_received_file()).await;
    assert!(files.written.load(Ordering::SeqCst) < files.size_bytes);
    *fault.lock().unwrap() = Fault::None;
    // The file ends too early.
    files.readable_bytes.store(5 << 20, Ordering::SeqCst);
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!(sent(&mut one).await, (2, false));
    two.until("the removal of the file", |_| files.has_no_received_file()).await;
    files.readable_bytes.store(files.size_bytes, Ordering::SeqCst);
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!(received(&mut two).await, snapshot(1, 2));
    assert_eq!(sent(&mut one).await, (2, true));
    assert_eq!(files.finished_sinks.load(Ordering::SeqCst), 1);
}

/// Member 1 knows no address at which member 2 listens.
#[tokio::test]
async fn peer_that_cannot_be_dialed_gets_everything() {
    let (files, (one, one_url), (two, _)) = (Files::new(1 << 20), listen(), listen());
    let members = vec![member(1, &one_url), member(2, &dead_url())];
    let mut one = Node::start(1, 1, one, &one_url, members.clone());
    let mut two = Node::start_with(2, 1, two, &dead_url(), members, Arc::new(SharedFiles(files.clone())));
    one.connected(2).await;
    two.connected(1).await;
    two.send(vec![heartbeat(2, 1, 5)]);
    assert_eq!(one.message().await.index, 5);
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!((received(&mut two).await, sent(&mut one).await), (snapshot(1, 2), (2, true)));

    // Each concurrent request needs a connection of its own.
    let forwards = [(); 4].map(|()| tokio::spawn(one.transport.call(MemberId(2), Bytes::new())));
    let mut replies = Vec::new();
    while replies.len() < forwards.len() {
        let wanted = |event| if let PeerEvent::Call { reply, .. } = event { Some(reply) } else { None };
        replies.push(two.event("a forwarded request", wanted).await);
    }
    replies.into_iter().for_each(|reply| reply.send("done".into()).unwrap());
    for forward in forwards {
        assert_eq!(forward.await.unwrap(), Ok("done".into()));
    }
}

#[tokio::test]
async fn snapshot_corrupt_in_transit_is_rejected() {
    let files = Files::new(4 << 20);
    let (mut one, mut two, fault) = pair(&files).await;
    *fault.lock().unwrap() = Fault::FlipBit;
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    one.event("the rejection", |event| matches!(event, PeerEvent::SnapshotRejected).then_some(())).await;
    assert_eq!(sent(&mut one).await, (2, false));
    assert_eq!(two.rejected_total("snapshot-corrupt"), 1);
    assert!(files.has_no_received_file());
    while let Ok(event) = two.events.try_recv() {
        assert!(!matches!(event, PeerEvent::Snapshot { .. }), "{event:?}");
    }
    let error = one.transport.status().remove(0).last_error.unwrap();
    assert!(error.contains("400") && error.contains("corrupt"), "{error}");
}

#[tokio::test]
async fn file_with_another_snapshot_is_rejected() {
    let files = Files::new(100);
    let (mut one, mut two, _) = pair(&files).await;
    for (index, term) in [(8, 3), (7, 4)] {
        *files.contained.lock().unwrap() = LogPosition { index, term };
        one.transport.send_snapshot(snapshot(1, 2), content(&files));
        assert_eq!(sent(&mut one).await, (2, false));
    }
    assert_eq!(two.rejected_total("snapshot-mismatch"), 2);
    while let Ok(event) = two.events.try_recv() {
        assert!(!matches!(event, PeerEvent::Snapshot { .. }), "{event:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_snapshot_to_a_peer_fails_immediately() {
    let files = Files::new(1000);
    let (mut one, mut two, _) = pair(&files).await;
    files.writing.close();
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!(sent(&mut one).await, (2, false), "the second, while the first is being sent");
    files.writing.open();
    assert_eq!(sent(&mut one).await, (2, true));
    received(&mut two).await;
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!(sent(&mut one).await, (2, true), "the slot is free when the node receives the event");
}

#[tokio::test]
async fn fifth_concurrent_snapshot_fails() {
    let (listener, url) = listen();
    // Peers that accept connections and never respond.
    let (mut silent, mut peers) = (Vec::new(), Vec::new());
    for id in 2..=6 {
        let (listener, url) = listen();
        silent.push(listener);
        peers.push(member(id, &url));
    }
    let (mut one, files) = (Node::start(1, 1, listener, &url, peers), Files::new(SIZE_BYTES));
    for to in 2..=6 {
        one.transport.send_snapshot(snapshot(1, to), content(&files));
    }
    assert_eq!(sent(&mut one).await, (6, false));
    // The peers are removed while their snapshots are being sent.
    one.set_peers(vec![]);
    let mut ended = Vec::new();
    for _ in 2..=5 {
        ended.push(sent(&mut one).await);
    }
    ended.sort_unstable();
    assert_eq!(ended, [(2, false), (3, false), (4, false), (5, false)]);
    one.close().await;
}

#[tokio::test]
async fn snapshot_that_cannot_be_sent_is_reported() {
    let (listener, url) = listen();
    let peers = vec![member(2, &dead_url())];
    let (mut one, files) = (Node::start(1, 1, listener, &url, peers), Files::new(100));
    for to in [2, 3] {
        one.transport.send_snapshot(snapshot(1, to), content(&files));
        assert_eq!(sent(&mut one).await, (to, false));
    }
    // The receiver cannot store the file.
    let two = Node::alone(2);
    one.set_peers(vec![member(2, &two.url)]);
    one.connected(2).await;
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    assert_eq!(sent(&mut one).await, (2, false));
    assert_eq!(two.rejected_total("snapshot-not-stored"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_of_the_receiver_ends_the_transfer() {
    let files = Files::new(SIZE_BYTES);
    let (mut one, two, _) = pair(&files).await;
    files.writing.close();
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    one.until("bytes in flight", |_| files.in_flight.load(Ordering::SeqCst) > 1 << 20).await;
    one.set_peers(vec![]);
    assert_eq!(sent(&mut one).await, (2, false));
    files.writing.open();
    two.until("the removal of the file", |_| files.has_no_received_file()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_leader_stops_its_transfer() {
    let files = Files::new(SIZE_BYTES);
    let (mut one, two, _) = pair(&files).await;
    files.writing.close();
    one.transport.set_leader(Some(MemberId(1)));
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    one.until("bytes in flight", |_| files.in_flight.load(Ordering::SeqCst) > 1 << 20).await;
    one.transport.set_leader(None);
    files.writing.open();
    assert_eq!(sent(&mut one).await, (2, false));
    two.until("the removal of the file", |_| files.has_no_received_file()).await;
}

/// The receiver is verifying the file. Unless the restart ends the transfer, the sender would wait
/// up to a minute for the response.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_of_either_side_ends_the_transfer() {
    for restarted in [1, 2] {
        let files = Files::new(1000);
        let (mut one, two, _) = pair(&files).await;
        files.finishing.close();
        one.transport.send_snapshot(snapshot(1, 2), content(&files));
        two.until("the whole file", |_| files.finished_sinks.load(Ordering::SeqCst) == 1).await;
        announce_restart(restarted, if restarted == 1 { &two } else { &one });
        assert_eq!(sent(&mut one).await, (2, false));
        assert_eq!(files.open_sinks.load(Ordering::SeqCst), 1, "the verification still runs");
        files.finishing.open();
    }
}

/// A large transfer can outlast the deduplication window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_overtaken_by_messages_is_delivered() {
    let files = Files::new(1000);
    let (mut one, mut two, _) = pair(&files).await;
    files.writing.close();
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    two.until("the file", |_| files.open_sinks.load(Ordering::SeqCst) == 1).await;
    for first in (0..10_000).step_by(500) {
        let indexes = first..first + 500;
        one.send(indexes.clone().map(|index| heartbeat(1, 2, index)).collect());
        for index in indexes {
            assert_eq!(two.message().await.index, index);
        }
    }
    files.writing.open();
    assert_eq!(received(&mut two).await, snapshot(1, 2));
    assert_eq!(sent(&mut one).await, (2, true));
}

/// Verifying a large file can outlast the sender's response timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_delivered_after_sender_disconnects() {
    let files = Files::new(1000);
    let (mut one, mut two, _) = pair(&files).await;
    files.finishing.close();
    one.transport.send_snapshot(snapshot(1, 2), content(&files));
    two.until("the whole file", |_| files.finished_sinks.load(Ordering::SeqCst) == 1).await;
    one.set_peers(vec![]);
    assert_eq!(sent(&mut one).await, (2, false));
    one.close().await;
    let available = two.transport.supervisor.shared.snapshots_receiving.available_permits();
    assert_eq!(available, 1, "the file still counts toward the limit of two transfers");
    files.finishing.open();
    assert_eq!(received(&mut two).await, snapshot(1, 2));
}

#[tokio::test]
async fn invalid_snapshot_request_is_rejected() {
    let files = Files::new(100);
    let (listener, url) = listen();
    let mut one = Node::start_with(1, 1, listener, &url, vec![], Arc::new(SharedFiles(files.clone())));
    one.peer_checks.lock().unwrap().insert(3, Err(PeerRejection::Removed));
    let dead = dead_url();
    let other_cluster =
        LocalIdentity::new(MemberId(2), BOOTSTRAP_HASH + 1, &process(2, 1), std::slice::from_ref(&dead));
    let file = bytes_at(0, 100);
    let body = |message: &Message| -> Bytes { [&frame(1, 1, message)[..], &file].concat().into() };
    let mut with_data = snapshot(2, 1);
    with_data.mut_snapshot().data = vec![1].into();
    let mut append = snapshot(6, 1);
    append.set_msg_type(MessageType::MsgAppend);
    // The length of a frame of 128 KiB.
    let long = vec![0x80, 0x80, 0x08];
    for (sender, to, body, status, code) in [
        (&other_cluster, 1, body(&snapshot(2, 1)), 412, "bootstrap-mismatch"),
        (&identity(2, &dead), 3, body(&snapshot(2, 1)), 412, "wrong-receiver"),
        (&identity(3, &dead), 1, body(&snapshot(3, 1)), 410, "removed"),
        (&identity(2, &dead), 1, body(&snapshot(4, 1)), 400, "frame-wrong-sender"),
        (&identity(2, &dead), 1, body(&heartbeat(2, 1, 1)), 400, "malformed"),
        // A duplicate of the previous sequence number.
        (&identity(2, &dead), 1, body(&snapshot(2, 1)), 400, "malformed"),
        (&identity(4, &dead), 1, frame(1, 1, &snapshot(4, 1)).slice(..10), 400, "malformed"),
        (&identity(4, &dead), 1, body(&Message { from: 4, ..with_data }), 400, "malformed"),
        (&identity(6, &dead), 1, body(&append), 400, "malformed"),
        (&identity(7, &dead), 1, body(&message(7, 1, MessageType::MsgSnapshot, 0)), 400, "malformed"),
        (&identity(2, &dead), 1, Bytes::from([long, vec![0; 200_000]].concat()), 413, "too-large"),
    ] {
        let response = call(&one.url, sender.request(Method::POST, SNAPSHOT, MemberId(to), body)).await;
        assert_eq!((response.status().as_u16(), rejection(response.headers())), (status, code));
    }
    assert!(one.has_no_event() && files.has_no_received_file());
    let good = identity(5, &dead).request(Method::POST, SNAPSHOT, MemberId(1), body(&snapshot(5, 1)));
    assert_eq!(call(&one.url, good).await.status(), StatusCode::NO_CONTENT);
    assert_eq!(received(&mut one).await, snapshot(5, 1));
}

/// The sender checks its own state after a rejection for corruption. A lost connection is no reason
/// for that.
#[tokio::test]
async fn truncated_request_is_not_reported_as_corrupt() {
    let files = Files::new(100);
    let (listener, url) = listen();
    let one = Node::start_with(1, 1, listener, &url, vec![], Arc::new(SharedFiles(files.clone())));
    let mut stream = begin_request(&one, "Content-Length: 1000").await;
    stream.write_all(&[&frame(1, 1, &snapshot(2, 1))[..], &bytes_at(0, 50)].concat()).await.unwrap();
    one.until("the start of the file", |_| !files.has_no_received_file()).await;
    stream.shutdown().await.unwrap();
    one.until("the rejection", |one| one.rejected_total("malformed") + one.rejected_total("snapshot-corrupt") > 0)
        .await;
    assert_eq!(one.rejected_total("snapshot-corrupt"), 0);
}

/// Sends the head of a snapshot request from member 2. `length` is the header with the body's size.
async fn begin_request(node: &Node, length: &str) -> TcpStream {
    let request = identity(2, &dead_url()).request(Method::POST, SNAPSHOT, MemberId(1), Bytes::new());
    let headers = request.headers().iter();
    let headers: String = headers.map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap())).collect();
    let mut stream = TcpStream::connect(node.url.authority()).await.unwrap();
    stream.write_all(format!("POST {SNAPSHOT} HTTP/1.1\r\n{headers}{length}\r\n\r\n").as_bytes()).await.unwrap();
    stream
}

#[tokio::test]
async fn third_incoming_snapshot_is_rejected() {
    let one = Node::alone(1);
    let begin = async |length| begin_request(&one, length).await;
    let status = async |mut stream: TcpStream| {
        let mut line = [0; 12];
        timeout(DEADLINE, stream.read_exact(&mut line)).await.unwrap().unwrap();
        String::from_utf8(line.to_vec()).unwrap()
    };
    let _two = (begin("Content-Length: 1000").await, begin("Content-Length: 1000").await);
    one.until("two snapshots", |one| one.transport.supervisor.shared.snapshots_receiving.available_permits() == 0)
        .await;
    assert_eq!(status(begin("Content-Length: 1000").await).await, "HTTP/1.1 503");
}

#[tokio::test]
async fn snapshot_with_oversized_message_is_not_sent() {
    let files = Files::new(100);
    let (mut one, _two, _) = pair(&files).await;
    let mut oversized = snapshot(1, 2);
    oversized.context = vec![0; 64 << 10].into();
    one.transport.send_snapshot(oversized, content(&files));
    assert_eq!(sent(&mut one).await, (2, false));
    assert_eq!(files.read.load(Ordering::SeqCst), 0);
}
