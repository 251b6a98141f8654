//! Tests `raftkv lock` through failures of the cluster and of the holder.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::{ChildStdout, Stdio};

use raftkv_client::{Compare, Op, Txn};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::harness::{Cluster, KillOnDrop, Node, block_on, command, raftkv, run, stdout_of, wait_for};
use crate::machines::{shell_on, three_machines};
use crate::requirements::require_program;
use crate::shell::Shell;

/// `raftkv lock job`, whose command prints its key and its token, and then exits with the code that
/// it reads from stdin.
struct Job {
    process: KillOnDrop,
    output: BufReader<ChildStdout>,
}

impl Job {
    fn start(cluster: &Cluster, ttl: &str) -> Self {
        Job::through(&cluster.nodes, ttl)
    }

    fn through(nodes: &[Node], ttl: &str) -> Self {
        let endpoints = Vec::from_iter(nodes.iter().map(Node::endpoint)).join(",");
        let script = "trap '' TERM; echo $RAFTKV_LOCK_KEY $RAFTKV_LOCK_TOKEN; read code; exit $code";
        let mut lock = raftkv(&["lock", "job", "--ttl", ttl, "--endpoints", &endpoints, "--"]);
        // GNU timeout tries to start a process group of its own.
        if cfg!(target_os = "linux") {
            lock.args(["timeout", "1h"]);
        }
        lock.args(["sh", "-c", script]);
        let mut process = KillOnDrop(lock.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        Job { output: BufReader::new(process.0.stdout.take().unwrap()), process }
    }

    /// Waits until the command runs, and returns its key and its fencing token.
    fn acquired(&mut self) -> (String, u64) {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        let (key, token) = line.trim().split_once(' ').expect("the command runs");
        (key.to_owned(), token.parse().unwrap())
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.0), signal).unwrap();
    }

    /// Waits until the command has ended, too, and returns the exit code.
    fn ended(mut self) -> Option<i32> {
        self.output.read_to_end(&mut Vec::new()).unwrap();
        self.process.0.wait().unwrap().code()
    }

    fn finish(mut self, code: i32) -> Option<i32> {
        writeln!(self.process.0.stdin.as_mut().unwrap(), "{code}").unwrap();
        self.ended()
    }
}

fn wait_queue(node: &Node, length: u64) {
    wait_for("the queue", || {
        (node.get("v1/kv?prefix=job/&count_only=true").ok()?.json()["count"] == length).then_some(())
    });
}

#[test]
fn job_keeps_its_lock_through_a_failover() {
    let mut cluster = Cluster::start(3);
    let mut first = Job::start(&cluster, "30s");
    let (key, token) = first.acquired();
    let mut second = Job::start(&cluster, "30s");
    let (leader, follower) = (cluster.leader(), cluster.follower());
    wait_queue(&cluster.nodes[follower], 2);
    Shell::new(&cluster).must_fail("lock job --wait 0s -- true", 1, &["the lock \"job\""]);
    cluster.nodes[leader].kill();
    let holder =
        wait_for("a leader", || cluster.nodes[follower].get("v1/locks/job").ok().filter(|got| got.status == 200));
    assert_eq!((&holder.json()["key"], &holder.json()["token"]), (&json!(key), &json!(token)));
    assert_eq!(first.finish(7), Some(7));
    assert!(second.acquired().1 > token);
    assert_eq!(second.finish(0), Some(0));
    wait_queue(&cluster.nodes[follower], 0);
}

/// The outcome of the lease request is unknown, but that of the command is not.
#[test]
fn lock_without_response_says_command_did_not_run() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = silent.local_addr().unwrap().to_string();
    let (code, _, stderr) = run(&["lock", "job", "--timeout=1s", "--endpoints", &endpoint, "--", "true"]);
    assert!(code == Some(3) && stderr.contains("the command did not run"), "{code:?} {stderr}");
}

#[test]
fn waiter_learns_who_holds_the_lock() {
    let cluster = Cluster::start(1);
    let mut job = Job::start(&cluster, "30s");
    job.acquired();
    let program = if cfg!(target_os = "linux") { "timeout" } else { "sh" };
    let host = stdout_of(command("uname").arg("-n"));
    let holder = format!("{program} on {}, pid {}", host.trim(), job.process.0.id());
    assert_eq!(cluster.nodes[0].get("v1/locks/job").unwrap().json()["value"], json!(holder), "it has no arguments");
    let waiting = format!("waiting for the lock \"job\", which is held by {holder}\n");
    let expired = format!("the lock \"job\" is held by {holder}\n");
    Shell::new(&cluster).must_fail("lock job --wait 500ms -- true", 1, &[&waiting, &expired]);
    assert_eq!(job.finish(0), Some(0));
}

#[test]
fn job_is_killed_without_its_lock_or_its_parent() {
    let cluster = Cluster::start(1);
    let mut cut_off = Job::start(&cluster, "4s");
    cut_off.acquired();
    cluster.nodes[0].signal(Signal::STOP);
    assert_eq!(cut_off.ended(), Some(5));
    cluster.nodes[0].signal(Signal::CONT);

    let mut released = Job::start(&cluster, "4s");
    let (key, _) = released.acquired();
    assert!(block_on(cluster.nodes[0].client().delete(key, None)).unwrap());
    assert_eq!(released.ended(), Some(5));
    assert!(block_on(cluster.nodes[0].client().leases()).unwrap().is_empty(), "the lease could get the lock again");

    let mut orphan = Job::start(&cluster, "30s");
    orphan.acquired();
    orphan.signal(Signal::KILL);
    assert_eq!(orphan.ended(), None);
}

/// The holder still reaches its member, which leads until it misses the others.
#[test]
fn job_in_a_minority_ends_before_the_next_starts() {
    let flags = ["--cluster=http://10.0.0.1:9021,http://10.0.0.2:9021,http://10.0.0.3:9021"];
    let Some(mut cluster) = three_machines(&flags) else { return };
    cluster.start_all();
    let leader = cluster.leader();
    cluster.nodes.swap(0, leader);
    let (minority, majority) = cluster.nodes.split_at(1);
    let mut cut_off = Job::through(minority, "8s");
    let (_, token) = cut_off.acquired();
    let mut next = Job::through(majority, "30s");
    wait_queue(&majority[0], 2);
    majority.iter().for_each(|peer| shell_on(&minority[0], &format!("ip route add blackhole {}", peer.host)));
    assert!(next.acquired().1 > token);
    // A command that still ran would read this, and exit with it.
    writeln!(cut_off.process.0.stdin.as_mut().unwrap(), "0").ok();
    assert_eq!((cut_off.ended(), next.finish(0)), (Some(5), Some(0)));
}

/// Both commands run at the same time, and only the token tells them apart.
#[test]
fn paused_holder_is_fenced_by_its_token() {
    let cluster = Cluster::start(1);
    let mut paused = Job::start(&cluster, "4s");
    let stale = paused.acquired();
    paused.signal(Signal::STOP);
    let mut next = Job::start(&cluster, "30s");
    let current = next.acquired();
    let write = |(key, token): &(String, u64)| {
        let txn = Txn::new().when(Compare::create_revision(key, *token)).then(Op::add("n", 1));
        block_on(cluster.nodes[0].client().txn(&txn)).unwrap().succeeded
    };
    assert!(stale.1 < current.1 && !write(&stale) && write(&current));
    paused.signal(Signal::CONT);
    assert_eq!((paused.ended(), next.finish(0)), (Some(5), Some(0)));
}

#[test]
fn job_may_clean_up_and_reports_a_late_loss() {
    let cluster = Cluster::start(1);
    let lock = |script: &str| {
        let mut lock = raftkv(&["lock", "job", "--ttl", "80s", "--", "sh", "-c", script]);
        lock.env("RAFTKV_ENDPOINTS", cluster.nodes[0].endpoint()).env("RAFTKV", env!("CARGO_BIN_EXE_raftkv"));
        let output = lock.output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let signaled = lock("trap 'echo cleanup; exit 3' USR1; kill -s USR1 $PPID; while :; do :; done");
    assert_eq!(signaled, (Some(3), "cleanup\n".to_owned()));
    assert_eq!(
        lock("(while kill -s 0 $$; do :; done; $RAFTKV put k v; echo child) &"),
        (Some(0), "child\n".to_owned())
    );
    assert_eq!(lock("kill -s TTIN $$").0, Some(137));
    assert_eq!(lock("$RAFTKV del $RAFTKV_LOCK_KEY").0, Some(5));
}

#[test]
fn lock_is_shared_with_etcdctl() {
    if !require_program("etcdctl") {
        return;
    }
    let cluster = Cluster::start(1);
    let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
    let inner = format!("'{}' lock job {endpoint} --wait 100ms -- true; echo $?", env!("CARGO_BIN_EXE_raftkv"));
    assert_eq!(stdout_of(command("etcdctl").args([&endpoint, "lock", "job", "--", "sh", "-c", &inner])), "1\n");
}
