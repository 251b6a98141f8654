//! Tests when a node refuses to start or to continue. Its error is one line that names the cause
//! and the remedy. The data stays intact.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;
use std::time::{Duration, Instant};

use raftkv_test_support::segments::flip_in_text;

use crate::harness::{Cluster, Node, free_port, raftkv, request, wait_for};

fn run(args: &[&str]) -> Output {
    raftkv(args).env("RUST_LOG", "off").output().unwrap()
}

/// Checks the exit code and that stderr has exactly one line, and returns that line.
fn rejection(output: &Output, code: i32) -> String {
    let stderr = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert_eq!(stderr.lines().count(), 1, "{stderr}");
    assert!(stderr.starts_with("raftkv: "), "{stderr}");
    stderr
}

#[test]
fn port_in_use_is_named_in_error() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let (port, peer) = (free_port(), free_port());
    let start = |port: u16, peer: u16| {
        let (port, cluster) = (port.to_string(), format!("http://127.0.0.1:{peer}"));
        run(&["--port", &port, "--cluster", &cluster, "--data-dir", dir.to_str().unwrap()])
    };
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let error = rejection(&start(port, peer), 1);
    assert!(error.contains(&format!("--port 127.0.0.1:{port}")), "{error}");
    let _taken = TcpListener::bind(("127.0.0.1", peer)).unwrap();
    let error = rejection(&start(free_port(), peer), 1);
    assert!(error.contains(&format!("127.0.0.1:{peer}")), "{error}");
    assert!(!dir.join("identity").exists(), "a failed start leaves no identity behind");
}

#[test]
fn unusable_directory_is_named_in_error() {
    let mut cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = node.dir.to_str().unwrap().to_owned();
    let (port, url) = (free_port().to_string(), format!("http://127.0.0.1:{}", free_port()));
    let error = rejection(&run(&["--port", &port, "--cluster", &url, "--data-dir", &dir]), 1);
    assert!(error.contains(&dir) && error.contains("another process"), "{error}");
    node.must_put("k", "v");

    cluster.nodes[0].kill();
    let list = format!("{url},http://127.0.0.1:{}", free_port());
    let error = rejection(&run(&["--id", "2", "--port", &port, "--cluster", &list, "--data-dir", &dir]), 2);
    assert!(error.contains("belongs to member 1"), "{error}");

    let file = cluster.root.path().join("file");
    fs::write(&file, "").unwrap();
    let error = rejection(&run(&["--port", &port, "--cluster", &url, "--data-dir", file.to_str().unwrap()]), 1);
    assert!(error.contains(file.to_str().unwrap()), "{error}");

    let locked = cluster.root.path().join("read-only");
    fs::create_dir(&locked).unwrap();
    fs::set_permissions(&locked, fs::Permissions::from_mode(0o500)).unwrap();
    // Root ignores permissions.
    if fs::write(locked.join("file"), "").is_err() {
        let inside = locked.join("data");
        let error = rejection(&run(&["--port", &port, "--cluster", &url, "--data-dir", inside.to_str().unwrap()]), 1);
        assert!(error.contains(inside.to_str().unwrap()), "{error}");
    }
}

/// The node refuses to start from a log that is corrupt in the middle, and names the file and the
/// offset. Only a torn last frame, which a crash can leave, is truncated.
#[test]
fn corrupt_log_is_rejected_with_file_and_offset() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    for n in 0..20 {
        node.must_put(&format!("key-{n}"), "a value to be found");
    }
    assert_eq!(node.stop(), Some(0));
    let segment = node.dir.join("wal/0000000000000001.wal");
    let intact = fs::read(&segment).unwrap();
    flip_in_text(&segment, "key-10");
    node.start();
    assert_eq!(node.wait().code(), Some(1));
    let log = node.log();
    let last = log.lines().last().unwrap();
    assert!(last.contains("0000000000000001.wal") && last.contains("corrupt at byte"), "{last}");
    assert!(!log.contains("panicked"), "{log}");

    fs::write(&segment, &intact).unwrap();
    node.unmark();
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("key-10"), b"a value to be found");
}

/// The user ran `cargo run` and then started three nodes with the same directory. The first node
/// must not serve the data of the single node as data of the new cluster.
#[test]
fn directory_of_another_cluster_is_rejected() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes[0].kill();
    let list = format!("http://127.0.0.1:{},http://127.0.0.1:{}", free_port(), free_port());
    let (port, dir) = (free_port().to_string(), cluster.nodes[0].dir.to_str().unwrap().to_owned());
    let error = rejection(&run(&["--cluster", &list, "--port", &port, "--data-dir", &dir]), 2);
    assert!(error.contains("another cluster"), "{error}");
}

/// Only the log directory is missing, for example because a volume is not mounted. The node must
/// not start with an empty log.
#[test]
fn missing_log_is_rejected_until_restored() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.must_put("k", "v");
    node.kill();
    let (log, moved) = (node.dir.join("wal"), node.dir.with_extension("moved"));
    fs::rename(&log, &moved).unwrap();
    node.start();
    assert_eq!(node.wait().code(), Some(1));
    assert!(node.log().lines().last().unwrap().contains("is missing; check that its volume"), "{}", node.log());
    fs::rename(&moved, &log).unwrap();
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("k"), b"v");
}

/// The directory of a member was copied, and both copies run. Whichever starts first, the process
/// at the logged address continues as the member. The copy stops and names the cause.
#[test]
fn copy_never_supersedes_a_running_member() {
    for copy_first in [false, true] {
        let mut cluster = Cluster::start(3);
        cluster.nodes[0].must_put("k", "v");
        // The log must be idle before the copy. It gets at least 6 entries: the bootstrap entry,
        // the leader's first entry, each member's directory ID and the write. A member proposes its
        // directory ID on each tick until all members know it, so a busy machine adds more entries.
        // After one second (ten ticks) without a new entry, no more will come.
        let mut last_change = (Vec::new(), Instant::now());
        wait_for("a log without new entries", || {
            let applied = |node: &Node| node.status().and_then(|status| status["applied"].as_u64());
            let now = cluster.nodes.iter().map(applied).collect::<Option<Vec<u64>>>()?;
            if now != last_change.0 {
                last_change = (now, Instant::now());
            }
            (last_change.0[0] >= 6 && last_change.1.elapsed() >= Duration::from_secs(1)).then_some(())
        });
        cluster.must_agree();
        let original = cluster.follower();
        let other = (original + 1) % 3;
        assert_eq!(cluster.nodes[original].stop(), Some(0));
        let copy = cluster.copy(original);
        let (older, newer) = if copy_first { (copy, original) } else { (original, copy) };
        // The test writes nothing until one process has stopped. Otherwise one copy could lack what
        // the other has acknowledged.
        cluster.nodes[older].start();
        cluster.nodes[older].wait_started();
        cluster.nodes[newer].start();
        assert_eq!(cluster.nodes[copy].wait().code(), Some(1), "{}", cluster.nodes[copy].log());
        let log = cluster.nodes[copy].log();
        assert!(log.lines().last().unwrap().contains("must never run twice"), "{log}");
        cluster.nodes[original].wait_ready();
        cluster.nodes[other].must_put("k", "w");
        assert_eq!(cluster.nodes[original].must_get("k"), b"w");

        // The copy stays out even when the original is gone.
        cluster.nodes[original].kill();
        cluster.nodes[copy].start();
        assert_eq!(cluster.nodes[copy].wait().code(), Some(1), "{}", cluster.nodes[copy].log());
        cluster.nodes[copy].wait_logged("mark.superseded", 1);
    }
}

/// Two clusters use the same addresses. Their members reject each other and count the rejected
/// connections.
#[test]
fn member_of_another_cluster_is_rejected() {
    let (mut ours, mut theirs) = (Cluster::new(3), Cluster::new(3));
    let reversed: Vec<String> = ours.nodes.iter().rev().map(Node::url).collect();
    theirs.nodes.iter_mut().for_each(|node| node.set_cluster(&reversed.join(",")));
    theirs.start_all();
    theirs.nodes.iter_mut().for_each(Node::kill);
    ours.start_all();
    let stopped = ours.follower();
    let other = (stopped + 1) % 3;
    ours.nodes[stopped].kill();
    // The foreign node listens at the address of the stopped member.
    let mut foreign = theirs.nodes.remove(2 - stopped);
    foreign.start();
    foreign.wait_started();
    wait_for("our members reject the foreign node", || {
        let metrics = request("GET", ours.nodes[other].port, "/metrics", b"").ok()?.text();
        metrics.lines().any(|line| line.starts_with("raftkv_transport_rejected_total{reason=\"bootstrap")).then_some(())
    });
    ours.nodes[other].must_put("k", "v");
    assert_eq!(request("GET", foreign.port, "/readyz", b"").unwrap().status, 503);
    assert!(foreign.is_running(), "the foreign node waits for its own cluster");
    drop(foreign);
    ours.nodes[stopped].start();
    ours.nodes[stopped].wait_ready();
    ours.must_agree();
}

/// Member 1 has run alone, and returns with its old flags after the others have bootstrapped.
#[test]
fn overlapping_clusters_are_both_unhealthy() {
    let mut cluster = Cluster::new(3);
    let list = Vec::from_iter(cluster.nodes.iter().map(Node::url)).join(",");
    let (single, others) = cluster.nodes.split_first_mut().unwrap();
    single.set_cluster(&single.url());
    single.start();
    single.put_with_retries("k", "single");
    assert_eq!(single.wait_reported("is healthy"), Some(0));
    single.kill();
    others.iter_mut().for_each(Node::start);
    others.iter().for_each(Node::wait_ready);

    single.start();
    for node in [&*single, &others[0]] {
        assert_eq!(node.wait_reported("belong to different clusters"), Some(1));
    }
    others.iter_mut().for_each(Node::wipe);
    assert_eq!(single.wait_reported("is healthy"), Some(0));

    single.kill();
    single.set_cluster(&list);
    single.start();
    single.wait_ready();
    others.iter_mut().for_each(Node::start);
    others.iter().for_each(Node::wait_ready);
    assert_eq!(others[1].must_get("k"), b"single");
}
