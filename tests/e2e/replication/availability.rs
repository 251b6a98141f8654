//! Tests that a member that has no leader or is behind sends its clients elsewhere.
//! [`crate::sentinel`] tests the same for Redis.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::harness::*;

/// Opens a watch as `EventSource` does, and returns its lines.
fn event_source(node: &Node) -> impl Iterator<Item = String> + use<> {
    let agent: ureq::Agent = ureq::Agent::config_builder().timeout_global(Some(DEADLINE)).build().into();
    let request = agent.get(format!("{}/v1/watch", node.endpoint())).header("accept", "text/event-stream");
    BufReader::new(request.call().unwrap().into_body().into_reader()).lines().map(Result::unwrap)
}

#[test]
fn member_without_a_leader_ends_its_watches() {
    let mut cluster = Cluster::start(2);
    let mut lines = event_source(&cluster.nodes[0]);
    assert!(lines.any(|line| line == "event: progress"));
    cluster.nodes[1].kill();
    let rest = Vec::from_iter(lines);
    assert!(rest.iter().any(|line| line.starts_with("retry: ")), "{rest:?}");

    let node = &cluster.nodes[0];
    assert_eq!(node.get("v1/watch?revision=1&wait=1s").unwrap().status, 503);
    assert!(event_source(node).any(|line| line.starts_with("retry: ")), "it retries after a 200");
    cluster.nodes[1].start();
    wait_for("a new watch", || event_source(&cluster.nodes[0]).find(|line| line == "event: progress"));
}

/// Sends a POST in the background. The thread returns its status.
fn post_later(node: &Node, path: &'static str) -> JoinHandle<u16> {
    let port = node.port;
    thread::spawn(move || request("POST", port, path, b"").unwrap().status)
}

/// Starts two members. At the first one, lease 1 holds the lock `job`, and lease 2 waits for it.
fn start_with_lock_waiter(request_timeout: &str) -> (Cluster, JoinHandle<u16>) {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout", request_timeout]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    for path in ["/v1/leases?ttl=5m&id=1", "/v1/leases?ttl=5m&id=2", "/v1/locks/job?lease=1"] {
        assert!(request("POST", node.port, path, b"").unwrap().status < 300);
    }
    let waiter = post_later(node, "/v1/locks/job?lease=2&wait=1m");
    wait_for("the waiter", || node.get("v1/kv/job/2").ok().filter(|queued| queued.status == 200));
    (cluster, waiter)
}

#[test]
fn lock_requests_outlast_a_short_outage() {
    let (mut cluster, waiter) = start_with_lock_waiter("30s");
    let reports = cluster.nodes[0].log().matches("no leader or has lagged behind").count();
    cluster.nodes[1].kill();
    cluster.nodes[0].wait_logged("no leader or has lagged behind", reports + 1);
    let latecomer = post_later(&cluster.nodes[0], "/v1/locks/other?lease=1");

    cluster.nodes[1].start();
    assert_eq!(request("DELETE", cluster.nodes[0].port, "/v1/locks/job?lease=1", b"").unwrap().status, 204);
    assert_eq!([waiter, latecomer].map(|client| client.join().unwrap()), [200, 200]);
}

/// The waiter would not see the release, and would hold the lock without knowing.
#[test]
fn cut_off_member_ends_the_wait_for_a_lock() {
    let (mut cluster, waiter) = start_with_lock_waiter("3s");
    cluster.nodes[1].kill();
    assert_eq!(waiter.join().unwrap(), 504);
}

/// A gRPC balancer uses a connection only after the server's first HTTP/2 frame.
#[test]
fn http2_waits_until_the_member_has_caught_up() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes.iter_mut().for_each(|node| assert_eq!(node.stop(), Some(0)));
    cluster.nodes[0].start();
    wait_for("a stale read", || cluster.nodes[0].get("k?consistency=stale").ok().filter(|read| read.status == 200));
    let mut connection = TcpStream::connect(cluster.nodes[0].address()).unwrap();
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    cluster.nodes[0].wait_logged("waiting to catch up with the cluster", 1);
    let log = cluster.nodes[0].log();
    assert!(!log.rsplit_once("started in").unwrap().1.contains("lagged behind"), "a slow start is normal: {log}");
    connection.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert_eq!(connection.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));

    cluster.nodes[1].start();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut frame_header = [0; 9];
    connection.read_exact(&mut frame_header).unwrap();
    assert_eq!(frame_header[3], 4, "the type of a SETTINGS frame");
}
