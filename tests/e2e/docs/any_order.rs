//! Runs each of a new user's first commands after each other one, and after itself, in one directory.
//!
//! Each test has its own network, so that the commands use their real default ports.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use raftkv_test_support::walkthrough::{Checkout, Server, require_shell_tools};

use self::Start::{Demo, Plain, Procfile, Script, Single, Three};
use crate::harness::{KillOnDrop, request, run, wait_for, wait_ready};
use crate::machines::isolate;
use crate::requirements::require_python_module;

const SINGLE: &str = "cargo run -- --id 1 --cluster http://127.0.0.1:12379 --port 12380";
const CLIENT_PORTS: [u16; 3] = [12380, 22380, 32380];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Start {
    /// `cargo run`
    Plain,
    /// raftexample's single member.
    Single,
    /// raftexample's three members, one after another.
    Three,
    Procfile,
    /// `scripts/cluster`
    Script,
    Demo,
}

impl Start {
    /// Starts the members, calls [`visit`], and stops them.
    fn run(self, checkout: &Checkout) -> bool {
        match self {
            Plain => visit_and_stop([checkout.serve("cargo run")], &[9121]),
            Single => visit_and_stop([checkout.serve(SINGLE)], &[12380]),
            Three => {
                let first = checkout.serve(&member_of_three(1));
                wait_for("the peer port of member 1", || request("GET", 12379, "/v1/discovery", b"").ok());
                let [second, third] = [2, 3].map(|id| checkout.serve(&member_of_three(id)));
                visit_and_stop([first, second, third], &CLIENT_PORTS)
            }
            Procfile => visit_and_stop([checkout.serve("exec python3 -m honcho start")], &CLIENT_PORTS),
            Script => {
                checkout.must_run("scripts/cluster start");
                let was_visited = visit(&CLIENT_PORTS);
                checkout.must_run("scripts/cluster stop");
                was_visited
            }
            Demo => {
                let mut command = checkout.command("cargo run -- demo");
                let mut demo = KillOnDrop(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
                let mut lines = BufReader::new(demo.0.stdout.take().unwrap()).lines();
                assert!(lines.any(|line| line.unwrap().starts_with("Try: ")), "the demo has exited");
                let was_visited = visit(&[9121]);
                writeln!(demo.0.stdin.as_mut().unwrap(), "quit").unwrap();
                assert!(demo.0.wait().unwrap().success());
                was_visited
            }
        }
    }
}

fn member_of_three(id: u64) -> String {
    let cluster = "http://127.0.0.1:12379,http://127.0.0.1:22379,http://127.0.0.1:32379";
    format!("cargo run -- --id {id} --cluster {cluster} --port {id}2380")
}

/// Checks that the members at these ports form one healthy cluster, and leaves a key there. Returns
/// whether the store had that key before.
fn visit(ports: &[u16]) -> bool {
    ports.iter().copied().for_each(wait_ready);
    let was_visited = request("GET", ports[0], "/visited", b"").unwrap().status == 200;
    let value = fastrand::u64(..).to_string();
    assert_eq!(request("PUT", ports[0], "/visited", value.as_bytes()).unwrap().status, 204);
    for &port in ports {
        assert_eq!(request("GET", port, "/visited", b"").unwrap().text(), value);
    }
    let endpoints = format!("--endpoints=127.0.0.1:{}", ports[0]);
    wait_for("a healthy cluster", || (run(&["status", &endpoints]).0 == Some(0)).then_some(()));
    was_visited
}

fn visit_and_stop(servers: impl IntoIterator<Item = Server>, ports: &[u16]) -> bool {
    let was_visited = visit(ports);
    servers.into_iter().for_each(Server::interrupt);
    was_visited
}

/// Checks that a command is refused in two sentences, and starts it with the flag that they suggest.
fn follow_advice(checkout: &Checkout, command: &str) -> Server {
    let refused = checkout.run(&format!("timeout 60 {command}"));
    let error = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(2), "{error}");
    let message = error.lines().last().unwrap();
    assert_eq!(message.split(". ").count(), 2, "{error}");
    checkout.serve(&format!("{command} {}", message.split('`').nth(1).expect(message)))
}

fn check_each_after(first: Start) {
    if !require_shell_tools() || !require_python_module("honcho") || !isolate() {
        return;
    }
    for second in [Plain, Single, Three, Procfile, Script, Demo] {
        println!("{second:?} after {first:?}");
        let checkout = Checkout::with_documented_ports();
        assert!(!first.run(&checkout));
        match (first, second) {
            // It opens `raftkv-1`, as after an upgrade from 0.3.
            (Single, Plain) => assert!(second.run(&checkout)),
            // The single member grows into the cluster.
            (Single, Three) => assert!(second.run(&checkout)),
            (Three, Single) => {
                assert!(!visit_and_stop([follow_advice(&checkout, SINGLE)], &[12380]));
                assert!(first.run(&checkout));
            }
            // It opens `raftkv-1` as well, and waits for the other two members.
            (Three, Plain) => {
                let waiting = checkout.serve("cargo run");
                let log = || fs::read_to_string(checkout.path("server.log")).unwrap();
                wait_for("the advice", || log().contains("or add --data-dir").then_some(()));
                let [second, third] = [2, 3].map(|id| checkout.serve(&member_of_three(id)));
                assert!(visit_and_stop([waiting, second, third], &[9121, 22380, 32380]));
            }
            (Procfile, Script) | (Script, Procfile) => assert!(second.run(&checkout)),
            _ => assert_eq!(second.run(&checkout), second == first && second != Demo),
        }
    }
}

#[test]
fn each_start_works_after_a_plain_start() {
    check_each_after(Plain);
}

#[test]
fn each_start_works_after_a_single_member() {
    check_each_after(Single);
}

#[test]
fn each_start_works_after_three_members() {
    check_each_after(Three);
}

#[test]
fn each_start_works_after_the_procfile() {
    check_each_after(Procfile);
}

#[test]
fn each_start_works_after_the_cluster_script() {
    check_each_after(Script);
}

#[test]
fn each_start_works_after_the_demo() {
    check_each_after(Demo);
}

#[test]
fn raftexample_after_cargo_run_keeps_both_stores() {
    if !require_shell_tools() || !isolate() {
        return;
    }
    let checkout = Checkout::with_documented_ports();
    assert_eq!([Plain, Single, Plain, Single].map(|start| start.run(&checkout)), [false, false, true, true]);
}

#[test]
fn single_member_that_starts_last_is_refused() {
    if !require_shell_tools() || !isolate() {
        return;
    }
    let checkout = Checkout::with_documented_ports();
    Single.run(&checkout);
    let [second, third] = [2, 3].map(|id| checkout.serve(&member_of_three(id)));
    wait_ready(22380);
    let first = follow_advice(&checkout, &member_of_three(1));
    assert!(!visit_and_stop([first, second, third], &CLIENT_PORTS));
    assert!(Single.run(&checkout));
}

#[test]
fn plain_start_keeps_its_data_when_it_grows() {
    if !require_shell_tools() || !isolate() {
        return;
    }
    let checkout = Checkout::with_documented_ports();
    Plain.run(&checkout);
    let second =
        "cargo run -- --id 2 --port 22380 --advertise-peer http://127.0.0.1:22379 --join http://127.0.0.1:9121";
    for first in ["cargo run", "cargo run -- --join http://127.0.0.1:22380"] {
        assert!(visit_and_stop([first, second].map(|command| checkout.serve(command)), &[9121, 22380]));
    }
}
