//! Corrupts the files of a running member.

use std::fs;
use std::path::Path;

use raftkv_test_support::segments::{flip, flip_in_text};

use super::*;

const FIRST_SEGMENT: &str = "wal/0000000000000001.wal";

/// Starts a cluster whose log spans several blocks, so that appends do not rewrite its start.
fn start(members: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::with_flags(members, flags);
    cluster.start_all();
    cluster.nodes[0].put_with_retries("owner", "alice");
    for _ in 0..20 {
        cluster.nodes[0].put_with_retries("filler", &"x".repeat(1000));
    }
    cluster
}

/// Flips a bit in a file of the first member, which must report and replace it.
fn must_repair(mut cluster: Cluster, file: impl AsRef<Path>, offset: u64) {
    let [faulty, peer, _] = &mut cluster.nodes[..] else { unreachable!() };
    let path = faulty.dir.join(file);
    flip(&path, offset);
    let (code, _, stderr) = run_at(peer, &["verify"]);
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("member 1: ") && stderr.contains(path.to_str().unwrap()), "{stderr}");

    wait_exit_code(peer, "verify", 0);
    let stderr = wait_exit_code(peer, "status", 0);
    assert!(stderr.contains("now repaired"), "{stderr}");
    let kept = faulty.dir.join("set-aside-corrupt");
    let notice = format!("member 1 has moved its previous data to {}", kept.display());
    wait_for("the notice", || wait_exit_code(faulty, "status", 0).contains(&notice).then_some(()));
    let copies = Vec::from_iter(fs::read_dir(&kept).unwrap().map(|entry| entry.unwrap().path()));
    assert!(!copies.is_empty() && copies.iter().all(|copy| copy.file_stem() == path.file_name()), "{copies:?}");
    assert!(disk_bytes(&kept) < 1 << 20, "a copy has no reserved space");
    fs::remove_dir_all(kept).unwrap();
    wait_for("the end of the notice", || (!wait_exit_code(faulty, "status", 0).contains(&notice)).then_some(()));

    faulty.kill();
    must_start_without_healing(faulty);
    assert_eq!(faulty.must_get("owner"), b"alice");
}

#[test]
fn corrupt_segment_is_replaced_while_running() {
    must_repair(start(3, &[]), FIRST_SEGMENT, 4096 + 30);
}

#[test]
fn corrupt_identity_is_replaced_while_running() {
    must_repair(start(3, &[]), "identity", 30);
}

#[test]
fn corrupt_snapshot_is_replaced_while_running() {
    // The writes suffice for exactly one snapshot.
    let cluster = start(3, &["--snapshot-count=18"]);
    let node = &cluster.nodes[0];
    wait_for("a snapshot", || (node.status()?["snapshot"]["index"] != 0).then_some(()));
    let (_, snapshot) = raftkv_log::offline::contents(&node.dir).unwrap().snapshots.pop().unwrap();
    let middle = snapshot.metadata().unwrap().len() / 2;
    must_repair(cluster, snapshot, middle);
}

#[cfg(target_os = "linux")]
#[test]
fn lack_of_file_descriptors_is_no_corruption() {
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

    let cluster = start(3, &[]);
    let [starved, peer, _] = &cluster.nodes[..] else { unreachable!() };
    wait_exit_code(peer, "verify", 0);
    let none = Rlimit { current: Some(3), ..getrlimit(Resource::Nofile) };
    let normal = prlimit(Some(starved.pid()), Resource::Nofile, none).unwrap();
    // The request arrives only on a connection that is already open, and other calls use those too.
    wait_for("the attempt to verify", || {
        let (code, stdout, stderr) = run_at(peer, &["verify"]);
        assert_eq!((code, stdout.as_str()), (Some(1), "members verified: 2, findings: 0\n"), "{stderr}");
        starved.log().contains("cannot verify the data files").then_some(())
    });

    prlimit(Some(starved.pid()), Resource::Nofile, normal).unwrap();
    wait_exit_code(peer, "verify", 0);
    assert!(
        !starved.log().contains("integrity check") && starved.dir.join(FIRST_SEGMENT).exists(),
        "{}",
        starved.log()
    );
}

#[test]
fn export_from_corrupt_directory_prints_no_keys() {
    let mut cluster = start(1, &[]);
    let node = &mut cluster.nodes[0];
    node.kill();
    let segment = node.dir.join(FIRST_SEGMENT);
    flip_in_text(&segment, "filler");
    let (code, stdout, stderr) = run(&["export", "--from", node.dir.to_str().unwrap()]);
    assert_eq!((code, stdout.as_str()), (Some(3), ""), "{stderr}");
    assert!(stderr.contains("raftkv inspect --keys"), "{stderr}");
}
