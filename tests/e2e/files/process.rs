//! Tests the watcher as a long-running process in a container or under a supervisor.

use super::*;
use crate::harness::{binary, command};
use crate::requirements::{require, require_mount_namespace, succeeds};

#[test]
fn command_succeeds_although_sigchld_is_ignored() {
    if !require("GNU env", succeeds("env --ignore-signal=CHLD true")) {
        return;
    }
    let cluster = Cluster::start(1);
    let mut env = command("env");
    env.args(["--ignore-signal=CHLD", &binary()]);
    let (code, log) = run_once(&cluster, env, &["--check", "true", "--", "true"]);
    assert_eq!(code, Some(0), "{log}");
}

#[test]
fn watcher_as_pid_1_reaps_orphans() {
    let Some(mut unshare) = require_mount_namespace() else { return };
    let cluster = Cluster::start(1);
    unshare.args(["--pid", "--kill-child", "--mount-proc", &binary()]);
    // The observer outlives the command. It ends an orphan, and waits until that is no zombie.
    let script = "orphan=$(sleep 600 > /dev/null & echo $!)
        (kill $orphan; while [ -e /proc/$orphan ]; do sleep 0.05; done; echo reaped >&2) &";
    Watcher::launch(&cluster, unshare, &["--", "sh", "-c", script]).wait_logged("reaped");
}

#[test]
fn watcher_continues_with_a_changed_password() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.write("admin", "the password of root\n");
    shell.add_user("web", "web/");
    for line in ["user add root --new-password-file admin", "user grant root root", "put web/a 1", "auth enable"] {
        shell.must_run(line);
    }
    let watcher = Watcher::start(&cluster, &["--user", "web", "--password-file", "password"]);
    watcher.wait_files(&[("a", "1")]);

    let root = shell.with("RAFTKV_USER", "root").with("RAFTKV_PASSWORD_FILE", "admin");
    shell.write("password", "another password\n");
    root.must_run("user passwd web --new-password-file password");
    root.must_run("put web/a 2");
    watcher.wait_files(&[("a", "2")]);
    watcher.wait_logged("reloading the password");
}
