//! Checks the notes and warnings whose text varies or whose command keeps running, and stops a
//! watch that runs a command.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use raftkv_test_support::shell::Shell;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, KillOnDrop, raftkv, wait_for};

#[test]
fn only_plain_status_prints_details_to_stderr() {
    let cluster = Cluster::start(1);
    assert_eq!(Shell::new(&cluster).run("status").2, "");
    let (_, _, notes) = Shell::new(&cluster).run("status -o plain");
    assert!(!notes.is_empty() && notes.lines().all(|line| line.starts_with("note: ")), "{notes}");
}

#[test]
fn watch_without_prefix_gets_a_hint() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.nodes[0].endpoint();
    cluster.nodes[0].must_put("config/db", "one");
    let mut watch = raftkv(&["watch", "config/", "--endpoints", &endpoint]);
    let mut watch = KillOnDrop(watch.stderr(Stdio::piped()).spawn().unwrap());
    let warning = BufReader::new(watch.0.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(warning.contains("add --prefix"), "{warning}");
}

/// The first run leaves a service in the background. The second is stopped while its child runs.
#[test]
fn stopped_watch_ends_only_its_running_command() {
    const SCRIPT: &str = r#"
        if [ "$(cat)" = first ]; then (read -r _ < service; echo survived > service.log) & exit; fi
        (trap 'echo stopped > child.log; exit' TERM; touch started; while :; do sleep 0.1; done) &
        wait"#;
    let cluster = Cluster::start(1);
    let (node, dir) = (&cluster.nodes[0], tempfile::tempdir().unwrap());
    let path = |name: &str| dir.path().join(name);
    assert!(std::process::Command::new("mkfifo").arg(path("service")).status().unwrap().success());
    node.must_put("k", "first");
    node.must_put("k", "second");
    let mut watch =
        raftkv(&["watch", "k", "--revision", "1", "--endpoints", &node.endpoint(), "--", "sh", "-c", SCRIPT]);
    let mut watch = KillOnDrop(watch.current_dir(&dir).spawn().unwrap());
    wait_for("the command starts", || path("started").exists().then_some(()));

    kill_process(Pid::from_child(&watch.0), Signal::TERM).unwrap();
    assert_eq!(watch.0.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
    assert_eq!(fs::read_to_string(path("child.log")).unwrap(), "stopped\n");

    wait_for("the service still runs", || {
        // Opened for reading too, so that the call does not block if the service is gone.
        drop(File::options().read(true).write(true).open(path("service")).unwrap());
        path("service.log").exists().then_some(())
    });
}

#[test]
fn line_break_in_a_name_starts_no_log_line() {
    let mut cluster = Cluster::new(1);
    let target = cluster.root.path().join("b\nforged");
    fs::create_dir(&target).unwrap();
    let node = &mut cluster.nodes[0];
    node.set_flags(&["--backup-to", target.to_str().unwrap()]);
    node.start();
    let log = wait_for("a line about the target", || Some(node.log()).filter(|log| log.contains("forged")));
    assert!(!log.contains("\nforged"), "{log}");
}
