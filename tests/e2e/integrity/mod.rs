//! Tests how running members find and repair corruption and divergence, and which of them leads.

mod divergence;
mod files;
mod leadership;
mod memory;

use crate::harness::*;

/// Runs a client command against one member, and returns its exit code, stdout and stderr.
fn run_at(node: &Node, args: &[&str]) -> (Option<i32>, String, String) {
    run(&[args, &["--endpoints", node.endpoint().as_str()]].concat())
}

/// Repeats a command until it exits with `code`, and returns its stderr.
fn wait_exit_code(node: &Node, command: &str, code: i32) -> String {
    let what = || format!("{command} exits with {code}: {:?}\n{}", run_at(node, &[command]), node.log());
    wait_for_or(what, || {
        let (actual, _, stderr) = run_at(node, &[command, "--output=plain"]);
        (actual == Some(code)).then_some(stderr)
    })
}

/// Starts a stopped member, and checks that it keeps its ID and its files.
fn must_start_without_healing(node: &mut Node) {
    assert!(raftkv_log::offline::marked(&node.dir).unwrap().is_none(), "{}", node.log());
    node.start();
    node.wait_ready();
    assert_eq!(node.status().unwrap()["id"], node.id);
    assert!(!node.dir.join("set-aside").exists());
}

#[test]
fn verify_without_quorum_names_the_missing_member() {
    let mut cluster = Cluster::start(2);
    let (code, stdout, stderr) = run_at(&cluster.nodes[0], &["verify"]);
    assert_eq!((code, stdout.as_str()), (Some(0), "members verified: 2, findings: 0\n"), "{stderr}");

    cluster.nodes[1].kill();
    // The check waits for the missing member for longer than this timeout.
    let (code, stdout, stderr) = run_at(&cluster.nodes[0], &["verify", "--timeout=2s", "--output=json"]);
    assert_eq!(code, Some(1), "{stderr}");
    let result: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(result, serde_json::json!({ "verified": [1], "unreachable": [2], "findings": [] }));
}
