//! A member with little memory stays within it, with a full store and a careless client.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::harness::{Cluster, DEADLINE, Node, agent, request, request_with, wait_for, wait_for_or};

const LIMIT_BYTES: u64 = 256 << 20;

/// The resident code of a release build. That of a debug build takes 25 MiB more.
const RELEASE_CODE_BYTES: u64 = 16 << 20;

#[test]
#[ignore = "slow; needs /proc"]
fn full_store_stays_within_256_mib() {
    let mut cluster = Cluster::with_flags(3, &["--memory-bytes=256MiB"]);
    cluster.start_all();
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let (port, value) = (cluster.nodes[leader].port, vec![b'v'; 500_000]);
    // A debug build needs about 20 CPU seconds to encode the whole store as JSON.
    let config = ureq::Agent::config_builder().timeout_global(Some(10 * DEADLINE)).http_status_as_error(false);
    let agent = config.build().new_agent();
    let send =
        |method: &str, path: &str, body: &str| request_with(&agent, method, port, path, body.as_bytes()).unwrap();
    let fill = |cluster: &Cluster| {
        let statuses = (0..).map(|key| cluster.nodes[leader].put(&format!("k{key}"), &value).unwrap().status);
        statuses.take_while(|status| *status != 507).count()
    };
    let keys = fill(&cluster);
    assert!(keys * value.len() > 60 << 20, "only {keys} values fit");
    cluster.must_agree();

    // The follower misses a whole new store, for which the deletion makes room without a
    // compaction. The leader keeps at most 56 MiB of log for a store and a history of 80 MiB.
    assert_eq!(cluster.nodes[follower].stop(), Some(0));
    assert_eq!(send("DELETE", "/v1/kv?all=true", "").status, 200);
    assert_eq!(fill(&cluster), keys);
    cluster.nodes[follower].start_with_snapshot();

    assert!(send("GET", "/v1/backup", "").body.len() > keys * value.len());
    assert!(send("POST", "/v3/kv/range", r#"{"key":"aw==","range_end":"bA=="}"#).body.len() > keys * value.len());
    let too_much = send("POST", "/v1/txn", r#"{"then":[{"get":{"prefix":"k"}}]}"#);
    assert_eq!((too_much.status, &too_much.json()["outcome"]), (413, &"not_applied".into()));
    cluster.must_agree();
    for node in &cluster.nodes {
        let peak_bytes = node.peak_memory_bytes() - node.code_bytes().saturating_sub(RELEASE_CODE_BYTES);
        assert!(peak_bytes < LIMIT_BYTES, "member {} used {peak_bytes} bytes", node.id);
    }
}

/// Sends a request that must succeed, and returns the revision in its response.
fn write(node: &Node, method: &str, path: &str, body: &str) -> Value {
    let response = request(method, node.port, path, body.as_bytes()).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["revision"].clone()
}

fn compact(node: &Node, revision: Value) {
    assert_eq!(request("POST", node.port, &format!("/v1/compact?revision={revision}"), b"").unwrap().status, 204);
}

/// Writes this many megabytes of values, and then deletes nine in ten of them.
fn fragment(node: &Node, megabytes: usize, value_bytes: usize) {
    let value = "v".repeat(value_bytes);
    let count = megabytes * 1_000_000 / value_bytes;
    for batch in Vec::from_iter(0..count).chunks(50) {
        let key = |number| format!("{}/{value_bytes}/{number}", if number % 10 == 0 { "kept" } else { "deleted" });
        let puts = Vec::from_iter(batch.iter().map(|number| json!({ "put": { "key": key(number), "value": value } })));
        write(node, "POST", "/v1/txn", &json!({ "then": puts }).to_string());
    }
    compact(node, write(node, "DELETE", "/v1/kv?prefix=deleted/", ""));
}

/// Waits until the store has this size, and little overhead. A debug build's code takes half of that.
fn wait_defragmented(node: &Node, store_mebibytes: u64) {
    let memory = || node.status().unwrap()["memory"].clone();
    let has_shrunk = |memory: &Value| {
        let mebibytes = |field: &str| memory[field].as_u64().map_or(0, |bytes| bytes >> 20);
        mebibytes("store_bytes") == store_mebibytes && mebibytes("overhead_bytes") < 90
    };
    wait_for_or(|| format!("less overhead than in {}", memory()), || Some(memory()).filter(has_shrunk));
}

/// There is no snapshot, so each restart replays all writes.
#[test]
#[ignore = "slow; macOS compresses memory, which then is not resident"]
fn memory_shrinks_after_deletions_and_their_replay() {
    let flags = ["--snapshot-log-bytes=1GiB", "--worker-threads=4"];
    let mut cluster = Cluster::with_flags(1, &[&flags[..], &["--memory-bytes=256MiB"]].concat());
    cluster.start_all();
    let node = &mut cluster.nodes[0];
    for value_bytes in [4000, 6000, 12_000, 16_000, 20_000, 24_000, 32_000, 40_000] {
        fragment(node, 30, value_bytes);
    }
    wait_defragmented(node, 23);
    assert_eq!(node.wait_reported("of 256 MiB of memory: store 23, history "), Some(0));

    for (limit, peak_bytes_max) in [("--memory-bytes=256MiB", LIMIT_BYTES), ("--memory-bytes=4GiB", u64::MAX)] {
        node.stop();
        node.set_flags(&[&flags[..], &[limit]].concat());
        node.start();
        node.wait_ready();
        wait_defragmented(node, 23);
        assert!(node.peak_memory_bytes() < peak_bytes_max, "{} bytes", node.peak_memory_bytes());
        assert_eq!(request("GET", node.port, "/v1/kv/kept/4000/10", b"").unwrap().body, [b'v'; 4000]);
    }
}

/// The history records the name of each deleted key, while readers still see the key.
#[test]
#[ignore = "slow; needs /proc"]
fn deleting_long_keys_copies_them_only_once() {
    let mut cluster = Cluster::with_flags(1, &["--memory-bytes=256MiB", "--snapshot-count=100000"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    for batch in 0..110 {
        let puts = Vec::from_iter(
            (0..100).map(|key| json!({ "put": { "key": format!("{batch}/{key:03200}"), "value": "" } })),
        );
        write(node, "POST", "/v1/txn", &json!({ "then": puts }).to_string());
    }
    let before = node.peak_memory_bytes();
    write(node, "DELETE", "/v1/kv?all=true", "");
    let added = node.peak_memory_bytes() - before;
    assert!(added < 50_000_000, "deleting 35 MB of keys took {added} bytes");
}

#[test]
fn quota_above_the_memory_is_lowered() {
    let mut cluster = Cluster::with_flags(2, &["--quota-bytes=1GiB", "--memory-bytes=4GiB"]);
    cluster.nodes[1].set_flags(&["--quota-bytes=1GiB", "--memory-bytes=256MiB"]);
    cluster.start_all();
    let (large, small) = (&cluster.nodes[0], &cluster.nodes[1]);
    small.wait_logged("--quota-bytes is 1GiB, but the quota is 64MiB", 1);
    large.wait_reported("--quota-bytes 64MiB (capped by the memory of member 2)");
    assert!(!large.log().contains("but the quota is"), "{}", large.log());
}

/// The client budget is far too large for the member's limit.
#[cfg_attr(not(target_os = "linux"), ignore = "macOS compresses memory, which then is not resident")]
#[test]
fn member_at_its_limit_closes_only_heavy_clients() {
    let mut cluster = Cluster::with_flags(1, &["--memory-bytes=128MiB", "--client-memory-bytes=4GiB"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    let watch = agent().get(format!("{}/v1/watch?key=key", node.endpoint())).call().unwrap();

    let head = "POST /v1/txn HTTP/1.1\r\nhost: localhost\r\ncontent-length: 7000001\r\n\r\n";
    let unfinished = [head.as_bytes(), &vec![b' '; 7_000_000]].concat();
    let mut heavy = Vec::new();
    wait_for("an eviction", || {
        let mut stream = TcpStream::connect(node.address()).unwrap();
        heavy.extend(stream.write_all(&unfinished).is_ok().then_some(stream));
        node.log().contains("closing a connection").then_some(())
    });
    node.wait_logged("memory is nearly exhausted: closing connections", 1);

    node.must_put("key", "still served");
    let mut events = BufReader::new(watch.into_body().into_reader()).lines();
    assert!(events.any(|line| line.unwrap().contains("still served")));
}
