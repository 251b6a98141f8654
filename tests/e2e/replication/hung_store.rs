//! Tests members whose worker threads are stuck, while their raft threads run on.

use raftkv_test_support::threads::can_stop_threads;
use serde_json::Value;

use crate::harness::{Cluster, Node, request, run, wait_for, wait_for_or};
use crate::requirements::require;

/// Returns a cluster, and the positions of its leader and its followers.
fn start(worker_threads: &str) -> Option<(Cluster, [usize; 3])> {
    if !require("ptrace", can_stop_threads()) {
        return None;
    }
    let mut cluster = Cluster::with_flags(3, &["--worker-threads", worker_threads]);
    cluster.start_all();
    let leader = cluster.leader();
    Some((cluster, [leader, (leader + 1) % 3, (leader + 2) % 3]))
}

fn verdict(node: &Node) -> Value {
    request("GET", node.port, "/v1/verdict", b"").unwrap().json()
}

/// Waits until the verdict at `node` names exactly these members' stores, and returns it.
fn wait_hung(node: &Node, ids: &[u64]) -> Value {
    let names_them = |verdict: &Value| {
        let hung = verdict["problems"].as_array().unwrap().iter().filter(|problem| problem["name"] == "StoreHung");
        hung.map(|problem| problem["member"].as_u64().unwrap()).eq(ids.iter().copied())
    };
    wait_for_or(|| format!("hung stores at {ids:?}: {}", verdict(node)), || Some(verdict(node)).filter(names_them))
}

fn wait_for_other_leader(node: &Node, old: &Node) {
    let is_other = |leader: &u64| ![0, old.id].contains(leader);
    wait_for_or(|| format!("a new leader\n{}", old.log()), || node.status()?["leader"].as_u64().filter(is_other));
}

fn transfer(at: &Node, to: &Node) -> (Option<i32>, String, String) {
    run(&["leader", "transfer", &to.id.to_string(), "--endpoints", &at.endpoint()])
}

#[test]
fn idle_leader_with_hung_store_hands_over() {
    let Some((cluster, positions)) = start("1") else { return };
    let [leader, follower, _] = positions.map(|at| &cluster.nodes[at]);

    let stopped = leader.stop_workers();
    wait_for_other_leader(follower, leader);
    assert_eq!(wait_hung(follower, &[leader.id])["tolerated_failures"], 0);
    let (code, stdout, _) = run(&["status", "--endpoints", &follower.endpoint()]);
    assert!(code == Some(1) && stdout.contains("StoreHung") && stdout.contains("impaired"), "{stdout}");
    follower.put_with_retries("meanwhile", "x");

    drop(stopped);
    wait_hung(follower, &[]);
    assert_eq!(leader.must_get("meanwhile"), b"x");
    wait_for("it may lead again", || (transfer(follower, leader).0 == Some(0)).then_some(()));
}

/// Only the leader's store proposes expiries. Here it also has entries to apply.
#[test]
fn key_expires_although_the_leaders_store_hangs() {
    let Some((cluster, positions)) = start("4") else { return };
    let [leader, follower, _] = positions.map(|at| &cluster.nodes[at]);

    let _stopped = leader.stop_workers();
    let put = || request("PUT", follower.port, "/v1/kv/owner?ttl=1s", b"x").ok();
    wait_for("the write", || put().filter(|response| response.status == 204));
    wait_for_other_leader(follower, leader);
    wait_for("the expiry", || follower.get("owner").ok().filter(|response| response.status == 404));
}

#[test]
fn follower_with_hung_store_is_passed_over() {
    let Some((mut cluster, positions)) = start("1") else { return };
    let [leader, hung, healthy] = cluster.nodes.get_disjoint_mut(positions).unwrap();

    let _stopped = hung.stop_workers();
    wait_hung(healthy, &[hung.id]);
    let (code, _, stderr) = transfer(healthy, hung);
    assert!(code == Some(3) && stderr.contains("did not take over"), "{code:?} {stderr}");

    assert_eq!(leader.stop(), Some(0));
    wait_for("the healthy member leads", || (healthy.status()?["role"] == "leader").then_some(()));
    healthy.put_with_retries("quorum", "the hung member still stores entries");
}
