//! Tests members that start with empty data directories, although their target has backups.

use std::fs::{self, DirBuilder, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::PathBuf;

use super::startup::{must_have_data, must_wait, start_with_data};
use crate::harness::{Cluster, Node, must_run, run, wait_for};
use crate::requirements::require_program;

/// Returns members that are not started, and their target.
fn with_target(count: usize) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::with_flags(count, &["--request-timeout=500ms"]);
    let target = cluster.root.path().join("backups");
    cluster.nodes.iter_mut().for_each(|node| node.add_flag(&format!("--backup-to={}", target.display())));
    (cluster, target)
}

/// Returns members that have lost their data, and the target that has it.
fn after_the_loss_of_all_disks(count: usize) -> (Cluster, String) {
    let (mut cluster, target) = with_target(count);
    let target = target.display().to_string();
    start_with_data(&mut cluster);
    wait_for("the key in the backups", || (run(&["get", "k", "--from", &target]).0 == Some(0)).then_some(()));
    cluster.nodes.iter_mut().for_each(Node::wipe);
    (cluster, target)
}

#[test]
fn empty_members_wait_for_a_restore() {
    let (mut cluster, target) = after_the_loss_of_all_disks(3);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.nodes.iter().for_each(|node| must_wait(node, "has the backups of an earlier cluster; check"));
    let node = &mut cluster.nodes[0];
    let dir = node.dir.display().to_string();
    assert_ne!(node.wait_reported(&format!("raftkv restore {target} --data-dir {dir}")), Some(0));

    node.kill();
    must_run(&["restore", &target, "--data-dir", &dir]);
    node.start();
    must_have_data(&cluster);
}

/// The member needs no peer, so it could bootstrap before its first listing has returned.
#[test]
fn single_member_waits_for_its_first_listing() {
    let (mut cluster, _) = after_the_loss_of_all_disks(1);
    cluster.nodes[0].start();
    must_wait(&cluster.nodes[0], "has the backups of an earlier cluster; check");
}

#[test]
fn empty_restore_starts_over_and_keeps_the_backups() {
    let (mut cluster, target) = after_the_loss_of_all_disks(3);
    let old_files = Vec::from_iter(fs::read_dir(&target).unwrap().map(|entry| entry.unwrap().path()));
    must_run(&["restore", "--empty", "--data-dir", cluster.nodes[0].dir.to_str().unwrap()]);
    cluster.start_all();
    assert_eq!(cluster.nodes[2].get("k").unwrap().status, 404);
    cluster.nodes[2].put_with_retries("k", "new");
    assert!(old_files.iter().all(|path| path.exists()));
}

/// The others see an empty mount point, and are a majority.
#[test]
fn backups_at_one_member_stop_the_others() {
    let (mut cluster, _) = after_the_loss_of_all_disks(3);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_alive();
    let unmounted = format!("--backup-to={}", cluster.root.path().join("unmounted").display());
    for node in &mut cluster.nodes[1..] {
        node.set_flags(&["--request-timeout=500ms", &unmounted]);
        node.start();
        must_wait(node, "cannot rule out backups of an earlier cluster");
    }
}

#[test]
fn unreadable_target_delays_only_a_bootstrap() {
    let (mut cluster, target) = with_target(3);
    let share = cluster.root.path().join("share");
    symlink(&share, &target).unwrap();
    cluster.nodes.iter_mut().for_each(Node::start);
    must_wait(&cluster.nodes[0], "cannot check whether --backup-to has the backups");
    fs::create_dir(&share).unwrap();
    cluster.nodes.iter().for_each(Node::wait_ready);
    cluster.nodes[0].put_with_retries("k", "v");

    fs::rename(&share, share.with_extension("away")).unwrap();
    cluster.nodes[1].kill();
    cluster.nodes[2].wipe();
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    must_have_data(&cluster);
}

/// The share is not mounted, so its mount point is empty, and the member cannot write to it.
#[test]
fn empty_mount_point_delays_a_bootstrap() {
    // Root ignores the mode of a directory, unless it gives up its capabilities.
    let is_root = rustix::process::geteuid().is_root();
    if is_root && !require_program("setpriv") {
        return;
    }
    let mut cluster = Cluster::with_flags(1, &["--request-timeout=500ms"]);
    let share = cluster.root.path().join("share");
    DirBuilder::new().mode(0o555).create(&share).unwrap();
    let node = &mut cluster.nodes[0];
    if is_root {
        node.launcher = vec!["setpriv".into(), "--bounding-set=-all".into()];
    }
    node.add_flag(&format!("--backup-to={}", share.join("backups").display()));
    node.start();
    must_wait(node, "cannot check whether --backup-to has the backups");
    fs::set_permissions(&share, Permissions::from_mode(0o755)).unwrap();
    node.wait_ready();
}

#[test]
fn manual_backups_do_not_delay_a_bootstrap() {
    let other = Cluster::start(1);
    let (mut cluster, target) = with_target(1);
    fs::create_dir(&target).unwrap();
    must_run(&["backup", target.to_str().unwrap(), "--endpoints", &other.nodes[0].endpoint()]);
    cluster.start_all();
}
