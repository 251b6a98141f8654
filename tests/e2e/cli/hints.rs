//! Makes everyday mistakes on the command line, and stops a watch that runs a command.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use raftkv_test_support::shell::Shell;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, KillOnDrop, free_port, raftkv, request, run, wait_for};

#[test]
fn forgotten_prefix_gets_a_hint() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.nodes[0].endpoint();
    let stderr = |line: &str| run(&Vec::from_iter(line.split(' ').chain(["--endpoints", &endpoint]))).2;
    for line in ["put config/db one", "put config/db/port 1", "role add app"] {
        assert_eq!(stderr(line), "", "{line}");
    }
    let note = stderr("role grant app read logs/ --prefix");
    assert!(note.lines().count() == 1 && note.contains("have no effect yet"), "{note}");
    for line in [
        "get config/*",
        "get config/ --stale",
        "history gone/",
        "role grant app read config",
        "role grant app read jobs/",
        "role revoke app logs/",
    ] {
        assert!(stderr(line).contains("add --prefix"), "{line}: {}", stderr(line));
    }
    for line in ["role grant app read config/db", "role grant app read conf", "role revoke app other"] {
        assert!(!stderr(line).contains("--prefix"), "{line}");
    }
    assert!(stderr("undo 999").contains("revision 999 is in the future"));
    let notes = stderr("status -o plain");
    assert!(!notes.is_empty() && notes.lines().all(|line| line.starts_with("note: ")), "{notes}");

    let mut watch = raftkv(&["watch", "config/", "--endpoints", &endpoint]);
    let mut watch = KillOnDrop(watch.stderr(Stdio::piped()).spawn().unwrap());
    let warning = BufReader::new(watch.0.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(warning.contains("add --prefix"), "{warning}");
}

#[test]
fn hint_fits_the_command_and_the_key() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    for line in ["put config/db one", "put config/db/port 1", "put other 1", "compact 4", "role add app"] {
        shell.must_run(line);
    }
    assert!(shell.run("list config/*").2.ends_with("* is not a wildcard, so omit it\n"));
    assert!(shell.run("role grant app read q/*").2.ends_with("so omit it and add --prefix\n"));
    let (_, _, compacted) = shell.run("history config/db");
    assert!(compacted.contains("the history begins at") && !compacted.contains("--prefix"), "{compacted}");
    assert!(cluster.nodes[0].get("v1/kv/?recurse").unwrap().text().contains("/v1/kv?prefix="));
}

#[test]
fn sizes_add_up_to_the_store_and_go_down_a_level() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    for (key, value_bytes) in [("/registry/pods/a", 500), ("/registry/pods/b", 1), ("/registry/x", 2), ("job:1", 1000)]
    {
        shell.must_run(&format!("put {key} {}", "v".repeat(value_bytes)));
    }
    assert_eq!(shell.must_run("list --sizes"), "1093\tjob:\n810\t/registry/\n");
    assert!(cluster.nodes[0].get("metrics").unwrap().text().contains("\nraftkv_store_size_bytes 1903\n"));
    assert_eq!(shell.must_run("list --sizes --limit 1"), "1093\tjob:\n");
    assert_eq!(shell.must_run("list --sizes /registry/"), "709\t/registry/pods/\n101\t/registry/x\n");
}

#[test]
fn misleading_argument_or_variable_gets_a_hint() {
    let stderr = super::rejection(&["put", "schedule", "@daily"], &[]);
    assert!(stderr.contains("--file FILE") && stderr.contains("put '--' before it"), "{stderr}");

    let stderr = super::rejection(&["user", "add", "app:SECRET"], &[]);
    assert!(stderr.contains("without ':'") && !stderr.contains("SECRET"), "{stderr}");

    // The command fails before it sends a request to the default endpoint.
    let etcdctl = [("ETCDCTL_ENDPOINTS", "kv1:2379")];
    assert!(super::rejection(&["put", "k", "@none"], &etcdctl).contains("ignoring ETCDCTL_ENDPOINTS"));
    assert!(!super::rejection(&["put", "k", "@none", "--endpoints", "kv1:2379"], &etcdctl).contains("ETCDCTL"));
}

#[test]
fn json_output_has_no_line_separators() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "ü\u{85}\u{2028}\u{2029}");
    let (_, stdout, _) = run(&["get", "k", "-o", "json", "--endpoints", &cluster.nodes[0].endpoint()]);
    assert!(stdout.contains(r#""ü\u0085\u2028\u2029""#), "{stdout}");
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
fn password_file_may_end_with_a_carriage_return() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.write("password", "orange-kite-7\r");
    for line in ["user add root --new-password-file password", "user grant root root", "auth enable"] {
        shell.must_run(line);
    }
    shell.with("RAFTKV_PASSWORD", "orange-kite-7").must_run("put k v --user root");
}

#[test]
fn line_break_in_a_name_starts_no_log_line() {
    let mut cluster = Cluster::new(1);
    let shell = Shell::new(&cluster);
    let name = "a\nforged";
    shell.write(name, "no backup");
    let error = shell.must_fail(&format!("restore {name} --data-dir new"), 1, &["forged"]);
    assert!(!error.contains("\nforged"), "{error}");

    let target = shell.dir.join("b\nforged");
    fs::create_dir(&target).unwrap();
    let node = &mut cluster.nodes[0];
    node.set_flags(&["--backup-to", target.to_str().unwrap()]);
    node.start();
    let log = wait_for("a line about the target", || Some(node.log()).filter(|log| log.contains("forged")));
    assert!(!log.contains("\nforged"), "{log}");
}

#[test]
fn delete_with_a_null_bound_is_rejected() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put v null");
    for op in [
        r#"{"delete":{"start":"u/2","end":null}}"#,
        r#"{"delete":{"start":null,"end":"w"}}"#,
        r#"{"txn":{"then":[{"delete":{"start":"u/2","end":null}}]}}"#,
    ] {
        let txn = format!(r#"{{"then":[{op}]}}"#);
        assert_eq!(request("POST", cluster.nodes[0].port, "/v1/txn", txn.as_bytes()).unwrap().status, 400, "{op}");
        shell.must_fail(&format!("txn {txn}"), 2, &["of a delete is null"]);
    }
    // Many serializers write null for each unused field.
    shell.must_run(r#"txn {"then":[{"delete":{"key":"a","start":null,"end":null}}]}"#);
    assert_eq!(shell.must_run("get v").trim_end(), "null");
}

#[test]
fn suggested_path_is_not_taken_for_a_flag() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.write("-txn", "{}");
    shell.must_fail("txn -- -txn", 2, &["--file ./-txn"]);
    shell.must_run("txn --file ./-txn");

    fs::create_dir_all(shell.dir.join("-etcd/member/snap")).unwrap();
    shell.write("-etcd/member/snap/db", "");
    let advice = ["restore ./-etcd/member/snap/db --data-dir ./-etcd", "mv ./-etcd/member ./-etcd/"];
    let ports = format!("--port {} --cluster http://127.0.0.1:{}", free_port(), free_port());
    shell.must_fail(&format!("--data-dir=-etcd {ports}"), 2, &advice);
}
