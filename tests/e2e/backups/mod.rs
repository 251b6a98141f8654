//! Tests scheduled backups to a directory. [`s3`] tests them against an S3 server.

mod archive;
mod checks;
mod clones;
mod concurrent;
mod disaster_recovery;
mod flat_targets;
mod large_deletions;
mod lost_files;
mod manual;
mod s3;
mod s3_certificates;
mod s3_faults;
mod timer;
mod unmounts;
mod voters;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raftkv_backup::FileName;
use raftkv_store::moment::Time;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Cluster, Node, disk_bytes, must_run, request, run, wait_for, wait_for_or};
use crate::requirements::require_mount_namespace;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Whether a file only says something about other files.
fn is_metadata(name: &str) -> bool {
    name.ends_with(".checksum") || name.ends_with(".timelines") || name.contains("raftkv-partial-")
}

/// Returns the paths of the files in a directory and its subdirectories.
fn all_files(directory: &Path) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for entry in fs::read_dir(directory).into_iter().flatten().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.file_type().unwrap().is_dir() {
            paths.extend(all_files(&entry.path()).into_iter().map(|path| format!("{name}/{path}")));
        } else {
            paths.insert(name);
        }
    }
    paths
}

/// Like [`all_files`], without the metadata.
pub fn files(directory: &Path) -> BTreeSet<String> {
    all_files(directory).into_iter().filter(|path| !is_metadata(path)).collect()
}

/// Writes a file where the schedule of a cluster would, and returns its path. `rest` is the name
/// from its time on.
fn plant(target: &Path, cluster_id: &str, rest: &str, content: &[u8]) -> PathBuf {
    let directory = target.join(format!("raftkv-{cluster_id}-{}Z", &rest[.."20260301T14".len()]));
    fs::create_dir_all(&directory).unwrap();
    let path = directory.join(format!("raftkv-{cluster_id}-{rest}"));
    fs::write(&path, content).unwrap();
    path
}

/// Waits until `last` or `error` in a member's backup status meets a condition, and returns it.
pub fn wait_status(node: &Node, field: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_for_or(
        || format!("backup.{field} of node {}: {:?}\n{}", node.id, node.status(), node.log()),
        || Some(node.status()?["backup"][field].clone()).filter(&condition),
    )
}

/// Returns the ID of the timeline that a member's cluster writes.
fn timeline(node: &Node) -> String {
    wait_status(node, "history", Value::is_string).as_str().unwrap().to_owned()
}

/// Waits until the newest gap meets a condition, and returns it.
fn wait_last_gap(node: &Node, condition: impl Fn(&Value) -> bool) -> Value {
    let last = |gaps: &Value| gaps.as_array()?.last().cloned();
    last(&wait_status(node, "gaps", |gaps| last(gaps).is_some_and(|gap| condition(&gap)))).unwrap()
}

/// Waits for a backup that has all writes so far.
fn wait_backup(node: &Node) -> Value {
    let revision = node.status().unwrap()["revision"].as_u64();
    wait_status(node, "last", |last| last["revision"].as_u64() >= revision)
}

/// Waits for an archive file that has all writes so far.
pub fn wait_archived(node: &Node) -> Value {
    let revision = node.status().unwrap()["revision"].as_u64();
    wait_status(node, "archive", |last| last["revision"].as_u64() >= revision)
}

fn metric(node: &Node, name: &str) -> u64 {
    let metrics = request("GET", node.address(), "/metrics", b"").unwrap().text();
    let prefix = format!("raftkv_backup_{name} ");
    metrics.lines().find_map(|line| line.strip_prefix(&prefix)).expect(name).parse().unwrap()
}

#[test]
fn elections_add_no_backup_and_no_gap() {
    let target = TempDir::new().unwrap();
    let mut cluster = Cluster::with_flags(3, &["--backup-to", text(target.path()), "--backup-interval=30days"]);
    cluster.start_all();
    wait_status(&cluster.nodes[0], "last", Value::is_object);
    for key in ["a", "b"] {
        let leader = cluster.leader();
        cluster.nodes[leader].must_put(key, "value");
        cluster.nodes[leader].kill();
        cluster.nodes[leader].start();
    }
    cluster.nodes[0].put_with_retries("c", "value");
    wait_archived(&cluster.nodes[0]);
    let backups = files(target.path()).into_iter().filter(|name| name.ends_with(".backup"));
    assert_eq!((backups.count(), &cluster.nodes[0].status().unwrap()["backup"]["gaps"]), (1, &json!([])));
    let report = must_run(&["inspect", text(target.path())]);
    assert!(report.contains("archive files: 3 keys") || report.contains(" 1 archive file: 3 keys"), "{report}");
}

#[test]
fn clean_stop_archives_the_last_writes() {
    let target = TempDir::new().unwrap();
    let mut cluster = Cluster::with_flags(3, &["--backup-to", text(target.path()), "--backup-interval=30days"]);
    cluster.start_all();
    wait_status(&cluster.nodes[0], "last", Value::is_object);
    for node in &mut cluster.nodes {
        node.put_with_retries(&format!("key-{}", node.id), "value");
        node.stop();
        node.start();
        node.wait_ready();
    }
    assert_eq!(cluster.nodes[0].status().unwrap()["backup"]["gaps"], json!([]));

    // Only a follower is left, without a quorum.
    let follower = cluster.follower();
    let id = cluster.nodes[follower].id;
    cluster.nodes[follower].put_with_retries("last", "value");
    cluster.nodes.iter_mut().filter(|node| node.id != id).for_each(Node::kill);
    cluster.nodes[follower].stop();
    assert!(must_run(&["inspect", text(target.path())]).contains(": 4 keys"));
}

#[test]
fn encryption_ends_only_with_the_flag() {
    let mut cluster = Cluster::new(1);
    let (target, node) = (cluster.root.path().join("backups"), &mut cluster.nodes[0]);
    let start = |node: &mut Node, flag: &str| {
        node.set_flags(&["--backup-to", text(&target), flag]);
        node.start();
    };
    start(node, checks::RECIPIENTS);
    wait_status(node, "last", Value::is_object);
    node.stop();

    start(node, "--backup-interval=1h");
    node.put_with_retries("key", "secret");
    wait_status(node, "error", |error| error.to_string().contains("--backup-allow-plaintext"));
    node.stop();
    assert!(files(&target).iter().all(|name| name.ends_with(".age")));

    start(node, "--backup-allow-plaintext");
    assert_eq!(wait_status(node, "last", |last| last["revision"] == 2)["recipients"], Value::Null);
}

/// Each machine has a directory of its own, so the archive of a new leader has nothing to continue.
#[test]
fn new_leader_backs_up_to_its_own_directory() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.set_flags(&["--backup-to", text(&node.dir.with_extension("backups")), "--backup-interval=30days"]);
    }
    cluster.start_all();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let first = wait_status(&cluster.nodes[follower], "last", |last| last["member"] == cluster.nodes[leader].id);
    let cause = format!("BackupMisconfigured: member {} cannot find", cluster.nodes[follower].id);
    assert_eq!(cluster.nodes[leader].wait_reported(&cause), Some(1));
    cluster.nodes[leader].kill();
    let second = wait_status(&cluster.nodes[follower], "last", |last| last["member"] != first["member"]);
    assert!(FileName::from_url(second["url"].as_str().unwrap()).is_some(), "{second}");
    wait_last_gap(&cluster.nodes[follower], |gap| gap["until"]["time"] == second["time"]);
}

#[test]
fn last_backup_is_known_everywhere_after_restart() {
    let target = TempDir::new().unwrap();
    let flags = ["--backup-to", text(target.path()), "--backup-interval=30days", "--snapshot-count=2"];
    let mut cluster = Cluster::with_flags(3, &flags);
    cluster.start_all();
    let last = wait_status(&cluster.nodes[0], "last", Value::is_object);
    let file = last["url"].as_str().unwrap();
    assert_eq!(last["size_bytes"], fs::metadata(file).unwrap().len());
    let commit = cluster.nodes[0].status().unwrap()["commit"].as_u64();
    wait_for("snapshots that cover the record", || {
        cluster.nodes[0].must_put("key", "value");
        cluster.nodes.iter().all(|node| node.status().unwrap()["snapshot"]["index"].as_u64() > commit).then_some(())
    });
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.start_all();
    for node in &cluster.nodes {
        assert_eq!(wait_status(node, "last", Value::is_object)["url"], last["url"]);
        let time = Time::try_from(last["time"].as_str().unwrap().to_owned()).unwrap();
        assert_eq!(metric(node, "last_success_timestamp_seconds"), time.seconds());
        assert_eq!(last["size_bytes"], metric(node, "size_bytes"));
    }
}

#[test]
fn retention_deletes_only_own_scheduled_backups() {
    let mut cluster = Cluster::start(1);
    let (target, node) = (cluster.root.path().join("backups"), &mut cluster.nodes[0]);
    fs::create_dir(&target).unwrap();
    node.must_put("key", "value");
    must_run(&["backup", text(&target), "--endpoints", &node.endpoint()]);
    let own = node.status().unwrap()["cluster_id"].as_str().unwrap().to_owned();
    let old = "20200101T000000.000Z-i1-r1-00000000000000aa.backup";
    fs::write(target.join("notes"), "").unwrap();
    for (cluster_id, suffix) in [("00000000000000aa", ""), ("00000000000000aa", ".partial"), (&own, ".gz")] {
        plant(&target, cluster_id, &format!("{old}{suffix}"), b"");
    }
    let foreign = files(&target);
    // The oldest backup is from a clock that was far ahead, and a crash has left a partial file.
    for rest in [
        "20990101T000000.000Z-i1-r1-00000000000000aa.backup",
        "20200101T000000.000Z-i2-r1-00000000000000bb.backup.partial",
    ] {
        plant(&target, &own, rest, b"");
    }

    node.stop();
    node.set_flags(&[
        "--backup-to",
        &format!("file://{}", text(&target)),
        "--backup-interval=1s",
        "--backup-retention=1s",
    ]);
    node.start();
    for value in ["1", "2", "3"] {
        node.put_with_retries("key", value);
        wait_backup(node);
    }
    let kept = wait_for("only the newest backup", || Some(&files(&target) - &foreign).filter(|kept| kept.len() == 1));
    node.kill();
    let now = files(&target);
    assert!(now.is_superset(&foreign) && !kept.iter().any(|name| name.contains("-2099")), "{now:?}");
    let newest = target.join(kept.last().unwrap());
    assert_eq!(fs::metadata(newest).unwrap().permissions().mode() & 0o777, 0o600);
}

/// Runs a node with a tmpfs of this size at `disk`. Returns `None` if the test is skipped.
fn start_with_small_disk(node: &mut Node, disk: &Path, size: &str) -> Option<()> {
    node.mount_tmpfs(require_mount_namespace()?, disk, size);
    let target = disk.join("backups");
    node.set_flags(&["--backup-to", text(&target), "--backup-interval=1s"]);
    node.start();
    node.put_with_retries("key", &"v".repeat(1 << 20));
    Some(())
}

#[test]
fn full_target_fails_and_deletes_nothing() {
    let mut cluster = Cluster::new(1);
    let (disk, node) = (cluster.root.path().join("disk"), &mut cluster.nodes[0]);
    let Some(()) = start_with_small_disk(node, &disk, "7m") else { return };
    let first = node.path(wait_backup(node)["url"].as_str().unwrap());
    wait_for("a second failure", || {
        node.must_put("small", "value");
        (metric(node, "failures_total") >= 2).then_some(())
    });
    assert!(first.exists());
}

#[test]
fn backups_leave_room_for_the_log() {
    let mut cluster = Cluster::new(1);
    let (disk, node) = (cluster.root.path().join("disk"), &mut cluster.nodes[0]);
    node.dir = disk.join("data");
    let Some(()) = start_with_small_disk(node, &disk, "64m") else { return };
    let error = wait_status(node, "error", Value::is_object);
    assert!(error["message"].as_str().unwrap().contains("space is reserved"), "{error}");
    node.must_put("later", "value");
}

/// The log needs 120 MiB, and two snapshots that each have the store and 4 MiB of journal. That
/// leaves 68 MiB beside a store of 10 MiB, and 48 MiB beside one that has doubled.
#[test]
fn backups_leave_the_store_room_to_double() {
    let mut cluster = Cluster::new(1);
    let (disk, node) = (cluster.root.path().join("disk"), &mut cluster.nodes[0]);
    node.dir = disk.join("data");
    let Some(()) = start_with_small_disk(node, &disk, "216m") else { return };
    (0..9).for_each(|key| node.must_put(&key.to_string(), vec![0; 1 << 20]));
    wait_for("a lack of space", || {
        node.must_put("small", "value");
        node.status()?["backup"]["error"].to_string().contains("backups share the disk").then_some(())
    });
    let backup_bytes = disk_bytes(&node.path(disk.join("backups")));
    assert!((30 << 20..60 << 20).contains(&backup_bytes), "{backup_bytes}");
}

/// The snapshots contain the journal, which grows while the target fails.
#[test]
fn unarchived_changes_give_way_to_the_log() {
    let mut cluster = Cluster::new(1);
    let (disk, node) = (cluster.root.path().join("disk"), &mut cluster.nodes[0]);
    node.dir = disk.join("data");
    let Some(()) = start_with_small_disk(node, &disk, "152m") else { return };
    // Only an archive that has begun can have a gap, and the larger store leaves no room to begin one.
    wait_backup(node);
    // The writes are limited, because their history would fill the disk even without a journal.
    let put = |key: u8| node.must_put(&key.to_string(), vec![0; 1 << 20]);
    (0..12).for_each(put);
    wait_status(node, "error", |error| error.to_string().contains("space is reserved"));
    (12..17).for_each(put);
    wait_last_gap(node, |gap| gap["reason"].to_string().contains("no space to queue"));
    wait_status(node, "unarchived_bytes", |bytes| bytes == 0);
    node.must_put("later", "value");
}

/// No backup is due, as on a former leader.
#[test]
fn backups_that_fill_the_disk_are_reported_and_stay() {
    let mut cluster = Cluster::new(1);
    let (disk, node) = (cluster.root.path().join("disk"), &mut cluster.nodes[0]);
    let Some(unshare) = require_mount_namespace() else { return };
    let target = disk.join("backups");
    node.dir = disk.join("data");
    node.mount_tmpfs(unshare, &disk, "200m");
    node.set_flags(&["--backup-to", text(&target), "--backup-interval=30days"]);
    node.start();
    let newest = node.path(wait_status(node, "last", Value::is_object)["url"].as_str().unwrap());
    let cluster_id = node.status().unwrap()["cluster_id"].as_str().unwrap().to_owned();
    let name = "20200101T000000.000Z-i1-r1-00000000000000aa.backup";
    let oldest = plant(&node.path(&target), &cluster_id, name, &vec![0; 67 << 20]);

    (0..5).for_each(|key| node.must_put(&key.to_string(), vec![0; 1 << 20]));
    wait_status(node, "log_lacks_space", |lacks| lacks == true);
    assert_eq!(node.wait_reported("BackupsFillingDisk: the data disk of member 1 is almost full"), Some(1));
    assert!(oldest.exists() && newest.exists());

    fs::remove_file(oldest).unwrap();
    wait_status(node, "log_lacks_space", |lacks| lacks == false);
}

#[test]
fn failing_target_shows_on_followers_until_fixed() {
    let root = TempDir::new().unwrap();
    let obstacle = root.path().join("obstacle");
    fs::write(&obstacle, "").unwrap();
    let mut cluster = Cluster::start(3);
    for node in &mut cluster.nodes {
        node.kill();
        node.set_flags(&["--backup-to", text(&obstacle.join("backups"))]);
    }
    cluster.start_all();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let follower = &cluster.nodes[follower];
    let error = wait_status(follower, "error", Value::is_object);
    assert!(error["message"].as_str().unwrap().contains("obstacle/backups: Not a directory"), "{error}");
    assert_eq!((metric(follower, "failing"), metric(follower, "last_success_timestamp_seconds")), (1, 0));
    assert!(metric(&cluster.nodes[leader], "failures_total") > 0);
    let cause = format!("backups are failing on member {}", cluster.nodes[leader].id);
    assert_eq!(follower.wait_reported(&cause), Some(1));
    follower.must_put("key", "value");

    fs::remove_file(obstacle).unwrap();
    wait_backup(follower);
    assert_eq!((metric(follower, "failing"), metric(follower, "interval_seconds")), (0, 3600));
    follower.wait_reported("The cluster is healthy");
    follower.wait_reported("restorable from");
    assert!(metric(follower, "oldest_restorable_timestamp_seconds") > 0);
}

#[test]
fn corrupt_newest_backup_names_the_one_before() {
    let cluster = Cluster::start(1);
    let (node, target, restored) =
        (&cluster.nodes[0], cluster.root.path().join("backups"), cluster.root.path().join("new"));
    fs::create_dir(&target).unwrap();
    let [older, newer] = ["a", "b"].map(|key| {
        node.must_put(key, "value");
        must_run(&["backup", text(&target), "--endpoints", &node.endpoint()]).split_once(": ").unwrap().0.to_owned()
    });
    assert!(must_run(&["inspect", text(&target)]).contains("intact: 2 keys"));
    fs::write(&newer, &fs::read(&newer).unwrap()[..100]).unwrap();
    let (code, _, why) = run(&["restore", text(&target), "--data-dir", text(&restored)]);
    assert!(code == Some(1) && why.contains(&format!("{newer} is corrupt")) && why.contains(&older), "{why}");
    assert!(must_run(&["restore", &older, "--data-dir", text(&restored)]).starts_with("1 key and"));
}

/// The commands read a decrypted copy, whose temporary path means nothing to the operator.
#[test]
fn corrupt_encrypted_backup_is_named_in_error() {
    if !crate::requirements::require_program("age") {
        return;
    }
    let cluster = Cluster::start(1);
    let [plain, encrypted, key, new] = ["plain", "encrypted", "key", "new"].map(|name| cluster.root.path().join(name));
    let age = |program: &str, args: &[&str]| {
        assert!(std::process::Command::new(program).args(args).output().unwrap().status.success());
    };
    age("age-keygen", &["-o", text(&key)]);
    must_run(&["backup", text(&plain), "--endpoints", &cluster.nodes[0].endpoint()]);
    let intact = fs::read(&plain).unwrap();

    // The corruption is first in the header, and then in the data.
    for offset in [30, intact.len() - 30] {
        let mut content = intact.clone();
        content[offset] ^= 1;
        fs::write(&plain, content).unwrap();
        age("age", &["-e", "-i", text(&key), "-o", text(&encrypted), text(&plain)]);
        for command in [&["restore", "--data-dir", text(&new)][..], &["export", "--from"]] {
            let (code, _, why) = run(&[command, &[text(&encrypted), "--identity", text(&key)]].concat());
            assert!(code != Some(0) && why.contains(&format!("{} is corrupt", text(&encrypted))), "{why}");
        }
    }
}

#[test]
fn corrupt_backup_gets_no_advice_for_a_member() {
    let cluster = Cluster::start(1);
    let (node, backup) = (&cluster.nodes[0], cluster.root.path().join("backup"));
    // The corruption is first in the only block of the file, and then in a later block.
    for value_bytes in [1, 1 << 20] {
        for key in ["a", "b", "c"] {
            node.must_put(key, "v".repeat(value_bytes));
        }
        must_run(&["backup", text(&backup), "--force", "--endpoints", &node.endpoint()]);
        let mut content = fs::read(&backup).unwrap();
        let offset = content.len() * 3 / 4;
        content[offset] ^= 1;
        fs::write(&backup, content).unwrap();

        for command in [&["inspect", text(&backup)][..], &["export", "--from", text(&backup)]] {
            let (code, report, why) = run(command);
            let output = report + &why;
            assert!(code != Some(0) && output.contains("is corrupt at byte"), "{output}");
            assert!(!output.contains("member") && !output.contains("cannot write"), "{output}");
        }
    }
}

#[test]
fn backup_with_the_name_of_another_is_rejected() {
    let cluster = Cluster::start(1);
    let (target, restored) = (cluster.root.path().join("backups"), cluster.root.path().join("new"));
    fs::create_dir(&target).unwrap();
    must_run(&["backup", text(&target), "--endpoints", &cluster.nodes[0].endpoint()]);
    let name = FileName::parse(files(&target).first().unwrap()).unwrap();
    let original = target.join(name.to_string());
    let report = must_run(&["inspect", text(&original)]);
    assert!(report.contains("intact: 0 keys") && !report.contains("archive file"), "{report}");

    let renamed = target.join(FileName { revision: name.revision + 1, ..name }.to_string());
    fs::rename(original, &renamed).unwrap();
    let (code, _, why) = run(&["restore", text(&renamed), "--data-dir", text(&restored)]);
    assert!(code == Some(1) && why.contains("renamed or replaced"), "{why}");
}

#[test]
fn invalid_backup_settings_exit_with_2() {
    for (args, message) in [
        (&["--backup-to=s3://id:hunter2@bucket"][..], "--backup-to: an S3 URL must not contain credentials"),
        (&["backup", "s3://id:hunter2@bucket"], "must not contain credentials"),
        (&["restore", "https://id:hunter2@host/b", "--data-dir=unused"], "unknown scheme"),
        (&["--backup-to=b", "--backup-interval=0s"], "from 1s"),
        (&["--backup-to=b", "--backup-interval=1.5s"], "whole seconds"),
        (&["--backup-to=b", "--backup-recipients=AGE-SECRET-KEY-hunter2"], "use public keys"),
    ] {
        let (code, _, why) = run(args);
        assert!(code == Some(2) && why.contains(message) && !why.contains("hunter2"), "{args:?}: {why}");
    }
}
