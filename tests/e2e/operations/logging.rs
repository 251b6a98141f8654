//! Tests what a node logs, and a node whose log is not read: a terminal after Ctrl-S, or a
//! collector that hangs.

use std::io::{self, Write};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, KillOnDrop, free_port, raftkv, request, wait_for, wait_ready};

#[test]
fn unread_log_stops_neither_requests_nor_exit() {
    // The pipe is full from the start.
    let (_reader, mut log) = io::pipe().unwrap();
    let flags = fcntl_getfl(&log).unwrap();
    fcntl_setfl(&log, flags | OFlags::NONBLOCK).unwrap();
    while log.write(b"\n").is_ok() {}
    fcntl_setfl(&log, flags).unwrap();

    let root = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut node = raftkv(&["--port", &port.to_string(), "--cluster", &format!("http://127.0.0.1:{}", free_port())])
        .args(["--wal-segment-bytes", "16MiB", "--data-dir"])
        .arg(root.path().join("data"))
        .stderr(log)
        .spawn()
        .map(KillOnDrop)
        .unwrap();
    wait_ready(port);
    assert_eq!(request("PUT", port, "/k", b"v").unwrap().status, 204);
    kill_process(Pid::from_child(&node.0), Signal::TERM).unwrap();
    let exit = wait_for("the node exits", || node.0.try_wait().unwrap());
    assert_eq!(exit.code(), Some(0));
}

/// The log shows which client removed a member or deleted many keys.
#[test]
fn log_names_caller_of_destructive_request() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    (0..100).for_each(|number| node.must_put(&format!("job/{number}"), "v"));
    for (method, path, line) in [
        ("DELETE", "/v1/kv?prefix=job/", "100 keys were deleted"),
        ("DELETE", "/v1/members/3", "remove member 3"),
        ("POST", "/v1/compact?revision=5", "compact the history"),
    ] {
        request(method, node.port, path, b"").unwrap();
        node.wait_logged(line, 1);
        assert!(node.log().lines().any(|logged| logged.contains(line) && logged.contains(" address=127.0.0.1:")));
    }
}

/// The node logs the URLs of a membership change, which here exceed 1 MiB.
#[test]
fn logging_continues_after_oversized_line() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let urls: Vec<String> = (0..6000).map(|n| format!("http://{}{n}:1", "h".repeat(200))).collect();
    let body = serde_json::json!({ "peerURLs": urls }).to_string();
    assert_ne!(request("POST", node.port, "/v3/cluster/member/add", body.as_bytes()).unwrap().status, 200);
    request("POST", node.port, "/v1/compact?revision=1", b"").unwrap();
    node.wait_logged("compact the history", 1);
}
