//! No limit on the shared data depends on who leads.

use std::fs;
use std::path::Path;

use raftkv_cluster::MemberId;
use serde_json::Value;

use crate::backups::{files, wait_archived, wait_status};
use crate::harness::{Cluster, Node, block_on, must_run, request, run, wait_for};

fn lead(node: &Node) {
    wait_for("the transfer", || block_on(node.client().transfer_leadership(MemberId(node.id))).ok());
}

fn restart(node: &mut Node, flags: &[&str]) {
    node.stop();
    node.set_flags(flags);
    node.start();
    node.wait_ready();
}

fn full_backups(target: &Path) -> Vec<String> {
    files(target).into_iter().filter(|name| name.ends_with(".backup")).collect()
}

/// Makes this member take a full backup of a new revision.
fn back_up(node: &Node) {
    lead(node);
    node.put_with_retries("key", "value");
    let revision = node.status().unwrap()["revision"].as_u64();
    wait_status(node, "last", |last| last["revision"].as_u64() >= revision);
}

fn write_mebibytes(node: &Node, count: usize, key: impl Fn(usize) -> String) {
    let value = "v".repeat(1 << 20);
    (0..count).for_each(|n| node.put_with_retries(&key(n), &value));
}

#[test]
fn shorter_retention_applies_once_all_voters_have_it() {
    let target = tempfile::tempdir().unwrap();
    let to = format!("--backup-to={}", target.path().display());
    let short = [&to, "--backup-interval=1s", "--backup-retention=1s"];
    let mut cluster = Cluster::with_flags(3, &short);
    cluster.nodes[0].set_flags(&[&to, "--backup-interval=1s", "--backup-retention=90d"]);
    cluster.start_all();
    back_up(&cluster.nodes[0]);
    let first = full_backups(target.path()).remove(0);
    let disagreement = "--backup-retention: 90d on member 1, 1s on member 2, 1s on member 3; in effect: 90d";
    cluster.nodes[1].wait_reported(disagreement);

    // The member is a learner until it has caught up.
    lead(&cluster.nodes[1]);
    cluster.nodes[0].wipe();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    assert!(!cluster.nodes[1].log().rsplit("replace member 1").next().unwrap().contains("--backup-retention 1s"));

    // After the restart, only the log has the longer retention.
    cluster.nodes[0].stop();
    restart(&mut cluster.nodes[1], &short);
    (0..3).for_each(|_| back_up(&cluster.nodes[1]));
    assert!(full_backups(target.path()).contains(&first));

    cluster.nodes[0].set_flags(&short);
    cluster.nodes[0].start();
    wait_for("the deletion", || (!full_backups(target.path()).contains(&first)).then_some(()));
    wait_for("its log line", || cluster.nodes.iter().find(|node| node.log().contains("deleting backups older")));
}

#[test]
fn voter_that_never_started_suspends_the_retention() {
    let target = tempfile::tempdir().unwrap();
    let to = format!("--backup-to={}", target.path().display());
    let mut cluster = Cluster::with_flags(3, &[&to, "--backup-interval=1s", "--backup-retention=1s"]);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    let node = &cluster.nodes[0];
    (0..3).for_each(|_| back_up(node));
    assert!(full_backups(target.path()).len() >= 3);
    node.wait_reported("the settings of member 3 are unknown");
    node.must_remove(3);
    wait_for("the deletion", || (full_backups(target.path()).len() == 1).then_some(()));
}

#[test]
fn leader_without_target_is_reported_and_adds_no_gap() {
    let target = tempfile::tempdir().unwrap();
    // Member 2 must stay the leader until it has checked the journal.
    let mut cluster = Cluster::with_flags(2, &["--election-ticks=100"]);
    cluster.nodes[0].add_flag(&format!("--backup-to={}", target.path().display()));
    cluster.start_all();
    let [with_target, without] = &cluster.nodes[..] else { unreachable!() };
    lead(with_target);
    wait_status(with_target, "last", Value::is_object);
    lead(without);
    without.put_with_retries("key", "value");
    for node in [with_target, without] {
        assert_eq!(node.wait_reported("member 2 is the leader, but has no --backup-to"), Some(1));
    }
    without.wait_logged("backups are paused", 1);
    lead(with_target);
    wait_archived(with_target);
    assert_eq!(with_target.status().unwrap()["backup"]["gaps"], Value::Array(Vec::new()));
}

#[test]
fn leader_without_target_replaces_an_older_error() {
    let not_a_directory = tempfile::NamedTempFile::new().unwrap();
    let mut cluster = Cluster::with_flags(2, &["--election-ticks=100"]);
    cluster.start_all();
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].add_flag(&format!("--backup-to={}/backups", not_a_directory.path().display()));
    cluster.start_all();
    let [with_target, without] = &cluster.nodes[..] else { unreachable!() };
    for leader in [with_target, without] {
        lead(leader);
        wait_status(with_target, "error", |error| error["member"] == leader.id);
    }
}

#[test]
fn lower_limits_apply_once_all_voters_have_them() {
    let low = ["--quota-bytes=1MiB", "--history-bytes=0"];
    let mut cluster = Cluster::new(2);
    cluster.nodes[1].set_flags(&low);
    cluster.start_all();
    let compacted = |node: &Node| node.status().unwrap()["compacted"].as_u64().unwrap();
    lead(&cluster.nodes[1]);
    write_mebibytes(&cluster.nodes[1], 6, |_| "key".to_owned());
    wait_for("the limit", || cluster.nodes.iter().find(|node| node.log().contains("history size limit")));
    // Each change also holds the previous value, so the history grows to 39 MiB.
    write_mebibytes(&cluster.nodes[1], 14, |_| "key".to_owned());
    assert_eq!(compacted(&cluster.nodes[1]), 1);

    restart(&mut cluster.nodes[0], &low);
    for node in &cluster.nodes {
        wait_for("a shorter history", || (compacted(node) > 1).then_some(()));
        wait_for("a full store", || (node.put("other", "value").ok()?.status == 507).then_some(()));
        assert_eq!(
            node.wait_reported("the store is full, and rejects new values: it has reached its quota of 1MiB"),
            Some(1)
        );
        node.wait_reported(&format!("to revision {}; `undo` reaches no further", compacted(node)));
        assert!(node.status().unwrap()["history_ms"].as_u64().unwrap() < 600_000);
    }
}

#[test]
fn full_store_says_what_fills_it() {
    let mut cluster = Cluster::with_flags(1, &["--quota-bytes=1MiB"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    assert_eq!(node.put("large", "v".repeat(1_000_000)).unwrap().status, 204);
    node.wait_reported("Values take 100% of it, the names and metadata of 1 key take 0%, and 0 leases");
    node.wait_reported("Next: delete keys");
}

#[test]
fn small_member_joins_only_if_the_data_fits() {
    let mut cluster = Cluster::with_flags(1, &["--memory-bytes=4GiB"]);
    cluster.start_all();
    write_mebibytes(&cluster.nodes[0], 22, |n| format!("k{n}"));
    let at = cluster.new_machine(0);
    cluster.nodes[at].add_flag("--memory-bytes=128MiB");
    let [large, small] = &mut cluster.nodes[..] else { unreachable!() };
    small.start();
    assert_eq!(small.wait().code(), Some(2), "{}", small.log());
    assert!(small.log().contains("allows 21 MiB of data, but the cluster needs 23 MiB"), "{}", small.log());
    assert_eq!(must_run(&["member", "list", "-o", "plain", "--endpoints", &large.endpoint()]).lines().count(), 1);

    assert_eq!(request("DELETE", large.address(), "/v1/kv?prefix=k1", b"").unwrap().status, 200);
    small.start();
    small.wait_logged("joined an existing cluster", 1);
    let log = small.log();
    let (before_joining, _) = log.split_once("joining the cluster as").unwrap();
    assert!(before_joining.contains("history-bytes from 64 MiB to 32 MiB"), "{log}");
    large.wait_reported("--quota-bytes 21MiB (capped by the memory of member 2)");
    large.wait_reported("--history-bytes 32MiB (capped by the memory of member 2)");
}

/// Starts a member with too little memory, and returns the reason for which it exits.
fn must_refuse_memory(node: &mut Node, memory: &str) -> String {
    node.set_flags(&[memory]);
    node.start();
    assert_eq!(node.wait().code(), Some(2), "{}", node.log());
    node.log().lines().last().unwrap().to_owned()
}

/// The data has grown while the member was down, so its own files do not show the shortage.
#[test]
fn small_restart_changes_nothing_for_the_others() {
    let mut cluster = Cluster::with_flags(3, &["--memory-bytes=2GiB"]);
    cluster.start_all();
    cluster.nodes[2].wait_reported("settings in effect");
    (0..2).for_each(|_| cluster.nodes[2].put_with_retries("key", "value"));
    cluster.nodes[2].stop();
    write_mebibytes(&cluster.nodes[0], 23, |n| format!("k{n}"));

    let reason = must_refuse_memory(&mut cluster.nodes[2], "--memory-bytes=128MiB");
    assert!(reason.contains("add --quota-bytes 21MiB."), "{reason}");
    cluster.nodes[0].put_with_retries("after", "the refusal");

    cluster.nodes[2].set_flags(&["--memory-bytes=256MiB"]);
    cluster.nodes[2].start();
    cluster.nodes[0].wait_reported("--quota-bytes 64MiB (capped by the memory of member 3)");
}

#[test]
fn less_memory_is_accepted_only_with_flags() {
    let mut cluster = Cluster::with_flags(1, &["--memory-bytes=2GiB"]);
    cluster.start_all();
    let node = &mut cluster.nodes[0];
    write_mebibytes(node, 23, |n| format!("k{n}"));
    write_mebibytes(node, 8, |_| "k0".to_owned());
    node.stop();

    let reason = must_refuse_memory(node, "--memory-bytes=256MiB");
    assert!(reason.contains("add --history-bytes 32MiB."), "{reason}");
    let reason = must_refuse_memory(node, "--memory-bytes=128MiB");
    assert!(reason.contains("add --quota-bytes 21MiB --history-bytes 32MiB."), "{reason}");

    node.set_flags(&["--memory-bytes=128MiB", "--quota-bytes=21MiB", "--history-bytes=32MiB"]);
    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("k1").len(), 1 << 20);
    assert_eq!(node.put("more", "data").unwrap().status, 507);
    assert_eq!(request("DELETE", node.address(), "/v1/kv/k1", b"").unwrap().status, 204);
}

#[test]
fn outgrown_learner_caps_nothing_and_gets_no_vote() {
    let mut cluster = Cluster::start(1);
    let at = cluster.new_machine(0);
    cluster.nodes[at].add_flag("--memory-bytes=128MiB");
    let [large, small] = &mut cluster.nodes[..] else { unreachable!() };
    must_run(&["member", "add", &small.url(), "--learner", "--endpoints", &large.endpoint()]);
    small.start();
    small.wait_ready();
    write_mebibytes(large, 23, |n| format!("k{n}"));
    assert_eq!(large.wait_reported("member 2 has too little memory"), Some(1));
    let (code, _, why) = run(&["member", "promote", "2", "--endpoints", &large.endpoint()]);
    assert!(code != Some(0) && why.contains("member 2 has too little memory to become a voter"), "{why}");
}

/// The journal has started with the limit of the larger memory.
#[test]
fn unarchived_changes_obey_a_lower_cap() {
    let mut cluster = Cluster::new(1);
    let (target, node) = (cluster.root.path().join("backups"), &mut cluster.nodes[0]);
    let to = format!("--backup-to={}", target.display());
    node.set_flags(&[&to, "--memory-bytes=4GiB"]);
    node.start();
    wait_status(node, "last", Value::is_object);
    restart(node, &[&to, "--memory-bytes=256MiB"]);
    fs::rename(&target, target.with_extension("old")).unwrap();
    fs::write(&target, "not a directory").unwrap();
    write_mebibytes(node, 20, |_| "key".to_owned());
    wait_status(node, "unarchived_bytes", |bytes| bytes.as_u64() > Some(20 << 20));
    write_mebibytes(node, 13, |_| "key".to_owned());
    node.wait_logged("dropped changes from the backup queue", 1);
}
