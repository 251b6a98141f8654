//! Tests what the client commands show in a terminal.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, KillOnDrop, Node, command, must_run, raftkv, run, stdout_of, wait_for};
use crate::requirements::require_terminal;
use crate::shell::Shell;

/// Otherwise it would look like a watch without events.
#[test]
fn watch_without_server_reports_retries() {
    let mut cluster = Cluster::new(1);
    let endpoint = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let mut watch = raftkv(&["watch", "--revision", "1", "--endpoints", &endpoint]);
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(watch.stderr.take().unwrap());
    let mut line = String::new();
    errors.read_line(&mut line).unwrap();
    assert!(line.contains(&endpoint) && line.contains("refused") && line.ends_with("; retrying\n"), "{line}");
    errors.read_line(&mut line).unwrap();
    assert!(line.contains("--endpoints"), "{line}");
    cluster.start_all();
    cluster.nodes[0].must_put("k", "v");
    let mut change = String::new();
    BufReader::new(watch.stdout.take().unwrap()).read_line(&mut change).unwrap();
    assert_eq!(change, "2\tput\tk\tv\n");
    watch.kill().unwrap();
    watch.wait().unwrap();
    let mut more = String::new();
    errors.read_to_string(&mut more).unwrap();
    assert_eq!(more, "", "the warning is printed once");

    cluster.nodes[0].kill();
    let get = raftkv(&["get", "k", "--timeout", "1s", "--endpoints", &endpoint]).output().unwrap();
    let errors = String::from_utf8(get.stderr).unwrap();
    assert_eq!((get.status.code(), errors.matches("retrying").count(), errors.lines().count()), (Some(3), 1, 4));
}

#[test]
fn client_without_server_names_endpoints_flag() {
    let cluster = Cluster::new(2);
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    let tried = format!("no response from {}, {};", first.endpoint(), second.endpoint());
    for (line, expected) in [("get k", 3), ("put k v", 3), ("member list", 3), ("health", 1)] {
        let flag = endpoints(&[first, second]);
        let args = Vec::from_iter(line.split(' ').chain(["--timeout=200ms", &flag]));
        let (code, _, errors) = run(&args);
        assert_eq!(code, Some(expected), "{line}: {errors}");
        let tip = errors.lines().last().unwrap();
        assert!(tip.contains(&tried) && tip.contains("--endpoints or RAFTKV_ENDPOINTS"), "{line}: {errors}");
    }
    let (code, _, errors) = run(&["status", &endpoints(&[first, second])]);
    assert!(code == Some(1) && errors.lines().all(|line| line.len() <= 100), "{errors}");
    assert!(errors.contains(&second.endpoint()) && errors.contains("--endpoints"), "{errors}");
}

/// A script starts a server and writes at once. A user sees the tip long before the timeout.
#[test]
fn put_before_server_starts_warns_and_succeeds() {
    let mut cluster = Cluster::new(1);
    let flag = endpoints(&[&cluster.nodes[0]]);
    let mut put =
        KillOnDrop(raftkv(&["put", "k", "v", "--timeout=30s", &flag]).stderr(Stdio::piped()).spawn().unwrap());
    let mut errors = BufReader::new(put.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(errors.any(|line| line.contains("--endpoints or RAFTKV_ENDPOINTS")));
    cluster.start_all();
    assert!(put.0.wait().unwrap().success());

    let (code, _, errors) = run(&["get", "missing", &flag]);
    assert!(code == Some(1) && !errors.contains("--endpoints"), "a server has responded: {errors}");
}

/// Values are untrusted. They must not change the terminal's title or hide a line.
#[test]
fn terminal_gets_no_control_characters() {
    if !require_terminal() {
        return;
    }
    let cluster = Cluster::start(1);
    cluster.nodes[0].must_put("a%1b[2J", "\u{1b}]0;title\u{7}\n\tx");
    let endpoint = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let client = |in_terminal: bool, args: &str| {
        let line = format!("exec '{}' {args} --endpoints {endpoint}", env!("CARGO_BIN_EXE_raftkv"));
        let mut shell = command(if in_terminal { "script" } else { "sh" });
        shell
            .args(if in_terminal { vec!["-qec", &line, "/dev/null"] } else { vec!["-c", &line] })
            .env("SHELL", "/bin/sh");
        shell
    };
    let run = |in_terminal, args| stdout_of(&mut client(in_terminal, args)).replace("\r\n", "\n");
    let (escape, value) = ("\\u{1b}", "\\u{1b}]0;title\\u{7}");
    assert_eq!(run(true, "list"), format!("a{escape}[2J\t{value}\\n\\tx\n"));
    assert_eq!(run(true, "get $(printf 'a\\033[2J')"), format!("{value}\n\tx\n"));
    assert_eq!(run(false, "list"), run(true, "list"), "a script gets one line for each key");
    assert_eq!(run(false, "get $(printf 'a\\033[2J')"), "\u{1b}]0;title\u{7}\n\tx", "and the bytes of one value");
    let mut watch = client(true, "watch --revision 1").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let line = BufReader::new(watch.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    // `script` forwards SIGTERM to the watch.
    kill_process(Pid::from_child(&watch), Signal::TERM).unwrap();
    watch.wait().unwrap();
    assert!(line.ends_with(&format!("\ta{escape}[2J\t{value}\\n\\tx")), "{line:?}");
}

fn endpoints(nodes: &[&Node]) -> String {
    format!("--endpoints={}", Vec::from_iter(nodes.iter().map(|node| format!("127.0.0.1:{}", node.port))).join(","))
}

/// Returns the cells under a table header.
fn column<'a>(table: &'a str, header: &str) -> Vec<&'a str> {
    let mut rows = table.lines().filter(|line| line.starts_with("| ")).map(|line| line.split('|').map(str::trim));
    let position = rows.next().and_then(|mut cells| cells.position(|cell| cell == header)).expect(table);
    rows.map(|mut cells| cells.nth(position).unwrap()).collect()
}

#[test]
fn status_and_member_list_name_dead_members() {
    let mut cluster = Cluster::start(3);
    let first = endpoints(&[&cluster.nodes[0]]);
    let wait_for_status = |code, parts: &[&str]| {
        let (_, table, notes) = wait_for(&format!("status exits with {code} and reports {parts:?}"), || {
            Some(run(&["status", &first, "--timeout=5s"]))
                .filter(|(found, table, _)| *found == Some(code) && parts.iter().all(|part| table.contains(part)))
        });
        assert!(table.starts_with(parts[0]), "{table}");
        assert!(table.lines().chain(notes.lines()).all(|line| line.len() <= 100), "{table}{notes}");
        assert_eq!(column(&table, "ID"), ["1", "2", "3"]);
        assert_eq!(column(&table, "VERSION")[0], env!("CARGO_PKG_VERSION"));
        table
    };
    wait_for_status(0, &["The cluster is healthy. It accepts writes, and tolerates 1 failure."]);
    cluster.nodes[2].kill();
    let summary = "The cluster has 1 problem. It accepts writes, but tolerates no failure.";
    let removal = format!("`raftkv member remove 3 {first}`");
    let table = wait_for_status(1, &[summary, "MemberUnreachable: member 3 (", "refused", &removal]);
    assert_eq!(column(&table, "HEALTH"), ["healthy", "healthy", "unreachable"]);
    cluster.nodes[1].kill();
    let table = wait_for_status(1, &["The cluster has no quorum", "member 2 (", "member 3 (", "`raftkv help recover`"]);
    assert!(!table.contains("member remove"), "a removal needs a quorum: {table}");
    let table = must_run(&["member", "list", &first, "--timeout=2s"]);
    assert_eq!(column(&table, "STATE"), ["up", "unreachable", "unreachable"]);
}

/// The client gives up long before the member would. The dead endpoint must not hide the reason.
#[test]
fn put_without_quorum_names_the_missing_leader() {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout=30s"]);
    cluster.start_all();
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let (survivor, dead) = (&cluster.nodes[1 - leader], &cluster.nodes[leader]);
    wait_for("no leader", || survivor.status().filter(|status| status["leader"] == 0));
    let (code, _, errors) = run(&["put", "k", "v", "--timeout=3s", &endpoints(&[survivor, dead])]);
    assert_eq!(code, Some(3), "{errors}");
    assert!(errors.lines().last().unwrap().contains("no leader"), "{errors}");
}

#[test]
fn status_fails_unless_endpoints_form_one_cluster() {
    let (one, other, mut waiting) = (Cluster::start(1), Cluster::start(1), Cluster::new(3));
    let (code, _, why) = run(&["status", &endpoints(&[&one.nodes[0], &other.nodes[0]])]);
    assert!(code == Some(1) && why.contains("different clusters"), "{why}");
    waiting.nodes[0].start();
    waiting.nodes[0].wait_logged("waiting to start", 1);
    let (code, _, why) = run(&["status", "--output=plain", &endpoints(&[&one.nodes[0], &waiting.nodes[0]])]);
    assert!(code == Some(1) && why.contains("waiting to start: a new cluster needs"), "{why}");
}

#[test]
fn server_without_quorum_gets_no_endpoints_tip() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[1].kill();
    let (code, _, errors) = run(&["put", "k", "v", "--timeout=2s", &endpoints(&[&cluster.nodes[0]])]);
    assert!(code != Some(0) && !errors.contains("start a server"), "{errors}");
}

#[test]
fn interrupted_bench_deletes_its_keys() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut bench =
        KillOnDrop(raftkv(&["bench", &node.endpoint(), "--connections=1", "--duration=1h"]).spawn().unwrap());
    wait_for("keys", || (node.status()?["keys"].as_u64()? > 10).then_some(()));
    kill_process(Pid::from_child(&bench.0), Signal::TERM).unwrap();
    assert_eq!(wait_for("the exit", || bench.0.try_wait().unwrap()).code(), Some(1));
    assert_eq!(Shell::new(&cluster).must_run("list --count"), "0\n");
}
