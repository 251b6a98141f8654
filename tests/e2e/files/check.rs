//! Tests `watch --files --check`.

use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::harness::wait_for;

#[test]
fn rejected_push_is_taken_back() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let good = [("a", "good"), ("file", "1"), ("folder/deep/f", "1"), ("gone", "1")];
    push(&shell, &good);
    let check = "echo \"check $RAFTKV_EVENT_REVISION\" >> runs; grep -q good config/a";
    let watcher = Watcher::start(&cluster, &["--check", check, "--", "sh", "-c", "echo command >> runs"]);
    let wait_runs = |expected: &str| {
        let runs = || fs::read_to_string(shell.dir.join("runs")).unwrap_or_default().replace('\n', ",");
        wait_for_or(runs, || (runs() == expected).then_some(()));
    };
    wait_runs("check 2,command,");
    let identities = || good.map(|(path, _)| identity(&watcher.directory.join(path)));
    let before = identities();

    push(&shell, &[("a", "bad"), ("file/deep/f", "2"), ("folder", "2"), ("new/f", "2")]);
    watcher.wait_logged("the check has rejected revision 3 (exit code 1)");
    assert_eq!(read_files(&watcher.directory).unwrap(), files(&good));
    assert_eq!(names_in(&watcher.directory), [".raftkv", "a", "file", "folder", "gone"]);
    assert_eq!(identities(), before);

    // The command can report that the server is current again, although no file changes.
    push(&shell, &good);
    wait_runs("check 2,command,check 3,check 4,command,");
    let fixed = [("a", "good 2"), ("file/deep/f", "2"), ("folder", "2")];
    push(&shell, &fixed);
    wait_runs("check 2,command,check 3,check 4,command,check 5,command,");
    assert_eq!(read_files(&watcher.directory).unwrap(), files(&fixed));
    assert_eq!(watcher.log().matches("warning").count(), 1, "{}", watcher.log());
}

/// A file watch or a bind mount holds the directory open, and would not follow to a new one.
#[test]
fn emptied_directory_stays_until_a_file_needs_its_name() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let full = [("a", "1"), ("d/e/f", "1")];
    push(&shell, &full);
    shell.must_run(ONCE);
    let path = shell.dir.join("config/d/e");
    let held = File::open(&path).unwrap();

    push(&shell, &[("a", "1")]);
    shell.must_fail(&format!("{ONCE} --check false"), 6, &["rejected"]);
    shell.must_run(ONCE);
    assert!(names_in(&path).is_empty());
    push(&shell, &full);
    shell.must_run(ONCE);
    assert_eq!(identity(&path).0, held.metadata().unwrap().ino());

    push(&shell, &[("a", "1")]);
    shell.must_run(ONCE);
    push(&shell, &[("a", "1"), ("d", "2")]);
    shell.must_fail(&format!("{ONCE} --check false"), 6, &["rejected"]);
    assert!(path.is_dir());
    shell.must_run(ONCE);
    assert_eq!(shell.read("config/d"), "2");
}

#[test]
fn lost_connection_does_not_retry_a_rejected_push() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "bad")]);
    let watcher = Watcher::start(&cluster, &["--check", "grep -q good config/a"]);
    watcher.wait_logged("has rejected revision 2");

    cluster.nodes[0].kill();
    cluster.start_all();
    let metrics = || cluster.nodes[0].get("metrics").ok();
    wait_for("the new watch", || metrics().filter(|metrics| metrics.text().contains("\nraftkv_watchers 1\n")));
    push(&shell, &[("a", "good")]);
    watcher.wait_logged("has 1 file");
    assert_eq!(watcher.log().matches("has rejected").count(), 1, "{}", watcher.log());
}

#[test]
fn rollback_keeps_adopted_files() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let (config, adopted) = (shell.dir.join("config"), files(&[("d/a", "1")]));
    push(&shell, &[("d/a", "1"), ("d/b", "1")]);
    write_files(&config, &adopted);
    let before = (identity(&config.join("d/a")), mode_of(&config.join("d/a")));

    // No revision has passed the check, so the directory is not whole.
    let (code, log) = run_once(&cluster, raftkv(&[]), &["--check", "echo 1 > config/cache; false"]);
    assert_eq!(code, Some(1), "{log}");
    assert_eq!(read_files(&config).unwrap(), files(&[("cache", "1\n"), ("d/a", "1")]));
    assert_eq!((identity(&config.join("d/a")), mode_of(&config.join("d/a"))), before);

    shell.must_run(&format!("{ONCE} --check true"));
    assert_eq!((identity(&config.join("d/a")), mode_of(&config.join("d/a"))), (before.0, 0o600));
    shell.must_fail(&format!("{ONCE} --check="), 2, &["give a shell command"]);
}

#[test]
fn stopped_watcher_takes_an_unchecked_push_back() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    shell.must_run(ONCE);
    push(&shell, &[("a", "2")]);
    let mut watcher = Watcher::start(&cluster, &["--check", "echo checking >&2; exec sleep 600"]);
    watcher.wait_logged("checking");
    watcher.wait_files(&[("a", "2")]);
    // A service must not start on these files.
    shell.must_fail(&format!("{ONCE} --timeout 200ms"), 3, &["another `raftkv watch`"]);

    kill_process(Pid::from_child(&watcher.process.0), Signal::TERM).unwrap();
    watcher.process.0.wait().unwrap();
    assert_eq!(read_files(&watcher.directory).unwrap(), files(&[("a", "1")]));
}
