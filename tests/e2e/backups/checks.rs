//! Tests that the status says what the target holds.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::archive::{put_archived, schedule};
use super::{all_files, files, metric, text, wait_backup, wait_status};
use crate::harness::{Cluster, Node, wait_for};
use crate::requirements::require_mount_namespace;
use crate::shell::Shell;

pub const RECIPIENTS: &str = "--backup-recipients=age1rur0up89qzxnw6mr8vpncgdf2wjsnlq5fsa8u46af7xcxnaaaqrq5uz8hm";

/// Writes a key, and returns the archive file and the full backup that end with it.
fn put_backed_up(node: &Node, value: &str) -> [String; 2] {
    let archive = put_archived(node, "k", value);
    [archive, wait_backup(node)["url"].as_str().unwrap().to_owned()]
}

/// Waits until the status has spans with these revisions.
fn wait_spans(node: &Node, expected: Value) {
    let revisions = |span: &Value| json!([span["from"]["revision"], span["to"]["revision"]]);
    wait_status(node, "spans", |spans| Value::from_iter(spans.as_array().unwrap().iter().map(revisions)) == expected);
}

/// Waits for a check that begins after this call.
pub fn wait_check(node: &Node) {
    for _ in 0..2 {
        let before = wait_status(node, "checked", Value::is_string);
        wait_status(node, "checked", |checked| *checked != before);
    }
}

fn flip_bit(path: &str) {
    let mut content = fs::read(path).unwrap();
    *content.last_mut().unwrap() ^= 1;
    let copy = Path::new(path).with_file_name("copy");
    fs::write(&copy, content).unwrap();
    fs::rename(copy, path).unwrap();
}

fn spans_in(report: &str) -> Vec<&str> {
    report.lines().filter_map(|line| Some(line.split_once("restorable from")?.1)).collect()
}

#[test]
fn lost_files_are_gaps_until_they_are_back() {
    let mut cluster = Cluster::start(1);
    schedule(&mut cluster, &["--backup-interval=1s"]);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let [[lost, _], _, [cut, _], _] = ["2", "3", "4", "5"].map(|value| put_backed_up(node, value));
    wait_spans(node, json!([[1, 5]]));
    assert_eq!(metric(node, "last_loss_timestamp_seconds"), 0);

    let contents = [&lost, &cut].map(|path| fs::read(path).unwrap());
    fs::remove_file(&lost).unwrap();
    fs::write(&cut, &contents[1][1..]).unwrap();
    wait_spans(node, json!([[1, 1], [2, 3], [4, 5]]));
    let (code, status) = node.report();
    assert!(code == Some(0) && status.matches("the backups have a gap").count() == 2, "{status}");
    assert_eq!(["gaps", "gap", "damaged_files"].map(|name| metric(node, name)), [2, 0, 1]);
    assert!(metric(node, "last_loss_timestamp_seconds") > 0);
    node.wait_logged("the backups are damaged", 3);
    let (code, report, _) = shell.run("inspect backups");
    assert_eq!((code, spans_in(&report)), (Some(1), spans_in(&status)));

    fs::write(lost, &contents[0]).unwrap();
    fs::write(cut, &contents[1]).unwrap();
    wait_spans(node, json!([[1, 5]]));
    shell.must_run("inspect backups");
}

#[test]
fn corruption_is_found_without_the_private_key() {
    let mut cluster = Cluster::start(1);
    let flags = ["--backup-interval=1s", RECIPIENTS];
    schedule(&mut cluster, &[&flags[..], &["--backup-verify-interval=0s"]].concat());
    let shell = Shell::new(&cluster);
    let [[archive, _], [_, backup], _] = ["2", "3", "4"].map(|value| put_backed_up(&cluster.nodes[0], value));
    shell.must_run("inspect backups");
    flip_bit(&archive);
    flip_bit(&backup);
    wait_check(&cluster.nodes[0]);
    assert_eq!(metric(&cluster.nodes[0], "damaged_files"), 0);
    assert_eq!(spans_in(&shell.run("inspect backups").1).len(), 2);

    schedule(&mut cluster, &[&flags[..], &["--backup-verify-interval=1s"]].concat());
    let node = &cluster.nodes[0];
    wait_status(node, "damaged_files", |files| files == 2);
    // The archive replaces the corrupt backup.
    wait_spans(node, json!([[1, 1], [2, 4]]));
    wait_status(node, "verified", Value::is_string);

    // Putting a file back is enough, even without the periodic verification.
    flip_bit(&archive);
    wait_spans(node, json!([[1, 4]]));
    cluster.nodes[0].kill();
    flip_bit(&backup);
    cluster.nodes[0].add_flag("--backup-verify-interval=0s");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_logged("a corrupt backup was repaired", 2);
    wait_status(&cluster.nodes[0], "damaged_files", |files| files == 0);
}

#[test]
fn no_marker_overrules_an_intact_backup() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let target = schedule(&mut cluster, &[]);
    let backup = wait_backup(&cluster.nodes[0])["url"].as_str().unwrap().to_owned();
    cluster.nodes[0].stop();
    let checksum = all_files(&target).into_iter().find(|path| path.ends_with(".checksum")).unwrap();
    fs::remove_file(target.join(checksum)).unwrap();
    for suffix in ["partial", "corrupt", &format!("s1-c{:032}.checksum", 0)] {
        fs::write(format!("{backup}.{suffix}"), "").unwrap();
    }
    let shell = Shell::new(&cluster);
    assert_eq!(shell.must_run("get k --from backups"), "v");
    shell.must_run("inspect backups");

    cluster.nodes[0].add_flag("--backup-interval=1s");
    cluster.nodes[0].start();
    wait_check(&cluster.nodes[0]);
    assert!(Path::new(&backup).exists());
}

#[test]
fn lost_backup_is_reported_without_a_gap() {
    let mut cluster = Cluster::start(1);
    schedule(&mut cluster, &["--backup-interval=1s"]);
    let node = &cluster.nodes[0];
    let [[_, backup], _] = ["2", "3"].map(|value| put_backed_up(node, value));
    fs::write(&backup, "cut").unwrap();
    let shell = Shell::new(&cluster);
    assert_eq!(shell.must_run("history k --from backups").lines().count(), 2);
    assert!(shell.run("list-backups backups").2.contains("may be corrupt or truncated"));

    fs::remove_file(backup).unwrap();
    wait_status(node, "damaged", |damaged| damaged[0]["damage"] == "missing");
    wait_spans(node, json!([[1, 3]]));
}

/// No backup is due, and the damage is not in the newest file.
#[test]
fn loss_of_the_newest_moment_starts_a_backup() {
    let mut cluster = Cluster::start(1);
    schedule(&mut cluster, &["--backup-verify-interval=1s"]);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    put_archived(node, "k", "v");
    let first = wait_status(node, "last", Value::is_object)["url"].as_str().unwrap().to_owned();
    flip_bit(&first);
    wait_spans(node, json!([[2, 2]]));
    assert_eq!(shell.must_run("get k --from backups"), "v");
    assert_eq!(shell.run("status").0, Some(0));
    flip_bit(&first);
    wait_spans(node, json!([[1, 2]]));
}

#[test]
fn encrypted_backup_without_checksum_is_replaced() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &["--backup-interval=1s", RECIPIENTS]);
    let node = &cluster.nodes[0];
    let first = wait_status(node, "last", Value::is_object);
    let mut paths = all_files(&target).into_iter().map(|path| target.join(path));
    fs::remove_file(paths.find(|path| text(path).ends_with(".checksum")).unwrap()).unwrap();
    wait_status(node, "last", |last| last["url"] != first["url"]);
    wait_status(node, "unverifiable_files", |files| files == 1);
    assert!(node.report().1.contains("without a checksum: 1"));
}

#[test]
fn gap_leaves_with_the_retention() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &["--backup-interval=1s"]);
    let node = &cluster.nodes[0];
    let [cut, _] = put_backed_up(node, "2");
    fs::write(&cut, "").unwrap();
    put_backed_up(node, "3");
    wait_spans(node, json!([[1, 1], [2, 3]]));
    put_backed_up(node, "4");

    schedule(&mut cluster, &["--backup-interval=1s", "--backup-retention=1s"]);
    let node = &cluster.nodes[0];
    wait_spans(node, json!([[4, 4]]));
    wait_for("only the newest backup", || (files(&target).len() == 1).then_some(()));
    assert_eq!(["gaps", "damaged_files"].map(|name| metric(node, name)), [0, 0]);
}

#[test]
fn unreachable_target_is_no_loss() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &["--backup-interval=1s"]);
    let (node, away) = (&cluster.nodes[0], target.with_extension("away"));
    fs::rename(&target, &away).unwrap();
    node.must_put("k", "v");
    node.wait_logged("cannot check the backups", 1);
    wait_status(node, "error", Value::is_object);
    fs::rename(away, target).unwrap();
    wait_spans(node, json!([[1, 2]]));
    wait_check(node);
    assert_eq!(metric(node, "last_loss_timestamp_seconds"), 0);
}

#[test]
fn moments_in_a_mistyped_target_are_a_gap() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    put_archived(&cluster.nodes[0], "k", "2");
    schedule(&mut cluster, &["--backup-to", text(&target.with_extension("typo"))]);
    wait_spans(&cluster.nodes[0], json!([[2, 2]]));
    cluster.nodes[0].must_put("k", "3");
    cluster.nodes[0].must_put("k", "4");
    super::wait_archived(&cluster.nodes[0]);
    schedule(&mut cluster, &[]);
    wait_spans(&cluster.nodes[0], json!([[1, 2], [4, 4]]));
    assert_eq!(cluster.nodes[0].status().unwrap()["backup"]["other_histories"], json!([]));
}

#[test]
fn target_has_a_directory_for_each_hour() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    let archive = put_archived(&cluster.nodes[0], "k", "v");
    let backup = wait_status(&cluster.nodes[0], "last", Value::is_object);
    for url in [&archive, backup["url"].as_str().unwrap()] {
        assert_eq!(Path::new(url).ancestors().nth(2), Some(target.as_path()));
    }
    assert_eq!(Shell::new(&cluster).must_run("get k --from backups"), "v");
}

#[test]
fn backups_leave_inodes_for_the_log() {
    let Some(unshare) = require_mount_namespace() else { return };
    let mut cluster = Cluster::new(1);
    let (disk, node) = (cluster.root.path().join("disk"), &mut cluster.nodes[0]);
    node.dir = disk.join("data");
    node.mount_tmpfs(unshare, &disk, "400m,nr_inodes=66");
    node.set_flags(&["--backup-to", text(&disk.join("backups")), "--backup-interval=1s"]);
    node.start();
    wait_status(node, "last", Value::is_object);
    wait_for("a lack of inodes", || {
        node.put_with_retries("k", "v");
        node.status()?["backup"]["error"].to_string().contains("inodes").then_some(())
    });
    for nth in 0..7 {
        fs::write(node.path(disk.join(nth.to_string())), "").unwrap();
    }
    wait_status(node, "log_lacks_space", |lacks| lacks == true);
}
