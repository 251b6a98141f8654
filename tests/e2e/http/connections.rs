//! Tests malformed, slow and idle clients on raw sockets. Each gets a clear status or a closed
//! connection, and none disturbs other clients.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use crate::harness::{Cluster, DEADLINE, Node, command, free_port, request, request_with, wait_for};
use crate::requirements::require_open_files;

fn connect(node: &Node) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.set_write_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// Sends bytes on a new connection and reads until the server closes it.
fn exchange(node: &Node, request: &[u8]) -> String {
    let mut socket = connect(node);
    // The server may respond and close the connection before it has read everything.
    socket.write_all(request).ok();
    let mut response = Vec::new();
    match socket.read_to_end(&mut response) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}"),
    }
    String::from_utf8_lossy(&response).into_owned()
}

fn put(path: &str, headers: &str, body: &str) -> Vec<u8> {
    format!("PUT {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n{body}").into_bytes()
}

#[test]
fn unusual_requests_get_the_right_status() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let many_headers = "X-A: b\r\n".repeat(101);
    let large_header = format!("X-A: {}\r\n", "b".repeat(20_000));
    let cases: Vec<(&str, Vec<u8>, &str)> = vec![
        ("plain", put("/k", "Content-Length: 1\r\n", "v"), "204"),
        ("garbage", b"\x00\xff\x16\x03\x01 garbage\r\n\r\n".to_vec(), "400"),
        ("101 headers", put("/k", &format!("{many_headers}Content-Length: 1\r\n"), "v"), "431"),
        ("a large header", put("/k", &format!("{large_header}Content-Length: 1\r\n"), "v"), "431"),
        ("length with chunked", put("/k", "Content-Length: 1\r\nTransfer-Encoding: chunked\r\n", "0\r\n\r\n"), "204"),
        ("chunked", put("/k", "Transfer-Encoding: chunked\r\n", "1\r\nv\r\n0\r\n\r\n"), "204"),
        ("a NUL in the key", put("/a%00b", "Content-Length: 1\r\n", "v"), "204"),
        ("dots in the key", put("/a/../b", "Content-Length: 1\r\n", "v"), "204"),
        ("half an escape", put("/%4", "Content-Length: 1\r\n", "v"), "400"),
        ("no escape", put("/%zz", "Content-Length: 1\r\n", "v"), "400"),
        ("a bad length", put("/k", "Content-Length: minus\r\n", "v"), "400"),
        ("a huge length", put("/k", "Content-Length: 99999999999\r\n", "v"), "413"),
        (
            "absolute form",
            b"GET http://localhost/k HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".to_vec(),
            "200",
        ),
        ("HTTP/1.0", b"GET /k HTTP/1.0\r\n\r\n".to_vec(), "200"),
        ("a long path", put(&format!("/{}", "k".repeat(70_000)), "Content-Length: 1\r\n", "v"), "431"),
    ];
    for (name, request, status) in cases {
        let response = exchange(node, &request);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} "))
                || response.starts_with(&format!("HTTP/1.0 {status} ")),
            "{name}: {response}"
        );
        assert!(!response.to_ascii_lowercase().contains("text/html"), "{name}: {response}");
        node.must_put("witness", name);
    }
}

/// With peer URLs on loopback, clients are served only there, unless `--listen` says otherwise. With
/// that flag, a name need not resolve. After the first start, the URLs come from the data directory
/// and not from `--cluster`.
#[test]
fn client_port_is_on_loopback_if_peers_are() {
    let root = tempfile::tempdir().unwrap();
    let (peer, other) = (format!("127.0.0.1:{}", free_port()), format!("127.0.0.1:{}", free_port()));
    for (name, host, listen, expected) in [
        ("local", "127.0.0.1", None, "clients addresses=[127.0.0.1:PORT"),
        ("container", "127.0.0.1", Some("0.0.0.0"), "clients addresses=[0.0.0.0:PORT]"),
        ("sidecar", "kv.internal", Some("127.0.0.1"), "clients addresses=[127.0.0.1:PORT]"),
    ] {
        let own = peer.replace("127.0.0.1", host);
        let mut node = Node::at(1, &format!("http://{own}"), &root.path().join(name), &[]);
        let mut flags = vec!["--log-level=debug".to_owned(), "--listen-peer".to_owned(), peer.clone()];
        flags.extend(listen.map(|address| format!("--listen={address}:{}", node.port)));
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        node.set_flags(&flags);
        let expected = expected.replace("PORT", &node.port.to_string());
        for starts in 1..=2 {
            node.start();
            node.wait_ready();
            assert_eq!(node.stop(), Some(0), "{}", node.log());
            assert_eq!(node.log().matches(&expected).count(), starts, "{name}: {expected}\n{}", node.log());
            let hint = node.log().contains(&format!("--listen 0.0.0.0:{}", node.port));
            assert_eq!(hint, name == "local", "{}", node.log());
            // From the second start on, the node ignores this list, which has a loopback address
            // and a public one.
            node.set_cluster(&format!("http://{other}+http://10.0.0.1:1+http://{own}"));
        }
    }
}

#[test]
fn endless_body_is_cut_off() {
    let cluster = Cluster::start(1);
    let mut socket = connect(&cluster.nodes[0]);
    socket.write_all(b"PUT /k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n").unwrap();
    let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
    let started = Instant::now();
    // The server keeps reading briefly before it closes. Otherwise a TCP reset could discard its
    // response.
    while socket.write_all(chunk.as_bytes()).is_ok() {
        assert!(started.elapsed() < DEADLINE, "the server still reads the endless body");
    }
    let mut response = Vec::new();
    // A TCP reset may still have discarded the response.
    socket.read_to_end(&mut response).ok();
    assert!(response.is_empty() || response.starts_with(b"HTTP/1.1 413 "), "{}", String::from_utf8_lossy(&response));
    assert_eq!(cluster.nodes[0].get("k").unwrap().status, 404);
}

#[test]
fn pipelined_responses_keep_their_order() {
    let cluster = Cluster::start(1);
    let mut socket = connect(&cluster.nodes[0]);
    let mut requests = Vec::new();
    for n in 0..50 {
        requests.extend(format!("PUT /k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{n:02}").bytes());
        requests.extend(b"GET /k HTTP/1.1\r\nHost: localhost\r\n\r\n");
    }
    requests.extend(b"GET /last HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    socket.write_all(&requests).unwrap();
    let mut responses = String::new();
    socket.read_to_string(&mut responses).unwrap();
    let values: Vec<&str> = responses
        .split("HTTP/1.1 200 OK")
        .skip(1)
        .filter_map(|rest| rest.split("\r\n\r\n").nth(1))
        .map(|body| &body[..2])
        .collect();
    let expected: Vec<String> = (0..50).map(|n| format!("{n:02}")).collect();
    assert_eq!(values, expected);
    assert_eq!(responses.matches("HTTP/1.1 204 No Content").count(), 50);
}

/// Thousands of silent connections and unfinished requests do not block other clients.
#[test]
fn idle_connections_do_not_block_others() {
    if !require_open_files() {
        return;
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let idle: Vec<TcpStream> = (0..3000)
        .map(|n| {
            let mut socket = connect(node);
            if n % 3 == 0 {
                socket.write_all(b"PUT /half HTTP/1.1\r\nHost: localhost\r\nContent-Le").unwrap();
            }
            socket
        })
        .collect();
    wait_for("all connections are open", || {
        let metrics = request("GET", node.port, "/metrics", b"").unwrap().text();
        let open = metrics.lines().find_map(|line| line.strip_prefix("raftkv_client_connections "))?;
        (open.parse::<usize>().unwrap() > idle.len()).then_some(())
    });
    node.must_put("k", "v");
    assert_eq!(node.must_get("k"), b"v");
}

/// Clients may use up all connections, but never the file descriptors that the log needs. Without
/// one for its next segment, the node would have to stop.
#[test]
fn idle_connections_leave_files_for_the_log() {
    if !require_open_files() {
        return;
    }
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].prepare_with(command("env"), "ulimit -n 700");
    cluster.start_all();
    let port = cluster.nodes[0].port;
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).build().into();
    assert_eq!(request_with(&agent, "PUT", port, "/k", b"v").unwrap().status, 204);
    let idle: Vec<_> = (0..400).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    // These writes fill three segments.
    for n in 0..40 {
        let response = request_with(&agent, "PUT", port, &format!("/{n}"), &vec![7; 1 << 20]).unwrap();
        assert_eq!(response.status, 204, "{}", response.text());
    }
    drop(idle);
}
