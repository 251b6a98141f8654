//! Tests of erasing deleted data from a member's files, also while its disk or its peers fail.
//!
//! An erasure may fail, but it must never lose data, or report success while deleted data remains.

use super::*;

/// Each write contains this text three times, because the checksum of a sector may split one copy.
const SECRET: &str = "5ecre7-0f-the-te5t";

impl TestNode {
    /// Stores the secret, takes a snapshot that contains it, and deletes it again.
    async fn store_and_delete_secret(&self) {
        self.handle.write(format!("keep {}", SECRET.repeat(3)).into()).await.unwrap();
        internal::take_snapshot(&self.handle, self.status().await.commit).await.unwrap();
        self.handle.write("free".into()).await.unwrap();
    }

    /// Returns whether a file contains the secret, as text or as a JSON array of bytes.
    fn has_secret(&self) -> bool {
        let json = serde_json::to_string(SECRET.as_bytes()).unwrap();
        self.disk.files().values().any(|bytes| {
            let text = String::from_utf8_lossy(bytes);
            text.contains(SECRET) || text.contains(json.trim_matches(['[', ']']))
        })
    }

    /// Returns whether the erasure is complete.
    async fn erase(&self) -> Result<bool, Rejection> {
        timeout(Duration::from_secs(60), internal::erase_files(&self.handle)).await.expect("a response in a minute")
    }
}

/// Returns the leader of a new cluster. Its log and its snapshot contain the deleted secret.
async fn leader_with_secret(members: u64, policy: SnapshotPolicy) -> TestNode {
    let node = TestNode::start(&MemoryDisk::new(), members, policy);
    node.lead().await;
    node.store_and_delete_secret().await;
    assert!(node.has_secret());
    node
}

#[tokio::test(start_paused = true)]
async fn erasure_removes_deleted_data_and_keeps_state() {
    let node = leader_with_secret(1, SnapshotPolicy::default()).await;
    assert_eq!((node.erase().await, node.has_secret()), (Ok(true), false));
    let node = node.restart(SnapshotPolicy::default()).await;
    assert_eq!(node.handle.read(|counter| counter.count).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn erasure_waits_for_the_running_one() {
    let node = leader_with_secret(1, SnapshotPolicy::default()).await;
    blocking::in_place_with_delay(|| 5 * TICK);
    let second = async {
        sleep(3 * TICK).await;
        node.erase().await
    };
    assert_eq!(tokio::join!(node.erase(), second), (Ok(true), Ok(true)));
}

#[tokio::test(start_paused = true)]
async fn erasure_waits_for_a_slow_follower() {
    let node = leader_with_secret(3, SnapshotPolicy::default()).await;
    let end = node.status().await.commit;
    node.others.state().slow.insert(3, end);
    node.write_up_to(end + 1).await;
    let catch_up = async {
        sleep(30 * TICK).await;
        node.others.state().slow.clear();
    };
    assert_eq!(tokio::join!(node.erase(), catch_up).0, Ok(true));
}

/// The old segment holds an entry that cannot be committed, so no snapshot can cover it.
#[tokio::test(start_paused = true)]
async fn erasure_without_quorum_is_incomplete() {
    let node = leader_with_secret(3, SnapshotPolicy::default()).await;
    node.others.state().up.clear();
    node.handle.write("x".into()).await.unwrap_err();
    assert_eq!(node.erase().await, Ok(false));
}

/// The snapshot fits on the disk, but a new segment does not.
#[tokio::test(start_paused = true)]
async fn erasure_on_full_disk_is_incomplete() {
    let node = leader_with_secret(1, SnapshotPolicy::default()).await;
    node.disk.set_capacity(Some(node.disk.used_bytes() + (10 << 10)));
    assert_eq!((node.erase().await, node.has_secret()), (Ok(false), true));
    node.disk.set_capacity(None);
    assert_eq!((node.erase().await, node.has_secret()), (Ok(true), false));
}

/// Memory holds only the last entries, so the log in the WAL is the only copy of the others.
#[tokio::test(start_paused = true)]
async fn erasure_with_failed_snapshot_keeps_the_log() {
    let policy = SnapshotPolicy { log_bytes: 8000, ..SnapshotPolicy::default() };
    let node = leader_with_secret(1, policy.clone()).await;
    node.handle.write(ABORT).await.unwrap();
    node.write_up_to(25).await;
    let count = node.handle.read_stale(|counter| counter.count);
    for _ in 0..3 {
        assert_eq!(node.erase().await, Ok(false));
        assert_eq!(node.status().await.wal.segments, 2, "only the first attempt adds a segment");
    }
    let node = node.restart(policy).await;
    assert_eq!(node.handle.read(|counter| counter.count).await, Ok(count));
}

#[tokio::test(start_paused = true)]
async fn erasure_with_disk_error_claims_no_success() {
    for step in 0.. {
        let node = leader_with_secret(1, SnapshotPolicy::default()).await;
        node.disk.fail_at(node.disk.operations() + step);
        let is_complete = node.erase().await == Ok(true);
        let has_failed = !node.disk.has_pending_fault();
        node.node.abort();
        node.log.abort();
        node.disk.crash(&mut || false);
        assert!(!is_complete || !node.has_secret(), "step {step}");
        if !has_failed {
            return assert!(is_complete);
        }
    }
}

/// The transport has stored a snapshot from a leader, but the member has not installed it. A
/// restart cannot use that file, so it must not displace the member's own snapshot.
#[tokio::test(start_paused = true)]
async fn erasure_ignores_an_uninstalled_snapshot() {
    let node = leader_with_secret(1, SnapshotPolicy::default()).await;
    node.store_uninstalled_snapshot();
    assert_eq!(node.erase().await, Ok(true));
    let node = node.restart(SnapshotPolicy::default()).await;
    assert_eq!(node.handle.read(|counter| counter.count).await, Ok(2));
}
