//! Tests the examples of the user pages against what the pages claim: a lock with a competitor and
//! beyond its TTL, a watch through a restart, and an export while clients write.
//!
//! `leader_election` and `local_copy` do the same for their recipes, and `scripts/compatibility`
//! for the example in Go.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use raftkv_test_support::shell::{PASSWORD, Shell};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::packages::{interpreter, require_python};
use crate::harness::{Cluster, KillOnDrop, Node, StopOnDrop, binary, command, free_port, raftkv, request, stdout_of};
use crate::harness::{wait_for, wait_for_or};
use crate::pages::code_blocks;
use crate::requirements::{require, require_node_module, require_program, succeeds};

const ACQUIRED: &str = "lock acquired";

/// Returns the block of a page that contains `marker`, with the members' ports.
fn example(cluster: &Cluster, page: &str, language: &str, marker: &str) -> String {
    let mut blocks = code_blocks(page, language).into_iter();
    let mut block = blocks.find(|block| block.contains(marker)).expect(marker).replace(":9121", ":12380");
    // The marks keep one member's port from being taken for another documented port.
    for (index, port) in ["12380", "22380", "32380"].into_iter().enumerate() {
        block = block.replace(port, &format!("PORT{index}"));
    }
    for (index, node) in cluster.nodes.iter().cycle().take(3).enumerate() {
        block = block.replace(&format!("PORT{index}"), &node.port.to_string());
    }
    block
}

/// Returns a script in which `raftkv` is the program under test.
fn with_raftkv(commands: &str) -> String {
    format!("raftkv() {{ '{}' \"$@\"; }}\n{commands}", binary())
}

/// Returns after the members have let this many seconds pass.
fn wait_seconds(node: &Node, seconds: u64) {
    let set = || request("PUT", node.port, &format!("/v1/kv/timer?ttl={seconds}s"), b"").ok();
    wait_for("the timer", || set().filter(|response| response.status == 204));
    wait_for("the timer's expiry", || node.get("timer").ok().filter(|response| response.status == 404));
}

/// A running example. Its input stays open until [`Program::finish`].
struct Program {
    process: KillOnDrop,
    log: PathBuf,
}

impl Program {
    fn start(cluster: &Cluster, name: &str, command: &mut Command) -> Self {
        let log = cluster.root.path().join(name);
        let output = File::create(&log).unwrap();
        let command = command.stdin(Stdio::piped()).stdout(output.try_clone().unwrap()).stderr(output);
        Program { process: KillOnDrop(command.spawn().unwrap()), log }
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Returns whether it has printed this whole line. A stack trace may quote the program.
    fn has_printed(&self, line: &str) -> bool {
        self.printed().lines().any(|printed| printed == line)
    }

    fn wait_printed(&self, line: &str) {
        wait_for_or(|| format!("{line:?} in {}", self.printed()), || self.has_printed(line).then_some(()));
    }

    fn has_exited(&mut self) -> bool {
        self.process.0.try_wait().unwrap().is_some()
    }

    fn finish(mut self) {
        drop(self.process.0.stdin.take());
        let status = wait_for("the exit", || self.process.0.try_wait().unwrap());
        assert!(status.success(), "{}", self.printed());
    }
}

/// Checks a program that prints [`ACQUIRED`], and then holds its lock until its input ends. Its
/// competitor may wait or give up.
fn must_exclude(cluster: &Cluster, ttl_seconds: u64, program: impl Fn() -> Command) {
    let node = &cluster.nodes[0];
    let holder = Program::start(cluster, "holder", &mut program());
    holder.wait_printed(ACQUIRED);
    let mut early = Program::start(cluster, "early", &mut program());
    wait_seconds(node, ttl_seconds + 2);
    assert!(!early.has_printed(ACQUIRED), "two holders");

    // A competitor that has given up cannot notice an expired lock, so another one tries.
    if early.has_exited() {
        let mut late = Program::start(cluster, "late", &mut program());
        wait_for("the late attempt", || (late.has_exited() || late.has_printed(ACQUIRED)).then_some(()));
        assert!(!late.has_printed(ACQUIRED), "the lock has expired");
    }

    holder.finish();
    let next = if early.has_exited() { Program::start(cluster, "next", &mut program()) } else { early };
    next.wait_printed(ACQUIRED);
    next.finish();
}

#[test]
fn javascript_lock_excludes_beyond_its_ttl() {
    if require_node_module("etcd3") {
        let cluster = Cluster::start(1);
        let print = format!("console.log({ACQUIRED:?})");
        let hold = format!("new Promise((done) => {{ {print}; process.stdin.on('end', done).resume(); }})");
        let program = example(&cluster, "docs/etcd.md", "js", ACQUIRED).replace(&print, &hold);
        must_exclude(&cluster, 10, || {
            let mut node = command("node");
            node.args(["-e", &program]);
            node
        });
    }
}

#[test]
fn command_line_lock_excludes_beyond_its_ttl() {
    let cluster = Cluster::start(1);
    let (endpoint, job) = (cluster.nodes[0].endpoint(), format!("echo {ACQUIRED}; cat"));
    must_exclude(&cluster, 15, || raftkv(&["lock", "nightly", "--endpoints", &endpoint, "--", "sh", "-c", &job]));
}

#[test]
fn redis_lock_survives_a_failover() {
    if !require_program("redis-cli") {
        return;
    }
    let mut cluster = Cluster::new(3);
    let ports = [(); 3].map(|()| free_port());
    for (node, port) in cluster.nodes.iter_mut().zip(ports) {
        node.add_flag(&format!("--listen-redis=127.0.0.1:{port}"));
    }
    cluster.start_all();
    let compete = |port: u16| {
        let block = code_blocks("docs/redis.md", "sh").into_iter().find(|block| block.contains("worker-2 NX")).unwrap();
        let output = command("sh").args(["-c", &block.replace("6379", &port.to_string())]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let leader = cluster.leader();
    assert_eq!(compete(ports[leader]), "OK\n(nil)\n");
    cluster.nodes[leader].kill();
    let replies = wait_for("a new leader", || {
        Some(compete(ports[(leader + 1) % 3]))
            .filter(|replies| replies.lines().count() == 2 && !replies.contains("error"))
    });
    assert_eq!(replies, "(nil)\n(nil)\n");
}

#[test]
fn browser_watch_follows_a_restart_of_its_member() {
    if !require("Node.js 20.18 or later", succeeds("node --experimental-eventsource -e EventSource")) {
        return;
    }
    let mut cluster = Cluster::start(3);
    cluster.nodes[1].put_with_retries("user/1", "Ann");
    let program = format!(
        "const member = '{}'; const render = (keys) => console.log([...keys].sort().join(' '));
         setInterval(() => {{}}, 1000); {}",
        cluster.nodes[0].endpoint(),
        example(&cluster, "docs/http-api.md", "js", "new EventSource")
    );
    let page = Program::start(&cluster, "page", command("node").args(["--experimental-eventsource", "-e", &program]));
    page.wait_printed("user/1,Ann");

    cluster.nodes[0].kill();
    cluster.nodes[1].put_with_retries("user/2", "Bob");
    let delete = || request("DELETE", cluster.nodes[1].port, "/v1/kv/user/1", b"").ok();
    wait_for("the deletion", || delete().filter(|response| response.status == 404));
    cluster.nodes[0].start();
    page.wait_printed("user/2,Bob");
    cluster.nodes[1].put_with_retries("user/3", "Cem");
    page.wait_printed("user/2,Bob user/3,Cem");
}

#[test]
fn command_line_watch_follows_a_restart_of_its_member() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put_with_retries("config/a", "1");
    let script = r#"echo "$RAFTKV_EVENT $RAFTKV_EVENT_KEY $(cat)""#;
    let mut watch = raftkv(&["watch", "config/", "--prefix", "--initial", "--", "sh", "-c", script]);
    let watch = Program::start(&cluster, "watch", watch.env("RAFTKV_ENDPOINTS", cluster.nodes[0].endpoint()));
    watch.wait_printed("put config/a 1");

    cluster.nodes[0].kill();
    cluster.nodes[1].put_with_retries("config/b", "2");
    cluster.nodes[0].start();
    watch.wait_printed("put config/b 2");
    assert_eq!(watch.printed().matches("put config/a").count(), 1, "{}", watch.printed());
}

/// Each write moves one unit from the first key to the last, which is on another page.
#[test]
fn export_under_writes_equals_the_store_at_a_revision() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let transact = |operations: Vec<Value>| {
        let txn = json!({ "then": operations }).to_string();
        request("POST", node.port, "/v1/txn", txn.as_bytes()).unwrap().status
    };
    for batch in 0..25 {
        let put = |number| json!({ "put": { "key": format!("config/{batch:02}-{number:02}"), "value": "0" } });
        assert_eq!(transact((0..100).map(put).collect()), 200);
    }
    let add = |key, by| json!({ "add": { "key": key, "by": by } });
    let stop = AtomicBool::new(false);
    let exported = thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                transact(vec![add("config/00-00", -1), add("config/24-99", 1)]);
            }
        });
        wait_for("the first transfer", || (node.must_get("config/24-99") != b"0").then_some(()));
        shell.must_run("export config/ --prefix")
    });

    let entries = Vec::from_iter(exported.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let text = |entry: &Value, field: &str| entry[field].as_str().unwrap().to_owned();
    assert_eq!(entries.iter().map(|entry| text(entry, "value").parse::<i64>().unwrap()).sum::<i64>(), 0);
    let lines = entries.iter().map(|entry| format!("{}\t{}\n", text(entry, "key"), text(entry, "value")));
    let listed = String::from_iter(lines);
    assert!(listed == shell.must_run(&format!("list config/ --at {}", entries[0]["mod_revision"])));

    // The pages use the file to return to that state, and to move the keys to another cluster.
    shell.write("config.jsonl", &exported);
    shell.must_run("put config/debug true");
    shell.must_run("revert config/ --prefix --from config.jsonl --yes");
    assert!(listed == shell.must_run("list config/"));
    let other = Cluster::start(1);
    let other = shell.with("RAFTKV_ENDPOINTS", &other.nodes[0].endpoint());
    other.must_run("import config.jsonl");
    assert!(listed == other.must_run("list"));
}

/// The first attempt is applied, but its response is lost.
#[test]
fn retried_write_counts_once() {
    if !require_program("curl") {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let block = example(&cluster, "docs/http-api.md", "sh", "--retry 9").replace("--max-time 10", "--max-time 1");
    node.signal(Signal::STOP);
    let client = Program::start(&cluster, "curl", command("sh").args(["-c", &block]).current_dir(&cluster.root));
    wait_for("a timeout", || client.printed().contains("timed out").then_some(()));
    node.signal(Signal::CONT);
    client.finish();
    assert_eq!(node.must_get("visits"), b"1");
}

#[test]
fn scheduled_job_runs_once_among_competitors() {
    let cluster = Cluster::start(3);
    let script = with_raftkv(&example(&cluster, "docs/cli.md", "sh", "runs the report"));
    let run_at = |node: &Node| stdout_of(command("sh").args(["-c", &script]).env("RAFTKV_ENDPOINTS", node.endpoint()));
    let printed = thread::scope(|scope| {
        let machines = Vec::from_iter(cluster.nodes.iter().map(|node| scope.spawn(|| run_at(node))));
        String::from_iter(machines.into_iter().map(|machine| machine.join().unwrap()))
    });
    assert_eq!(printed.lines().count(), 1, "{printed}");
}

/// Starts an instance of the tutorial's service, and waits until it is listed. Returns its port.
fn start_shortener(cluster: &Cluster) -> (Program, u16) {
    for block in code_blocks("docs/tutorial.md", "python") {
        let name = block.lines().next().unwrap().trim_start_matches("# ");
        fs::write(cluster.root.path().join(name), &block).unwrap();
    }
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    let port = free_port();
    let mut python = interpreter("python3");
    python.args(["shortener.py", &port.to_string()]).current_dir(&cluster.root).env("RAFTKV_ENDPOINTS", endpoints);
    let instance = Program::start(cluster, &format!("instance-{port}"), &mut python);
    let listed = || cluster.nodes[0].get(&format!("instances/{port}")).ok().filter(|got| got.status == 200);
    wait_for_or(|| format!("the registration: {}", instance.printed()), listed);
    (instance, port)
}

#[test]
fn tutorial_name_and_limit_hold_among_competitors() {
    if !require_python() {
        return;
    }
    let cluster = Cluster::start(3);
    let instances = [start_shortener(&cluster), start_shortener(&cluster)];
    // This leaves 10 of the 100 requests, and has no TTL that a slow machine could outlast.
    cluster.nodes[0].must_put("limits/127.0.0.1", "90");
    let create = |n: usize| request("PUT", instances[n % 2].1, "/raft", b"https://raft.github.io").unwrap().status;
    let statuses = thread::scope(|scope| {
        let competitors = Vec::from_iter((0..16).map(|n| scope.spawn(move || create(n))));
        Vec::from_iter(competitors.into_iter().map(|competitor| competitor.join().unwrap()))
    });
    assert_eq!([201, 409, 429].map(|status| statuses.iter().filter(|got| **got == status).count()), [1, 9, 6]);
}

#[test]
fn tutorial_instance_stays_listed_through_an_outage() {
    if !require_python() {
        return;
    }
    let (mut cluster, clock) = (Cluster::start(3), Cluster::start(1));
    let (instance, port) = start_shortener(&cluster);
    // A registration whose response is lost fails, and is repeated with a new lease. The responses to
    // the instance's later writes follow that response.
    let create = || request("PUT", port, "/raft", b"https://raft.github.io").ok();
    wait_for("a link", || create().filter(|response| matches!(response.status, 201 | 409)));
    cluster.nodes.iter_mut().for_each(Node::kill);
    wait_seconds(&clock.nodes[0], 11);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    // This is longer than the TTL with the extra time that a new leader gives.
    wait_seconds(&cluster.nodes[1], 22);
    let history =
        || cluster.nodes[1].get(&format!("v1/history?key=instances/{port}")).ok().filter(|got| got.status == 200);
    let history = wait_for("the history", history).json();
    assert_eq!(history["changes"].as_array().unwrap().len(), 1, "{history}\n{}", instance.printed());
}

#[test]
fn readme_watch_shows_the_mistake_and_its_undo() {
    let cluster = Cluster::start(1);
    let endpoint = cluster.nodes[0].endpoint();
    cluster.nodes[0].must_put("my-key", "hello");
    let watch = Program::start(&cluster, "watch", raftkv(&["watch", "my-key"]).env("RAFTKV_ENDPOINTS", &endpoint));
    wait_for("the watcher", || cluster.nodes[0].get("metrics").ok().filter(|got| got.text().contains("_watchers 1\n")));

    let session = with_raftkv(&example(&cluster, "README.md", "sh", "raftkv undo"));
    let printed = stdout_of(command("sh").args(["-ec", &session]).env("RAFTKV_ENDPOINTS", &endpoint));
    assert!(printed.starts_with("3\t") && printed.contains("The cluster is healthy"), "{printed}");
    watch.wait_printed("3\tdelete\tmy-key\t");
    watch.wait_printed("4\tput\tmy-key\thello");
}

/// The console's requests at the end of the SSH tunnel.
#[test]
fn plain_address_serves_the_console_to_a_password() {
    if !require_program("curl") {
        return;
    }
    let address = format!("127.0.0.1:{}", free_port());
    let cluster = Cluster::start_secured(1, &["--listen-plain", &address]);
    Shell::root(&cluster).add_user("ann", "app/");
    let status = |path: &str, password: &str| {
        let options = ["-s", "-o", "/dev/null", "-w", "%{http_code}", "-H", "Accept: text/html,*/*", "-u"];
        stdout_of(command("curl").args(options).args([format!("ann:{password}"), format!("{address}/{path}")]))
    };
    assert_eq!(
        [status("", PASSWORD), status("v1/verdict", PASSWORD), status("v1/verdict", "x")],
        ["200", "200", "401"]
    );
}
