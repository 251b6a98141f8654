//! Tests the failures that docs/small-clusters.md describes. The module `docs` runs its commands.

use serde_json::Value;

use crate::backups::{wait_archived, wait_status};
use crate::harness::*;
use crate::membership::startup::{must_have_data, start_with_data, voters};

const SMALL: usize = 2;
const STANDBY: usize = 3;

/// Starts two large members and a small last resort, which share a backup target.
fn with_small_voter() -> Cluster {
    with_small_voter_flags(&["--last-resort"])
}

fn with_small_voter_flags(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(3);
    let target = format!("--backup-to={}", cluster.root.path().join("backups").display());
    cluster.nodes.iter_mut().for_each(|node| node.set_flags(&[&target, "--memory-bytes=2GiB"]));
    cluster.nodes[SMALL].set_flags(&[&[target.as_str(), "--memory-bytes=352MiB"], flags].concat());
    start_with_data(&mut cluster);
    cluster.must_agree();
    cluster
}

/// Starts three voters and a standby. From its next start on, each member lists all four.
fn with_standby() -> Cluster {
    let mut cluster = Cluster::new(3);
    start_with_data(&mut cluster);
    cluster.new_machine(0);
    let list = Vec::from_iter(cluster.nodes.iter().map(Node::url)).join(",");
    for node in &mut cluster.nodes {
        node.set_cluster("");
        node.set_flags(&["--cluster", &list, "--advertise-peer", &node.url()]);
    }
    run_at(&cluster.nodes[0], &["member", "add", "--learner", &cluster.nodes[STANDBY].url()]);
    cluster.nodes[STANDBY].start();
    must_have_data(&cluster);
    cluster
}

/// Repeats a client command until it succeeds, because a busy machine can cause an election.
fn run_at(node: &Node, args: &[&str]) -> String {
    let attempt = || run(&[args, &["--endpoints", &node.endpoint()]].concat());
    wait_for_or(|| format!("{args:?}: {:?}", attempt()), || Some(attempt()).filter(|(code, ..)| *code == Some(0))).1
}

fn must_read(node: &Node, key: &str, value: &str) {
    assert_eq!(run_at(node, &["get", key]).trim_end(), value);
}

fn must_serve_only_stale_reads(node: &Node) {
    assert!(matches!(node.put("without-quorum", "v").unwrap().status, 503 | 504));
    assert_eq!(node.get("readyz").unwrap().status, 503);
    assert_eq!(node.must_get("k?consistency=stale"), b"v");
}

fn recover(node: &mut Node) {
    node.stop();
    must_run(&["recover", "--yes", "--data-dir", node.dir.to_str().unwrap()]);
    node.start();
    node.wait_ready();
}

/// Waits until the standby's row in `raftkv member list` meets a condition.
fn wait_listed(node: &Node, condition: impl Fn(&Value) -> bool) {
    let list = || run_at(node, &["member", "list", "--output=json"]);
    let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap();
    wait_for_or(list, || list().lines().map(parse).find(|row| row["role"] == "learner" && condition(row)));
}

#[test]
fn small_cluster_survives_the_loss_of_any_disk() {
    let mut cluster = with_small_voter();
    for lost in 0..3 {
        let key = format!("without-{lost}");
        cluster.nodes[lost].wipe();
        cluster.nodes[usize::from(lost == 0)].put_with_retries(&key, "v");
        cluster.nodes[lost].start();
        must_have_data(&cluster);
        must_read(&cluster.nodes[lost], &key, "v");
    }
}

/// By itself, the small member would keep 32 MiB of history, and a large one 64 MiB.
#[test]
#[ignore = "slow"]
fn small_leader_changes_neither_history_nor_quota() {
    // A last resort would not stay the leader.
    let mut cluster = with_small_voter_flags(&[]);
    let limits = ["--quota-bytes 96MiB", "--history-bytes 48MiB"]
        .map(|limit| format!("{limit} (capped by the memory of member 3)"));
    let must_have_limits = |node: &Node| {
        let report = || node.report().1;
        wait_for_or(report, || limits.iter().all(|limit| report().contains(limit)).then_some(()));
        assert_eq!(node.status().unwrap()["compacted"], 1);
    };
    wait_status(&cluster.nodes[0], "last", Value::is_object);
    // Each change also holds the previous value, so the history grows to 35 MiB.
    for (leader, writes) in [(0, 6), (SMALL, 12), (1, 0)] {
        let node = &cluster.nodes[leader];
        run_at(node, &["leader", "transfer", &node.id.to_string()]);
        (0..writes).for_each(|_| node.put_with_retries("large", &"v".repeat(1 << 20)));
        wait_archived(node);
        cluster.nodes.iter().for_each(must_have_limits);
    }
    cluster.nodes[SMALL].kill();
    cluster.nodes[0].put_with_retries("k", "without the small voter");
    must_have_limits(&cluster.nodes[0]);
}

/// A witness without data could not do this.
#[test]
fn small_voter_passes_on_writes_and_leadership() {
    let mut cluster = with_small_voter();
    cluster.nodes[1].kill();
    cluster.nodes[0].put_with_retries("missed", "by member 2");
    cluster.nodes[0].kill();
    must_serve_only_stale_reads(&cluster.nodes[SMALL]);
    // Member 2 may have led when it was killed. The restart clears the record of that failure.
    cluster.nodes[SMALL].kill();
    cluster.nodes[SMALL].start();
    cluster.nodes[1].start();
    wait_for("the large member leads", || (cluster.leader() == 1).then_some(()));
    must_read(&cluster.nodes[1], "missed", "by member 2");
}

#[test]
fn small_voter_alone_recovers_the_cluster() {
    let mut cluster = with_small_voter();
    cluster.nodes[..SMALL].iter_mut().for_each(Node::wipe);
    recover(&mut cluster.nodes[SMALL]);
    cluster.nodes[..SMALL].iter_mut().for_each(Node::start);
    must_have_data(&cluster);
    wait_for("a large member leads", || (cluster.leader() != SMALL).then_some(()));
}

#[test]
fn standby_catches_up_and_never_votes() {
    let mut cluster = with_standby();
    for (fail, key) in [(Node::kill as fn(&mut Node), "outage"), (Node::wipe, "lost-disk")] {
        // Two of four members are a quorum only if the standby does not count.
        fail(&mut cluster.nodes[STANDBY]);
        cluster.nodes[1].kill();
        cluster.nodes[0].put_with_retries(key, "v");
        wait_listed(&cluster.nodes[0], |row| row["state"] == "unreachable" && row["behind"].as_u64() > Some(0));
        cluster.nodes[1].start();
        cluster.nodes[STANDBY].start();
        must_have_data(&cluster);
        assert_eq!(cluster.nodes[STANDBY].must_get(&format!("{key}?consistency=stale")), b"v");
        wait_listed(&cluster.nodes[0], |row| row["state"] == "up" && row["behind"] == 0);
        assert_eq!(voters(&cluster.nodes[0]), [1, 2, 3]);
    }
}

#[test]
fn standby_is_not_recovered_while_voters_work() {
    let mut cluster = with_standby();
    let standby = &mut cluster.nodes[STANDBY];
    standby.stop();
    let (code, _, error) = run(&["recover", "--yes", "--data-dir", standby.dir.to_str().unwrap()]);
    assert!(code != Some(0) && error.contains("quorum"), "{error}");
    standby.start();
    must_have_data(&cluster);
}

#[test]
fn lagging_standby_replaces_the_first_site() {
    let mut cluster = with_standby();
    let (standby, first_site) = cluster.nodes.split_last_mut().unwrap();
    standby.stop();
    first_site[0].put_with_retries("late", "only at the first site");
    first_site.iter_mut().for_each(Node::kill);
    standby.start();
    standby.wait_started();
    must_serve_only_stale_reads(standby);
    recover(standby);
    assert_eq!(standby.get("late").unwrap().status, 404);
    standby.put_with_retries("new", "at the second site");

    // The power returns, and the old members have a quorum of their own.
    first_site.iter_mut().for_each(Node::start);
    for node in first_site.iter_mut() {
        assert_eq!(node.wait().code(), Some(1), "{}", node.log());
        assert!(node.dir.join("mark.cluster-replaced").exists(), "{}", node.log());
        std::fs::rename(&node.dir, node.dir.with_extension("old")).unwrap();
    }
    first_site.iter_mut().for_each(Node::start);
    must_have_data(&cluster);
    let node = &cluster.nodes[0];
    must_read(node, "new", "at the second site");
    run_at(node, &["revert", "late", "--yes", "--from", node.dir.with_extension("old").to_str().unwrap()]);
    must_read(node, "late", "only at the first site");
}
