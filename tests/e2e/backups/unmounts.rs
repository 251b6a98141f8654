//! Tests a member whose share for the backups is unmounted.

use std::fs;

use super::{all_files, text, wait_status};
use crate::harness::{Cluster, must_run, wait_for};
use crate::requirements::require_mount_namespace;

/// The first leader takes no backups, so the follower has no file to look for in its share.
#[test]
fn new_leader_writes_nothing_below_a_mount_point() {
    let Some(unshare) = require_mount_namespace() else { return };
    let mut cluster = Cluster::start(3);
    let (share, follower) = (cluster.root.path().join("share"), cluster.follower());
    fs::create_dir(&share).unwrap();
    let node = &mut cluster.nodes[follower];
    node.stop();
    // A background shell unmounts the share once its file `mounted` is deleted.
    let path = text(&share);
    let unmount = format!("while [ -e {path}/mounted ] && kill -0 $$; do sleep 0.1; done; umount -l {path}");
    node.prepare_with(unshare, &format!("mount -t tmpfs tmpfs {path} && touch {path}/mounted && ({{ {unmount}; }} &)"));
    node.set_flags(&["--backup-to", text(&share.join("backups"))]);
    node.start();
    node.wait_ready();

    fs::write(node.path(share.join("witness")), "").unwrap();
    fs::remove_file(node.path(share.join("mounted"))).unwrap();
    wait_for("the unmount", || (!node.path(share.join("witness")).exists()).then_some(()));
    must_run(&["leader", "transfer", &node.id.to_string(), "--endpoints", &node.endpoint()]);
    wait_status(node, "error", |error| error.to_string().contains("is no longer mounted"));
    assert_eq!(all_files(&share).len(), 0);
}

/// The machine reboots, and cannot mount the share.
#[test]
fn restart_without_the_share_writes_nothing() {
    let Some(unshare) = require_mount_namespace() else { return };
    let mut cluster = Cluster::new(1);
    let share = cluster.root.path().join("share");
    let node = &mut cluster.nodes[0];
    node.mount_tmpfs(unshare, &share, "200m");
    node.set_flags(&["--backup-to", text(&share.join("backups"))]);
    node.start();
    let record = node.dir.join("backup-mount");
    wait_for("the record of the mount", || record.exists().then_some(()));
    node.stop();

    node.launcher.clear();
    node.start();
    node.put_with_retries("k", "v");
    wait_status(node, "error", |error| error.to_string().contains("is no longer mounted"));
    assert_eq!(all_files(&share).len(), 0);

    // The operator has given up the share on purpose.
    node.stop();
    fs::remove_file(record).unwrap();
    node.start();
    wait_for("a local backup", || (!all_files(&share).is_empty()).then_some(()));
}
