//! Keeps local copies of a prefix with the client packages, the command line and the Rust client.

use std::fs::{self, File};
use std::process::Command;

use raftkv_client::Range;
use rustix::process::{Pid, Signal, kill_process};

use super::packages::{interpreter, require_python};
use crate::harness::{Cluster, DEADLINE, KillOnDrop, Node, agent, block_on, raftkv, wait_for, wait_for_or};
use crate::requirements::require_program;

/// What the client packages yield after each step of [`follow_through_faults`].
const COPIES: [&str; 3] = ["k/a=1 k/b=1", "k/b=2 k/c=2", "k/c=3 k/d=3"];

/// Sends a write until it has been applied, exactly once.
fn post(node: &Node, path: &str, id: &str, body: &str) {
    let send = || agent().post(node.endpoint() + path).header("idempotency-key", id).send(body);
    wait_for(path, || send().ok().filter(|response| response.status().is_success()));
}

/// Deletes one key and writes two, in one revision.
fn shift(node: &Node, [gone, first, second]: [&str; 3], value: &str) {
    let put = |key| serde_json::json!({ "put": { "key": key, "value": value } });
    let txn = serde_json::json!({ "then": [{ "delete": { "key": gone } }, put(first), put(second)] });
    post(node, "/v1/txn", value, &txn.to_string());
}

/// Checks what a program prints at its start, after a failover, and after a compaction.
fn follow_through_faults(program: &mut Command, expected: [&str; 3]) {
    let mut cluster = Cluster::start(3);
    let log = cluster.root.path().join("printed");
    let wait_printed = |steps: usize| {
        let printed = || fs::read_to_string(&log).unwrap();
        let is_expected = |printed: String| printed.trim_end_matches('\n') == expected[..steps].join("\n");
        wait_for_or(|| format!("step {steps}, after {}", printed()), || is_expected(printed()).then_some(()));
    };
    shift(&cluster.nodes[0], ["k/", "k/a", "k/b"], "1");
    // Without the third member, the program is sure to lose its stream before the compaction.
    program.env("RAFTKV_ENDPOINTS", [0, 1].map(|index| cluster.nodes[index].endpoint()).join(","));
    let process = KillOnDrop(program.stdout(File::create(&log).unwrap()).spawn().unwrap());
    wait_printed(1);

    cluster.nodes[0].kill();
    shift(&cluster.nodes[1], ["k/a", "k/b", "k/c"], "2");
    wait_printed(2);

    kill_process(Pid::from_child(&process.0), Signal::STOP).unwrap();
    cluster.nodes[1].kill();
    cluster.nodes[0].start();
    shift(&cluster.nodes[0], ["k/b", "k/c", "k/d"], "compacted");
    shift(&cluster.nodes[0], ["k/b", "k/c", "k/d"], "3");
    post(&cluster.nodes[0], "/v1/compact?revision=5", "compaction", "");
    kill_process(Pid::from_child(&process.0), Signal::CONT).unwrap();
    wait_printed(3);
}

#[test]
fn python_copy_survives_failover_and_compaction() {
    if require_python() {
        let main = "import raftkv
for keys in raftkv.Client().follow('k/'): print(*(f'{key}={keys[key].decode()}' for key in sorted(keys)))";
        follow_through_faults(interpreter("python3").args(["-uc", main]), COPIES);
    }
}

#[test]
fn js_copy_survives_failover_and_compaction() {
    if require_program("node") {
        let main = "import { Client } from 'raftkv';
for await (const keys of new Client().follow('k/')) console.log(...[...keys].map((pair) => pair.join('=')).sort());";
        follow_through_faults(interpreter("node").args(["--input-type=module", "-e", main]), COPIES);
    }
}

#[test]
fn cli_watch_survives_failover_and_compaction() {
    let expected = [
        "2\tput\tk/a\t1\n2\tput\tk/b\t1",
        "3\tdelete\tk/a\t\n3\tput\tk/b\t2\n3\tput\tk/c\t2",
        "5\tput\tk/c\t3\n5\tput\tk/d\t3\n5\tdelete\tk/b\t",
    ];
    follow_through_faults(&mut raftkv(&["watch", "k/", "--prefix", "--initial"]), expected);
}

#[test]
fn rust_watch_has_begun_when_it_returns() {
    let cluster = Cluster::start(1);
    let client = cluster.nodes[0].client();
    block_on(async {
        client.put("k", "before").await.unwrap();
        let mut watch = client.watch(Range::Key("k".into()), None).await.unwrap();
        let revision = client.put("k", "after").await.unwrap();
        assert_eq!(tokio::time::timeout(DEADLINE, watch.next()).await.unwrap().unwrap().revision, revision);
    });
}
