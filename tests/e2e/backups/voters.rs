//! Tests voters that would not continue the leader's backups.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::Value;

use super::checks::RECIPIENTS;
use super::{files, text, wait_backup, wait_status};
use crate::harness::{Cluster, Node};

fn restart_with(node: &mut Node, flags: &[&str]) {
    node.stop();
    node.set_flags(flags);
    node.start();
    node.wait_ready();
}

#[test]
fn voter_without_the_target_is_named_until_fixed() {
    let mut cluster = Cluster::new(3);
    let [shared, mount] = ["shared", "mount"].map(|name| cluster.root.path().join(name));
    fs::create_dir(&mount).unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.set_flags(&["--backup-to", text(&shared)]));
    cluster.nodes[2].set_flags(&["--last-resort"]);
    cluster.start_all();
    assert_eq!(cluster.nodes[0].wait_reported("BackupMisconfigured: member 3 has no --backup-to"), Some(1));
    wait_backup(&cluster.nodes[0]);

    restart_with(&mut cluster.nodes[2], &["--last-resort", "--backup-to", text(&mount)]);
    cluster.nodes[0].wait_reported("BackupMisconfigured: member 3 cannot find");
    let (_, report) = cluster.nodes[2].report();
    assert!(report.matches("BackupMisconfigured").count() == 1 && report.contains(text(&shared)), "{report}");

    // The paths may differ, as long as they lead to the same place.
    fs::remove_dir(&mount).unwrap();
    symlink(&shared, &mount).unwrap();
    cluster.nodes[0].wait_reported("The cluster is healthy");
}

#[test]
fn leader_writes_no_plaintext_once_a_voter_has_keys() {
    let mut cluster = Cluster::new(3);
    let target = cluster.root.path().join("backups");
    let flags = ["--backup-to", text(&target), "--backup-interval=1s", RECIPIENTS];
    cluster.nodes.iter_mut().for_each(|node| node.set_flags(&flags[..3]));
    cluster.start_all();
    wait_backup(&cluster.nodes[0]);

    restart_with(&mut cluster.nodes[2], &[&flags[..], &["--last-resort"]].concat());
    cluster.must_agree();
    cluster.nodes[0].wait_reported("BackupMisconfigured: member 1 has no --backup-recipients");
    cluster.nodes[0].put_with_retries("password", "hunter2");
    wait_status(&cluster.nodes[0], "error", |error| error.to_string().contains("must be encrypted"));

    cluster.nodes[..2].iter_mut().for_each(|node| restart_with(node, &flags));
    wait_backup(&cluster.nodes[0]);
    assert_eq!(wait_status(&cluster.nodes[0], "gaps", Value::is_array)[0], Value::Null);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for name in files(&target) {
        assert!(!String::from_utf8_lossy(&fs::read(target.join(&name)).unwrap()).contains("hunter2"), "{name}");
    }
}
