//! Tests a single node: acknowledged writes survive `kill -9`, and signals stop the node cleanly.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use crate::harness::{Cluster, Node, wait_for};
use crate::requirements::require_path;

#[test]
fn acknowledged_writes_survive_kill_9() {
    let mut cluster = Cluster::start(1);
    let mut acknowledged = BTreeMap::new();
    for start in 0..3 {
        for n in 0..20 {
            let (key, value) = (format!("key-{n}"), format!("start {start} value {n}"));
            cluster.nodes[0].must_put(&key, &value);
            acknowledged.insert(key, value);
        }
        let hash = cluster.nodes[0].status().unwrap()["state_hash"].clone();
        cluster.nodes[0].kill();
        cluster.nodes[0].start();
        cluster.nodes[0].wait_ready();
        cluster.must_hold(&acknowledged);
        assert_eq!(cluster.nodes[0].status().unwrap()["state_hash"], hash);
    }
    let status = cluster.nodes[0].status().unwrap();
    assert_eq!((status["role"].as_str(), status["revision"].as_u64()), (Some("leader"), Some(61)));
}

#[test]
fn sigterm_and_sigint_exit_0_and_lose_nothing() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut cluster = Cluster::start(1);
        let node = &mut cluster.nodes[0];
        node.must_put("a", "1");
        node.signal(signal);
        assert_eq!(node.wait().code(), Some(0), "{}", node.log());
        node.start();
        node.wait_ready();
        assert_eq!(node.must_get("a"), b"1");
    }
}

/// After the first signal the node finishes requests in flight. A slow client cannot delay the exit
/// forever, because a second signal stops the node immediately.
#[test]
fn shutdown_waits_for_request_until_second_signal() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let mut client = start_slow_put(node);
    node.signal(Signal::TERM);
    wait_for("the node refuses new connections", || {
        TcpStream::connect(("127.0.0.1", node.port)).is_err().then_some(())
    });
    client.write_all(b"cd").unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
    assert_eq!(node.wait().code(), Some(0), "{}", node.log());

    node.start();
    node.wait_ready();
    assert_eq!(node.must_get("slow"), b"abcd");
    let _client = start_slow_put(node);
    node.signal(Signal::TERM);
    wait_for("the node refuses new connections", || {
        TcpStream::connect(("127.0.0.1", node.port)).is_err().then_some(())
    });
    node.signal(Signal::INT);
    assert_eq!(node.wait().code(), Some(128 + 2), "{}", node.log());
}

/// Sends half of a value. The node has then begun the request, so its connection is not idle.
fn start_slow_put(node: &Node) -> TcpStream {
    let mut client = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    let head = "PUT /slow HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n";
    client.write_all(head.as_bytes()).unwrap();
    let mut response = [0; 25];
    client.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"HTTP/1.1 100 Continue\r\n\r\n");
    client.write_all(b"ab").unwrap();
    client
}

/// The thread protects heartbeats from client load. Without peers, it would only add latency.
#[test]
fn raft_moves_to_its_thread_when_a_member_joins() {
    const WRITES: u64 = 200;
    if !require_path("/proc/self/task") {
        return;
    }
    let mut cluster = Cluster::start(1);
    // Timers and preemption also cause switches, many on a busy machine. So a write counts once.
    let waking_writes = |node: &Node| {
        let wakes_thread = || {
            let before = node.context_switches("raft");
            node.must_put("key", "value");
            node.context_switches("raft") > before
        };
        (0..WRITES).map(|_| u64::from(wakes_thread())).sum::<u64>()
    };
    let alone = waking_writes(&cluster.nodes[0]);
    assert!(alone < WRITES / 2, "raft's thread woke up in {alone} writes");

    // A member that never starts sends nothing, so only the writes wake the thread.
    let second = cluster.new_member(2);
    cluster.nodes[0].must_add(2, &cluster.nodes[second].url());
    let with_peer = waking_writes(&cluster.nodes[0]);
    assert!(with_peer > WRITES / 2, "raft's thread woke up in {with_peer} writes");
}
