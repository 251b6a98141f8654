use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use raft::eraftpb::{Entry, HardState, MessageType};
use raftkv_channels as channel;
use raftkv_cluster::health::DiskSpace;
use raftkv_cluster::{BOOTSTRAP, Member, PeerUrl};
use raftkv_wal::FreeSpace;
use raftkv_wal::disk::DiskError;
use raftkv_wal::snapshot::Meta;
use raftkv_wal::testing::MemoryDisk;
use raftkv_wal::writer::WalEvent;

use super::repair::Repair;
use super::retention::{Growth, LogRetention};
use super::taking::SnapshotAttempt;
use super::*;
use crate::core::{MemoryLog, Start, bootstrap};
use crate::fixtures::{append_write, new_core, new_log, new_log_on, settle};

/// Returns the snapshotter of member `id`, whose last snapshot has this index and size.
fn new_snapshotter(id: u64, index: u64, file_bytes: u64) -> Snapshotter {
    let files = Snapshots::open(Arc::new(MemoryDisk::new()), "/data".as_ref()).unwrap();
    let retention = LogRetention::new(SnapshotPolicy::default(), index, file_bytes);
    let newest = meta_at(index).position();
    let origin = StartupSnapshot { retention, newest, log: Growth::default(), log_base: 1 };
    Snapshotter::new(MemberId(id), Arc::new(files), origin, Arc::default(), Duration::from_millis(100), false)
}

/// Returns the metadata of a snapshot with members 1 to 3.
fn meta_at(index: u64) -> Meta {
    let url = PeerUrl::parse("http://a:1").unwrap();
    let members: Vec<Member> = (1..=3).map(|id| Member { id: MemberId(id), urls: vec![url.clone()] }).collect();
    Meta { index, ..Meta::bootstrap(&members) }
}

/// Returns the first tick from `now` on at which a snapshot of entry 72 starts.
fn next_start(snapshotter: &mut Snapshotter, core: &Core, wal: &DurableLog, now: u64) -> Option<u64> {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    let mut commits = Commits::<()>::new(channel::commit_channel().0, 72);
    (now..now + 200).find(|tick| {
        snapshotter.take_if_due(core, &members, &mut commits, wal, Tick(*tick));
        snapshotter.local.running.is_some()
    })
}

/// Returns the leader of members 1 to 3, whose log has 70 entries of 4 MiB. Member 3 is up, and
/// has none of them.
fn leader() -> Core {
    let data = bytes::Bytes::from(vec![7; 4 << 20]);
    let entry = |index| Entry { index, term: 1, data: data.clone(), ..Entry::default() };
    let mut core = Core::new(Start {
        id: MemberId(1),
        log: MemoryLog::new(BOOTSTRAP, (2..=71).map(entry).collect()),
        applied: SnapshotMetadata { index: 71, ..bootstrap(&[1, 2, 3], &[]) },
        hard_state: HardState { term: 1, commit: 71, ..HardState::default() },
        election_ticks: 10,
        seed: 7,
        message_bytes_max: 1 << 20,
    });
    core.campaign();
    settle(&mut core, &[2]);
    assert!(core.is_leader());
    core
}

/// Returns a follower that has accepted a snapshot of entry 100, whose record in the WAL is not
/// durable yet.
fn installing_follower() -> Core {
    let mut core = leader();
    let mut message = Message { from: 2, to: 1, term: 3, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    message.mut_snapshot().set_metadata(metadata(&Meta { term: 3, ..meta_at(100) }));
    core.step(message);
    core.handle_ready();
    assert!(core.is_restoring());
    core
}

/// Returns a snapshotter with the snapshot files of entry 20 and of entry `newest`.
fn snapshotter_with_files(newest: u64) -> Snapshotter {
    let snapshotter = new_snapshotter(1, newest, 0);
    for index in [20, newest] {
        snapshotter.tasks.files.write(&meta_at(index), |_| Ok(())).unwrap();
    }
    snapshotter
}

fn file_indexes(snapshotter: &Snapshotter) -> Vec<u64> {
    snapshotter.tasks.files.list().unwrap().iter().map(|file| file.index).collect()
}

/// Returns the usage of a disk that has no space for both a snapshot and a segment.
fn short_of_space() -> Usage {
    Usage { disk: DiskSpace { free_bytes: 499, needed_bytes: 500, ..DiskSpace::default() }.into(), ..Usage::default() }
}

/// Returns the index after which the log of [`leader`] begins, once it is trimmed at this tick. The
/// newest snapshot is at entry 30, and member 3 was last heard at tick 0.
fn trimmed_log_start(usage: Usage, now: Tick) -> u64 {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    let mut table = PeerTable::new(MemberId(1), 10);
    table.note_message(MemberId(3), Tick(0));
    let (wal, _disk) = new_log(16 << 10, 100);
    let mut snapshotter = new_snapshotter(1, 30, 0);
    let mut core = leader();
    assert!(snapshotter.shrink_memory(&mut core, 72));
    snapshotter.usage = Arc::new(usage);
    snapshotter.trim_log(&mut core, &members, &table, &wal, now);
    assert_eq!(core.memory_start().index, 70, "memory holds only the tail");
    core.log_start().index
}

#[test]
fn retained_log_grows_with_the_state() {
    for (state_mib, start_if_gone, start_if_slow) in [(1, 70, 55), (33, 70, 54), (101, 53, 20), (400, 1, 1)] {
        let usage = || Usage { state_bytes: (state_mib << 20).into(), ..Usage::default() };
        let starts = [101, 100].map(|now| trimmed_log_start(usage(), Tick(now)));
        assert_eq!(starts, [start_if_gone, start_if_slow], "{state_mib} MiB");
    }
}

/// The entries after the snapshot stay even if space is short, because a restart needs them.
#[tokio::test]
async fn retained_log_makes_way_if_space_is_short() {
    for (free_bytes, start) in [(500, 1), (499, 30)] {
        let disk = DiskSpace { free_bytes, needed_bytes: 500, ..DiskSpace::default() };
        let usage = Usage { state_bytes: (400 << 20).into(), disk: disk.into(), ..Usage::default() };
        assert_eq!(trimmed_log_start(usage, Tick(100)), start, "{free_bytes} bytes are free");
    }
}

/// The operator has put the WAL on a small volume of its own, and the data directory has plenty of
/// space. The leader must give up the log for member 3 before that volume is full.
#[tokio::test]
async fn retained_log_makes_way_on_a_small_wal_volume() {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    for (volume_bytes, start) in [(2 << 20, 1), (512 << 10, 30)] {
        let volume = MemoryDisk::new();
        volume.set_capacity(Some(volume_bytes));
        let ((wal, _disk), mut core) = (new_log_on(volume, 16 << 10, 100), leader());
        assert!(!wal.is_full());
        let disk = DiskSpace { free_bytes: 1 << 40, needed_bytes: 1 << 20, ..DiskSpace::default() };
        let mut snapshotter = new_snapshotter(1, 30, 0);
        snapshotter.usage = Arc::new(Usage { state_bytes: (400 << 20).into(), disk: disk.into(), ..Usage::default() });
        snapshotter.shrink_memory(&mut core, 72);
        snapshotter.trim_log(&mut core, &members, &without_followers(), &wal, Tick(0));
        assert_eq!(core.log_start().index, start, "the volume has {volume_bytes} bytes");
    }
}

#[tokio::test]
async fn older_snapshot_makes_way_for_a_received_one() {
    let ((wal, _disk), mut core, disk) = (new_log(16 << 10, 100), leader(), MemoryDisk::new());
    let files = Arc::new(Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap());
    for index in [20, 30] {
        files.write(&meta_at(index), |_| Ok(())).unwrap();
    }
    let mut snapshotter = Snapshotter { tasks: SnapshotTasks::new(files.clone()), ..new_snapshotter(1, 30, 0) };
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    disk.set_capacity(Some(disk.used_bytes() + 100));
    for (incoming_bytes, kept) in [(100, &[20, 30][..]), (100_000, &[30])] {
        let received = files.receive().unwrap().write(&vec![7; incoming_bytes]);
        assert_eq!(received.is_ok(), kept.len() == 2);
        snapshotter.trim_log(&mut core, &members, &PeerTable::new(MemberId(1), 10), &wal, Tick(0));
        snapshotter.done().await;
        assert_eq!(Vec::from_iter(files.list().unwrap().iter().map(|file| file.index)), kept);
    }
}

#[test]
fn delivered_snapshot_resets_backoff() {
    let mut snapshotter = new_snapshotter(1, 5, 0);
    let mut core = leader();
    for start in [Tick(100), Tick(200)] {
        snapshotter.sender.on_sent(MemberId(3), false, &mut core, start);
        snapshotter.sender.on_sent(MemberId(3), false, &mut core, start + 9);
        assert_eq!(snapshotter.sender.failed[&MemberId(3)].report_at, start + 19);
        snapshotter.sender.on_sent(MemberId(3), true, &mut core, start + 20);
        assert!(snapshotter.sender.failed.is_empty());
    }
}

/// The attempt runs from tick 4 to tick 7, which adds a pause of 30 ticks.
#[tokio::test]
async fn failed_snapshot_is_retried_after_a_pause() {
    let mut core = leader();
    for (free_space, is_due, expected) in [
        (FreeSpace::Ok, false, 137),
        (FreeSpace::Ok, true, 107),
        (FreeSpace::Full, false, 137),
        (FreeSpace::Full, true, 47),
    ] {
        let (mut wal, _disk) = new_log(16 << 10, 100);
        wal.on_event(WalEvent::FreeSpace(free_space), &mut core).unwrap();
        let mut snapshotter = new_snapshotter(1, 1, 0);
        snapshotter.local.triggers.retry_at = Some(Tick(4));
        assert_eq!(next_start(&mut snapshotter, &core, &wal, 4), Some(4));
        let error = DiskError { operation: "write", path: "/data".into(), source: io::Error::other("bad sector") };
        snapshotter.on_taken(Err(error.into()), &core, &wal, Tick(7));
        assert!(snapshotter.local.status().error.is_some());
        if is_due {
            snapshotter.local.count_published(SnapshotPolicy::default().writes);
            snapshotter.local.note_free_space();
        }
        assert_eq!(next_start(&mut snapshotter, &core, &wal, 7), Some(expected), "{free_space:?}, due: {is_due}");
    }
}

#[tokio::test]
async fn full_log_is_compacted_before_next_snapshot() {
    let ((mut wal, _disk), mut core) = (new_log(16 << 10, 100), leader());
    let mut snapshotter = new_snapshotter(1, 1, 0);
    snapshotter.local.triggers.retry_at = Some(Tick(0));
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 0), Some(0));
    snapshotter.on_taken(Ok(Taken { position: meta_at(30).position(), size_bytes: 100 }), &core, &wal, Tick(0));
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 0), None);
    assert_eq!(snapshotter.local.status().log_from, 2);
    wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 200), Some(210));
    assert_eq!(snapshotter.local.status().log_from, 31);
}

#[tokio::test]
async fn large_snapshots_are_staggered_by_member_id() {
    let ((wal, _disk), core) = (new_log(16 << 10, 100), leader());
    for (id, due_mib) in [(1, 32), (2, 36), (3, 40)] {
        let mut snapshotter = new_snapshotter(id, 1, 2 << 20);
        snapshotter.local.count_published(SnapshotPolicy::default().writes);
        snapshotter.local.recovered_bytes = (due_mib << 20) - core.appended_bytes() - 1;
        assert_eq!(next_start(&mut snapshotter, &core, &wal, 0), None, "member {id}");
        snapshotter.local.recovered_bytes += 1;
        assert_eq!(next_start(&mut snapshotter, &core, &wal, 200), Some(200), "member {id}");
    }
}

/// The state reports 100 KiB of keys in both cases. If stored results make up the rest of a 50 MiB
/// snapshot, the next one is just as expensive, so it waits for the log to grow. If the rest was
/// keys that a client has deleted since, it is cheap.
#[tokio::test]
async fn stored_results_make_a_small_state_expensive() {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    for (reported_at_snapshot, next) in [(100 << 10, None), (50 << 20, Some(0))] {
        let ((wal, _disk), mut core) = (new_log(16 << 10, 100), leader());
        let mut snapshotter = new_snapshotter(1, 1, 0);
        let report = |snapshotter: &mut Snapshotter, core: &mut Core, state_bytes: u64| {
            snapshotter.usage = Arc::new(Usage { state_bytes: state_bytes.into(), ..Usage::default() });
            snapshotter.trim_log(core, &members, &without_followers(), &wal, Tick(0));
        };
        report(&mut snapshotter, &mut core, reported_at_snapshot);
        snapshotter.local.running = Some(SnapshotAttempt::default());
        let taken = Taken { position: meta_at(30).position(), size_bytes: 50 << 20 };
        snapshotter.on_taken(Ok(taken), &core, &wal, Tick(0));

        report(&mut snapshotter, &mut core, 100 << 10);
        snapshotter.local.count_published(SnapshotPolicy::default().writes);
        assert_eq!(next_start(&mut snapshotter, &core, &wal, 0), next, "{reported_at_snapshot} bytes");
    }
}

#[test]
fn own_snapshot_does_not_replace_a_newer_one() {
    let ((wal, _disk), core) = (new_log(16 << 10, 100), new_core(&[1], &[]));
    let mut snapshotter = new_snapshotter(1, 30, 0);
    snapshotter.local.running = Some(SnapshotAttempt::default());
    snapshotter.on_taken(Ok(Taken { position: meta_at(29).position(), size_bytes: 100 }), &core, &wal, Tick(0));
    assert_eq!(snapshotter.local.status().index, 30);
}

#[tokio::test]
async fn request_waits_only_for_a_running_snapshot() {
    let ((wal, _disk), core) = (new_log(16 << 10, 100), leader());
    let mut snapshotter = new_snapshotter(1, 1, 0);
    let (reply, mut first) = oneshot::channel();
    snapshotter.request(72, reply);
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 0), Some(0));
    assert!(first.try_recv().is_err());

    let error = DiskError { operation: "write", path: "/data".into(), source: io::ErrorKind::StorageFull.into() };
    snapshotter.on_taken(Err(error.into()), &core, &wal, Tick(50));
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 50), None, "the pause is longer");
    let (reply, mut second) = oneshot::channel();
    snapshotter.request(72, reply);
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 250), None);
    assert_eq!((first.try_recv(), second.try_recv()), (Ok(()), Ok(())));
}

/// A follower that never catches up must not make each attempt add a segment.
#[test]
fn erasure_is_refused_while_the_last_one_is_stuck() {
    let (wal, _disk) = new_log(16 << 10, 100);
    let Snapshotter { local, mut eraser, .. } = new_snapshotter(1, 1, 0);
    eraser.request(oneshot::channel().0);
    eraser.start_if_due(&local, &wal, true, 30, 20, Tick(0));
    eraser.finish(false);
    for (replicated, response) in [(29, Some(false)), (30, None)] {
        let (reply, mut is_complete) = oneshot::channel();
        eraser.request(reply);
        eraser.start_if_due(&local, &wal, true, 40, replicated, Tick(200));
        assert_eq!(is_complete.try_recv().ok(), response);
    }
}

/// The member's own snapshot contains an old state, and its file would appear after the deletion.
#[test]
fn erasure_waits_for_an_overtaken_snapshot() {
    let ((wal, _disk), core) = (new_log(16 << 10, 100), new_core(&[1], &[]));
    let Snapshotter { mut local, mut eraser, .. } = new_snapshotter(1, 1, 0);
    local.running = Some(SnapshotAttempt::default());
    local.on_installed(meta_at(30).position(), 100, &core);
    eraser.request(oneshot::channel().0);
    eraser.start_if_due(&local, &wal, true, 30, 30, Tick(0));
    assert!(!eraser.advance(&mut local, 30, 30, Tick(0)));
    local.on_success(Taken { position: meta_at(29).position(), size_bytes: 100 }, &core, &wal, Tick(1));
    assert!(eraser.advance(&mut local, 30, 30, Tick(1)));
}

#[tokio::test]
async fn erasure_keeps_entries_for_a_reachable_follower() {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    let mut table = PeerTable::new(MemberId(1), 10);
    table.note_message(MemberId(3), Tick(0));
    // Member 3 has no entry, and counts as gone after tick 100.
    for (first_tick, log_start) in [(0, 1), (101, 72)] {
        let ((wal, _disk), mut core) = (new_log(16 << 10, 100), leader());
        let mut snapshotter = new_snapshotter(1, 72, 0);
        snapshotter.eraser.request(oneshot::channel().0);
        for now in first_tick..=first_tick + 100 {
            snapshotter.advance_erasure(&mut core, &members, &table, &wal, 72, Tick(now));
        }
        assert_eq!((core.log_start().index, snapshotter.tasks.count()), (log_start, 1));
    }
}

/// Runs an erasure to its end, and returns whether it is complete. The newest snapshot must be that
/// of entry 72, the last one in the log of `core`.
async fn erase(snapshotter: &mut Snapshotter, core: &mut Core, table: &PeerTable, wal: &DurableLog) -> bool {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    let (reply, is_complete) = oneshot::channel();
    snapshotter.eraser.request(reply);
    for now in 0..=100 {
        snapshotter.advance_erasure(core, &members, table, wal, 72, Tick(now));
    }
    while let Some(finished) = snapshotter.done().await {
        if let Finished::Erased(is_deleted) = finished.unwrap() {
            snapshotter.eraser.finish(is_deleted.unwrap());
        }
    }
    is_complete.await.unwrap()
}

/// Returns a log whose writer runs in a task.
fn running_log() -> DurableLog {
    let (wal, disk) = new_log(16 << 10, 100);
    tokio::spawn(disk.run());
    wal
}

/// The WAL has no old file left. But the leader still holds old entries for member 3, and would
/// also send them to a new member.
#[tokio::test]
async fn erasure_is_incomplete_while_entries_are_kept() {
    let (wal, mut core, mut table) = (running_log(), leader(), PeerTable::new(MemberId(1), 10));
    table.note_message(MemberId(3), Tick(0));
    let mut snapshotter = new_snapshotter(1, 72, 0);
    snapshotter.shrink_memory(&mut core, 72);
    assert!(!erase(&mut snapshotter, &mut core, &table, &wal).await);
    assert_eq!((core.log_start().index, core.memory_start().index), (1, 70));
}

/// Returns a peer table in which no follower is reachable.
fn without_followers() -> PeerTable {
    PeerTable::new(MemberId(1), 10)
}

/// A new segment would take the space that the snapshot needs, so the old entries stay in the WAL.
#[tokio::test]
async fn erasure_is_incomplete_if_space_is_short() {
    let (wal, mut core, table) = (running_log(), leader(), without_followers());
    let mut snapshotter = new_snapshotter(1, 72, 0);
    for (usage, is_complete) in [(short_of_space(), false), (Usage::default(), true)] {
        snapshotter.usage = Arc::new(usage);
        assert_eq!(erase(&mut snapshotter, &mut core, &table, &wal).await, is_complete);
    }
}

/// The newest snapshot may be corrupt, and a restart then needs the older one.
#[tokio::test]
async fn erasure_during_a_repair_keeps_all_snapshots() {
    let (wal, mut core) = (running_log(), leader());
    let mut snapshotter = snapshotter_with_files(72);
    snapshotter.local.repair.begin(&core, &wal);
    assert!(!erase(&mut snapshotter, &mut core, &without_followers(), &wal).await);
    assert_eq!(file_indexes(&snapshotter), [20, 72]);
}

/// The installation replaces the log anyway. Meanwhile, the erasure could only time out.
#[tokio::test]
async fn erasure_waits_for_a_slow_installation() {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    let ((wal, _disk), mut core) = (new_log(16 << 10, 100), installing_follower());
    let mut snapshotter = new_snapshotter(1, 72, 0);
    snapshotter.eraser.request(oneshot::channel().0);
    for now in 0..200 {
        snapshotter.advance_erasure(&mut core, &members, &without_followers(), &wal, 72, Tick(now));
    }
    assert_eq!(snapshotter.tasks.count(), 0);
}

/// A new leader has truncated the entries that blocked the last erasure.
#[test]
fn erasure_is_accepted_after_a_truncation() {
    let (wal, _disk) = new_log(16 << 10, 100);
    let Snapshotter { local, mut eraser, .. } = new_snapshotter(1, 1, 0);
    eraser.request(oneshot::channel().0);
    eraser.start_if_due(&local, &wal, true, 30, 20, Tick(0));
    eraser.finish(false);
    let (reply, mut is_complete) = oneshot::channel();
    eraser.request(reply);
    eraser.start_if_due(&local, &wal, true, 21, 21, Tick(200));
    assert!(is_complete.try_recv().is_err(), "the erasure is running");
}

/// A deposed leader began to send its state before the deletion.
#[tokio::test]
async fn erasure_is_incomplete_during_a_transfer() {
    let Snapshotter { mut tasks, .. } = new_snapshotter(1, 30, 0);
    let mut transfer = Some(tasks.files.receive().unwrap());
    for expected in [false, true] {
        let (wal, has_retired_files) = oneshot::channel();
        wal.send(false).unwrap();
        tasks.finish_erasure(30, has_retired_files);
        assert!(matches!(tasks.next().await, Some(Ok(Finished::Erased(Ok(is_complete)))) if is_complete == expected));
        drop(transfer.take());
    }
}

#[test]
fn received_snapshot_must_match_its_message() {
    let received = Received { meta: Box::new(meta_at(5)), size_bytes: 0, data: Box::new(io::empty()) };
    let is_match = |meta: &Meta| {
        let mut message = Message::default();
        message.mut_snapshot().set_metadata(metadata(meta));
        received.matches(&message)
    };
    assert!(is_match(&meta_at(5)));
    for other in [
        meta_at(6),
        Meta { term: 9, ..meta_at(5) },
        Meta { voters: vec![MemberId(1)], ..meta_at(5) },
        Meta { learners: vec![MemberId(4)], ..meta_at(5) },
        Meta { voters_outgoing: vec![MemberId(4)], ..meta_at(5) },
        Meta { learners_next: vec![MemberId(4)], ..meta_at(5) },
        Meta { auto_leave: true, ..meta_at(5) },
    ] {
        assert!(!is_match(&other), "{other:?}");
    }
}

#[tokio::test]
async fn snapshot_is_not_opened_during_a_removal() {
    let mut snapshotter = new_snapshotter(1, 1, 0);
    let mut message = Message::default();
    message.mut_snapshot().set_metadata(metadata(&meta_at(5)));
    for _ in 0..2 {
        snapshotter.open(message.clone());
        assert!(matches!(snapshotter.done().await, Some(Ok(Finished::Opened(..)))));
        snapshotter.receiver.install(Received {
            meta: Box::new(meta_at(5)),
            size_bytes: 0,
            data: Box::new(io::empty()),
        });
        assert!(snapshotter.receiver.is_installing());
        snapshotter.drop_unused(&new_core(&[1], &[]));
        assert!(!snapshotter.receiver.is_installing());
        snapshotter.open(message.clone());
        assert!(matches!(snapshotter.done().await, Some(Ok(Finished::Removed(_)))));
        assert!(snapshotter.done().await.is_none());
        snapshotter.receiver.on_removed();
    }
}

/// The unused file may have the same name as the new snapshot.
#[tokio::test]
async fn snapshot_is_not_taken_during_a_removal() {
    let ((wal, _disk), core) = (new_log(16 << 10, 100), leader());
    let mut snapshotter = new_snapshotter(1, 1, 0);
    snapshotter.receiver.note_overtaken(meta_at(72).position());
    snapshotter.drop_unused(&core);
    snapshotter.request(72, oneshot::channel().0);
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 0), None);
    snapshotter.receiver.on_removed();
    assert_eq!(next_start(&mut snapshotter, &core, &wal, 200), Some(200));
}

/// Raft has already dropped the published entry, whose term and hash the snapshot needs.
#[tokio::test]
async fn snapshot_is_not_taken_during_an_installation() {
    let (wal, _disk) = new_log(16 << 10, 100);
    let mut snapshotter = new_snapshotter(1, 1, 0);
    snapshotter.request(72, oneshot::channel().0);
    assert_eq!(next_start(&mut snapshotter, &installing_follower(), &wal, 0), None);
}

/// The log that the snapshot belongs to is being replaced.
#[test]
fn snapshot_ending_during_installation_is_unused() {
    let (wal, _disk) = new_log(16 << 10, 100);
    let mut snapshotter = new_snapshotter(1, 30, 0);
    snapshotter.local.running = Some(SnapshotAttempt::default());
    let taken = Taken { position: meta_at(72).position(), size_bytes: 100 };
    snapshotter.on_taken(Ok(taken), &installing_follower(), &wal, Tick(0));
    let status = snapshotter.local.status();
    assert_eq!((status.index, status.log_from), (30, 2));
}

/// The service aborts the snapshot to free the old state. A recorded failure would block erasures.
#[test]
fn aborting_an_overtaken_snapshot_is_no_failure() {
    let ((wal, _disk), core) = (new_log(16 << 10, 100), new_core(&[1], &[]));
    let mut snapshotter = new_snapshotter(1, 1, 0);
    snapshotter.local.running = Some(SnapshotAttempt::default());
    snapshotter.local.on_installed(meta_at(30).position(), 100, &core);
    let aborted = wal::Error::SnapshotData(io::ErrorKind::ConnectionAborted.into());
    snapshotter.on_taken(Err(aborted), &core, &wal, Tick(0));
    assert_eq!(snapshotter.local.status().error, None);
}

/// The leader must not offer its followers entries that neither memory nor the WAL holds.
#[test]
fn entries_dropped_on_a_full_disk_leave_the_log() {
    let ((mut wal, _disk), mut core) = (new_log(16 << 10, 100), leader());
    wal.on_event(WalEvent::FreeSpace(FreeSpace::Full), &mut core).unwrap();
    let mut snapshotter = new_snapshotter(1, 1, 0);
    snapshotter.local.running = Some(SnapshotAttempt::default());
    snapshotter.on_taken(Ok(Taken { position: meta_at(72).position(), size_bytes: 100 }), &core, &wal, Tick(0));
    snapshotter.shrink_memory(&mut core, 72);
    assert_eq!((core.log_start().index, core.memory_start().index), (70, 70));
}

/// The newest snapshot may be corrupt, and a restart then needs the older one.
#[tokio::test]
async fn repair_keeps_older_snapshot_if_space_is_short() {
    let members = Members::new(MemberId(1), &meta_at(1), BTreeMap::new(), false);
    let ((wal, _disk), mut core) = (new_log(16 << 10, 100), leader());
    let mut snapshotter = snapshotter_with_files(30);
    snapshotter.local.repair.begin(&core, &wal);
    snapshotter.usage = Arc::new(short_of_space());
    snapshotter.trim_log(&mut core, &members, &without_followers(), &wal, Tick(0));
    snapshotter.done().await;
    assert_eq!(file_indexes(&snapshotter), [20, 30]);
}

/// The verifier reports the bad file again until it is gone. That must not postpone the repair.
#[test]
fn repair_ends_with_the_last_entry_of_old_files() {
    let ((wal, _disk), mut core) = (new_log(16 << 10, 100), leader());
    let mut repair = Repair::NotNeeded;
    repair.begin(&core, &wal);
    append_write(&mut core);
    repair.begin(&core, &wal);
    assert_eq!([71, 72].map(|index| repair.is_completed_by(index, &core)), [false, true]);
}

/// The log ended at entry 80 when the repair began, and a new leader has truncated it since.
#[test]
fn repair_needs_no_truncated_entry() {
    let repair = Repair::Pending { last_index: 80 };
    assert!(repair.is_completed_by(72, &leader()));
    assert!(!repair.is_completed_by(BOOTSTRAP.index, &new_core(&[1, 2, 3], &[])), "there is no state to write");
}

/// The verifier would report the file that the repair is replacing, and start another repair.
#[test]
fn snapshot_is_not_verified_while_it_is_replaced() {
    let Snapshotter { mut local, .. } = new_snapshotter(1, 30, 0);
    local.running = Some(SnapshotAttempt::default());
    assert_eq!(local.snapshot_to_verify(), Some(meta_at(30).position()));
    local.repair = Repair::Pending { last_index: 30 };
    assert_eq!(local.snapshot_to_verify(), None);
}
