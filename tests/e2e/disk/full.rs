//! Tests a node whose disk fills up. It rejects writes, serves reads, and accepts writes again once
//! there is space.
//!
//! The variable `TEST_FILE_SYSTEM` selects the file system: `ext4`, `xfs` or `btrfs`. Without it,
//! the tests use a tmpfs, which needs no root, or ext4 if they restart the node.

use std::path::Path;
use std::{env, fs};

use super::loop_disk::{self, LoopDisk};
use crate::harness::{Node, free_port, request, run, wait_for, wait_ready};
use crate::requirements::require_mount_namespace;

fn selected_file_system() -> Option<String> {
    env::var("TEST_FILE_SYSTEM").ok()
}

fn node_at(dir: &Path, port: u16) -> Node {
    let mut node = Node::at(1, &format!("http://127.0.0.1:{}", free_port()), &dir.join("data"), &[]);
    (node.port, node.log) = (port, dir.with_extension("log"));
    node
}

/// Starts a node whose data directory is on a tmpfs at `dir`. Returns `None` if the test is skipped.
fn start_on_tmpfs(dir: &Path, size_mib: u64, port: u16) -> Option<Node> {
    let mut node = node_at(dir, port);
    node.mount_tmpfs(require_mount_namespace()?, dir, &format!("{size_mib}m"));
    node.start();
    Some(node)
}

/// Does the same on the selected file system. The disk must outlive the node.
fn start_on_small_disk(dir: &Path, size_mib: u64, port: u16) -> Option<(Option<LoopDisk>, Node)> {
    let Some(file_system) = selected_file_system() else {
        return Some((None, start_on_tmpfs(dir, size_mib, port)?));
    };
    let disk = LoopDisk::mount(dir, &file_system)?;
    disk.leave_free(size_mib << 20);
    let mut node = node_at(dir, port);
    node.start();
    Some((Some(disk), node))
}

/// Starts a node on a disk that keeps its files when the node stops.
fn start_on_loop_disk(dir: &Path) -> Option<(LoopDisk, Node)> {
    let disk = LoopDisk::mount(dir, selected_file_system().as_deref().unwrap_or("ext4"))?;
    disk.leave_free(100 << 20);
    let mut node = node_at(dir, free_port());
    node.start();
    node.wait_ready();
    wait_for("the spare segment", || node.dir.join("wal/spare").exists().then_some(()));
    Some((disk, node))
}

/// Waits until the node has measured this much free space.
fn wait_free_mib(node: &Node, free_mib: u64) {
    wait_for("the metric", || {
        let metrics = request("GET", node.port, "/metrics", b"").unwrap().text();
        let free_bytes = metrics.lines().find_map(|line| line.strip_prefix("raftkv_disk_free_bytes "))?;
        (free_bytes.parse::<u64>().unwrap() >> 20 == free_mib).then_some(())
    });
}

/// Checks that the node serves reads and deletions on a disk without a free block, also after a
/// crash.
fn fill_and_use(disk: &LoopDisk, node: &mut Node) {
    for key in ["kept", "first", "second"] {
        node.must_put(key, "value");
    }
    disk.fill();
    // These appends overwrite the same blocks of the segment again and again.
    for n in 0..100 {
        let status = node.put(&format!("new-{n}"), [7; 200]).map(|response| response.status);
        assert!(matches!(status, Ok(204 | 507)), "{status:?}\n{}", node.log());
    }
    for key in ["first", "second"] {
        assert_eq!(node.must_get("kept"), b"value");
        let deleted = request("DELETE", node.port, &format!("/v1/kv/{key}"), b"").unwrap();
        assert!(deleted.status < 300, "{}\n{}", deleted.text(), node.log());
        node.kill();
        node.start();
        node.wait_ready();
        assert_eq!(node.get(key).unwrap().status, 404);
    }
}

#[test]
fn disk_without_free_block_allows_deletions() {
    let root = tempfile::tempdir().unwrap();
    let Some((disk, mut node)) = start_on_loop_disk(&root.path().join("disk")) else { return };
    fill_and_use(&disk, &mut node);
}

/// On btrfs, the copied segments are copy-on-write.
#[test]
fn copied_log_allows_deletions_on_a_full_disk() {
    let root = tempfile::tempdir().unwrap();
    let Some((disk, mut node)) = start_on_loop_disk(&root.path().join("disk")) else { return };
    assert_eq!(node.stop(), Some(0));
    let original = disk.mounted.join("original");
    fs::rename(&node.dir, &original).unwrap();
    assert!(loop_disk::run(
        "cp",
        &["-R".as_ref(), "--reflink=never".as_ref(), "--sparse=never".as_ref(), &original, &node.dir]
    ));
    fs::remove_dir_all(original).unwrap();
    if selected_file_system().as_deref() == Some("btrfs") {
        // New segments inherit compression, which conflicts with turning copy-on-write off.
        assert!(loop_disk::run("chattr", &["+c".as_ref(), &node.dir.join("wal")]));
    }
    node.start();
    node.wait_ready();
    fill_and_use(&disk, &mut node);
}

#[test]
fn filling_disk_is_reported_before_writes_fail() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("disk");
    let Some(node) = start_on_tmpfs(&dir, 136, free_port()) else { return };
    wait_ready(node.port);
    // The filler leaves 124 MiB, and an empty store with these segments needs 120 MiB.
    let filler = node.path(&dir).join("filler");
    fs::write(&filler, vec![7; 12 << 20]).unwrap();
    wait_free_mib(&node, 91);
    assert_eq!(node.wait_reported("The cluster is healthy"), Some(0));

    for key in ["/a", "/b", "/c"] {
        assert_eq!(request("PUT", node.port, key, &vec![7; 1 << 20]).unwrap().status, 204);
    }
    assert_eq!(node.wait_reported("DiskFilling: the disk of member 1 has 91 MiB free"), Some(1));
    fs::remove_file(filler).unwrap();
    assert_eq!(node.wait_reported("The cluster is healthy"), Some(0));
}

/// The disk has room for a segment of 16 MiB or a snapshot of 10 MiB, but not for both.
#[test]
fn erasure_leaves_room_for_the_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("disk");
    let Some(node) = start_on_tmpfs(&dir, 80, free_port()) else { return };
    node.wait_ready();
    // The history has a second copy of each value.
    for n in 0..5 {
        node.must_put(&format!("key-{n}"), vec![7; 1 << 20]);
    }
    wait_free_mib(&node, 47);
    let filler = node.path(&dir).join("filler");
    fs::write(&filler, vec![7; 27 << 20]).unwrap();
    wait_free_mib(&node, 20);

    let remaining = || request("POST", node.port, "/v1/erase", b"").unwrap().json()["remaining"][0].clone();
    let why = remaining();
    assert!(why.as_str().is_some_and(|why| why.starts_with("its disk lacks")), "{why}");
    assert!(node.status().unwrap()["snapshot"]["index"].as_u64() > Some(0), "{}", node.log());
    fs::remove_file(filler).unwrap();
    wait_for("the erasure", || remaining().is_null().then_some(()));
}

/// Only the deletion of the old files makes room for the new segment.
#[test]
fn erasure_makes_room_for_itself() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("disk");
    let Some(node) = start_on_tmpfs(&dir, 80, free_port()) else { return };
    node.wait_ready();
    for n in 0..5 {
        node.must_put(&format!("key-{n}"), vec![7; 1 << 20]);
    }
    assert_eq!(request("POST", node.port, "/v3/maintenance/defragment", b"{}").unwrap().status, 200);
    wait_free_mib(&node, 37);
    fs::write(node.path(&dir).join("filler"), vec![7; 27 << 20]).unwrap();
    assert_eq!(request("DELETE", node.port, "/v1/kv?prefix=key-", b"").unwrap().status, 200);
    assert_eq!(request("POST", node.port, "/v1/compact?revision=7", b"").unwrap().status, 204);
    wait_free_mib(&node, 10);

    let erasure = request("POST", node.port, "/v1/erase", b"").unwrap();
    assert!(erasure.json()["remaining"] == serde_json::json!([]), "{}", erasure.text());
}

/// "Size a machine" asks for four times the snapshot size, plus 200 MiB.
#[test]
#[ignore = "slow"]
fn overwrites_fit_on_a_disk_of_the_planned_size() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("disk");
    let mut node = node_at(&dir, free_port());
    node.set_flags(&["--wal-segment-bytes=64MiB", "--history-bytes=32MiB"]);
    let Some(unshare) = require_mount_namespace() else { return };
    // The keys take 48 MiB, and the history up to 33 MiB. The rest is for the small files.
    node.mount_tmpfs(unshare, &dir, &format!("{}m", 4 * (48 + 33) + 200 + 1));
    node.start();
    node.wait_ready();
    for n in 0..1200 {
        node.must_put(&format!("key-{}", n % 96), vec![7; (512 << 10) - 1000]);
        if n % 100 == 99 {
            assert!(!node.report().1.contains("DiskFilling"), "{}", node.report().1);
        }
    }
    assert!(!node.log().contains("cannot take a snapshot"), "{}", node.log());
}

#[test]
fn full_disk_rejects_writes_and_serves_reads() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("disk");
    let port = free_port();
    let Some((_disk, node)) = start_on_small_disk(&dir, 56, port) else { return };
    wait_ready(port);
    let status = || request("GET", port, "/status", b"").unwrap().json();
    // The log segment and the spare segment take 32 of 56 MiB. The filler leaves no space for a
    // third segment.
    wait_for("the spare segment is ready", || {
        (status()["wal"]["available_bytes"].as_u64() > Some(17 << 20)).then_some(())
    });
    let filler = node.path(&dir).join("filler");
    fs::write(&filler, vec![7; 16 << 20]).unwrap();
    let mut acknowledged = 0;
    let rejected = loop {
        let response = request("PUT", port, &format!("/key-{acknowledged}"), &vec![7; 1 << 20]).unwrap();
        match response.status {
            204 => acknowledged += 1,
            _ => break response,
        }
        assert!(acknowledged < 64, "more writes than the disk can hold");
    };
    assert_eq!(rejected.status, 507, "{}", rejected.text());
    assert!(rejected.text().starts_with("not applied: the disk of member 1 is full"), "{}", rejected.text());
    assert!(!rejected.text().contains("delete"), "the keys may not be what has filled the disk");
    assert!(acknowledged >= 10, "the two segments have space for more than {acknowledged} writes");
    for n in 0..acknowledged {
        assert_eq!(request("GET", port, &format!("/key-{n}"), b"").unwrap().status, 200);
    }
    assert_eq!(request("GET", port, &format!("/key-{acknowledged}"), b"").unwrap().status, 404);
    assert_eq!(status()["wal"]["full"], true);
    let report = || run(&["status", &format!("--endpoints=127.0.0.1:{port}")]);
    let (code, table, _) =
        wait_for("the verdict", || Some(report()).filter(|(_, table, _)| table.contains("DiskFull")));
    assert!(code == Some(1) && table.starts_with("The cluster does not accept writes"), "{table}");
    fs::remove_file(filler).unwrap();
    wait_for("the node accepts writes again", || {
        request("PUT", port, "/again", b"x").ok().filter(|response| response.status == 204)
    });
    assert_eq!(status()["wal"]["full"], false);
}

/// The disk fills up while many large writes are in flight. They must not use the space reserved
/// for the node itself and for deletions.
#[test]
fn disk_filled_under_load_can_be_freed() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("disk");
    let port = free_port();
    let Some((_disk, mut node)) = start_on_small_disk(&dir, 40, port) else { return };
    wait_ready(port);
    let log = &dir.with_extension("log");
    std::thread::scope(|scope| {
        for writer in 0..32 {
            scope.spawn(move || {
                for n in 0..64 {
                    let response = request("PUT", port, &format!("/{writer}-{n}"), &vec![7; 1 << 20]);
                    match response.unwrap_or_else(|error| panic!("{error}\n{}", fs::read_to_string(log).unwrap())) {
                        response if response.status == 204 => {}
                        response => {
                            let log = fs::read_to_string(log).unwrap();
                            assert_eq!(response.status, 507, "{}\n{log}", response.text());
                            return;
                        }
                    }
                }
                panic!("more writes than a disk of 40 MiB can hold");
            });
        }
    });
    assert!(node.is_running(), "the node is still running");
    let status = || request("GET", port, "/status", b"").unwrap().json();
    assert_eq!((&status()["wal"]["full"], status()["keys"].as_u64() > Some(0)), (&true.into(), true), "{}", status());
    // The log still has space for the operator's deletion and compaction.
    let deleted = request("DELETE", port, "/v1/kv?all=true", b"").unwrap();
    assert_eq!(deleted.status, 200, "{}", deleted.text());
    let compact = format!("/v1/compact?revision={}", status()["revision"]);
    assert_eq!(request("POST", port, &compact, b"").unwrap().status, 204);
    wait_for("space for a new segment", || (status()["wal"]["full"] == false).then_some(()));
    assert_eq!(request("PUT", port, "/again", &vec![7; 1 << 20]).unwrap().status, 204);
}
