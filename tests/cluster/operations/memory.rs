//! A member with little memory stays within it, with a full store and a careless client.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use crate::harness::{Cluster, DEADLINE, request, request_with, wait_for};

const LIMIT_BYTES: u64 = 256 << 20;

#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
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

/// The quota and the client budget are far too large for the second member's limit.
#[cfg_attr(not(target_os = "linux"), ignore = "macOS compresses memory, which then is not resident")]
#[test]
fn member_at_its_limit_closes_only_heavy_clients() {
    let mut cluster = Cluster::new(2);
    let flags = ["--memory-bytes=256MiB", "--quota-bytes=1GiB", "--client-memory-bytes=1GiB"];
    cluster.nodes[1].set_flags(&flags);
    cluster.start_all();
    let (large, small) = (&cluster.nodes[0], &cluster.nodes[1]);
    let mut heavy = TcpStream::connect(small.address()).unwrap();
    heavy.set_read_timeout(Some(DEADLINE)).unwrap();
    let body = format!("{{}}{}", " ".repeat(7_000_000));
    write!(heavy, "POST /v1/txn HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    heavy.peek(&mut [0]).unwrap();

    let value = "v".repeat(1 << 20);
    for key in 0..LIMIT_BYTES >> 20 {
        large.put_with_retries(&format!("k{key}"), &value);
    }
    small.wait_logged("memory is nearly exhausted", 1);
    assert_eq!(heavy.read_to_end(&mut Vec::new()).unwrap_err().kind(), ErrorKind::ConnectionReset);
    small.wait_ready();
    let delete = || request("DELETE", small.port, "/v1/kv?prefix=k", b"").expect("the connection stays open");
    wait_for("the deletion", || (delete().status == 200).then_some(()));
    cluster.must_agree();
}
