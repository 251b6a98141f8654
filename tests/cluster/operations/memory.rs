//! A member with little memory stays within it, with a full store and a careless client.
#![cfg(target_os = "linux")]

use crate::harness::{Cluster, DEADLINE, request_with};

const LIMIT_BYTES: u64 = 256 << 20;

#[test]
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

    // The follower misses a whole new store, and loads it beside its old one.
    assert_eq!(cluster.nodes[follower].stop(), Some(0));
    let deleted = send("DELETE", "/v1/kv?all=true", "").json();
    assert_eq!(send("POST", &format!("/v1/compact?revision={}", deleted["revision"]), "").status, 204);
    assert_eq!(fill(&cluster), keys);
    cluster.nodes[follower].start();
    cluster.nodes[follower].wait_logged("snapshot installed", 1);

    assert!(send("GET", "/v1/backup", "").body.len() > keys * value.len());
    assert!(send("POST", "/v3/kv/range", r#"{"key":"aw==","range_end":"bA=="}"#).body.len() > keys * value.len());
    let too_much = send("POST", "/v1/txn", r#"{"then":[{"get":{"prefix":"k"}}]}"#);
    assert_eq!((too_much.status, &too_much.json()["outcome"]), (413, &"not_applied".into()));
    cluster.must_agree();
    for node in &cluster.nodes {
        assert!(node.peak_memory_bytes() < LIMIT_BYTES, "member {} used {} bytes", node.id, node.peak_memory_bytes());
    }
}
