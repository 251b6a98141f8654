//! Tests first starts that cannot succeed. The log or the error names the cause and the remedy.

use std::fs::{self, File};
use std::net::TcpStream;

use crate::harness::{Cluster, KillOnDrop, Node, free_port, raftkv, wait_for, wait_ready};
use crate::requirements::require_mount_namespace;

/// The new member bootstraps its own cluster, which the others reject. A restart with `--join`
/// still finds that cluster's data directory.
#[test]
fn forgotten_join_is_explained_in_log() {
    let mut cluster = Cluster::start(1);
    let at = cluster.new_member(2);
    cluster.nodes[0].must_add(2, &cluster.nodes[at].url());
    let node = &mut cluster.nodes[at];
    for flags in [&[][..], &["--join"]] {
        fs::remove_file(node.dir.with_extension("log")).ok();
        node.set_flags(flags);
        node.start();
        node.wait_logged("start it with --join", 1);
        node.wait_logged(&format!("first delete {}", node.dir.display()), 1);
        node.kill();
    }
    fs::remove_dir_all(&node.dir).unwrap();
    node.start();
    node.wait_ready();
    cluster.wait_voter(2);
}

/// The order of the list is part of the bootstrap hash, so each list defines a different cluster.
#[test]
fn lists_in_different_order_are_explained_in_log() {
    let mut cluster = Cluster::new(3);
    let urls: Vec<String> = cluster.nodes.iter().map(Node::url).collect();
    let other_order = format!("{},{},{}", urls[1], urls[0], urls[2]);
    cluster.nodes[2].set_cluster(&other_order);
    cluster.nodes[0].start();
    cluster.nodes[2].start();
    cluster.nodes[2].wait_logged(&format!("--cluster {}, and this member with {other_order}", urls.join(",")), 1);
}

#[test]
fn missing_majority_is_named_in_log() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_logged("no leader yet: a majority of --cluster must be up", 1);
    cluster.nodes[0].wait_logged(&cluster.nodes[2].url(), 1);
}

/// A loopback URL points each machine to itself.
#[test]
fn unreachable_members_are_rejected() {
    let cluster = Cluster::start(1);
    let rejected = cluster.nodes[0].add(2, "http://192.0.2.1:9021");
    assert_eq!(rejected.status, 409, "{}", rejected.text());
    assert!(rejected.text().contains("only its own machine reaches member 1"), "{}", rejected.text());

    let dir = cluster.root.path().join("new");
    let list = format!("http://127.0.0.1:{},http://192.0.2.1:9021", free_port());
    let started = raftkv(&["--port", "0", "--cluster", &list, "--data-dir", dir.to_str().unwrap()]).output().unwrap();
    let error = String::from_utf8_lossy(&started.stderr);
    assert_eq!(started.status.code(), Some(2), "{error}");
    assert!(error.contains("only its own machine reaches member 1") && !dir.join("identity").exists(), "{error}");
}

/// Debian and Ubuntu map the machine's own name to 127.0.1.1. Other machines must still reach the
/// member.
#[test]
fn own_name_on_loopback_serves_all_interfaces() {
    let Some(mut unshare) = require_mount_namespace() else { return };
    let root = tempfile::tempdir().unwrap();
    let hosts = root.path().join("hosts");
    fs::write(&hosts, "127.0.0.1 localhost\n127.0.1.1 node1\n").unwrap();
    let (port, peer_port, log) = (free_port(), free_port(), root.path().join("log"));
    let _node = unshare
        .args(["sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""])
        .arg(&hosts)
        .arg(env!("CARGO_BIN_EXE_raftkv"))
        .args(["--port", &port.to_string(), "--cluster", &format!("http://node1:{peer_port}")])
        .args(["--wal-segment-bytes", "16MiB", "--data-dir"])
        .arg(root.path().join("data"))
        .stderr(File::create(&log).unwrap())
        .spawn()
        .map(KillOnDrop)
        .unwrap();
    wait_ready(port);
    TcpStream::connect(("127.0.0.1", peer_port)).expect("the peer port is open on all interfaces");
    wait_for("the log explains the address", || {
        fs::read_to_string(&log).ok().filter(|log| log.contains("node1") && log.contains("set a listen address"))
    });
}
