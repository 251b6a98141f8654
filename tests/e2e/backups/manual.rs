//! Tests `raftkv backup` with unusual directories, and with a signal.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, kill_process};

use super::archive::schedule;
use super::checks::RECIPIENTS;
use super::{all_files, text, wait_status};
use crate::harness::{Cluster, KillOnDrop, binary, command, raftkv, wait_for};
use crate::requirements::require_program;
use crate::shell::Shell;

#[test]
fn plaintext_among_encrypted_backups_is_refused() {
    let mut cluster = Cluster::start(1);
    let target = schedule(&mut cluster, &[RECIPIENTS]);
    let shell = Shell::new(&cluster);
    for destination in ["backups", "backups/monday", "backups --force"] {
        shell.must_fail(&format!("backup {destination}"), 3, &["--recipients", "--allow-plaintext"]);
    }
    assert!(super::files(&target).iter().all(|name| name.ends_with(".age")));
    shell.must_run(&format!("backup manual/ {}", RECIPIENTS.replace("backup-", "")));
    shell.must_fail("backup manual/", 3, &["--recipients"]);
    shell.must_run("backup manual/ --allow-plaintext");

    schedule(&mut cluster, &["--backup-allow-plaintext"]);
    wait_status(&cluster.nodes[0], "last", |last| last["recipients"].is_null());
    shell.must_run("backup backups");
}

#[test]
fn write_only_directory_takes_a_backup() {
    // Root ignores the mode of a directory, unless it gives up its capabilities.
    let is_root = rustix::process::geteuid().is_root();
    if is_root && !require_program("setpriv") {
        return;
    }
    let cluster = Cluster::start(1);
    let directory = cluster.root.path().join("drop");
    fs::create_dir(&directory).unwrap();
    fs::set_permissions(&directory, Permissions::from_mode(0o300)).unwrap();
    let outputs = ["monday", ""].map(|name| {
        let mut backup = command(if is_root { "setpriv" } else { "env" });
        backup.args(is_root.then_some("--bounding-set=-all")).arg(binary());
        backup.args(["backup", text(&directory.join(name)), "--endpoints", &cluster.nodes[0].endpoint()]);
        backup.output().unwrap()
    });
    fs::set_permissions(&directory, Permissions::from_mode(0o700)).unwrap();
    for output in outputs {
        assert!(
            output.status.success() && String::from_utf8_lossy(&output.stderr).contains("cannot check"),
            "{output:?}"
        );
    }
    let names = Vec::from_iter(all_files(&directory));
    assert!(
        matches!(&names[..], [first, second] if first == "monday" && second.ends_with(".manual.backup")),
        "{names:?}"
    );
}

#[test]
fn backup_goes_where_a_new_link_points() {
    let cluster = Cluster::start(1);
    let link = cluster.root.path().join("latest");
    symlink("monday", &link).unwrap();
    let shell = Shell::new(&cluster);
    shell.must_run("backup latest");
    assert!(link.is_symlink());
    shell.must_run("inspect monday");
}

#[test]
fn interrupted_backup_leaves_no_file() {
    let cluster = Cluster::start(1);
    let (node, directory) = (&cluster.nodes[0], cluster.root.path().join("backups"));
    fs::create_dir(&directory).unwrap();
    node.signal(Signal::STOP);
    let mut backup = raftkv(&["backup", text(&directory.join("monday")), "--endpoints", &node.endpoint()]);
    let mut backup = KillOnDrop(backup.arg("--timeout=30s").spawn().unwrap());
    wait_for("a partial file", || all_files(&directory).pop_first());
    kill_process(Pid::from_child(&backup.0), Signal::TERM).unwrap();
    assert_eq!((backup.0.wait().unwrap().code(), all_files(&directory).len()), (Some(143), 0));
}

#[test]
fn abandoned_partial_files_are_removed() {
    let mut cluster = Cluster::start(1);
    let target = cluster.root.path().join("backups");
    fs::create_dir(&target).unwrap();
    let leave = |name: &str, hours: u64| {
        let path = target.join(name);
        File::create(&path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(hours * 3600)).unwrap();
        path
    };
    let kept = [leave("raftkv-partial-backup-active", 23), leave("raftkv-notes", 25)];
    let abandoned = leave("raftkv-partial-backup-killed", 25);
    Shell::new(&cluster).must_run("backup backups");
    assert!(!abandoned.exists());

    let abandoned = leave("raftkv-partial-backup-killed", 25);
    schedule(&mut cluster, &[]);
    wait_for("the leader's cleanup", || (!abandoned.exists()).then_some(()));
    assert!(kept.iter().all(|path| path.exists()));
}
