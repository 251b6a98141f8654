//! Tests the ways to get data back: a backup file, the continuous backups, and the history.

use crate::harness::{Cluster, wait_for};
use crate::shell::Shell;

#[test]
fn backup_file_restores_a_lost_disk() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put greeting hello");
    shell.must_run("backup first.backup");
    shell.must_run("put greeting later");

    cluster.nodes[0].wipe();
    shell.must_run("restore first.backup --data-dir raftkv-1");
    cluster.start_all();
    assert_eq!(cluster.nodes[0].must_get("greeting"), b"hello");
}

#[test]
fn continuous_backups_restore_a_lost_disk() {
    let target = tempfile::tempdir().unwrap();
    let target = target.path().to_str().unwrap();
    let mut cluster = Cluster::with_flags(1, &["--backup-to", target]);
    cluster.start_all();
    let shell = Shell::new(&cluster);
    shell.must_run("put greeting hello");
    wait_for("the backup", || shell.run(&format!("export --from {target}")).1.contains("hello").then_some(()));

    cluster.nodes[0].wipe();
    shell.must_run(&format!("restore {target} --data-dir raftkv-1"));
    cluster.start_all();
    assert_eq!(cluster.nodes[0].must_get("greeting"), b"hello");
}

#[test]
fn undo_brings_a_deleted_key_back() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put greeting hello");
    shell.must_run("del greeting");
    shell.must_run("undo 3 --yes");
    assert_eq!(cluster.nodes[0].must_get("greeting"), b"hello");
}
