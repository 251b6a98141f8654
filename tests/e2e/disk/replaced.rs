//! The path of a running member's data directory comes to lead to other files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use raftkv_backup::restore::{FirstRevision, restore};
use raftkv_cluster::MemberId;
use raftkv_log::offline::LockedDir;
use raftkv_log::{Member, PeerUrl};
use raftkv_store::Store;
use raftkv_wal::disk::RealDisk;
use raftkv_wal::identity::DirectoryIdentity;

use crate::backups::wait_archived;
use crate::harness::{Cluster, Node, must_run, run, wait_for};

/// Returns the checksum of each file in a directory tree.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(checksums(&path));
        } else {
            found.insert(path.clone(), crc32c::crc32c(&fs::read(path).unwrap()));
        }
    }
    found
}

/// Stores a key, and moves the member's files to the returned path, like a volume that is unmounted.
fn unmounted_volume(node: &mut Node) -> PathBuf {
    node.must_put("precious", "data");
    node.stop();
    let volume = node.dir.with_file_name("volume");
    fs::rename(&node.dir, &volume).unwrap();
    volume
}

/// Makes a symbolic link lead to `target` in one step, as a mount does.
fn mount(target: &Path, link: &Path) {
    symlink(target, link.with_extension("new")).unwrap();
    fs::rename(link.with_extension("new"), link).unwrap();
}

fn must_stop(node: &mut Node, message: &str) {
    assert_eq!(node.wait().code(), Some(1), "{}", node.log());
    assert!(node.log().lines().last().unwrap().contains(message), "{}", node.log());
}

#[test]
fn late_volume_stops_the_member_and_stays_intact() {
    for part in ["", "wal", "snap"] {
        let mut cluster = Cluster::with_flags(1, &["--snapshot-count=2", "--snapshot-keep=1"]);
        cluster.start_all();
        let node = &mut cluster.nodes[0];
        let volume = unmounted_volume(node);
        let before = checksums(&volume);

        let underlying = node.dir.with_file_name("underlying");
        let mount_point = PathBuf::from_iter(node.dir.join(part).components());
        fs::create_dir_all(mount_point.parent().unwrap()).unwrap();
        fs::create_dir(&underlying).unwrap();
        mount(&underlying, &mount_point);
        node.start();
        node.wait_ready();
        mount(&volume.join(part), &mount_point);
        // Until it stops, the member takes snapshots, purges them, and verifies its files.
        wait_for("the end of the writes", || {
            run(&["verify", "--timeout=1s", "--endpoints", &node.endpoint()]);
            (!node.put("late", "write").is_ok_and(|response| response.status == 204)).then_some(())
        });
        must_stop(node, "was moved, replaced or remounted");
        assert_eq!(checksums(&volume), before, "{part}");
        assert!(!node.log().contains("integrity check"), "{}", node.log());

        node.dir = volume;
        node.start();
        node.wait_ready();
        assert_eq!(node.must_get("precious"), b"data");
    }
}

#[test]
fn waiting_member_notices_its_volume() {
    let mut cluster = Cluster::new(3);
    let node = &mut cluster.nodes[0];
    node.start();
    node.wait_logged("waiting to start", 1);
    fs::rename(&node.dir, node.dir.with_file_name("underlying")).unwrap();
    fs::create_dir(&node.dir).unwrap();
    must_stop(node, "was moved, replaced or remounted");
    assert_eq!(checksums(&node.dir), BTreeMap::new());
}

/// Supervisors would restart the members on the empty paths, where they would bootstrap.
#[test]
fn moved_directories_are_reported_and_stay_in_use() {
    let target = tempfile::tempdir().unwrap();
    let backup_to = format!("--backup-to={}", target.path().display());
    let mut cluster = Cluster::with_flags(3, &["--snapshot-count=5", &backup_to]);
    cluster.start_all();
    cluster.nodes[0].put_with_retries("precious", "data");
    for node in &cluster.nodes {
        fs::rename(&node.dir, node.dir.with_extension("moved")).unwrap();
    }
    // An unmount uncovers a directory, which may have the files of a member that once waited there.
    let uncovered = &cluster.nodes[1].dir;
    fs::create_dir_all(uncovered.join("lost+found")).unwrap();
    DirectoryIdentity::create(&RealDisk, uncovered, 0, MemberId(0), None).unwrap();
    let before = checksums(uncovered);

    let endpoint = cluster.nodes[0].endpoint();
    for command in ["status", "verify"] {
        wait_for("a report for each member", || {
            let (code, stdout, stderr) = run(&[command, "--output=plain", "--endpoints", &endpoint]);
            (code == Some(1)
                && [stdout, stderr].iter().any(|text| text.matches("was moved or unmounted while in use").count() == 3))
            .then_some(())
        });
    }
    for (node, n) in cluster.nodes.iter().cycle().zip(0..20) {
        node.put_with_retries("later", &n.to_string());
    }
    cluster.nodes.iter().for_each(|node| node.wait_logged("snapshot taken", 2));
    wait_archived(&cluster.nodes[0]);
    assert!(!cluster.nodes[0].dir.exists() && checksums(uncovered) == before);

    fs::remove_dir_all(uncovered).unwrap();
    for node in &cluster.nodes {
        fs::rename(node.dir.with_extension("moved"), &node.dir).unwrap();
    }
    wait_for("the end of the reports", || (run(&["verify", "--endpoints", &endpoint]).0 == Some(0)).then_some(()));
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.start_all();
    cluster.must_hold(&[("precious", "data"), ("later", "19")].map(|(key, value)| (key.into(), value.into())).into());
}

#[test]
fn file_at_the_path_is_reported() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    fs::rename(&node.dir, node.dir.with_extension("moved")).unwrap();
    fs::write(&node.dir, "no directory").unwrap();
    node.wait_logged("was moved or unmounted while in use", 1);
    node.must_put("key", "value");
}

#[test]
fn files_of_another_member_stop_the_member() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let other = unmounted_volume(node);
    node.start();
    node.wait_ready();
    fs::copy(other.join("identity"), node.dir.join("identity")).unwrap();
    run(&["verify", "--timeout=1s", "--endpoints", &node.endpoint()]);
    must_stop(node, "belongs to another data directory");
    assert_eq!(fs::read(node.dir.join("identity")).unwrap(), fs::read(other.join("identity")).unwrap());
}

#[test]
fn waiting_member_keeps_a_log_that_appears() {
    let mut earlier = Cluster::start(1);
    let log = unmounted_volume(&mut earlier.nodes[0]).join("wal");
    let before = checksums(&log);
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_logged("waiting to start", 1);
    mount(&log, &cluster.nodes[0].dir.join("wal"));
    cluster.nodes[1].start();
    must_stop(&mut cluster.nodes[0], "belongs to another data directory");
    assert_eq!(checksums(&log), before);
}

/// The memory has the only copy, so the member must not stop.
#[test]
fn deleted_directory_is_written_again_from_memory() {
    for (deleted, is_created_again) in [("", false), ("data", false), ("data", true), ("data/wal", true)] {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        let parent = node.dir.with_file_name("parent");
        node.dir = parent.join("data");
        node.start();
        node.wait_ready();
        node.must_put("precious", "data");
        // The log may still be creating its spare segment.
        wait_for("the deletion", || fs::remove_dir_all(parent.join(deleted)).ok());
        if is_created_again {
            fs::create_dir(parent.join(deleted)).unwrap();
        }
        // Nobody asks the member to verify its files.
        node.wait_logged("the integrity problem of member 1 is resolved", 1);
        let (_, _, second) = run(&["--port", "0", "--data-dir", node.dir.to_str().unwrap()]);
        assert!(second.contains("is in use by another process"), "{second}");

        node.kill();
        node.start();
        node.wait_ready();
        assert_eq!(node.must_get("precious"), b"data");
    }
}

/// That is how rsync replaces a file.
#[test]
fn segment_replaced_by_a_copy_is_written_again() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let (segment, copy) = (node.dir.join("wal/0000000000000001.wal"), node.dir.with_file_name("copy"));
    fs::copy(&segment, &copy).unwrap();
    fs::rename(&copy, &segment).unwrap();
    node.must_put("precious", "data");
    node.wait_logged("the integrity problem of member 1 is resolved", 1);

    node.kill();
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("precious"), b"data");
}

#[test]
fn volume_mounted_during_a_restore_stays_intact() {
    let mut cluster = Cluster::start(1);
    let (backup, node) = (cluster.root.path().join("backup"), &mut cluster.nodes[0]);
    must_run(&["backup", backup.to_str().unwrap(), "--endpoints", &node.endpoint()]);
    let volume = unmounted_volume(node);
    let before = checksums(&volume);
    let replay = |_: &mut _| {
        fs::rename(&node.dir, node.dir.with_file_name("underlying")).unwrap();
        mount(&volume, &node.dir);
        Ok(())
    };
    let own = Member { id: MemberId(1), urls: vec![PeerUrl::parse(&node.url()).unwrap()] };
    let restored = restore(&backup, replay, &node.dir, own, FirstRevision::FromClock);
    assert_eq!(checksums(&volume), before);
    assert!(restored.unwrap_err().to_string().contains("was moved, replaced or remounted"));
}

#[test]
fn volume_mounted_during_a_recovery_stays_intact() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let volume = unmounted_volume(node);
    let before = checksums(&volume);
    node.start();
    node.put_with_retries("other", "data");
    node.stop();
    let directory = LockedDir::open(&node.dir).unwrap();
    let salvaged = directory.salvage::<Store>().unwrap();
    fs::rename(&node.dir, node.dir.with_file_name("underlying")).unwrap();
    mount(&volume, &node.dir);
    let recovered = directory.recover(&salvaged);
    assert_eq!(checksums(&volume), before);
    assert!(recovered.unwrap_err().to_string().contains("was moved, replaced or remounted"));
}

#[test]
fn unused_log_is_deleted_without_other_files() {
    let mut cluster = Cluster::new(2);
    // Member 2 reports that it is empty, but keeps waiting, so member 1 never gets a vote.
    cluster.nodes[1].set_flags(&["--join"]);
    cluster.nodes.iter_mut().for_each(Node::start);
    let node = &mut cluster.nodes[0];
    node.wait_logged("started in", 1);
    node.kill();
    fs::write(node.dir.join("wal/notes"), "precious").unwrap();
    node.start();
    node.wait_logged("bootstrapping a new cluster", 2);
    assert!(node.dir.join("wal/notes").exists());
}
