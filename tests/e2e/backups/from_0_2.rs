//! Reads a target that version 0.2 wrote. Its key `k` has its revision as its value.
//!
//! ```text
//! backup 2 ◀── archive 3 ◀── archive 4 ◀── archive 5, in the subdirectory of its hour
//!                            backup 4  ◀──┘
//! ```

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::archive::schedule;
use super::{files, text, wait_backup, wait_status};
use crate::disk::data_directory::Directory;
use crate::harness::{Cluster, copy_dir, wait_for};
use crate::pages::root;
use crate::shell::Shell;

const NO_REPLAY: &str = "restores only the full backups of version 0.2";
const TIME_OF_3: &str = "2026-12-31T03:34:04.794Z";

/// Returns a member that is not started, beside the directory `backups`.
fn cluster_with_target() -> (Cluster, PathBuf) {
    let cluster = Cluster::new(1);
    let target = cluster.root.path().join("backups");
    copy_dir(&root().join("tests/formats/0.2-target"), &target);
    (cluster, target)
}

#[test]
fn only_the_moments_of_full_backups_restore() {
    let (cluster, target) = cluster_with_target();
    let shell = Shell::new(&cluster);
    let oldest = files(&target).into_iter().find(|name| name.ends_with(".backup")).unwrap();
    for (source, value) in [("backups", "4"), ("backups --at 2", "2"), (&format!("backups/{oldest}"), "2")] {
        let (_, printed, notes) = shell.run(&format!("get k --from {source}"));
        assert!(printed == value && notes.contains(NO_REPLAY), "{source}: {printed} {notes}");
    }
    for moment in ["3", "5", TIME_OF_3, "2100-01-01T00:00:00Z"] {
        shell.must_fail(&format!("restore backups --data-dir new --to {moment}"), 1, &["does not cover", NO_REPLAY]);
    }
    let (_, report, _) = shell.run("inspect backups");
    assert!(report.contains(NO_REPLAY), "{report}");
}

#[test]
fn restored_cluster_leaves_the_old_files_alone() {
    let (mut cluster, target) = cluster_with_target();
    // The schedule would remove the first file, and mark the second, if they were its own.
    let oldest = files(&target).into_iter().find(|name| name.ends_with(".backup")).unwrap();
    fs::write(target.join(oldest.replace("-r2-", "-r1-") + ".partial"), "unfinished").unwrap();
    fs::write(target.join(oldest.replace("-r2-", "-r0-")), "corrupt").unwrap();
    let before = Directory::read(&target);

    let (code, _, notes) = Shell::new(&cluster).run("restore backups --data-dir raftkv-1");
    assert!(code == Some(0) && notes.contains("leaving out all writes"), "{notes}");
    let node = &mut cluster.nodes[0];
    let flags = ["--backup-interval=1s", "--backup-retention=1s", "--backup-verify-interval=1s"];
    node.set_flags(&[&["--backup-to", text(&target)], &flags[..]].concat());
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("k"), b"4");

    let first = PathBuf::from(wait_backup(node)["url"].as_str().unwrap());
    node.must_put("k", "new");
    wait_for("the retention", || (!first.exists()).then_some(()));
    wait_status(node, "verified", Value::is_string);
    node.stop();
    let mut after = Directory::read(&target);
    after.files.retain(|name, _| before.files.contains_key(name));
    assert_eq!(after, before);
}

/// Such a backup looks like one of 0.2 in a listing.
#[test]
fn backup_outside_its_hour_gets_a_warning() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    let backup = target.join(files(&target).first().unwrap());
    let (_, _, notes) = Shell::new(&cluster).run(&format!("restore {} --data-dir new", text(backup.parent().unwrap())));
    assert!(notes.contains("leaving out all writes") && !notes.contains(NO_REPLAY), "{notes}");
}
