//! Erases a deleted key from the data directories, and defragments them without such an effect.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use raftkv_test_support::segments::{flip, flip_in_text, segments};
use rustix::process::Signal;

use crate::harness::{Cluster, Node, agent, must_run, request, run, wait_for};
use crate::membership::healing::must_exit;

const SECRET: &str = "5ecre7-0f-the-te5t";

/// Returns the snapshots and the log files of a member that have the secret.
fn holders(node: &Node) -> Vec<PathBuf> {
    let entries = ["wal", "snap"].into_iter().flat_map(|name| fs::read_dir(node.dir.join(name)).unwrap());
    let files = entries.map(|entry| entry.unwrap().path());
    // A file may be renamed meanwhile.
    files.filter(|file| fs::read(file).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(SECRET))).collect()
}

/// Returns the snapshot files of a member, oldest first.
fn snapshots(node: &Node) -> Vec<PathBuf> {
    let contents = raftkv_log::offline::contents(&node.dir).unwrap();
    contents.snapshots.into_iter().map(|(_, path)| path).collect()
}

/// Runs `raftkv compact 0s --erase` with one endpoint. Returns its exit code and its last message.
fn erase_command(node: &Node) -> (Option<i32>, String) {
    let (code, stdout, stderr) = run(&["compact", "0s", "--erase", "--endpoints", &node.endpoint()]);
    println!("{stdout}{stderr}");
    (code, stderr.lines().last().unwrap().to_owned())
}

/// Erases the files of one member.
fn erase(node: &Node) {
    wait_for("the erasure", || {
        let response = request("POST", node.port, "/v1/erase", b"").ok().filter(|response| response.status == 200)?;
        response.json()["remaining"].as_array()?.is_empty().then_some(())
    });
}

fn inspect(node: &Node) -> (Option<i32>, String) {
    let (code, report, _) = run(&["inspect", node.dir.to_str().unwrap()]);
    (code, report)
}

/// The checksum of a sector may split one copy.
fn put_secret(node: &Node) {
    node.put_with_retries("password", &SECRET.repeat(3));
}

/// Deletes the secret and compacts the history. No result is stored.
fn delete_secret(node: &Node) {
    assert_eq!(request("DELETE", node.port, "/v1/kv/password", b"").unwrap().status, 204);
    let compact = format!("/v1/compact?revision={}", node.status().unwrap()["revision"]);
    assert_eq!(request("POST", node.port, &compact, b"").unwrap().status, 204);
}

fn defragment(node: &Node) {
    let response = request("POST", node.port, "/v3/maintenance/defragment", b"{}").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
}

#[test]
fn erased_value_reaches_no_new_member() {
    let mut cluster = Cluster::start(3);
    put_secret(&cluster.nodes[0]);
    cluster.must_agree();
    // This puts the secret into a snapshot, too.
    defragment(&cluster.nodes[1]);
    delete_secret(&cluster.nodes[0]);
    for node in &cluster.nodes {
        assert!(!holders(node).is_empty());
        erase(node);
        assert_eq!(holders(node), [] as [PathBuf; 0]);
    }

    let new = cluster.add_member(0, 4);
    cluster.wait_voter(4);
    assert_eq!(holders(&cluster.nodes[new]), [] as [PathBuf; 0]);
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.must_agree();
}

#[test]
fn defragment_without_quorum_keeps_the_log() {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout=2s"]);
    cluster.start_all();
    let leader = cluster.leader();
    cluster.nodes[leader].put_with_retries("kept", "value");
    cluster.nodes[1 - leader].kill();
    let node = &cluster.nodes[leader];
    assert_ne!(node.put("uncommitted", "value").unwrap().status, 204);
    for _ in 0..3 {
        defragment(node);
    }
    assert_eq!((snapshots(node).len(), segments(&node.dir).len()), (1, 1));
    assert_eq!(node.status().unwrap()["snapshot"]["log_from"], 2, "the follower may need every entry");
}

#[test]
fn defragment_repeats_only_after_a_change() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    // With a lease in the store, each new leader writes an entry of its own.
    must_run(&["put", "session", "value", "--ttl", "1h", "--endpoints", &node.endpoint()]);
    defragment(node);
    let first = snapshots(node);
    assert_eq!(first.len(), 1);

    node.stop();
    node.start();
    node.wait_ready();
    must_run(&["lease", "grant", "1h", "--endpoints", &node.endpoint()]);
    defragment(node);
    assert_eq!(snapshots(node), first);

    must_run(&["compact", "0s", "--endpoints", &node.endpoint()]);
    node.stop();
    node.start();
    node.wait_ready();
    defragment(node);
    let second = snapshots(node);
    assert!(second.len() == 2 && second[0] == first[0], "{second:?}");

    node.must_put("key", "value");
    defragment(node);
    assert_eq!(snapshots(node)[0], second[1]);
}

#[test]
fn defragmented_member_survives_a_bad_snapshot() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.must_put("key", "value");
    defragment(node);
    node.stop();
    flip(&snapshots(node)[0], 100);

    let (code, report) = inspect(node);
    assert!(code == Some(1) && report.contains("the member starts with all its data"), "{report}");
    assert!(!report.contains("raftkv recover"), "{report}");
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("key"), b"value");
}

#[test]
fn erased_member_with_bad_snapshot_needs_a_backup() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.must_put("key", "value");
    erase(node);
    node.stop();
    flip(&snapshots(node)[0], 100);

    let (code, report) = inspect(node);
    assert!(code == Some(1) && report.contains("the member cannot start"), "{report}");
    // The second start finds the mark that the first one has left.
    must_exit(node, "restore a backup");
    must_exit(node, "restore a backup");
    assert!(!(report + &node.log()).contains("raftkv recover"), "{}", node.log());
    assert_eq!(run(&["recover", "--yes", "--data-dir", node.dir.to_str().unwrap()]).0, Some(1));
}

#[test]
fn inspect_knows_which_segments_a_start_needs() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.must_put("first", "value");
    put_secret(node);
    // This fills the first segment. The tail of the log stays in memory, so the segment stays, too.
    for _ in 0..18 {
        node.must_put("filler", vec![7; 1 << 20]);
    }
    node.stop();
    let segment = &segments(&node.dir)[0];
    let intact = fs::read(segment).unwrap();
    flip_in_text(segment, SECRET);
    let (_, report) = inspect(node);
    assert!(report.contains("the member cannot start") && report.contains("raftkv recover"), "{report}");

    // An earlier copy keeps the member from moving its files aside.
    assert!(report.contains("restart this member"), "{report}");
    fs::create_dir_all(node.dir.join("set-aside/wal")).unwrap();
    let (_, report) = inspect(node);
    assert!(report.contains("move or delete them") && !report.contains("restart this member"), "{report}");
    fs::remove_dir_all(node.dir.join("set-aside")).unwrap();

    fs::write(segment, intact).unwrap();
    node.start();
    node.wait_ready();
    defragment(node);
    node.stop();
    flip_in_text(segment, SECRET);
    let (code, report) = inspect(node);
    assert!(code == Some(1) && report.contains("the member starts with all its data"), "{report}");
    assert!(!report.contains("raftkv recover") && segment.exists(), "{report}");
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("password"), SECRET.repeat(3).as_bytes());
}

#[test]
fn erase_command_checks_before_it_compacts() {
    let mut cluster = Cluster::start(3);
    put_secret(&cluster.nodes[0]);
    let copies = [cluster.nodes[0].dir.join("member.etcd"), cluster.nodes[1].dir.join("set-aside")];
    for copy in &copies {
        fs::create_dir(copy).unwrap();
        fs::write(copy.join("file"), SECRET).unwrap();
    }
    cluster.nodes[0].wait_reported(&format!("previous data to {};", copies[0].display()));
    cluster.nodes[1].wait_reported(&format!("previous data to {};", copies[1].display()));
    cluster.nodes[2].kill();
    cluster.nodes[0].put_with_retries("leader", "elected");

    let (code, message) = erase_command(&cluster.nodes[0]);
    assert!(code == Some(1) && message.contains("nothing was compacted or erased"));
    for copy in &copies {
        assert!(message.contains(&format!("delete {}", copy.display())) && copy.exists());
    }
    let refused = format!("member 3 cannot be reached ({}: Connection refused", cluster.nodes[2].endpoint());
    assert!(message.contains(&refused));
    assert_eq!(cluster.nodes[0].status().unwrap()["compacted"], 1);
}

/// The first erasure writes its marker key, which the second one discards.
#[test]
fn second_erasure_does_not_wait_for_the_first() {
    let mut cluster = Cluster::with_flags(1, &[]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    let began = Instant::now();
    for _ in 0..2 {
        assert_eq!(request("PUT", node.port, "/v1/kv/password", SECRET.repeat(3).as_bytes()).unwrap().status / 100, 2);
        assert_eq!(request("DELETE", node.port, "/v1/kv/password", b"").unwrap().status, 204);
        assert_eq!(erase_command(node).0, Some(0));
        assert!(holders(node).is_empty());
    }
    assert!(began.elapsed() < Duration::from_secs(60), "the erasure has waited for a stored result to expire");
}

/// It takes a minute, until the stored results expire.
#[test]
#[ignore = "slow"]
fn erase_command_removes_names_after_one_wait() {
    let target = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::with_flags(3, &["--backup-to", target.path().to_str().unwrap()]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    let key = SECRET.repeat(3);
    node.put_with_retries(&key, &key);
    // The stored result of this transaction has the value, too.
    let txn = serde_json::json!({ "then": [{ "get": { "key": key } }, { "delete": { "key": key } }] });
    let post = agent().post(node.endpoint() + "/v1/txn").header("idempotency-key", "a");
    assert_eq!(post.send(txn.to_string()).unwrap().status(), 200);

    let is_done = AtomicBool::new(false);
    let began = Instant::now();
    let (code, message) = thread::scope(|scope| {
        // This client keeps storing results, but makes no revision.
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                run(&["lease", "grant", "1s", "--endpoints", &node.endpoint()]);
                thread::sleep(Duration::from_secs(1));
            }
        });
        let outcome = erase_command(node);
        is_done.store(true, Ordering::Relaxed);
        outcome
    });
    assert!(began.elapsed() < Duration::from_secs(170), "a wait for each member takes three minutes");
    assert_eq!(code, Some(0));
    assert!(message.ends_with("from the files of 3 members; the cluster's backups still have the data"));
    assert!(cluster.nodes.iter().all(|node| holders(node).is_empty()));
}

/// It takes a minute, until the stored results expire.
#[test]
#[ignore = "slow"]
fn erase_command_gives_up_on_a_frozen_member() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    cluster.nodes.swap(0, leader);
    let [node, other, frozen] = &cluster.nodes[..] else { unreachable!() };
    put_secret(node);
    // The stored result of this transaction has the old value, so the members wait.
    let txn = serde_json::json!({ "then": [{ "get": { "key": "password" } }] });
    let post = agent().post(node.endpoint() + "/v1/txn").header("idempotency-key", "a");
    assert_eq!(post.send(txn.to_string()).unwrap().status(), 200);
    node.put_with_retries("password", "replaced");

    let (code, message) = thread::scope(|scope| {
        let command = scope.spawn(|| erase_command(node));
        wait_for("the compaction", || (node.status()?["compacted"] != 1).then_some(()));
        frozen.signal(Signal::STOP);
        command.join().unwrap()
    });
    assert!(code == Some(1) && message.ends_with("the deleted values are gone from the files of 2 members"));
    assert!(message.contains(&format!("member {} is not erased: it has stopped responding", frozen.id)));
    assert!(holders(node).is_empty() && holders(other).is_empty() && !holders(frozen).is_empty());

    frozen.signal(Signal::CONT);
    erase(frozen);
    assert!(holders(frozen).is_empty());
}
