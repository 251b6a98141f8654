//! Tests that this version reads the backups and archives of every release, and a store with users,
//! leases and history.
//!
//! A secured node gets the same changes twice. Those under `full/` are in its snapshot and its full
//! backup. Those under `archived/` are only in its log and its archive. The recording includes
//! the secret and the private keys, which only these tests use.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::versions;
use crate::backups::{wait_archived, wait_status};
use crate::disk::data_directory::Directory;
use crate::harness::{Cluster, Node, block_on, command, stdout_of, wait_for, write_private};
use crate::shell::{PASSWORD, Shell};

const PEER_URL: &str = "https://127.0.1.1:7021";
const PARTS: [&str; 2] = ["full", "archived"];

/// Makes each kind of change under a prefix, as a new user of that name.
fn change(root: &Shell, node: &Node, name: &str) {
    root.add_user(name, &format!("{name}/"));
    let user = root.with("RAFTKV_USER", name).with("RAFTKV_PASSWORD", PASSWORD);
    let lease = user.must_run("lease grant 3660d");
    for line in [
        format!("put {name}/changed old"),
        format!("put {name}/changed new"),
        format!("put {name}/deleted value"),
        format!("del {name}/deleted"),
        format!("put {name}/expiring value --ttl 3660d"),
        format!("put {name}/leased value --lease {}", lease.trim()),
        format!("lease renew {}", lease.trim()),
        format!("lease revoke {}", user.must_run("lease grant 1h").trim()),
    ] {
        user.must_run(&line);
    }
    let add = json!({ "add": { "key": format!("{name}/counter"), "by": 7 } });
    let txn = json!({ "if": [{ "key": format!("{name}/changed"), "value": "new" }], "then": [add] });
    block_on(node.client().txn(&txn)).unwrap();
}

/// Checks the keys, leases, users and permissions that [`change`] has left.
fn must_have(cluster: &Cluster, name: &str) {
    let user = Shell::root(cluster).with("RAFTKV_USER", name).with("RAFTKV_PASSWORD", PASSWORD);
    let listed = user.must_run(&format!("list {name}/ --output json"));
    let entries = listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let found = Vec::from_iter(entries.map(|entry| json!([entry["key"], entry["value"], entry["lease"] != 0])));
    let expected =
        [("changed", "new", false), ("counter", "7", false), ("expiring", "value", true), ("leased", "value", true)];
    assert_eq!(found, expected.map(|(key, value, has_lease)| json!([format!("{name}/{key}"), value, has_lease])));
    user.must_fail("put other value", 3, &["permission"]);
}

/// Returns a secured node that is not started, with the recorded files of `version` if there is
/// one.
fn cluster_with_files(version: Option<&Path>) -> Cluster {
    let mut cluster = Cluster::secured(1, &[]);
    if let Some(version) = version {
        let files = Directory::from_text(&fs::read_to_string(version.join("backups.hex")).unwrap());
        files.write(cluster.root.path());
        let secret = fs::read_to_string(cluster.root.path().join("secret")).unwrap();
        write_private(&cluster.root.path().join("secret"), &secret);
    }
    cluster.nodes[0].set_cluster(PEER_URL);
    cluster.nodes[0].use_free_peer_port();
    cluster
}

pub fn record(version: &Path) {
    let mut cluster = cluster_with_files(None);
    let (root, directory) = (Shell::root(&cluster), cluster.root.path().to_owned());
    let node = &mut cluster.nodes[0];
    let start = |node: &mut Node, flag: &str| {
        node.set_flags(&[flag]);
        node.use_free_peer_port();
        node.start();
        node.wait_ready();
    };

    start(node, "--snapshot-count=2");
    change(&root, node, "full");
    let applied = node.status().unwrap()["applied"].as_u64();
    wait_for("a snapshot", || {
        root.must_run("put filler value");
        (node.status()?["snapshot"]["index"].as_u64() >= applied).then_some(())
    });
    node.stop();

    start(node, &format!("--backup-to={}", directory.join("backups").display()));
    wait_status(node, "last", Value::is_object);
    change(&root, node, "archived");
    wait_archived(node);
    stdout_of(command("age-keygen").args(["-o", "age.key"]).current_dir(&directory));
    let recipient = stdout_of(command("age-keygen").args(["-y", "age.key"]).current_dir(&directory));
    root.must_run(&format!("backup encrypted --recipients {}", recipient.trim()));
    root.must_run("cert user archived");
    root.export_ca();
    node.stop();

    fs::remove_file(&node.log).unwrap();
    fs::write(version.join("backups.hex"), Directory::read(&directory).to_text()).unwrap();
}

#[test]
fn users_leases_and_history_are_readable() {
    for version in versions() {
        let mut cluster = cluster_with_files(Some(&version));
        cluster.start_all();
        let client = Shell::new(&cluster).with("RAFTKV_CACERT", "ca.crt");
        for name in PARTS {
            must_have(&cluster, name);
            let history = Shell::root(&cluster).must_run(&format!("history {name}/deleted"));
            assert!(history.lines().count() == 2 && history.contains(&format!("\t{name}\t")), "{history}");
        }
        let certified = client.with("RAFTKV_CERT", "archived.crt").with("RAFTKV_KEY", "archived.key");
        assert_eq!(certified.must_run("get archived/counter"), "7");
    }
}

#[test]
fn backups_and_archives_are_restorable() {
    for version in versions() {
        for source in ["backups", "encrypted --identity age.key"] {
            let mut cluster = cluster_with_files(Some(&version));
            fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
            Shell::root(&cluster).must_run(&format!("restore {source} --data-dir raftkv-1"));
            cluster.start_all();
            PARTS.iter().for_each(|name| must_have(&cluster, name));
        }
    }
}
