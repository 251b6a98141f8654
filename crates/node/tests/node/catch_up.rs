//! Tests of a follower that needs entries which the leader has only in its WAL.

use std::path::Path;

use raftkv_cluster::status::{FindingKind, Trend};
use raftkv_node::core::log_hash::extend_hash;
use raftkv_wal::disk::Disk;

use super::*;

/// Memory holds 16 KiB of log. With [`LARGE_SIZE`], the WAL holds 1 MiB more.
fn policy() -> SnapshotPolicy {
    SnapshotPolicy { log_bytes: 128 << 10, ..SnapshotPolicy::default() }
}

/// Returns a leader that has written this many KiB since member 3 went down, and the last index of
/// that member.
async fn leader_after_outage(missed_kib: u64) -> (TestNode, u64) {
    let node = TestNode::start(&MemoryDisk::new(), 3, policy());
    node.lead().await;
    node.handle.write(LARGE_SIZE).await.unwrap();
    sleep(TICK).await;
    let end = node.status().await.commit;
    node.others.state().up.remove(&3);
    node.others.emit(PeerEvent::Unreachable { peer: MemberId(3) });
    node.write_kib(missed_kib).await;
    (node, end)
}

impl TestNode {
    async fn write_kib(&self, kib: u64) {
        for _ in 0..kib / 2 {
            self.handle.write(vec![7; 2 << 10].into()).await.unwrap();
        }
        sleep(TICK).await;
    }

    /// Brings member 3 back, with a log that ends at `end`.
    fn reconnect(&self, end: u64) {
        let mut others = self.others.state();
        others.log_ends.insert(3, end);
        others.up.insert(3);
    }

    /// Returns the number of snapshots sent, once member 3 has caught up.
    async fn snapshots_to_catch_up(&self) -> usize {
        sleep(20 * TICK).await;
        let status = self.status().await;
        assert_eq!(status.members[2].progress.as_ref().unwrap().matched, status.commit);
        self.others.state().snapshots.len()
    }

    fn segments(&self) -> Vec<String> {
        let mut names = self.disk.list(Path::new("/data/wal")).unwrap();
        names.retain(|name| name.ends_with(".wal"));
        names.sort();
        names
    }
}

#[tokio::test(start_paused = true)]
async fn returning_member_gets_only_what_it_missed() {
    for is_restarted in [false, true] {
        let (mut node, end) = leader_after_outage(900).await;
        assert!(node.status().await.snapshot.index > end + 300, "snapshots cover most of the entries");
        if is_restarted {
            node = node.restart(policy()).await;
        }
        node.reconnect(end);
        node.lead().await;
        assert_eq!(node.snapshots_to_catch_up().await, 0);

        // The follower compares each of these hashes with its own. The last appends are from memory.
        let appends = node.others.state().accepted.clone();
        assert_eq!(appends[0].message.index, end);
        assert!((2..10).contains(&appends.len()), "small batches are joined: {} appends", appends.len());
        for pair in appends.windows(2) {
            let hash = pair[0].message.entries.iter().fold(pair[0].header.previous_log_hash.unwrap(), extend_hash);
            assert_eq!(pair[1].header.previous_log_hash, Some(hash), "after entry {}", pair[1].message.index);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn long_outage_takes_a_snapshot_and_no_more_disk() {
    let (node, end) = leader_after_outage(3000).await;
    // A megabyte takes 18 of these segments.
    assert!((18..=21).contains(&node.segments().len()), "{:?}", node.segments());
    node.reconnect(end);
    assert_eq!(node.snapshots_to_catch_up().await, 1);
    assert!(node.status().await.findings.is_empty());
}

#[tokio::test(start_paused = true)]
async fn log_is_released_when_the_state_shrinks() {
    let (node, _) = leader_after_outage(900).await;
    let snapshot = node.status().await.snapshot.index;
    node.handle.write(Bytes::from_static(b"free")).await.unwrap();
    sleep(2 * TICK).await;
    assert!(node.segments().len() <= 4, "{:?}", node.segments());
    assert_eq!(node.status().await.snapshot.index, snapshot, "that takes no snapshot");
}

#[tokio::test(start_paused = true)]
async fn corrupt_segment_is_reported_and_bypassed() {
    let (node, end) = leader_after_outage(900).await;
    node.disk.flip(&Path::new("/data/wal").join(&node.segments()[3]), 8 * 20_000);
    node.reconnect(end);
    assert_eq!(node.snapshots_to_catch_up().await, 1);
    let findings = Vec::from_iter(node.status().await.findings.iter().map(|finding| finding.kind));
    assert_eq!(findings, [FindingKind::File]);
}

/// The next member that returns gets entries again.
#[tokio::test(start_paused = true)]
async fn failed_read_takes_a_snapshot_without_a_finding() {
    let (node, end) = leader_after_outage(900).await;
    node.disk.fail_at(node.disk.operations());
    node.reconnect(end);
    assert_eq!(node.snapshots_to_catch_up().await, 1);
    let status = node.status().await;
    assert!(status.findings.is_empty() && status.snapshot.log_from <= end, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn hung_read_takes_a_snapshot_after_5_s() {
    let (node, end) = leader_after_outage(900).await;
    blocking::in_place_with_delay(|| Duration::from_secs(3600));
    node.reconnect(end);
    sleep(TICK).await;
    sleep(TICK).await;
    blocking::in_place();
    sleep(40 * TICK).await;
    node.handle.write(Bytes::from_static(b"x")).await.unwrap();
    assert!(node.others.state().snapshots.is_empty());
    assert_eq!(node.snapshots_to_catch_up().await, 1);
}

#[tokio::test(start_paused = true)]
async fn leader_reports_whether_a_member_gains_ground() {
    let node = TestNode::start(&MemoryDisk::new(), 3, policy());
    node.lead().await;
    let end = node.status().await.commit;
    node.others.state().slow.insert(3, end);
    node.write_up_to(end + 200).await;
    for (received, written, expected) in [(1, 2, Trend::Losing), (2, 1, Trend::Gaining), (0, 0, Trend::Stalled)] {
        for _ in 0..12 {
            *node.others.state().slow.get_mut(&3).unwrap() += received;
            node.write_up_to(node.status().await.commit + written).await;
            sleep(9 * TICK).await;
        }
        let reports = internal::health_reports(&node.handle).await.unwrap();
        let lags = reports[&MemberId(1)].lags.clone().unwrap();
        assert_eq!([2, 3].map(|id| lags[&MemberId(id)].trend), [None, Some(expected)]);
    }
}
