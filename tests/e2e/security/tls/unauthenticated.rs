//! What clients without a member's certificate can do to the ports.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use raftkv_tls::ClientConfig;

use super::client::Https;
use super::{TlsCluster, root};
use crate::harness::{Cluster, DEADLINE, Node, request};
use crate::requirements::require_open_files;

/// The start of a ClientHello whose rest never comes.
const STALLED: &[u8] = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc";

fn stall(port: u16) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(STALLED).unwrap();
    stream
}

/// Waits until the server closes the connection.
fn wait_closed(stream: &mut TcpStream) {
    let error = stream.read_to_end(&mut Vec::new()).err();
    assert!(error.as_ref().is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset), "{error:?}");
}

#[test]
fn peer_port_serves_neither_root_nor_plain_text() {
    let TlsCluster { cluster, root, .. } = TlsCluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let response = request("GET", node.peer_port, "/v1/discovery", b"").unwrap();
    assert_eq!((response.status, &*response.text()), (400, "this peer port requires TLS and a member's certificate\n"));
    node.wait_logged("rejected a connection to the peer port: it sent plain text", 1);
    assert!(root.request(node.peer_port, "GET /v1/discovery", "").unwrap_err().contains("to a peer port"));

    let mut config = ClientConfig::clone(&root.config);
    config.alpn_protocols = vec![b"raftkv-member".to_vec()];
    assert!(Https { config: Arc::new(config), ..root }.request(node.port, "GET /v1/discovery", "").is_err());
}

#[test]
fn tls_client_is_told_about_plain_port() {
    let cluster = Cluster::start(1);
    let root = root(&[&raftkv_tls::Secret::generate().unwrap()]);
    let error = root.request(cluster.nodes[0].port, "GET /livez", "").unwrap_err();
    assert!(error.contains("use http:// instead of https://"), "{error}");
}

#[test]
#[ignore = "slow"]
fn stalled_handshakes_lock_out_no_client_or_peer() {
    if !require_open_files() {
        return;
    }
    let TlsCluster { mut cluster, root, .. } = TlsCluster::new(2, &[]);
    // This leaves 1000 connections for clients.
    cluster.nodes[0].launcher = ["sh", "-c", "ulimit -n 1512 && exec \"$@\"", "sh"].map(String::from).into();
    cluster.nodes.iter_mut().for_each(Node::start);
    root.put(&cluster.nodes[0], "key", "before");
    cluster.nodes[1].kill();

    let (port, peer_port) = (cluster.nodes[0].port, cluster.nodes[0].peer_port);
    let mut stalled = Vec::from_iter((0..2000).flat_map(|_| [stall(port), stall(peer_port)]));
    assert_eq!(root.request(port, "GET /livez", "").unwrap().0, 200);
    cluster.nodes[1].start();
    root.put(&cluster.nodes[1], "key", "during");
    assert_eq!(root.get(&cluster.nodes[0], "key"), "during");
    // The oldest have made room, and the others time out after 10 s.
    stalled.iter_mut().for_each(wait_closed);
}

#[test]
fn handshakes_count_toward_the_memory_budget() {
    let TlsCluster { cluster, root, .. } = TlsCluster::start(1, &["--client-memory-bytes=16MiB"]);
    let node = &cluster.nodes[0];
    let _stalled = Vec::from_iter((0..500).map(|_| stall(node.port)));
    node.wait_logged("clients use too much memory", 1);
    root.put(node, "key", "value");
}

#[test]
fn endless_handshake_is_cut_off() {
    let mut secured = TlsCluster::new(1, &[]);
    let node = &mut secured.cluster.nodes[0];
    node.launcher = vec!["env".into(), "RUST_LOG=raftkv_net=debug".into()];
    node.start();
    secured.root.wait_ready(node);
    // A ClientHello that announces 60 KiB, in records of 1 KiB.
    let hello = [&b"\x01\x00\xf0\x00"[..], &[0; 40 << 10]].concat();
    let records = Vec::from_iter(hello.chunks_exact(1 << 10).flat_map(|part| [b"\x16\x03\x01\x04\x00", part].concat()));
    let mut stream = TcpStream::connect(node.address()).unwrap();
    stream.write_all(&records).unwrap();
    node.wait_logged("the TLS handshake exceeds 32 KiB", 1);
}
