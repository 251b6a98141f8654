//! Tests `watch --files`.

use std::os::unix::fs::{MetadataExt, chown, symlink};

use rustix::process::{Signal, geteuid};

use super::*;
use crate::harness::{binary, command, copy_dir, wait_for};
use crate::requirements::{require, require_strace};

const WATCH: &str = "watch web/ --prefix --files config";

fn copies(shell: &Shell) -> usize {
    fs::read_dir(shell.dir.join(".config.raftkv")).unwrap().count()
}

/// Checks that a watcher does not start. A watcher that does start never exits, so this first waits
/// for the message, which has a deadline.
fn must_refuse(cluster: &Cluster, shell: &Shell, why: &str) {
    Watcher::start(cluster, &[]).wait_logged(why);
    shell.must_fail(WATCH, 3, &[why]);
}

#[test]
fn directory_catches_up_after_restart_and_outage() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1"), ("d/gone", "1")]);
    fs::create_dir(shell.dir.join("config")).unwrap();
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1"), ("d/gone", "1")]);
    let mode = |path: &str| fs::metadata(shell.dir.join(path)).unwrap().mode() & 0o777;
    assert_eq!(["config", "config/d", "config/a"].map(mode), [0o700, 0o700, 0o600]);
    drop(watcher);

    push(&shell, &[("a", "1"), ("d/new", "2")]);
    block_on(cluster.nodes[0].client().compact(revision(&cluster.nodes[0]))).unwrap();
    cluster.nodes[0].kill();
    let mut strict_umask = command("sh");
    strict_umask.args(["-c", "umask 077 && exec \"$0\" \"$@\"", &binary()]);
    let watcher = Watcher::launch(&cluster, strict_umask, &["--mode", "640", "--keep-replaced", "1s"]);
    watcher.wait_logged("retrying");
    watcher.wait_files(&[("a", "1"), ("d/gone", "1")]);

    cluster.start_all();
    wait_for("the new file", || shell.dir.join("config/d/new").exists().then_some(()));
    watcher.wait_files(&[("a", "1"), ("d/new", "2")]);
    assert_eq!(["config", "config/d", "config/a"].map(mode), [0o750, 0o750, 0o640]);
    wait_for("the deletion of the replaced copy", || (copies(&shell) == 1).then_some(()));
}

#[test]
fn watcher_recovers_from_deleted_copies() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("no files under \"web/\"; check the prefix");
    push(&shell, &[("a", "1"), ("b", "1")]);
    watcher.wait_logged("has 2 files");

    fs::remove_dir_all(shell.dir.join(".config.raftkv")).unwrap();
    push(&shell, &[("a", "2"), ("b", "1")]);
    watcher.wait_files(&[("a", "2"), ("b", "1")]);
    shell.must_fail(WATCH, 3, &["another `raftkv watch`"]);
}

#[test]
fn unusable_keys_do_not_stop_the_other_files() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    push(&shell, &[("a", "1"), ("d/f", "1")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1"), ("d/f", "1")]);
    let first_copy = fs::canonicalize(&watcher.directory).unwrap();

    for name in ["a/b", "d"].map(str::to_owned).into_iter().chain(unusable_names(&shell)) {
        put(node, format!("web/{name}"), "new");
    }
    put(node, "web/a", "2");
    watcher.wait_files(&[("a", "2"), ("d/f", "1")]);
    assert_eq!(watcher.log().matches("skipping the key").count(), 15, "{}", watcher.log());
    assert_eq!(read_files(&first_copy).unwrap(), files(&[("a", "1"), ("d/f", "1")]));
    let everything = read_files(&shell.dir.join(".config.raftkv")).unwrap();
    assert!(!everything.values().any(|content| content == b"new") && copies(&shell) == 2);

    shell.must_run("del web/a");
    watcher.wait_files(&[("a/b", "new"), ("d/f", "1")]);
}

#[test]
fn command_is_retried_and_sees_combined_changes() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    put(node, "web/a", "1");
    // The command reads the file at its start and at its end, and exits with the code in `code`.
    let script = "cat config/a >> runs; until [ -e code ]; do sleep 0.05; done
        code=$(cat code); rm code; echo \"-$(cat config/a)\" >> runs; exit $code";
    let watcher = Watcher::start(&cluster, &["--", "sh", "-c", script]);
    let wait_runs = |expected: &str| {
        let runs = || fs::read_to_string(shell.dir.join("runs")).unwrap_or_default();
        wait_for_or(|| format!("{expected:?}, not {:?}", runs()), || (runs() == expected).then_some(()));
    };
    wait_runs("1");
    shell.write("code", "7");
    wait_runs("1-1\n1");
    watcher.wait_logged("(exit code 7); retrying");

    for value in ["2", "3", "4"] {
        put(node, "web/a", value);
    }
    watcher.wait_logged("sh is still running");
    shell.write("code", "0");
    wait_runs("1-1\n1-1\n4");
    shell.write("code", "0");
    wait_runs("1-1\n1-1\n4-4\n");

    // A write that changes no file runs no command.
    put(node, "web/a", "4");
    put(node, "web/..", "4");
    watcher.wait_logged("skipping the key");
    put(node, "web/a", "5");
    wait_runs("1-1\n1-1\n4-4\n5");
}

#[test]
fn files_stay_while_another_cluster_is_empty() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    let mut watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1")]);

    cluster.nodes[0].wipe();
    cluster.start_all();
    for _ in ["running", "restarted"] {
        watcher.wait_logged("keeping the files");
        watcher.wait_files(&[("a", "1")]);
        drop(watcher);
        watcher = Watcher::start(&cluster, &[]);
    }

    // Once the new cluster has had the files, it may also delete them.
    watcher.wait_logged("keeping the files");
    push(&shell, &[("a", "1")]);
    watcher.wait_logged("has 1 file");
    shell.must_run("del web/a");
    watcher.wait_files(&[]);
}

/// The disk of a virtual machine goes back to a snapshot, so the cluster reuses its revisions.
#[test]
fn directory_follows_a_rolled_back_cluster() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let snapshot = shell.dir.join("disk");
    push(&shell, &[("a", "1")]);
    cluster.nodes[0].stop();
    copy_dir(&cluster.nodes[0].dir, &snapshot);
    cluster.start_all();
    push(&shell, &[("a", "2"), ("b", "2")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "2"), ("b", "2")]);

    cluster.nodes[0].wipe();
    fs::rename(snapshot, &cluster.nodes[0].dir).unwrap();
    cluster.start_all();
    watcher.wait_files(&[("a", "1")]);
}

#[test]
fn watcher_leaves_a_hung_member() {
    let cluster = Cluster::start(3);
    put(&cluster.nodes[0], "web/a", "1");
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_files(&[("a", "1")]);

    cluster.nodes[0].signal(Signal::STOP);
    let stopped = std::time::Instant::now();
    cluster.nodes[1].put_with_retries("web/a", "2");
    watcher.wait_files(&[("a", "2")]);
    // Without its probes, the watcher would wait for 25 s of silence.
    assert!(stopped.elapsed().as_secs() < 20, "{:?}", stopped.elapsed());
}

#[test]
fn watcher_never_touches_the_files_of_others() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let config = shell.dir.join("config");
    push(&shell, &[("a", "1"), ("b", "1")]);

    write_files(&config, &files(&[("mine", "1")]));
    must_refuse(&cluster, &shell, "has not created");
    fs::rename(&config, shell.dir.join("moved")).unwrap();
    symlink("moved", &config).unwrap();
    must_refuse(&cluster, &shell, "has not created");
    assert_eq!(read_files(&config).unwrap(), files(&[("mine", "1")]));
    fs::remove_file(&config).unwrap();

    let watcher = Watcher::start(&cluster, &["--keep-replaced", "1s"]);
    watcher.wait_files(&[("a", "1"), ("b", "1")]);
    shell.must_fail(WATCH, 3, &["another `raftkv watch`"]);

    let edited_copy = fs::canonicalize(&config).unwrap();
    let edits = files(&[("b", "edited"), ("mine", "1")]);
    write_files(&config, &edits);
    put(node, "web/a", "2");
    watcher.wait_logged("another program has written b, mine;");
    watcher.wait_files(&[("a", "2"), ("b", "1")]);
    assert_eq!(read_files(&edited_copy).unwrap(), edits);

    drop(watcher);
    write_files(&config, &files(&[("mine", "1")]));
    must_refuse(&cluster, &shell, "the file mine");
}

/// The watcher deletes its unfinished copy, which it must not look for in another program's directory.
#[test]
fn watcher_refuses_a_link_in_place_of_its_copies() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    let theirs = files(&[("staging/draft", "1")]);
    write_files(&shell.dir.join("theirs"), &theirs);
    symlink("theirs", shell.dir.join(".config.raftkv")).unwrap();
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("is not a directory that this user owns");
    assert_eq!(read_files(&shell.dir.join("theirs")).unwrap(), theirs);
}

/// The owner of that directory could swap the files that the service reads.
#[test]
fn watcher_refuses_the_copies_of_another_user() {
    if !require("root", geteuid().is_root()) {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    let theirs = shell.dir.join(".config.raftkv");
    fs::create_dir(&theirs).unwrap();
    chown(&theirs, Some(1000), None).unwrap();
    must_refuse(&cluster, &shell, "is not a directory that this user owns");
    assert_eq!(copies(&shell), 0);
}

/// After a power cut, a file has its content only if it was synced, and its name only if its
/// directory was synced.
#[test]
fn copy_is_durable_before_the_link_leads_to_it() {
    if !require_strace() {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("d/changed", "1"), ("e/same", "1")]);
    let mut strace = command("strace");
    strace.args(["-D", "-f", "-y", "-o", "trace", "-e", "signal=none", "-e", "trace=/^(fsync|rename.*)$", &binary()]);
    let mut watcher = Watcher::launch(&cluster, strace, &[]);
    watcher.wait_logged("of revision 2");
    let inode = || fs::metadata(shell.dir.join("config/e/same")).unwrap().ino();
    let first_inode = inode();
    put(&cluster.nodes[0], "web/d/changed", "2");
    watcher.wait_logged("of revision 3");
    watcher.process.0.kill().unwrap();
    assert_eq!(inode(), first_inode);

    let root = fs::canonicalize(&shell.dir).unwrap().display().to_string();
    let step = |line: &str| match line.split_once("fsync(") {
        Some((_, call)) => Some(call.split(['<', '>']).nth(1)?.replace(&root, "").replace("/.config.raftkv", "copies")),
        None => line.contains(" rename").then(|| if line.contains("/link\"") { "SWAP" } else { "RENAME" }.to_owned()),
    };
    let steps = Vec::from_iter(shell.read("trace").lines().filter_map(step)).join(" ").replace("copies/staging/", "");
    let publish = "manifest copies/staging RENAME copies SWAP ";
    let first = "files files/d files/d/changed files/e files/e/same";
    assert_eq!(steps, format!("{first} {publish} files files/d files/d/changed files/e {publish}"));
}
