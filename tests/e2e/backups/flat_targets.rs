//! Tests targets whose scheduled backups are outside the subdirectories of their hours.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::archive::schedule;
use super::{files, text, wait_backup, wait_status};
use crate::disk::data_directory::Directory;
use crate::harness::{Cluster, wait_for};
use crate::shell::Shell;

/// Version 0.2 wrote such paths. This version cannot read the files, so their content is arbitrary.
#[test]
fn retention_leaves_unreadable_old_files_alone() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].kill();
    let target = cluster.root.path().join("backups");
    let hour = "raftkv-3a4095bb00c5ec77-20200101T03";
    let backup = format!("{hour}3404.204Z-i9-r2-afe938e037eac92c.backup");
    let archive = format!("{hour}3404.794Z-i14-r3-afe938e037eac92c-e51d129dc303cdec.archive");
    let newer_backup = format!("{hour}3411.144Z-i16-r4-b431c767dcc30516.backup");
    let unfinished = format!("{hour}3412.000Z-i17-r5-f0d0bfd8574dded6.backup.partial");
    fs::create_dir_all(target.join(hour)).unwrap();
    for path in [backup, format!("{hour}/{archive}"), archive, newer_backup, unfinished] {
        fs::write(target.join(path), "unreadable").unwrap();
    }
    let before = Directory::read(&target);

    let node = &mut cluster.nodes[0];
    let flags = ["--backup-interval=1s", "--backup-retention=1s", "--backup-verify-interval=1s"];
    node.set_flags(&[&["--backup-to", text(&target)], &flags[..]].concat());
    node.start();
    node.wait_ready();
    let first = PathBuf::from(wait_backup(node)["url"].as_str().unwrap());
    node.must_put("k", "new");
    wait_for("the retention", || (!first.exists()).then_some(()));
    wait_status(node, "verified", Value::is_string);
    node.stop();

    let mut after = Directory::read(&target);
    after.files.retain(|path, _| path.starts_with(hour));
    assert_eq!(after, before);
}

#[test]
fn backup_outside_its_hour_gets_a_warning() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[]);
    let backup = target.join(files(&target).first().unwrap());
    let copy = cluster.root.path().join("copy");
    fs::create_dir(&copy).unwrap();
    fs::copy(&backup, copy.join(backup.file_name().unwrap())).unwrap();
    let (_, _, notes) = Shell::new(&cluster).run("restore copy --data-dir new");
    assert!(notes.contains("leaving out all writes"), "{notes}");
}
