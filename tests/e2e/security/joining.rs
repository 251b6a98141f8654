//! Tests which machines may join a cluster that has authentication on, but no TLS.

use std::fs;

use crate::harness::{Cluster, Node, block_on, free_port, must_run, raftkv, stdout_of};
use crate::shell::Shell;

fn start_with_auth() -> Cluster {
    let cluster = Cluster::start(3);
    let client = cluster.nodes[0].client();
    cluster.nodes[0].must_put("k", "private");
    block_on(client.add_user("root", Some("correct horse"))).unwrap();
    block_on(client.grant_role("root", "root")).unwrap();
    block_on(client.set_auth_enabled(true)).unwrap();
    cluster
}

fn as_root(node: &Node, arguments: &[&str]) -> String {
    let mut command = raftkv(arguments);
    command.args(["--endpoints", &node.endpoint(), "--user", "root", "--timeout", "30s"]);
    stdout_of(command.env("RAFTKV_PASSWORD", "correct horse"))
}

fn must_have_data(node: &Node) {
    node.wait_ready();
    assert_eq!(as_root(node, &["get", "k"]).trim_end(), "private");
}

/// Starts the first member, and then the others with empty directories.
fn start_others_empty(cluster: &mut Cluster) {
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        if at > 0 {
            fs::remove_dir_all(&node.dir).unwrap();
        }
        node.start();
        must_have_data(node);
    }
}

#[test]
fn unlisted_machine_waits_until_root_adds_it() {
    let cluster = start_with_auth();
    let url = format!("http://127.0.0.1:{}", free_port());
    let flags = ["--join", &cluster.nodes[0].url(), "--advertise-peer", &url];
    let mut machine = Node::at(0, "", &cluster.root.path().join("machine"), &flags);
    machine.start();
    machine.wait_logged(&format!("to admit it, run `raftkv member add {url} --user root` on a member's machine"), 1);
    assert!(!as_root(&cluster.nodes[0], &["member", "list"]).contains(&url));
    assert!(!machine.dir.join("wal").exists());

    as_root(&cluster.nodes[0], &["member", "add", &url]);
    must_have_data(&machine);
}

/// The members have a secret, but the machine's connection has no certificate.
#[test]
fn plaintext_machine_waits_despite_allow_plain() {
    let cluster = Cluster::start_secured(1, &["--allow-plain"]);
    let shell = Shell::root(&cluster);
    for line in ["user add root --no-password", "user grant root root", "auth enable"] {
        shell.must_run(line);
    }
    let url = format!("http://127.0.0.1:{}", free_port());
    let flags = ["--join", &cluster.nodes[0].url(), "--advertise-peer", &url];
    let mut machine = Node::at(0, "", &cluster.root.path().join("machine"), &flags);
    machine.start();
    machine.wait_logged("root has not added this machine", 1);
    assert_eq!(block_on(cluster.nodes[0].client().members()).unwrap().len(), 1);
    assert!(!machine.dir.join("wal").exists());
}

#[test]
fn machine_with_the_secret_joins_by_itself() {
    let mut cluster = Cluster::start_secured(1, &[]);
    let at = cluster.new_member(2);
    cluster.nodes[at].secret = cluster.nodes[0].secret.clone();
    cluster.nodes[at].start();
    cluster.wait_voter(2);
}

#[test]
fn member_with_a_lost_disk_rejoins() {
    let mut cluster = start_with_auth();
    cluster.nodes[2].wipe();
    cluster.nodes[2].start();
    must_have_data(&cluster.nodes[2]);
}

#[test]
fn lost_disk_rejoins_through_client_urls() {
    let mut cluster = start_with_auth();
    let client_urls = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    let node = &mut cluster.nodes[2];
    node.wipe();
    node.set_cluster("");
    node.set_flags(&["--join", &client_urls, "--advertise-peer", &node.url()]);
    node.start();
    must_have_data(node);
}

#[test]
fn former_members_rejoin_after_a_restore() {
    let mut cluster = start_with_auth();
    let backup = cluster.root.path().join("monday").display().to_string();
    as_root(&cluster.nodes[0], &["backup", &backup]);
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    cluster.nodes[0].wipe();
    must_run(&["restore", &backup, "--data-dir", cluster.nodes[0].dir.to_str().unwrap()]);
    start_others_empty(&mut cluster);
}

#[test]
fn former_members_rejoin_after_a_recovery() {
    let mut cluster = start_with_auth();
    cluster.nodes.iter_mut().for_each(Node::kill);
    must_run(&["recover", "--yes", "--data-dir", cluster.nodes[0].dir.to_str().unwrap()]);
    start_others_empty(&mut cluster);
}
