//! Tests what the client commands show in a terminal.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, command, raftkv, stdout_of};
use crate::requirements::{require, succeeds};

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
    assert_eq!((get.status.code(), errors.matches("retrying").count(), errors.lines().count()), (Some(3), 1, 2));
}

/// Values are untrusted. They must not change the terminal's title or hide a line.
#[test]
fn terminal_gets_no_control_characters() {
    if !require("script from util-linux", succeeds("script -qec true /dev/null")) {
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
    assert_eq!(run(false, "list"), "a\u{1b}[2J\t\u{1b}]0;title\u{7}\n\tx\n", "a script gets the bytes");
    let mut watch = client(true, "watch --revision 1").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let line = BufReader::new(watch.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    // `script` forwards SIGTERM to the watch.
    kill_process(Pid::from_child(&watch), Signal::TERM).unwrap();
    watch.wait().unwrap();
    assert!(line.ends_with(&format!("\ta{escape}[2J\t{value}\\n\\tx")), "{line:?}");
}
