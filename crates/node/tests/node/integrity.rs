//! Tests of what a member does about a failed integrity check.

use std::path::Path;

use raftkv_cluster::MemberId;
use raftkv_cluster::status::FindingKind;
use raftkv_cluster::status::FindingKind::{File, Log, Memory, State};
use raftkv_node::formats::call::{Call, to_json};
use raftkv_node::formats::integrity_report::IntegrityReport;
use raftkv_transport::Hashes;
use raftkv_wal as wal;
use raftkv_wal::disk::Disk;
use raftkv_wal::mark::Mark;
use serde_json::json;

use super::*;

impl TestNode {
    /// Sends a report to the node, and returns the node's.
    async fn exchange(&self, report: IntegrityReport) -> IntegrityReport {
        let (reply, response) = oneshot::channel();
        self.others.emit(PeerEvent::Call { body: to_json(&Call::Integrity(report)), reply });
        serde_json::from_slice(&response.await.unwrap()).unwrap()
    }

    /// Sends the reports on each tick, until the node stops.
    async fn hear(&self, reports: &[IntegrityReport], ticks: u64) {
        for _ in (0..ticks).take_while(|_| !self.node.is_finished()) {
            for report in reports {
                let body = to_json(&Call::Integrity(report.clone()));
                self.others.emit(PeerEvent::Call { body, reply: oneshot::channel().0 });
            }
            sleep(TICK).await;
        }
    }

    /// Corrupts the state, and lets a backup find that.
    async fn corrupt_memory(&self) {
        self.handle.write(CORRUPTION).await.unwrap();
        self.handle.backup().await.unwrap().write(&mut io::sink()).unwrap_err();
    }

    /// Returns the member and the kind of each finding, and whether it is open.
    async fn findings(&self) -> Vec<(u64, FindingKind, bool)> {
        self.status().await.findings.iter().map(|finding| (finding.member.0, finding.kind, finding.is_open)).collect()
    }

    fn verifications(&self) -> u64 {
        self.metrics.integrity_verifications.get()
    }
}

/// Returns the reports of members 2 and 3, which agree with each other. `served` is the node's last
/// request that they have served.
fn reports(difference: Option<FindingKind>, served: u64) -> [IntegrityReport; 2] {
    [(2, "3"), (3, "2")].map(|(member, other)| {
        let comparisons = json!({"1": {"index": 3, "difference": difference}, other: {"index": 3}});
        IntegrityReport {
            member: MemberId(member),
            voters: vec![MemberId(1), MemberId(2), MemberId(3)],
            comparisons: serde_json::from_value(comparisons).unwrap(),
            served: [(MemberId(1), served)].into(),
            ..IntegrityReport::default()
        }
    })
}

fn faulty(report: IntegrityReport) -> IntegrityReport {
    IntegrityReport { faults: [(Memory, "why".to_owned())].into(), ..report }
}

/// Returns a leader that has told `node` to commit entry 9, which its log lacks.
async fn reveal_loss(node: &TestNode) -> Leader {
    let mut leader = Leader::of(node);
    leader.commit();
    sleep(TICK).await;
    let message = Message { commit: 9, ..leader.message(MessageType::MsgHeartbeat) };
    node.others.emit(PeerEvent::Message(Packet { header: MessageHeader::default(), message }));
    leader
}

async fn single_node() -> TestNode {
    let node = TestNode::start(&MemoryDisk::new(), 1, SnapshotPolicy::default());
    node.lead().await;
    node
}

#[tokio::test(start_paused = true)]
async fn member_stops_only_after_a_quorum_has_verified() {
    for (kind, difference) in [(Log, Some(Log)), (State, Some(State)), (Memory, None)] {
        let node = TestNode::leader().await;
        if kind == Memory {
            node.corrupt_memory().await;
        }
        node.hear(&reports(difference, 0), 50).await;
        assert_eq!(node.findings().await, [(1, kind, true)]);
        assert_eq!(node.handle.check_stale_read().await.err(), difference.map(|_| Rejection::Diverged));
        assert_ne!(node.status().await.leader, Some(MemberId(1)), "{kind:?}");

        let [two, three] = reports(difference, 1);
        node.hear(std::slice::from_ref(&two), 50).await;
        node.hear(&[two.clone(), faulty(three.clone())], 50).await;
        assert!(!node.node.is_finished(), "{kind:?}: one sound member is no quorum");
        node.hear(&[two, three], 2).await;
        let stopped = timeout(TICK, node.node).await.unwrap().unwrap().unwrap_err();
        assert_eq!(stopped.mark(), (kind == Log).then_some(Mark::Diverged));
        assert_eq!(matches!(stopped, Stopped::CorruptState { .. }), kind != Log);
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_a_quorum_supports_has_no_finding() {
    let node = TestNode::leader().await;
    let ([mut two, _], [_, mut three]) = (reports(None, 0), reports(Some(Log), 0));
    two.comparisons.remove(&MemberId(3));
    three.comparisons.remove(&MemberId(2));
    node.hear(&[two, three], 50).await;
    assert_eq!(node.findings().await, []);
    assert_eq!(node.handle.write("x".into()).await.map(drop), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn contradicted_follower_keeps_log_and_serves_none() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.commit();
    sleep(TICK).await;
    let header =
        MessageHeader { hashes: Some(Hashes { index: 3, log: 1, state: 0, term: 0 }), ..MessageHeader::default() };
    let message = leader.message(MessageType::MsgHeartbeat);
    node.others.emit(PeerEvent::Message(Packet { header, message }));
    leader.append(Bytes::new(), Bytes::new());
    leader.commit();
    for _ in 0..50 {
        leader.resend_last();
        sleep(TICK).await;
        assert_eq!(node.status().await.commit, 3);
        assert_eq!(node.handle.check_stale_read().await, Err(Rejection::Diverged));
        assert_eq!(node.handle.barrier().await.err(), Some(Rejection::Diverged));
        assert_eq!(node.handle.write("x".into()).await.err(), Some(Failure::Rejected(Rejection::Diverged)));
    }
    leader.append(Bytes::new(), Bytes::new());
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    assert_eq!(node.status().await.commit, 3, "no snapshot replaces the log");
}

/// No message before the snapshot has hashes, so only the receiver can notice the fork. It may have
/// compacted the entry of the fork, or may not know that the entry is committed.
#[tokio::test(start_paused = true)]
async fn snapshot_of_another_history_is_not_installed() {
    let no_memory = SnapshotPolicy { log_bytes: 8, ..SnapshotPolicy::default() };
    for (policy, is_committed, counter, count) in [
        (SnapshotPolicy::default(), true, 1, 5),
        (no_memory.clone(), true, 1, 5),
        (SnapshotPolicy::default(), true, 2, 2),
        (no_memory, true, 2, 2),
        (SnapshotPolicy::default(), false, 2, 0),
    ] {
        let node = TestNode::start(&MemoryDisk::new(), 3, policy);
        let write = |leader: &mut Leader, counter| {
            let (context, data) =
                Payload::one(RequestId { node: MemberId(2), boot: 1, counter }, "x".into()).into_entry();
            leader.append(context, data);
        };
        let (mut first, mut second) = (Leader::of(&node), Leader::of(&node));
        (1..=2).for_each(|counter| write(&mut first, counter));
        first.send_entries(if is_committed { first.last() } else { 3 });
        sleep(TICK).await;

        (counter..counter + 5).for_each(|counter| write(&mut second, counter));
        second.send_snapshot(&node.disk, &Counter { count: 5, kept: Vec::new() });
        sleep(2 * TICK).await;
        assert_eq!(node.handle.read_stale(|state| state.count), count);
        assert_eq!(node.handle.check_stale_read().await.is_ok(), count == 5);
    }
}

#[tokio::test(start_paused = true)]
async fn lost_entries_stop_member_unless_logs_differ() {
    let (agreeing, differing) = (reports(None, 0), reports(Some(Log), 0));
    for (reports, ticks, stops) in [(&agreeing[..], 3, true), (&[], 12, true), (&differing, 30, false)] {
        let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
        let mut leader = reveal_loss(&node).await;
        leader.append(Bytes::new(), Bytes::new());
        leader.commit();
        sleep(2 * TICK).await;
        assert_eq!(node.status().await.commit, 3, "raft sees no message during the comparison");

        node.hear(reports, ticks).await;
        assert_eq!(node.node.is_finished(), stops, "{reports:?}");
        if stops {
            assert!(matches!(node.node.await.unwrap(), Err(Stopped::DataLost { commit: 9, .. })));
        }
    }
}

/// Until the comparison ends, the log may be the only copy of acknowledged writes.
#[tokio::test(start_paused = true)]
async fn member_with_lost_entries_installs_no_snapshot() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = reveal_loss(&node).await;
    while leader.last() < 9 {
        leader.append(Bytes::new(), Bytes::new());
    }
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(2 * TICK).await;
    assert_eq!(node.status().await.commit, 3);
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_forget_lost_entries() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    reveal_loss(&node).await;
    sleep(TICK).await;
    node.stop.cancel();
    assert!(matches!(node.node.await.unwrap(), Err(Stopped::DataLost { commit: 9, .. })));
}

#[tokio::test(start_paused = true)]
async fn finding_of_peer_is_open_until_repair_or_removal() {
    let node = TestNode::leader().await;
    node.hear(&reports(None, 0).map(faulty), 3).await;
    node.hear(&reports(None, 0)[..1], 1).await;
    assert_eq!(node.findings().await, [(2, Memory, false), (3, Memory, true)]);
    assert_eq!(node.metrics.integrity_open_findings.get(), 1);
    node.change(ClusterChange::Remove(MemberId(3))).await.unwrap();
    sleep(2 * TICK).await;
    assert_eq!(node.findings().await, [(2, Memory, false), (3, Memory, false)]);
}

#[tokio::test(start_paused = true)]
async fn verify_waits_for_members_that_may_finish() {
    for is_hung in [false, true] {
        let node = TestNode::leader().await;
        let ([busy, mut three], [done, _]) = (reports(None, 0), reports(None, 1));
        three.header.health.is_hung = is_hung;
        let peers = async {
            node.hear(&[busy, three.clone()], 50).await;
            node.hear(&[faulty(done.clone()), three], 1).await;
            node.hear(&[faulty(done)], 40).await;
        };
        let start = Instant::now();
        let verify = async { (node.handle.verify().await.unwrap(), start.elapsed()) };
        let ((result, elapsed), ()) = tokio::join!(verify, peers);
        assert_eq!(
            (result.verified, result.unreachable, result.findings.len()),
            (vec![MemberId(1), MemberId(2)], vec![MemberId(3)], 1)
        );
        assert_eq!(elapsed.as_secs(), if is_hung { 5 } else { 8 });
    }
}

#[tokio::test(start_paused = true)]
async fn request_is_served_once_by_a_later_verification() {
    let node = TestNode::leader().await;
    let request = |number| IntegrityReport { member: MemberId(2), request: Some(number), ..IntegrityReport::default() };
    sleep(TICK / 2).await;
    // The second request arrives while the first verification runs.
    for (number, is_served) in [(1, false), (2, false), (2, false), (2, true), (2, true), (1, true)] {
        assert_eq!(node.exchange(request(number)).await.has_served(MemberId(2), number), is_served);
        sleep(TICK).await;
    }
    assert_eq!(node.verifications(), 2);
    node.handshake(2).await.unwrap();
    assert!(!node.exchange(request(1)).await.has_served(MemberId(2), 1), "a new process counts from 1 again");
}

#[tokio::test(start_paused = true)]
async fn rejected_snapshot_makes_the_sender_verify() {
    let node = single_node().await;
    node.handle.write(CORRUPTION).await.unwrap();
    node.others.emit(PeerEvent::SnapshotRejected);
    sleep(50 * TICK).await;
    assert_eq!(node.findings().await, [(1, Memory, true)]);
    assert_eq!(node.verifications(), 1, "a failed verification does not repeat");
    assert_eq!(node.handle.write("x".into()).await.map(drop), Ok(()), "no other member could serve");
}

#[tokio::test(start_paused = true)]
async fn serialization_error_is_not_a_memory_fault() {
    let node = single_node().await;
    node.handle.write(NOT_SERIALIZABLE).await.unwrap();
    node.others.emit(PeerEvent::SnapshotRejected);
    sleep(50 * TICK).await;
    assert_eq!(node.findings().await, []);
}

#[test]
fn received_snapshot_must_be_restorable() {
    let data_dir = data_dir(&MemoryDisk::new(), SnapshotPolicy::default(), &Arc::default());
    let created = data_dir.create::<Counter>(7, MemberId(1), None, &[member(1)], 1).unwrap();
    let recovered = data_dir.recover::<Counter>(created.identity, 1).unwrap();
    let disk = MemoryDisk::new();
    let sender = Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap();
    for (state, is_valid) in [("{}", false), (r#"{"count":1,"kept":[]}"#, true)] {
        let meta = Meta { index: 5, ..Meta::bootstrap(&[member(1)]) };
        sender.write(&meta, |out| out.write_all(&[&[0; 8], state.as_bytes()].concat())).unwrap();
        for receiver in [&created.snapshots, &recovered.snapshots] {
            let mut incoming = receiver.receive().unwrap();
            incoming.write(&disk.content(&sender.path(meta.position())).unwrap()).unwrap();
            assert_eq!(matches!(incoming.finish(), Err(wal::Error::IncomingCorrupt { .. })), !is_valid);
            assert_eq!(receiver.list().unwrap().len(), usize::from(is_valid));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_member_replaces_bad_files_while_it_runs() {
    let node = single_node().await;
    node.handle.write("x".into()).await.unwrap();
    for dir in ["/data/wal", "/data/snap", "/data/wal"].map(Path::new) {
        let oldest = node.disk.list(dir).unwrap().into_iter().min().unwrap();
        node.disk.flip(&dir.join(oldest), 200);
        assert_eq!(node.handle.verify().await.unwrap().findings.len(), 1, "{dir:?}");
        sleep(15 * TICK).await;
        assert_eq!(node.findings().await, [(1, File, false)], "{dir:?}");
        assert_eq!(node.handle.verify().await.unwrap().findings, []);
    }
    let node = node.restart(SnapshotPolicy::default()).await;
    assert_eq!(node.handle.read(|counter| counter.count).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn failing_repair_backs_off_and_lowers_the_rank() {
    let node = single_node().await;
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    node.disk.flip("/data/wal/0000000000000001.wal".as_ref(), 200);
    node.handle.verify().await.unwrap();
    for (ticks, verifications, is_corrupt) in [(25, 2, false), (40, 3, true)] {
        sleep(ticks * TICK).await;
        let health = node.exchange(IntegrityReport::default()).await.header.health;
        assert_eq!((node.verifications(), health.is_corrupt), (verifications, is_corrupt));
    }
    node.disk.set_capacity(None);
    sleep(200 * TICK).await;
    assert_eq!(node.findings().await, [(1, File, false)]);
}

/// The newest snapshot is corrupt, so a restart needs the older one until a new one is durable.
#[tokio::test(start_paused = true)]
async fn failing_repair_keeps_the_older_snapshot() {
    let node = TestNode::start(&MemoryDisk::new(), 1, SnapshotPolicy { writes: 10, ..SnapshotPolicy::default() });
    node.lead().await;
    node.write_up_to(21).await;
    // The disk has room for a copy of the corrupt file, but not for a snapshot of the larger state.
    node.handle.write(format!("keep {}", "x".repeat(10_000)).into()).await.unwrap();
    node.disk.set_capacity(Some(node.disk.used_bytes() + 10_000));
    let dir = Path::new("/data/snap");
    node.disk.flip(&dir.join(node.disk.list(dir).unwrap().into_iter().max().unwrap()), 200);
    node.handle.verify().await.unwrap();
    sleep(15 * TICK).await;
    assert!(node.status().await.snapshot.error.is_some());
    assert_eq!(node.snapshot_indexes(), [11, 21]);
}

#[tokio::test(start_paused = true)]
async fn fault_that_returns_soon_marks_the_directory() {
    let node = single_node().await;
    let fail = async |disk: MemoryDisk| {
        let data_dir = data_dir(&disk, SnapshotPolicy::default(), &Arc::default());
        data_dir.mark_if_unsafe(&Stopped::CorruptState { detail: "why".to_owned() }, None).await;
        Mark::list(&disk, &data_dir.path).unwrap()
    };
    assert_eq!(fail(node.disk.clone()).await, []);
    sleep(VERIFY_INTERVAL).await;
    assert_eq!((node.verifications(), fail(node.disk.fork()).await), (1, vec![Mark::Corrupt]));
    sleep(2 * VERIFY_INTERVAL).await;
    assert_eq!((node.verifications(), fail(node.disk.fork()).await), (3, vec![]));
}

#[tokio::test(start_paused = true)]
async fn first_stale_read_after_restart_awaits_a_leader() {
    let node = TestNode::leader().await.restart(SnapshotPolicy::default()).await;
    node.others.state().up.clear();
    for seconds in [2, 0] {
        sleep(TICK).await;
        let start = Instant::now();
        assert_eq!((node.handle.check_stale_read().await, start.elapsed().as_secs()), (Ok(()), seconds));
    }
    node.stop.cancel();
    node.node.await.unwrap().unwrap();
    assert_eq!(node.handle.check_stale_read().await, Err(Rejection::Stopping));
}
