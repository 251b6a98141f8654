//! Tests `raftkv demo`, in a terminal and in the browser.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{ChildStdout, Command, Stdio};

use parking_lot::{Mutex, MutexGuard};

use crate::harness::{KillOnDrop, agent, command, raftkv, stdout_of, wait_for};
use crate::http::console::{require_browser, run_in_browser};
use crate::requirements::require_terminal;

/// Each demo prefers the same ports, and would take those of a member that another demo has killed.
pub static PORTS: Mutex<()> = Mutex::new(());

struct Demo {
    process: KillOnDrop,
    lines: Lines<BufReader<ChildStdout>>,
    _ports: MutexGuard<'static, ()>,
}

impl Demo {
    fn start() -> Self {
        Demo::spawn(&mut raftkv(&["demo"]))
    }

    fn spawn(command: &mut Command) -> Self {
        let _ports = PORTS.lock();
        let mut process = KillOnDrop(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        Demo { process, lines, _ports }
    }

    /// Skips to the next line that starts with `start`, and returns its rest.
    fn after(&mut self, start: &str) -> String {
        loop {
            let line = self.lines.next().expect("the demo is running").unwrap();
            if let Some(rest) = line.trim().strip_prefix(start) {
                return rest.to_owned();
            }
        }
    }

    fn enter(&mut self, command: &str) {
        writeln!(self.process.0.stdin.as_mut().unwrap(), "{command}").unwrap();
    }

    /// Runs a command, and returns the next line.
    fn ask(&mut self, command: &str) -> String {
        self.enter(command);
        self.after("")
    }

    /// Runs a command on a member, and returns the member's ID.
    fn act(&mut self, command: &str, state: &str) -> usize {
        self.enter(command);
        let report = self.after("member ");
        report.strip_suffix(&format!(" is {state}")).expect(&report).parse().unwrap()
    }

    fn wait_for_status(&mut self, leaders: usize, followers: usize) {
        wait_for("the members have their roles", || {
            self.enter("status");
            let status = [(); 3].map(|()| self.after("member ")).concat();
            let count = |role| status.matches(role).count();
            (count("up, leader") == leaders && count("up, follower") == followers).then_some(())
        });
    }

    fn quit(&mut self) {
        self.enter("quit");
        assert!(self.process.0.wait().unwrap().success());
    }
}

#[test]
fn demo_survives_each_fault_and_cleans_up() {
    let mut demo = Demo::start();
    let endpoints = demo.after("export RAFTKV_ENDPOINTS=");
    let redis_port = demo.after("redis-cli -p ").replace(" GET greeting", "");
    let directory = PathBuf::from(demo.after("The data and the logs are in ").replace(", until you quit.", ""));
    demo.wait_for_status(1, 2);
    let mut redis = redis::Client::open(format!("redis://127.0.0.1:{redis_port}")).unwrap();
    assert_eq!(redis::cmd("GET").arg("greeting").query::<String>(&mut redis).unwrap(), "hello");

    assert_eq!(demo.ask("get x"), "nothing");
    assert_eq!(demo.ask("> put x old"), "done");
    let deposed = demo.act("partition leader; put x lost &", "cut off");
    assert_eq!(demo.ask(&format!("get x stale at {deposed}")), "old");
    let read = demo.ask(&format!("get x at {deposed}"));
    assert!(read.starts_with("not "), "{read}");
    let write = demo.after("put x lost: ");
    assert!(write.starts_with("outcome unknown"), "{write}");
    demo.wait_for_status(1, 1);
    stdout_of(&mut raftkv(&["put", "during", "the partition", "--endpoints", &endpoints, "--timeout=30s"]));
    demo.act(&format!("reconnect {deposed}"), "up");

    for (fault, state, repair) in [("freeze", "frozen", "thaw"), ("kill", "down", "start")] {
        demo.wait_for_status(1, 2);
        let id = demo.act(&format!("{fault} leader"), state);
        demo.wait_for_status(1, 1);
        demo.act(&format!("{repair} {id}"), "up");
        let endpoint = endpoints.split(',').nth(id - 1).unwrap();
        assert_eq!(
            stdout_of(&mut raftkv(&["get", "greeting", "--endpoints", endpoint, "--timeout=30s"])).trim(),
            "hello"
        );
    }

    demo.act("restart 2", "up");
    demo.act("freeze 1", "frozen");
    demo.quit();
    assert!(TcpStream::connect(format!("127.0.0.1:{redis_port}")).is_err(), "the frozen member still has its port");
    assert!(!directory.exists());
}

#[test]
fn wrong_commands_get_the_errors_of_the_lab() {
    let mut demo = Demo::start();
    demo.after("Try: ");
    assert_eq!(demo.ask("campaign 1; kill 1"), "error: `campaign` works only in the lab; see docs/lab.md");
    let cases = include_str!("../../../crates/tools/demo/wrong-commands.txt");
    for case in cases.lines().filter(|line| !line.starts_with('#')) {
        let (line, error) = case.split_once(" => ").unwrap();
        // If the line is accepted, the last command fails instead, so the test does not hang.
        demo.enter(&format!("{line}; accepted"));
        assert_eq!(demo.after("error: "), error, "{line}");
    }
    demo.quit();
}

#[test]
fn prompt_returns_while_a_request_waits() {
    if !require_terminal() {
        return;
    }
    let line = format!("stty -echo; exec '{}' demo", env!("CARGO_BIN_EXE_raftkv"));
    let mut script = command("script");
    script.args(["-qec", &line, "/dev/null"]).env("SHELL", "/bin/sh").env("TERM", "dumb");
    let mut demo = Demo::spawn(&mut script);
    demo.after("Try: ");
    assert_eq!(demo.ask("freeze 1"), "> member 1 is frozen");
    assert_eq!(demo.ask("get missing stale at 1"), "> waiting for member 1 in the background");
    assert_eq!(demo.ask("thaw 1"), "> member 1 is up");
    assert_eq!(demo.after("get missing stale at 1: "), "nothing");
    assert_eq!(demo.ask("thaw 1"), "> error: member 1 is already running");

    // The write waits for an election, and the rest of its line waits for the write.
    let frozen = demo.ask("freeze leader");
    let other = if frozen == "> member 1 is frozen" { 2 } else { 1 };
    assert_eq!(demo.ask(&format!("put x 1 at {other}; status")), "> done");
    demo.quit();
}

#[test]
fn entries_are_short_and_hidden_by_authentication() {
    let mut demo = Demo::start();
    let sentence = demo.after("Open ");
    let (console, _) = sentence.split_once("/ ").unwrap();
    let endpoints = demo.after("export RAFTKV_ENDPOINTS=");
    let positions =
        |url: &str| agent().get(format!("{url}/v1/positions")).call().unwrap().body_mut().read_to_string().unwrap();
    demo.enter(&format!("put private {}end", "x".repeat(1000)));
    let shown =
        wait_for("the demo shows the entry", || Some(positions(console)).filter(|json| json.contains("private")));
    assert!(shown.contains("x…") && !shown.contains("xend"), "{shown}");
    for member in endpoints.split(',') {
        assert!(!positions(member).contains("private"), "a member reveals its entries");
    }

    for line in ["user add root --no-password", "user grant root root", "auth enable"] {
        stdout_of(raftkv(&Vec::from_iter(line.split(' '))).env("RAFTKV_ENDPOINTS", &endpoints));
    }
    wait_for("the demo hides the entry", || (!positions(console).contains("private")).then_some(()));
    demo.quit();
}

#[test]
fn console_shows_a_log_diverge_and_be_replaced() {
    if !require_browser() {
        return;
    }
    let mut demo = Demo::start();
    let sentence = demo.after("Open ");
    let (console, _) = sentence.split_once("/ ").unwrap();
    run_in_browser("demo", console, |command| demo.enter(command));
    demo.quit();
}

#[test]
fn positions_for_a_foreign_page_are_rejected() {
    let mut demo = Demo::start();
    let sentence = demo.after("Open ");
    let (console, _) = sentence.split_once("/ ").unwrap();
    for (header, value, status) in
        [("Origin", console, 200), ("Host", "attacker.example", 421), ("Origin", "http://attacker.example", 403)]
    {
        let response = agent().get(format!("{console}/v1/positions")).header(header, value).call().unwrap();
        assert_eq!(response.status(), status, "{header}: {value}");
    }
    demo.quit();
}
