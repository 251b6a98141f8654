//! Clients that use up a member's connections or memory do not disturb another user.

use std::io::{Read, Write};
use std::net::TcpStream;

use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion::CreateRequest;
use raftkv_etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use raftkv_test_support::grpc;

use super::*;
use crate::requirements::require_open_files;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns an HTTP/2 connection's bytes with one gRPC call, whose request stream stays open. Unlike
/// a client, raw bytes can stop within a message.
fn grpc_call(path: &str, authorization: &str, chunks: &[&[u8]]) -> Vec<u8> {
    let headers = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "localhost")];
    let headers = headers.into_iter().chain([("content-type", "application/grpc"), ("authorization", authorization)]);
    let literal = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    let block = Vec::from_iter(headers.flat_map(|(name, value)| [vec![0], literal(name), literal(value)].concat()));
    let data = Vec::from_iter(chunks.iter().flat_map(|chunk| frame(0, 0, 1, chunk)));
    [HTTP2_PREFACE, &frame(1, 4, 1, &block), &data].concat()
}

/// Opens a connection and sends `bytes`. The member may close it meanwhile.
fn stall(port: u16, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.write_all(bytes).ok();
    socket
}

fn charged_bytes(node: &Node) -> u64 {
    let metrics = node.get("metrics").unwrap().text();
    metrics.lines().find_map(|line| line.strip_prefix("raftkv_client_memory_bytes ")?.parse().ok()).unwrap()
}

/// Stops at each stage of each protocol, on more connections than the member can hold.
fn flood_at_each_stage(secured: &Secured, connections: usize) {
    let (root, app) = (secured.client(0, ROOT), secured.client(0, APP).with_token());
    root.must("POST", "/v1/users", r#"{"name":"nobody","password":"nobody"}"#);
    let nobody = secured.client(0, User::Password("nobody", "nobody")).with_token().authorization();
    let (put, http, redis) = ("/etcdserverpb.KV/Put", app.port, app.redis_port);
    let (mut pool, mut watch) = (app.redis(), app.stream("GET", "/v1/watch?key=m", ""));
    let stages: [(&str, u16, &[u8]); 11] = [
        ("silent", http, b""),
        ("HTTP/1 head", http, &[b"GET / HTTP/1.1\r\nx: ", &[b'y'; 15_000][..]].concat()),
        ("HTTP/1 login", http, b"POST /v1/auth/tokens HTTP/1.1\r\ncontent-length: 16000\r\n\r\n{"),
        ("HTTP/1 idle", http, b"GET /livez HTTP/1.1\r\nhost: localhost\r\n\r\n"),
        ("HTTP/2 preface", http, HTTP2_PREFACE),
        ("gRPC body", http, &grpc_call(put, "Bearer wrong", &[&[0; 16_000][..]; 4])),
        ("gRPC login", http, &grpc_call("/etcdserverpb.Auth/Authenticate", "", &[b"\0\0\0\x3e\0"])),
        ("gRPC user", http, &grpc_call("/etcdserverpb.Watch/Watch", &nobody, &[])),
        ("Redis silent", redis, b""),
        ("Redis command", redis, b"*2\r\n$4\r\nAUTH\r\n$16000\r\n"),
        ("Redis user", redis, b"AUTH nobody nobody\r\n"),
    ];
    for (stage, port, bytes) in stages {
        let _flood = Vec::from_iter((0..connections).map(|_| stall(port, bytes)));
        // A new connection is unauthenticated at first, so the flood that is still arriving may
        // replace it.
        wait_for(stage, || {
            let head = format!("host: localhost\r\nauthorization: {}\r\ncontent-length: 0", app.authorization());
            let mut response = [0; 12];
            stall(http, format!("PUT /n HTTP/1.1\r\n{head}\r\n\r\n").as_bytes()).read_exact(&mut response).ok()?;
            (&response == b"HTTP/1.1 204").then_some(())
        });
        assert_eq!(pool.ask("SET m v"), "+OK", "{stage}");
        watch.until("event: put");
    }
}

#[test]
#[ignore = "slow; needs /proc"]
fn user_writes_while_memory_is_used_up() {
    if require_open_files() {
        let secured = Secured::start(1, &["--client-memory-bytes=16MiB"]);
        flood_at_each_stage(&secured, 1400);
        assert!(secured.cluster.nodes[0].peak_memory_bytes() < 256 << 20);
    }
}

#[test]
fn user_writes_while_connections_are_used_up() {
    let mut secured = Secured::start(1, &[]);
    let node = &mut secured.cluster.nodes[0];
    assert_eq!(node.stop(), Some(0));
    // This leaves 100 connections for each port.
    node.launcher = ["sh", "-c", "ulimit -n 712 && exec \"$@\"", "sh"].map(String::from).into();
    node.start();
    node.wait_logged("became the leader", 2);
    flood_at_each_stage(&secured, 150);
}

/// Compares the charges with the memory that the process really takes.
#[test]
#[ignore = "slow; needs /proc"]
fn idle_connection_is_charged_what_it_takes() {
    const CONNECTIONS: u64 = 1500;
    if !require_open_files() {
        return;
    }
    // With this limit, the allocator returns the memory of password hashes, and cannot reuse it
    // here.
    let secured = Secured::start(1, &["--memory-bytes=2GiB"]);
    let (node, app) = (&secured.cluster.nodes[0], secured.client(0, APP).with_token());
    let authorization = app.authorization();
    let watch = format!("GET /v1/watch?key=m HTTP/1.1\r\nhost: localhost\r\nauthorization: {authorization}\r\n\r\n");
    let create = CreateRequest(WatchCreateRequest { key: "m".into(), ..Default::default() });
    let create = grpc::frame(&WatchRequest { request_union: Some(create) });
    let mut open = Vec::new();
    for (protocol, port, bytes) in [
        ("gRPC", app.port, grpc_call("/etcdserverpb.Watch/Watch", &authorization, &[&create])),
        ("HTTP/1", app.port, watch.into_bytes()),
        ("Redis", app.redis_port, b"PING\r\n".to_vec()),
    ] {
        let before = (charged_bytes(node), node.memory_bytes());
        open.extend(
            (0..CONNECTIONS)
                .map(|_| stall(port, &bytes))
                .inspect(|socket| assert_eq!(socket.peek(&mut [0]).unwrap(), 1)),
        );
        let charged = (charged_bytes(node) - before.0) / CONNECTIONS;
        let taken = (node.memory_bytes() - before.1) / CONNECTIONS;
        println!("{protocol}: {charged} bytes are charged, and {taken} are taken");
        assert!(taken < charged * 5 / 4 && charged < 3 * taken, "{protocol}: {charged} charged, {taken} taken");
    }
}
