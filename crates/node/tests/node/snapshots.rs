//! Tests of snapshot timing and log retention, across restarts.

use raftkv_channels::{Payload, RequestId};
use raftkv_cluster::MemberId;
use raftkv_node::core::memory_log;

use super::*;

fn policy(writes: u64) -> SnapshotPolicy {
    SnapshotPolicy { writes, ..SnapshotPolicy::default() }
}

impl TestNode {
    fn snapshot_files(&self) -> Snapshots {
        Snapshots::open_read_only(Arc::new(self.disk.clone()), "/data".as_ref())
    }

    /// Returns the index of each snapshot file.
    pub fn snapshot_indexes(&self) -> Vec<u64> {
        self.snapshot_files().list().unwrap().iter().map(|file| file.index).collect()
    }

    /// Stores a snapshot of entry 1000 as the transport does, but does not tell the node.
    pub fn store_uninstalled_snapshot(&self) {
        let meta = Meta { index: 1000, term: 9, ..Meta::bootstrap(&[member(1)]) };
        self.snapshot_files().write(&meta, |_| Ok(())).unwrap();
    }
}

/// All writes since the last snapshot count, across restarts. Entry 1 is the bootstrap entry.
#[tokio::test(start_paused = true)]
async fn restart_neither_takes_nor_delays_snapshot() {
    let disk = MemoryDisk::new();
    let mut node = TestNode::start(&disk, 1, policy(10));
    node.lead().await;
    for (before_restart, due) in [(8, 11), (18, 21)] {
        node.write_up_to(before_restart).await;
        let newest = node.status().await.snapshot.index;
        node = node.restart(policy(10)).await;
        node.lead().await;
        node.write_up_to(due - 1).await;
        assert_eq!(node.status().await.snapshot.index, newest, "entry {due} is missing");
        node.write_up_to(due).await;
        assert_eq!(node.status().await.snapshot.index, due);
    }
    assert_eq!(
        node.handle.read_stale(|state| state.count),
        21 - 6,
        "three elections, the cluster ID, one directory ID, and the bootstrap entry"
    );
}

#[tokio::test(start_paused = true)]
async fn changed_policy_counts_earlier_writes() {
    for (writes, first, second) in [(5, 8, 18), (20, 0, 21)] {
        let node = TestNode::start(&MemoryDisk::new(), 1, policy(10));
        node.lead().await;
        node.write_up_to(8).await;
        let node = node.restart(policy(writes)).await;
        node.lead().await;
        assert_eq!(node.status().await.snapshot.index, first, "due after {writes} writes");
        node.write_up_to(21).await;
        assert_eq!(node.status().await.snapshot.index, second, "due after {writes} writes");
    }
}

/// Takes a snapshot after ten writes. Memory holds six and a half entries.
fn policy_for_six_entries_in_memory() -> SnapshotPolicy {
    let (context, data) =
        Payload::one(RequestId { node: MemberId(1), boot: 1, counter: 1 }, vec![0].into()).into_entry();
    let entry = raft::eraftpb::Entry { context, data, ..Default::default() };
    let memory_bytes = memory_log::entry_memory_bytes(&entry) * 13 / 2;
    SnapshotPolicy { writes: 10, log_bytes: 8 * memory_bytes, ..SnapshotPolicy::default() }
}

/// The disk keeps what a restart needs, and what memory holds for followers.
#[tokio::test(start_paused = true)]
async fn log_keeps_what_memory_holds() {
    let policy = policy_for_six_entries_in_memory();
    let mut node = TestNode::start(&MemoryDisk::new(), 1, policy.clone());
    node.lead().await;
    for _ in 0..2 {
        let last = node.status().await.snapshot.index.max(1) + 10;
        node.write_up_to(last).await;
        let snapshot = node.status().await.snapshot;
        assert_eq!((snapshot.index, snapshot.log_from), (last, last - 5));
        node = node.restart(policy.clone()).await;
        node.lead().await;
        assert_eq!(node.status().await.snapshot.log_from, last - 5);
    }
}

#[tokio::test(start_paused = true)]
async fn log_in_memory_is_freed() {
    let node = TestNode::start(
        &MemoryDisk::new(),
        1,
        SnapshotPolicy { writes: 10, log_bytes: 800, ..SnapshotPolicy::default() },
    );
    node.lead().await;
    let write = Bytes::from(vec![0; 100]);
    node.handle.write(write.clone()).await.unwrap();
    node.write_up_to(31).await;
    assert!(write.is_unique(), "the node still holds a write that it has dropped");
}

#[tokio::test(start_paused = true)]
async fn leader_with_full_disk_sends_its_current_state() {
    let policy = policy_for_six_entries_in_memory();
    let node = TestNode::start(&MemoryDisk::new(), 3, policy.clone());
    node.lead().await;
    node.write_up_to(31).await;
    let newest = node.status().await.snapshot.index;
    node.write_up_to(newest + 2).await;
    let node = node.restart(policy).await;
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    node.others.state().without_log.insert(3, 0);
    node.lead().await;
    let sent = node.others.state().snapshots.clone();
    assert!(matches!(sent[..], [(_, index)] if index >= newest + 2), "{sent:?}");
    assert_eq!(node.status().await.snapshot.index, newest);
}

/// A follower that is slow gets the entries that it lacks. One that is gone gets a snapshot.
#[tokio::test(start_paused = true)]
async fn slow_follower_keeps_log_until_it_is_gone() {
    let node = TestNode::start(
        &MemoryDisk::new(),
        3,
        SnapshotPolicy { writes: 10, log_bytes: 850, ..SnapshotPolicy::default() },
    );
    node.lead().await;
    node.write_up_to(11).await;
    node.others.state().up.remove(&3);
    node.write_up_to(31).await;
    let snapshot = node.status().await.snapshot;
    assert!(snapshot.index >= 31 && snapshot.log_from <= 12, "{snapshot:?}");
    sleep(11 * 10 * TICK).await;
    node.write_up_to(51).await;
    let snapshot = node.status().await.snapshot;
    assert!(snapshot.log_from > 12, "{snapshot:?}");
}

/// Writes that are proposed together share an entry.
#[tokio::test(start_paused = true)]
async fn each_write_of_an_entry_counts() {
    let node = TestNode::start(&MemoryDisk::new(), 1, policy(10));
    node.lead().await;
    for _ in 0..9 {
        let (reply, _) = oneshot::channel();
        node.propose_channel.try_send(write_request(Bytes::from_static(b"x"), reply)).unwrap();
    }
    sleep(TICK).await;
    let NodeStatus { commit, snapshot, .. } = node.status().await;
    assert_eq!((commit < 6, snapshot.index), (true, commit), "nine writes in few entries");
}

/// The next snapshot is due after ten more writes, whatever came before the installed one.
#[tokio::test(start_paused = true)]
async fn installed_snapshot_replaces_log_and_counts() {
    let node = TestNode::start(&MemoryDisk::new(), 3, policy(10));
    let mut leader = Leader::of(&node);
    let write = |leader: &mut Leader, index| {
        while leader.last() < index {
            let request = RequestId { node: MemberId(2), boot: 1, counter: leader.last() };
            leader.write(&[(request, Bytes::from_static(b"x"))]);
        }
    };
    write(&mut leader, 8);
    leader.commit();
    // It comes too late, and changes nothing.
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    write(&mut leader, 20);
    leader.send_snapshot(&node.disk, &Counter { count: 1000, ..Counter::default() });
    sleep(TICK).await;
    for (last, newest) in [(20, 20), (29, 20), (30, 30)] {
        write(&mut leader, last);
        leader.commit();
        sleep(TICK).await;
        let NodeStatus { commit, snapshot, .. } = node.status().await;
        assert_eq!((commit, snapshot.index), (last, newest));
        assert_eq!((snapshot.log_from, node.handle.read_stale(|state| state.count)), (21, 1000 + last - 20));
    }
}

/// Each failure increases the backoff.
#[tokio::test(start_paused = true)]
async fn failed_snapshot_is_sent_again_later() {
    let node = TestNode::start(
        &MemoryDisk::new(),
        3,
        SnapshotPolicy { writes: 10, log_bytes: 800, ..SnapshotPolicy::default() },
    );
    node.lead().await;
    node.write_up_to(31).await;
    node.others.state().without_log.insert(4, 12);
    node.others.state().transfer_time = 3 * TICK;
    node.handle.reconfigure(ClusterChange::Add(member(4))).await.unwrap();
    node.write_up_to(node.status().await.commit + 1).await;
    sleep(600 * TICK).await;
    let sent = node.others.state().snapshots.clone();
    let pauses = sent.windows(2).map(|pair| (pair[1].0 - pair[0].0).as_secs_f32() / TICK.as_secs_f32());
    let expected = [5, 10, 20, 40, 50, 50, 50, 50, 50, 50, 50, 50].map(|ticks| (3 + ticks) as f32);
    assert!(pauses.clone().zip(expected).all(|(pause, ticks)| (pause - ticks).abs() <= 1.0), "{pauses:?}");
    assert_eq!(sent.len(), 13, "twelve transfers failed");
}

#[tokio::test(start_paused = true)]
async fn hung_member_gets_its_snapshot_once_it_recovers() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy { log_bytes: 800, ..policy(10) });
    node.lead().await;
    node.write_up_to(31).await;
    node.others.state().without_log.insert(4, 0);
    node.others.state().hung.insert(4);
    node.handle.reconfigure(ClusterChange::Add(member(4))).await.unwrap();
    node.write_up_to(node.status().await.commit + 1).await;
    sleep(200 * TICK).await;
    assert_eq!(node.others.state().snapshots, []);

    node.others.state().hung.clear();
    sleep(60 * TICK).await;
    assert_eq!(node.others.state().snapshots.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_snapshot_is_taken_again_after_10_s() {
    let node = TestNode::start(&MemoryDisk::new(), 1, policy(10));
    node.lead().await;
    node.write_up_to(10).await;
    // The log writes and syncs the last entry. Then the snapshot cannot create its file.
    node.disk.fail_at(node.disk.operations() + 2);
    node.write_up_to(11).await;
    assert!(!node.disk.has_pending_fault());
    sleep(95 * TICK).await;
    assert_eq!(node.status().await.snapshot.index, 0);
    sleep(10 * TICK).await;
    assert_eq!(node.status().await.snapshot.index, 11);
}

#[tokio::test(start_paused = true)]
async fn installed_snapshot_clears_the_last_failure() {
    let node = TestNode::start(&MemoryDisk::new(), 3, policy(10));
    node.lead().await;
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    node.write_up_to(15).await;
    assert!(node.status().await.snapshot.error.is_some());

    node.disk.set_capacity(None);
    Leader::of(&node).replace_log_of(&node, 100).await;
    let snapshot = node.status().await.snapshot;
    assert_eq!((snapshot.index, snapshot.error), (100, None));
}

#[tokio::test(start_paused = true)]
async fn failed_snapshot_tells_disk_from_state() {
    for state_error in [None, Some(io::ErrorKind::ConnectionAborted)] {
        let node = TestNode::start(&MemoryDisk::new(), 1, policy(10));
        node.lead().await;
        if state_error.is_some() {
            node.handle.write(ABORT).await.unwrap();
        } else {
            node.disk.set_capacity(Some(node.disk.used_bytes()));
        }
        node.write_up_to(11).await;
        let symptoms = node.symptoms().await;
        let [Symptom::SnapshotFailed(failure)] = &symptoms[..] else { panic!("{symptoms:?}") };
        assert_eq!(failure.state_error, state_error);
    }
}

/// The log recovered at startup counts too.
#[tokio::test(start_paused = true)]
async fn restart_does_not_delay_snapshot_by_bytes() {
    let policy = SnapshotPolicy { log_bytes: 4000, ..SnapshotPolicy::default() };
    let mut taken_at = Vec::new();
    for restarts in [false, true] {
        let mut node = TestNode::start(&MemoryDisk::new(), 1, policy.clone());
        node.lead().await;
        node.write_up_to(12).await;
        if restarts {
            node = node.restart(policy.clone()).await;
            node.lead().await;
        }
        let mut status = node.status().await;
        while status.snapshot.index == 0 {
            node.write_up_to(status.commit + 1).await;
            status = node.status().await;
        }
        taken_at.push(status.snapshot.index);
    }
    assert!(taken_at[0].abs_diff(taken_at[1]) <= 2, "the entries have about the same size: {taken_at:?}");
}

#[tokio::test(start_paused = true)]
async fn old_snapshot_files_are_removed() {
    let node =
        TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy { writes: 10, files: 2, ..SnapshotPolicy::default() });
    let files = || Snapshots::open(Arc::new(node.disk.clone()), "/data".as_ref()).unwrap().list().unwrap();
    node.lead().await;
    node.write_up_to(50).await;
    assert_eq!(files().len(), 2);
    let mut leader = Leader::of(&node);
    leader.replace_log_of(&node, 100).await;
    assert_eq!((files().len(), node.status().await.snapshot.index), (2, 100), "an installed one counts, too");
}

/// The leader sends the entries again.
#[tokio::test(start_paused = true)]
async fn follower_without_space_rejects_entries() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.commit();
    sleep(TICK).await;
    node.disk.set_capacity(Some(node.disk.used_bytes()));
    while node.status().await.commit == leader.last() {
        assert!(leader.last() < 1000, "the log has no space for a megabyte");
        let request = RequestId { node: MemberId(2), boot: 1, counter: leader.last() };
        leader.write(&[(request, vec![0; 1000].into())]);
        leader.commit();
        sleep(TICK / 10).await;
    }
    node.disk.set_capacity(None);
    for _ in 0..20 {
        leader.send_heartbeat();
        sleep(TICK).await;
    }
    leader.resend_last();
    sleep(TICK).await;
    assert_eq!(node.status().await.commit, leader.last());
}

/// Its disk may be full, and a snapshot may be smaller than the entries.
#[tokio::test(start_paused = true)]
async fn stuck_member_gets_snapshot() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    let end = node.status().await.commit;
    node.others.state().full.insert(3, end);
    node.write_up_to(20).await;
    sleep(290 * TICK).await;
    assert!(node.others.state().snapshots.is_empty(), "it may only be slow");
    sleep(20 * TICK).await;
    let NodeStatus { commit, .. } = node.status().await;
    assert_eq!(node.others.state().snapshots.iter().map(|(_, index)| *index).collect::<Vec<_>>(), [commit]);
}

/// A snapshot would take even longer.
#[tokio::test(start_paused = true)]
async fn member_behind_slow_link_gets_no_snapshot() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    node.others.state().slow.insert(3, 0);
    node.write_up_to(20).await;
    // The connection broke, and the leader sends the entries again.
    node.others.emit(PeerEvent::Unreachable { peer: MemberId(3) });
    sleep(400 * TICK).await;
    assert!(node.others.state().snapshots.is_empty(), "the entries still wait for the link");
}

/// Returns a 20 kB command that stays in the state.
fn keep() -> Bytes {
    [&b"keep"[..], &[7; 20_000]].concat().into()
}

/// The state has filled the disk. A restart does not help, but a deletion does.
#[tokio::test(start_paused = true)]
async fn deletion_frees_space_on_full_disk() {
    let node = TestNode::start(&MemoryDisk::new(), 1, SnapshotPolicy::default());
    node.lead().await;
    node.disk.set_capacity(Some(node.disk.used_bytes() + (20 << 10)));
    while node.handle.write(keep()).await.is_ok() {}
    sleep(TICK).await;
    let status = node.status().await;
    assert!(status.wal.full && status.snapshot.error.unwrap().contains("bytes short"));
    let node = node.restart(SnapshotPolicy::default()).await;
    node.lead().await;
    let kept = node.handle.read_stale(|state| state.kept.len());
    assert!(kept > 2, "{kept} writes fit on the disk");
    assert_eq!(node.handle.write(keep()).await, Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    node.handle.write(Bytes::from_static(b"free")).await.unwrap();
    sleep(30 * TICK).await;
    let NodeStatus { wal, snapshot, commit, .. } = node.status().await;
    assert!(!wal.full && snapshot.error.is_none() && snapshot.log_from == commit + 1, "{wal:?} {snapshot:?}");
    node.handle.write(keep()).await.unwrap();
}

/// The disk is too small for a second segment, so snapshots free no space.
#[tokio::test(start_paused = true)]
async fn deletions_on_full_disk_cause_few_snapshots() {
    let disk = MemoryDisk::new();
    disk.set_capacity(Some(100 << 10));
    let node = TestNode::start(&disk, 1, SnapshotPolicy::default());
    node.lead().await;
    let mut taken = BTreeSet::new();
    for _ in 0..100 {
        node.handle.write(Bytes::from_static(b"free")).await.unwrap();
        sleep(TICK).await;
        taken.insert(node.status().await.snapshot.index);
    }
    assert!(node.status().await.wal.full && (5..=12).contains(&taken.len()), "{taken:?} in 10 s");
}

/// Raft ignores the first snapshot. The file of the second cannot be read.
#[tokio::test(start_paused = true)]
async fn unused_received_snapshot_is_removed() {
    let node = TestNode::start(&MemoryDisk::new(), 3, policy(1000));
    let files = || Snapshots::open(Arc::new(node.disk.clone()), "/data".as_ref()).unwrap().list().unwrap();
    let mut leader = Leader::of(&node);
    leader.commit();
    sleep(TICK).await;
    leader.send_snapshot(&node.disk, &Counter::default());
    assert_eq!(files().len(), 1);
    sleep(TICK).await;
    assert_eq!(files(), []);
    leader.replace(true);
    leader.send_snapshot(&node.disk, &Counter::default());
    let LogPosition { term, index } = files()[0];
    node.disk.set_content(format!("/data/snap/{term:016x}-{index:016x}.snap").as_ref(), vec![0; 100]);
    sleep(TICK).await;
    assert_eq!((files(), node.status().await.snapshot.index), (vec![], 0));
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    assert_eq!(
        (files(), node.status().await.snapshot.index),
        (vec![LogPosition { term, index }], index),
        "it is in use"
    );
}

/// The leader's snapshot is installed while this member still writes an older one.
#[tokio::test(start_paused = true)]
async fn overtaken_snapshot_is_removed() {
    let node =
        TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy { writes: 1, files: 1, ..SnapshotPolicy::default() });
    let mut leader = Leader::of(&node);
    let write = |counter| [(RequestId { node: MemberId(2), boot: 1, counter }, Bytes::from_static(b"x"))];
    blocking::in_place_with_delay(|| 3 * TICK);
    leader.write(&write(1));
    leader.commit();
    sleep(TICK).await;
    blocking::in_place();
    leader.write(&write(2));
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(9 * TICK).await;
    let files = Snapshots::open(Arc::new(node.disk.clone()), "/data".as_ref()).unwrap().list().unwrap();
    assert_eq!(Vec::from_iter(files.iter().map(|file| file.index)), [leader.last()]);
}

/// A restart cannot use a snapshot that is not installed, so it must not count as the one to keep.
#[tokio::test(start_paused = true)]
async fn uninstalled_snapshot_displaces_no_other() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy { files: 1, ..policy(10) });
    node.store_uninstalled_snapshot();
    let mut leader = Leader::of(&node);
    for counter in 0..10 {
        leader.write(&[(RequestId { node: MemberId(2), boot: 1, counter }, Bytes::from_static(b"x"))]);
    }
    leader.commit();
    sleep(TICK).await;
    assert_eq!(node.snapshot_indexes(), [leader.last(), 1000], "after the member's own snapshot");

    leader.append(Bytes::new(), Bytes::new());
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;
    assert_eq!(node.snapshot_indexes(), [leader.last(), 1000], "after an installation");
}

/// A delayed transfer ends just after a newer one, whose record in the WAL is not durable yet.
#[tokio::test(start_paused = true)]
async fn snapshot_during_an_installation_is_dropped() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    for index in [20, 10] {
        let mut leader = Leader::of(&node);
        while leader.last() < index {
            leader.append(Bytes::new(), Bytes::new());
        }
        leader.send_snapshot(&node.disk, &Counter { count: index, ..Counter::default() });
    }
    sleep(TICK).await;
    assert_eq!((node.snapshot_indexes(), node.handle.read_stale(|state| state.count)), (vec![20], 20));
}

/// The operator has put an older copy of the WAL back. Only the snapshot reveals the lost entries.
#[tokio::test(start_paused = true)]
async fn own_snapshot_reveals_an_outdated_log() {
    let node = TestNode::start(&MemoryDisk::new(), 1, policy(10));
    node.lead().await;
    let older_files = node.disk.files();
    node.write_up_to(11).await;
    let disk = node.disk.fork();
    for (path, content) in older_files {
        disk.set_content(&path, content);
    }
    let data_dir = data_dir(&disk, policy(10), &Arc::default());
    let error = data_dir.recover::<Counter>(data_dir.identity().unwrap().unwrap(), 1).err().unwrap();
    assert!(format!("{error:?}").contains("LogBehindSnapshot"), "{error:?}");
}

/// The follower sends no message during a long transfer. Without the entries after the snapshot, it
/// would need another one.
#[tokio::test(start_paused = true)]
async fn leader_keeps_entries_during_a_long_transfer() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy { log_bytes: 800, ..policy(10) });
    node.lead().await;
    node.write_up_to(31).await;
    node.others.state().without_log.insert(4, 1);
    node.others.state().transfer_time = 300 * TICK;
    node.handle.reconfigure(ClusterChange::Add(member(4))).await.unwrap();
    node.write_up_to(node.status().await.commit + 1).await;
    let (_, sent_index) = node.others.state().snapshots[0];

    node.others.state().up.remove(&4);
    sleep(150 * TICK).await;
    node.write_up_to(sent_index + 30).await;
    let snapshot = node.status().await.snapshot;
    assert!(snapshot.index > sent_index + 10 && snapshot.log_from <= sent_index + 1, "{snapshot:?}");
}

/// The leader asks for a copy of the state while the service is busy, and is deposed meanwhile.
#[tokio::test(start_paused = true)]
async fn deposed_leader_sends_no_snapshot() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy { log_bytes: 800, ..policy(10) });
    node.lead().await;
    node.write_up_to(31).await;
    node.others.state().without_log.insert(4, 1);
    node.handle.reconfigure(ClusterChange::Add(member(4))).await.unwrap();
    node.write_up_to(node.status().await.commit + 1).await;
    assert_eq!(node.others.state().snapshots.len(), 1, "the first transfer has failed");

    blocking::in_place_with_delay(|| 15 * TICK);
    node.propose_channel.try_send(write_request(LONG_COMMAND, oneshot::channel().0)).unwrap();
    sleep(10 * TICK).await;
    let mut leader = Leader::of(&node);
    leader.term = node.status().await.term + 1;
    leader.send_heartbeat();
    sleep(50 * TICK).await;
    assert_eq!(node.others.state().snapshots.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failed_append_stops_the_node_with_its_error() {
    let node = TestNode::start(&MemoryDisk::new(), 1, SnapshotPolicy::default());
    node.lead().await;
    node.disk.fail_at(node.disk.operations() + 1);
    node.handle.write(Bytes::from_static(b"x")).await.unwrap_err();
    let stopped = timeout(TICK, node.node).await.unwrap().unwrap().unwrap_err();
    assert!(format!("{stopped:?}").contains("input/output error"), "{stopped:?}");
}

/// The first requests time out during the load. The next ones wait for its end, and succeed.
#[tokio::test(start_paused = true)]
async fn requests_keep_their_deadline_during_a_load() {
    let mut node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.write(&[(RequestId { node: MemberId(2), boot: 1, counter: 1 }, LARGE_STATE)]);
    leader.commit();
    sleep(TICK).await;
    leader.append(Bytes::new(), Bytes::new());
    leader.send_snapshot(&node.disk, &Counter::default());
    sleep(TICK).await;

    let lead = async {
        loop {
            // The node repeats its read-index request on each tick.
            sleep(TICK / 3).await;
            let sent = node.others.state().last_sent.take();
            if let Some(Message { msg_type: MessageType::MsgReadIndex, entries, .. }) = sent {
                let response = leader.message(MessageType::MsgReadIndexResp);
                node.others.deliver(Message { index: leader.last(), entries, ..response });
            }
            if let Ok(Forwarded::Writes(writes, reply)) = node.forwarded.try_recv() {
                leader.write(&writes);
                reply.send(Ok(()));
            }
            leader.commit();
        }
    };
    let write = async || node.handle.write(Bytes::from_static(b"x")).await.map(|applied| applied.output);
    let clients = async {
        let start = Instant::now();
        assert_eq!(tokio::join!(write(), node.handle.barrier()), (Err(Failure::Unknown), Err(Rejection::Behind)));
        assert!((REQUEST_TIMEOUT..=REQUEST_TIMEOUT + 2 * TICK).contains(&start.elapsed()));
        assert_eq!(tokio::join!(write(), node.handle.barrier()), (Ok(2), Ok(())));
    };
    tokio::select! {
        biased;
        () = clients => {}
        _ = lead => {}
    }
}
