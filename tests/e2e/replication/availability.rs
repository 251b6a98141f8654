//! Tests that a member that has no leader or is behind sends its clients elsewhere.
//! [`crate::sentinel`] tests the same for Redis.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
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
    cluster.nodes[0].wait_logged("no leader or has lagged behind", 1);
    connection.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    assert_eq!(connection.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));

    cluster.nodes[1].start();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut frame_header = [0; 9];
    connection.read_exact(&mut frame_header).unwrap();
    assert_eq!(frame_header[3], 4, "the type of a SETTINGS frame");
}
