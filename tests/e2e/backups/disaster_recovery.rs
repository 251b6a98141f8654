//! Tests backup, restore, and recovery from a lost quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use raftkv_test_support::segments::flip_in_text;
use serde_json::{Value, json};

use crate::harness::*;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns the revision that the command prints.
fn back_up(node: &Node, file: &Path) -> u64 {
    let printed = must_run(&["backup", text(file), &format!("--endpoints=http://127.0.0.1:{}", node.port)]);
    printed.split_whitespace().last().unwrap().parse().unwrap()
}

/// Restores a backup into a directory beside it, and starts the new cluster.
fn restore(file: &Path, name: &str, flags: &[&str]) -> Node {
    let dir = file.with_file_name(name);
    must_run(&[&["restore", text(file), "--data-dir", text(&dir)], flags].concat());
    let mut restored = Node::at(1, "", &dir, &[]);
    restored.use_free_peer_port();
    restored.start();
    restored.wait_ready();
    restored
}

/// Returns all keys, each with its revisions and its lease.
fn keys(node: &Node) -> BTreeMap<String, Value> {
    let list = request("GET", node.port, "/v1/kv?limit=10000", b"").unwrap().json();
    list["kvs"].as_array().unwrap().iter().map(|key| (key["key"].to_string(), key.clone())).collect()
}

fn revision(node: &Node) -> u64 {
    node.status().unwrap()["revision"].as_u64().unwrap()
}

/// Clients write through all members. A follower sends the backup, and a new cluster starts from it.
#[test]
fn backup_under_load_is_restored_key_by_key() {
    let mut cluster = Cluster::start(3);
    let (follower, file) = (cluster.follower(), cluster.root.path().join("backup"));
    let lease = request("POST", cluster.nodes[0].port, "/v1/leases?ttl=1h&id=7", b"").unwrap();
    assert_eq!(lease.status, 201);
    assert_eq!(request("PUT", cluster.nodes[0].port, "/v1/kv/leased?lease=7", b"x").unwrap().status, 204);
    let (stop, ports) = (AtomicBool::new(false), cluster.nodes.iter().map(|node| node.port).collect::<Vec<_>>());
    let newest = std::thread::scope(|scope| {
        let _load = StopOnDrop(&stop);
        scope.spawn(|| write_until(&stop, "w", |n| ports[n % 3]));
        wait_for("some writes", || (revision(&cluster.nodes[follower]) > 50).then_some(()));
        back_up(&cluster.nodes[follower], &file)
    });
    assert!(newest > 50);
    assert!(must_run(&["inspect", text(&file)]).contains("intact"));

    let restored = restore(&file, "restored", &[]);
    let mut expected = keys(&cluster.nodes[follower]);
    expected.retain(|_, key| key["mod_revision"].as_u64().unwrap() <= newest);
    assert_eq!(keys(&restored), expected, "values, revisions and leases are the same");
    assert!((revision(&cluster.nodes[follower]) + 1..10_u64.pow(14)).contains(&revision(&restored)));
    let lease = request("GET", restored.port, "/v1/leases/7", b"").unwrap().json();
    assert_eq!(lease["keys"], json!([{ "key": "leased" }]));
    // A watcher of the lost cluster may have seen more than the backup has.
    let watch = request("GET", restored.port, &format!("/v1/watch?revision={}&wait=1s", newest + 500), b"").unwrap();
    assert_eq!((watch.status, watch.json()["code"].as_str()), (410, Some("compacted")), "{}", watch.text());
    restored.must_put("k", "v");
}

/// A client got a lease after the backup. If a restored store gave the same ID to another client,
/// both would believe that they hold one lock.
#[test]
fn restored_stores_reuse_no_lease_and_no_revision() {
    let cluster = Cluster::start(1);
    let file = cluster.root.path().join("backup");
    let saved = back_up(&cluster.nodes[0], &file);
    let first = restore(&file, "first", &[]);
    first.must_put("k", "v");
    let second = restore(&file, "second", &[]);
    assert!(revision(&second) > revision(&first));
    let grant =
        |node: &Node| request("POST", node.port, "/v1/leases?ttl=1h", b"").unwrap().json()["lease"].as_u64().unwrap();
    let ids = BTreeSet::from([&cluster.nodes[0], &first, &second].map(grant));
    assert_eq!(ids.len(), 3, "{ids:?}");
    assert_eq!(revision(&restore(&file, "third", &["--bump-revision=2000000000"])), saved + 2_000_000_000);
}

/// There is a gap between the remaining snapshot and the log. The operator must be warned.
#[test]
fn missing_snapshot_is_reported_as_corruption() {
    let cluster = Cluster::start(1);
    let [older, newer] = ["older", "newer"].map(|name| {
        let file = cluster.root.path().join("backup");
        cluster.nodes[0].must_put(name, "v");
        back_up(&cluster.nodes[0], &file);
        restore(&file, name, &[]).dir.clone()
    });
    fs::remove_dir_all(newer.join("snap")).unwrap();
    copy_dir(&older.join("snap"), &newer.join("snap"));
    let (code, report, _) = run(&["inspect", text(&newer)]);
    assert!(code == Some(1) && report.contains("holds no snapshot of entry"), "{report}");
    // The recovery listens at the peer port in the log, which is the default one.
    let _port = lock_port(9021);
    let (code, _, warning) = run(&["recover", "--yes", "--data-dir", text(&newer)]);
    assert!(code == Some(0) && warning.contains("holds no snapshot of entry"), "{warning}");
}

/// A corrupt backup is rejected, but the keys before the corruption can still be read.
#[test]
fn corrupt_backup_is_rejected_but_partly_readable() {
    let cluster = Cluster::start(1);
    let value = "v".repeat(10_000);
    (0..100).for_each(|n| cluster.nodes[0].must_put(&format!("k{n:02}"), &value));
    let file = cluster.root.path().join("backup");
    back_up(&cluster.nodes[0], &file);
    let whole = fs::read(&file).unwrap();
    let (corrupt, dir) = (cluster.root.path().join("corrupt"), cluster.root.path().join("restored"));
    for at in [0, 9, 30, whole.len() / 2, whole.len() - 1] {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        for bytes in [&flipped[..], &whole[..at]] {
            fs::write(&corrupt, bytes).unwrap();
            let (code, _, why) = run(&["restore", text(&corrupt), "--data-dir", text(&dir)]);
            assert!(code == Some(1) && why.contains("is corrupt") && !why.contains("aside"), "{at}: {why}");
            assert_eq!(run(&["inspect", text(&corrupt)]).0, Some(1), "{at}");
        }
    }
    fs::write(&corrupt, &whole[..whole.len() * 3 / 8]).unwrap();
    let (code, readable, why) = run(&["inspect", "--keys", text(&corrupt)]);
    let readable: Vec<&str> = readable.lines().collect();
    assert!(code == Some(1) && (25..99).contains(&readable.len()), "{} keys, {why}", readable.len());
    assert!(readable.iter().all(|line| serde_json::from_str::<Value>(line).unwrap()["value"] == value));
    assert_eq!(run(&["restore", text(&file), "--data-dir", text(&cluster.nodes[0].dir)]).0, Some(1), "it is in use");
}

/// A supervisor restarts the member after each failure. It must not bootstrap an empty store.
#[test]
fn failed_restore_starts_nothing_until_repeated() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let [file, dir] = ["backup", "restored"].map(|name| cluster.root.path().join(name));
    let mut node = Node::at(1, "", &dir, &[]);
    node.use_free_peer_port();
    let mut failures = 0;
    let mut must_fail = |setup: &str| {
        let script = format!("{setup}; exec \"$@\"");
        let args =
            ["-c", &script, "sh", env!("CARGO_BIN_EXE_raftkv"), "restore", text(&file), "--data-dir", text(&dir)];
        assert_eq!(command("sh").args(args).output().unwrap().status.code(), Some(1), "{setup}");
        node.start();
        assert_eq!(node.wait().code(), Some(1));
        failures += 1;
        node.wait_logged("restore the backup again", failures);
    };
    // The backup is missing.
    must_fail("true");
    back_up(&cluster.nodes[0], &file);
    // The first write fails.
    fs::remove_dir_all(&dir).unwrap();
    must_fail("trap '' XFSZ; ulimit -f 0");
    // The last write fails.
    fs::create_dir(dir.join("identity.new")).unwrap();
    must_fail("true");
    fs::remove_dir(dir.join("identity.new")).unwrap();
    assert_eq!(restore(&file, "restored", &[]).must_get("k"), b"v");
}

#[test]
fn restore_replaces_only_a_provisional_identity() {
    let (source, mut cluster) = (Cluster::start(1), Cluster::new(3));
    source.nodes[0].must_put("k", "v");
    let (file, node) = (source.root.path().join("backup"), &mut cluster.nodes[1]);
    back_up(&source.nodes[0], &file);
    node.start();
    node.wait_logged("waiting to start", 1);
    node.kill();
    assert!(node.dir.join("identity").exists());
    let args = ["restore", text(&file), "--data-dir", text(&node.dir)];
    let advice = must_run(&args);
    assert!(advice.contains("with its usual flags") && !advice.contains("etcd's flags"), "{advice}");
    let (code, _, why) = run(&args);
    assert!(code == Some(1) && why.contains("already holds"), "{why}");
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("k"), b"v");
}

/// The nightly backup reaches a node whose volume was lost or rolled back.
#[test]
fn backup_needs_force_to_overwrite_other_data() {
    let (mut cluster, other) = (Cluster::start(1), Cluster::start(1));
    let [file, earlier] = ["backup", "earlier"].map(|name| cluster.root.path().join(name));
    let node = &mut cluster.nodes[0];
    node.kill();
    copy_dir(&node.dir, &earlier);
    node.start();
    node.wait_ready();
    node.must_put("k", "v");
    back_up(node, &file);
    node.kill();
    node.dir = earlier;
    node.start();
    node.wait_ready();
    for (node, reason) in [(&*node, "a newer backup"), (&other.nodes[0], "another cluster")] {
        let (before, endpoint) = (fs::read(&file).unwrap(), format!("--endpoints=127.0.0.1:{}", node.port));
        let (code, _, why) = run(&["backup", text(&file), &endpoint]);
        assert!(code == Some(3) && why.contains(reason), "{why}");
        assert_eq!(fs::read(&file).unwrap(), before);
        must_run(&["backup", text(&file), &endpoint, "--force"]);
        assert_ne!(fs::read(&file).unwrap(), before);
    }
}

#[test]
fn recover_refuses_while_newer_data_is_reachable() {
    let mut cluster = Cluster::start(3);
    cluster.must_agree();
    cluster.nodes[2].kill();
    let dir = cluster.nodes[2].dir.clone();
    let args = ["recover", "--yes", "--data-dir", text(&dir)];
    let (code, _, why) = run(&args);
    assert!(code == Some(1) && why.contains("still has a quorum"), "{why}");

    // A leader appends entries of its own, even without a quorum. So member 2 leads and stops last,
    // which keeps its log at least as new as that of member 1.
    cluster.nodes[0].put_with_retries("newer", "write");
    must_run(&["leader", "transfer", "2", "--endpoints", &cluster.nodes[1].endpoint()]);
    cluster.must_agree();
    cluster.nodes[0].kill();
    wait_for("the quorum is lost", || (cluster.nodes[1].status()?["leader"] == 0).then_some(()));
    cluster.nodes[1].kill();
    cluster.nodes[0].start();
    wait_for("member 1 runs", || cluster.nodes[0].status());
    let (code, _, why) = run(&args);
    assert!(code == Some(1) && why.contains("member 1 is running, and has a newer log"), "{why}");
    must_run(&["recover", "--yes", "--data-dir", text(&cluster.nodes[1].dir)]);

    // A second recovery from another old directory would start a second cluster.
    cluster.nodes[0].kill();
    cluster.nodes[1].start();
    cluster.nodes[1].wait_ready();
    let (code, _, why) = run(&args);
    assert!(code == Some(1) && why.contains("another cluster with a leader"), "{why}");
}

/// The readable part of the log ends before the other members joined.
#[test]
fn recover_finds_quorum_that_corrupt_log_lacks() {
    const MARK: &str = "before the joins";
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", MARK);
    let machines = [cluster.new_machine(0), cluster.new_machine(0)];
    machines.iter().for_each(|at| cluster.nodes[*at].start());
    cluster.wait_joined(&machines);
    cluster.must_agree();
    cluster.nodes[0].kill();
    let segment = cluster.nodes[0].dir.join("wal/0000000000000001.wal");
    flip_in_text(&segment, MARK);
    let (code, _, why) = run(&["recover", "--yes", "--data-dir", text(&cluster.nodes[0].dir)]);
    assert!(code == Some(1) && why.contains("still has a quorum"), "{why}");
}

/// A backup to a device must not replace it.
#[test]
fn backup_replaces_only_files() {
    let cluster = Cluster::start(1);
    let endpoint = format!("--endpoints=http://127.0.0.1:{}", cluster.nodes[0].port);
    let (link, file) = (cluster.root.path().join("link"), cluster.root.path().join("file"));
    let rejected = run(&["backup", "/dev/null", &endpoint]);
    assert!(rejected.0 == Some(3) && rejected.2.contains("is not a regular file"), "{rejected:?}");
    fs::write(&file, "notes").unwrap();
    let rejected = run(&["backup", text(&file), &endpoint]);
    assert!(rejected.0 == Some(3) && rejected.2.contains("is not a backup"), "{rejected:?}");
    // A truncated backup needs no `--force`.
    fs::write(&file, "raftkvS\nold").unwrap();
    std::os::unix::fs::symlink(&file, &link).unwrap();
    back_up(&cluster.nodes[0], &link);
    assert!(link.is_symlink() && !fs::read(&file).unwrap().ends_with(b"old"));
}

/// Two of three machines are lost. The third one continues alone, and others join it.
#[test]
fn recovered_cluster_stops_old_members() {
    let mut cluster = Cluster::start(3);
    let writes: BTreeMap<String, String> = (0..50).map(|n| (format!("k{n}"), format!("v{n}"))).collect();
    writes.iter().for_each(|(key, value)| cluster.nodes[0].must_put(key, value));
    cluster.must_agree();
    let seen = revision(&cluster.nodes[0]);
    let directory = text(&cluster.nodes[2].dir).to_owned();
    let rejected = run(&["recover", "--yes", "--data-dir", &directory]);
    assert!(rejected.2.contains("in use by another process"), "{rejected:?}");
    cluster.nodes.iter_mut().for_each(Node::kill);
    assert_eq!(run(&["recover", "--data-dir", &directory]).0, Some(2), "recovery needs confirmation");
    let printed = must_run(&["recover", "--yes", "--data-dir", &directory]);
    assert!(printed.contains("with its usual flags") && printed.contains("old-cluster-"), "{printed}");
    // A second recovery is harmless: the original cluster's members still learn that they must
    // stop.
    must_run(&["recover", "--yes", "--data-dir", &directory]);

    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    assert!(revision(&cluster.nodes[2]) >= seen + 2_000_000_000);
    // One of the lost machines comes back with its old data.
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait().code(), Some(1));
    cluster.nodes[0].wait_logged("an operator has recovered it from the data of member 3", 1);

    let machines = [cluster.new_machine(2), cluster.new_machine(2)];
    machines.iter().for_each(|at| cluster.nodes[*at].start());
    cluster.wait_joined(&machines);
    let ids = machines.map(|at| cluster.nodes[at].id);
    assert!(ids.iter().all(|id| [4, 5].contains(id)), "the IDs of lost members are not used again: {ids:?}");
    cluster.nodes[2].kill();
    cluster.must_hold(&writes);
    cluster.nodes[machines[0]].must_put("after", "x");
}

/// The machine crashes while the new cluster's files replace the old ones.
#[test]
fn interrupted_recovery_is_completed() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].dir.clone();
    must_run(&["recover", "--yes", "--data-dir", text(&dir)]);
    let summary = |dir| must_run(&["inspect", text(dir)]).lines().last().unwrap().to_owned();
    let recovered = summary(&dir);
    let is_old = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("old-cluster-");
    let old: PathBuf = fs::read_dir(&dir).unwrap().map(Result::unwrap).find(is_old).unwrap().path();
    // Simulate a crash after only the old cluster's identity file was moved.
    let new = dir.join("new-cluster");
    fs::create_dir(&new).unwrap();
    fs::write(dir.join("mark.unfinished-recovery"), "").unwrap();
    for name in ["identity", "snap", "wal"] {
        fs::rename(dir.join(name), new.join(name)).unwrap();
    }
    for name in ["snap", "wal"] {
        fs::rename(old.join(name), dir.join(name)).unwrap();
    }
    cluster.nodes[0].set_cluster("");
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].wait().code(), Some(1));
    cluster.nodes[0].wait_logged("run `raftkv recover` again", 1);
    assert!(must_run(&["recover", "--data-dir", text(&dir)]).contains("is now complete"));
    assert_eq!(summary(&dir), recovered);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    assert_eq!(cluster.nodes[0].must_get("k"), b"v");
}

/// One log segment is corrupt. The entries before the corruption can be recovered.
#[test]
fn recovery_keeps_entries_before_corruption() {
    let mut cluster = Cluster::with_flags(1, &["--snapshot-log-bytes=1GiB"]);
    cluster.start_all();
    let value = vec![b'v'; 1 << 20];
    (0..40).for_each(|n| cluster.nodes[0].must_put(&format!("k{n:02}"), &value));
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].dir.clone();
    let segment = dir.join("wal/0000000000000002.wal");
    let mut bytes = fs::read(&segment).unwrap();
    let half = bytes.len() / 2;
    bytes[half] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let (code, report, _) = run(&["inspect", text(&dir)]);
    assert!(code == Some(1) && report.contains("is corrupt at byte") && report.contains("\nrecoverable: "), "{report}");
    must_run(&["recover", "--yes", "--data-dir", text(&dir)]);
    cluster.nodes[0].set_cluster("");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let saved = cluster.nodes[0].status().unwrap()["keys"].as_u64().unwrap();
    assert!((15..39).contains(&saved), "{saved} keys");
}

/// The operator empties the directory, but forgets to stop its member.
#[test]
fn restore_refuses_emptied_directory_in_use() {
    let cluster = Cluster::start(1);
    let (node, file) = (&cluster.nodes[0], cluster.root.path().join("backup"));
    back_up(node, &file);
    let empty = || command("sh").args(["-c", "rm -r ./*"]).current_dir(&node.dir).status().unwrap();
    // The log may still be creating its spare segment.
    wait_for("the deletion", || empty().success().then_some(()));
    let (code, _, why) = run(&["restore", text(&file), "--data-dir", text(&node.dir)]);
    assert!(code == Some(1) && why.contains("in use by another process"), "{why}");
}

/// Starts a member, and returns the first directory that its status lists as set aside.
fn start_and_find_kept(node: &mut Node) -> PathBuf {
    node.start();
    wait_for("files that were set aside", || node.status()?["set_aside"][0].as_str().map(PathBuf::from))
}

/// After a failed restore, the operator puts the old files back. The mark then asks for another restore.
#[test]
fn repeated_restore_keeps_files_that_were_put_back() {
    let mut cluster = Cluster::start(1);
    let [file, missing, old] = ["backup", "missing", "old"].map(|name| cluster.root.path().join(name));
    let node = &mut cluster.nodes[0];
    back_up(node, &file);
    node.must_put("precious", "data");
    node.stop();
    fs::rename(&node.dir, &old).unwrap();
    assert_eq!(run(&["restore", text(&missing), "--data-dir", text(&node.dir)]).0, Some(1));
    copy_dir(&old, &node.dir);
    must_run(&["restore", text(&file), "--data-dir", text(&node.dir)]);
    assert!(must_run(&["export", "--from", text(&start_and_find_kept(node))]).contains("precious"));
}

#[cfg_attr(not(target_os = "linux"), ignore = "needs fallocate to punch holes")]
#[test]
fn files_from_before_recovery_are_small_and_listed() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.must_put("precious", "data");
    node.stop();
    must_run(&["recover", "--yes", "--data-dir", text(&node.dir)]);
    let kept = start_and_find_kept(node);
    assert!(disk_bytes(&kept) < 1 << 20, "{} bytes", disk_bytes(&kept));
    assert!(must_run(&["export", "--from", text(&kept)]).contains("precious"));
}

/// The log has a volume of its own, which returns to an earlier state.
#[test]
fn log_behind_its_snapshot_is_refused_and_recovered() {
    let mut cluster = Cluster::start(1);
    let (earlier, node) = (cluster.root.path().join("earlier"), &mut cluster.nodes[0]);
    node.stop();
    copy_dir(&node.dir.join("wal"), &earlier);
    node.set_flags(&["--snapshot-count=10"]);
    node.start();
    (0..20).for_each(|_| node.put_with_retries("precious", "data"));
    node.wait_logged("snapshot taken", 1);
    node.stop();
    fs::remove_dir_all(node.dir.join("wal")).unwrap();
    fs::rename(earlier, node.dir.join("wal")).unwrap();
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    node.wait_logged("the WAL was rolled back or truncated", 1);

    must_run(&["recover", "--yes", "--data-dir", text(&node.dir)]);
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("precious"), b"data");
}

#[test]
fn failed_restore_leaves_etcd_directory_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let [data_dir, missing, garbage] = ["etcd", "missing.db", "garbage.db"].map(|name| root.path().join(name));
    fs::create_dir_all(data_dir.join("member/snap")).unwrap();
    fs::write(data_dir.join("member/snap/db"), "").unwrap();
    fs::write(&garbage, "not a snapshot").unwrap();
    for source in [missing, garbage] {
        let (code, _, why) = run(&["restore", text(&source), "--data-dir", text(&data_dir)]);
        assert!(code == Some(1) && why.contains(text(&source)), "{why}");
        assert_eq!(data_dir.read_dir().unwrap().count(), 1);
    }

    let (code, _, why) = run(&["--data-dir", text(&data_dir)]);
    assert!(code == Some(2) && why.contains("contains etcd data"), "{why}");
}
