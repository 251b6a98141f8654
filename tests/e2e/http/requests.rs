//! Tests what clients may rely on: statuses, headers, limits, and that each write is applied
//! exactly once. Each test covers a defect of etcd's raftexample.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::harness::{Cluster, Node, Response, agent, read_response, request, wait_for};

/// Without a quorum a write returns 503 (not applied, now or later) or 504 (outcome unknown).
/// Writes that were acknowledged earlier survive.
#[test]
fn put_without_quorum_returns_503_or_504() {
    let mut cluster = Cluster::with_flags(3, &["--request-timeout", "1s"]);
    cluster.start_all();
    cluster.nodes[0].put_with_retries("before", "x");
    let leader = cluster.leader();
    let (a, b) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[a].kill();
    cluster.nodes[b].kill();
    let mut rejected = Vec::new();
    for n in 0..4 {
        let key = format!("without-quorum-{n}");
        let response = cluster.nodes[leader].put(&key, "x").unwrap();
        match response.status {
            503 => {
                assert!(response.text().contains("not applied"), "{}", response.text());
                assert!(response.headers.contains_key("retry-after"));
                rejected.push(key);
            }
            504 => assert!(response.text().contains("unknown"), "{}", response.text()),
            status => panic!("{status} {}", response.text()),
        }
    }
    assert!(!rejected.is_empty(), "a leader without a quorum steps down and then returns 503");
    cluster.nodes[a].start();
    cluster.nodes[b].start();
    cluster.nodes.iter().for_each(|node| node.wait_ready());
    for node in &cluster.nodes {
        // Stale reads cannot hit the short request timeout, and this write brings them up to date.
        node.put_with_retries("after", "x");
        assert_eq!(node.must_get("before?consistency=stale"), b"x");
        for key in &rejected {
            let status = node.get(&format!("{key}?consistency=stale")).unwrap().status;
            assert_eq!(status, 404, "{key} exists, but its write returned 503");
        }
    }
    cluster.must_agree();
}

fn put_with_leader_timeout(node: &Node, timeout: &str) -> Response {
    let put = agent().put(format!("{}/v1/kv/k", node.endpoint())).header("X-Leader-Timeout", timeout);
    read_response(put.send("v").unwrap()).unwrap()
}

#[test]
fn leader_timeout_without_quorum_returns_503() {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout=30s"]);
    cluster.start_all();
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let survivor = &cluster.nodes[1 - leader];
    wait_for("no leader", || survivor.status().filter(|status| status["leader"] == 0));
    let started = Instant::now();
    // The long wait ends when the member becomes unavailable.
    for timeout in ["10ms", "1h"] {
        let put = put_with_leader_timeout(survivor, timeout);
        assert_eq!(put.status, 503, "{}", put.text());
        assert!(put.text().contains("not applied: no leader"), "{}", put.text());
    }
    assert!(started.elapsed() < Duration::from_secs(30), "a write has waited for the request timeout");
}

#[test]
fn invalid_leader_timeout_returns_400() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for timeout in ["soon", "500", "-1s"] {
        let put = put_with_leader_timeout(node, timeout);
        assert_eq!(put.status, 400, "{timeout}: {}", put.text());
        assert!(put.text().contains("X-Leader-Timeout"), "{}", put.text());
    }
    assert_eq!(node.get("k").unwrap().status, 404);
    put_with_leader_timeout(node, "0ms");
    assert_eq!(node.must_get("k"), b"v", "a member with a leader needs no time");
}

/// A restarted member opens its port immediately. It serves stale reads and returns 503 for
/// everything that needs a leader.
#[test]
fn first_member_returns_503_until_second_starts() {
    let mut cluster = Cluster::with_flags(3, &["--request-timeout", "500ms"]);
    cluster.start_all();
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].start();
    cluster.nodes[0].wait_started();
    for _ in 0..2 {
        let put = cluster.nodes[0].put("k", "v").unwrap();
        assert_eq!((put.status, put.headers["retry-after"].as_str()), (503, "1"), "{}", put.text());
        assert!(put.text().contains("not applied: no leader"), "{}", put.text());
        assert_eq!(cluster.nodes[0].get("k").unwrap().status, 503);
        assert_eq!(cluster.nodes[0].get("k?consistency=stale").unwrap().status, 404);
        assert_eq!(request("GET", cluster.nodes[0].port, "/readyz", b"").unwrap().status, 503);
    }
    let status = cluster.nodes[0].status().unwrap();
    assert_eq!((status["leader"].as_u64(), status["id"].as_u64()), (Some(0), Some(1)));
    cluster.nodes[1].start();
    cluster.nodes[0].wait_ready();
    cluster.nodes[0].put_with_retries("k", "v");
}

/// Keys and values are bytes, not text. They survive a snapshot and a restart unchanged.
#[test]
fn binary_keys_and_values_survive_restart() {
    let mut cluster = Cluster::with_flags(1, &["--snapshot-count", "3"]);
    cluster.start_all();
    let value: Vec<u8> = (0..=255).collect();
    for key in ["%00", "%FF%FE/x", "a%20b", "a/../b", "a//b", "%2F", "%25"] {
        cluster.nodes[0].must_put(key, &value);
    }
    cluster.nodes[0].must_put("empty", "");
    wait_for("a snapshot", || (cluster.nodes[0].status()?["snapshot"]["index"].as_u64() >= Some(7)).then_some(()));
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    for key in ["%00", "%ff%fe/x", "a%20b", "a/../b", "a//b", "%2F", "%25", "%61%20b"] {
        assert_eq!(cluster.nodes[0].must_get(key), value, "{key}");
    }
    assert_eq!(cluster.nodes[0].must_get("empty"), b"");
    assert_eq!(cluster.nodes[0].get("a/b").unwrap().status, 404, "paths are not normalized");
}

/// The query string is not part of the key, a browser never runs a stored value as HTML, and HEAD
/// works.
#[test]
fn http_methods_and_headers_are_respected() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.must_put("page", "<script>alert(1)</script>");
    let page = node.get("page").unwrap();
    assert_eq!(page.headers["content-type"], "text/plain; charset=utf-8");
    assert_eq!(node.get("v1/kv/page").unwrap().headers["content-type"], "application/octet-stream");
    assert_eq!(request("PUT", node.port, "/binary", b"\xff").unwrap().status, 204);
    for (path, kind) in [("/page", "text/plain; charset=utf-8"), ("/binary", "application/octet-stream")] {
        for method in ["GET", "HEAD"] {
            assert_eq!(request(method, node.port, path, b"").unwrap().headers["content-type"], kind, "{method}");
        }
    }
    assert_eq!(page.headers["x-content-type-options"], "nosniff");
    assert_eq!(node.get("page?consistency=stale").unwrap().status, 200);
    let with_ttl = node.put("page?ttl=5s", "x").unwrap();
    assert_eq!((with_ttl.status, with_ttl.text().contains("use /v1/kv/page")), (400, true), "{}", with_ttl.text());
    let head = request("HEAD", node.port, "/page", b"").unwrap();
    assert_eq!((head.status, head.headers["content-length"].as_str(), head.body.len()), (200, "25", 0));
    assert_eq!(head.headers["etag"], "\"2\"");
    let missing = node.get("missing").unwrap();
    assert_eq!((missing.status, missing.text().trim_end()), (404, "Failed to GET"));
    let not_a_key = request("DELETE", node.port, "/not-a-number", b"").unwrap();
    assert_eq!(not_a_key.status, 400);
    assert!(not_a_key.text().contains("/v1/kv/"), "{}", not_a_key.text());
    let patch = request("PATCH", node.port, "/page", b"").unwrap();
    assert_eq!(patch.status, 405);
    assert!(patch.headers["allow"].contains("PUT, GET"));
    for reserved in
        ["api/x", "v2/x", "v2/x", "v3/x", "raft/x", "ui/x", "metrics", "livez", "readyz", "version", "status"]
    {
        assert_eq!(node.put(reserved, "x").unwrap().status, 409, "{reserved}");
    }
}

/// Followers forward a write until its outcome is known. The state machine applies it once, however
/// often it was forwarded.
#[test]
fn writes_through_followers_apply_exactly_once() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let before = cluster.nodes[leader].status().unwrap()["revision"].as_u64().unwrap();
    let acknowledged: Vec<(String, String)> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..16)
            .map(|writer| {
                let node = &cluster.nodes[followers[writer % 2]];
                scope.spawn(move || {
                    (0..25)
                        .map(|n| {
                            let (key, value) = (format!("{writer}-{n}"), format!("value {writer} {n}"));
                            node.must_put(&key, &value);
                            (key, value)
                        })
                        .collect::<Vec<_>>()
                })
            })
            .collect();
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    assert_eq!(acknowledged.len(), 400);
    cluster.must_agree();
    let after = cluster.nodes[leader].status().unwrap()["revision"].as_u64().unwrap();
    assert_eq!(after - before, 400, "each write adds one revision");
    cluster.must_hold(&acknowledged.into_iter().collect::<BTreeMap<_, _>>());
}

/// One client at each of three members writes the same key 100 times. No client blocks another.
#[test]
fn concurrent_writes_to_one_key_all_succeed() {
    let mut cluster = Cluster::start(3);
    std::thread::scope(|scope| {
        for node in &cluster.nodes {
            scope.spawn(move || {
                for n in 0..100 {
                    node.must_put("the-same-key", format!("{} {n}", node.id));
                }
            });
        }
    });
    cluster.must_agree();
    assert_eq!(cluster.nodes[0].status().unwrap()["revision"], 301);
}

/// The node limits the size of keys and values. A rejected write leaves the old value in place.
#[test]
fn oversized_put_is_rejected_and_changes_nothing() {
    let mut cluster = Cluster::with_flags(1, &["--max-value-bytes", "1000"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    node.must_put("value", vec![7; 1000]);
    let large = node.put("value", vec![8; 1001]).unwrap();
    assert_eq!(large.status, 413);
    assert!(large.text().contains("1000 bytes"), "{}", large.text());
    assert_eq!(node.must_get("value"), vec![7; 1000]);
    node.must_put(&"k".repeat(4096), "v");
    assert_eq!(node.put(&"k".repeat(4097), "v").unwrap().status, 414);
    assert_eq!(node.put("", "v").unwrap().status, 400);
}

/// A value of the largest permitted size passes through every queue, log and frame of three
/// members.
#[test]
fn largest_value_reaches_every_member() {
    let mut cluster = Cluster::with_flags(3, &["--max-value-bytes", "4MiB"]);
    cluster.start_all();
    let value: Vec<u8> = (0..4 << 20).map(|n: u32| (n % 251) as u8).collect();
    let key = "k".repeat(4096);
    for at in 0..3 {
        cluster.nodes[at].must_put(&key, &value);
        assert_eq!(cluster.nodes[(at + 1) % 3].must_get(&key), value);
    }
    cluster.must_agree();
}
