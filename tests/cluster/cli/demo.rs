//! Tests `raftkv demo`, in a terminal and in the browser.

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{ChildStdout, Stdio};

use parking_lot::{Mutex, MutexGuard};

use crate::harness::{KillOnDrop, agent, raftkv, stdout_of, wait_for};
use crate::http::console::{require_browser, run_in_browser};

/// Each demo prefers the same ports, and would take those of a member that another demo has killed.
pub static PORTS: Mutex<()> = Mutex::new(());

struct Demo {
    process: KillOnDrop,
    lines: Lines<BufReader<ChildStdout>>,
    /// The outcomes of the writes, which appear between other lines.
    writes: Vec<String>,
    _ports: MutexGuard<'static, ()>,
}

impl Demo {
    fn start() -> Self {
        let _ports = PORTS.lock();
        let mut process = KillOnDrop(raftkv(&["demo"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(process.0.stdout.take().unwrap()).lines();
        Demo { process, lines, writes: Vec::new(), _ports }
    }

    /// Skips to the next line that starts with `start`, and returns its rest.
    fn after(&mut self, start: &str) -> String {
        loop {
            let line = self.lines.next().expect("the demo is running").unwrap();
            self.writes.extend(line.strip_prefix("write to ").map(str::to_owned));
            if let Some(rest) = line.trim().strip_prefix(start) {
                return rest.to_owned();
            }
        }
    }

    fn enter(&mut self, command: &str) {
        writeln!(self.process.0.stdin.as_mut().unwrap(), "{command}").unwrap();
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

    let deposed = demo.act("partition leader", "cut off");
    while demo.writes.len() < 3 {
        demo.after("write to ");
    }
    let unknown = format!("member {deposed}: outcome unknown");
    assert!(demo.writes.iter().any(|write| write.starts_with(&unknown)), "{:?}", demo.writes);
    demo.wait_for_status(1, 1);
    stdout_of(&mut raftkv(&["put", "during", "the partition", "--endpoints", &endpoints, "--timeout=30s"]));
    demo.enter("reconnect");

    for (fault, state, repair) in [("freeze", "frozen", "reconnect"), ("kill", "down", "start")] {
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

    demo.act("freeze 1", "frozen");
    demo.quit();
    assert!(TcpStream::connect(format!("127.0.0.1:{redis_port}")).is_err(), "the frozen member still has its port");
    assert!(!directory.exists());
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
