//! Imports from a real etcd. `scripts/compatibility` runs the recipes for Kubernetes and Patroni.

use std::fs;
use std::process::Stdio;

use super::keys;
use crate::harness::{Cluster, KillOnDrop, command, free_port, stdout_of, wait_for};
use crate::requirements::require_program;
use crate::security::Shell;

#[test]
fn etcd_snapshot_has_the_keys_of_the_running_etcd() {
    if !require_program("etcd") || !require_program("etcdctl") {
        return;
    }
    let cluster = Cluster::start(1);
    let (shell, file) = (Shell::new(&cluster), |name: &str| cluster.root.path().join(name));
    let [url, peer] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let mut etcd = command("etcd");
    etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer]);
    let _etcd = KillOnDrop(etcd.current_dir(&cluster.root).stderr(Stdio::null()).spawn().unwrap());
    let etcdctl = |line: &str| {
        let mut etcdctl = command("etcdctl");
        etcdctl.args(["--endpoints", &url]).args(line.split(' ')).current_dir(&cluster.root);
        etcdctl
    };
    wait_for("etcd", || etcdctl("put first 1").output().unwrap().status.success().then_some(()));
    // A small bucket is stored inside its parent's page.
    stdout_of(&mut etcdctl("snapshot save small.db"));
    assert_eq!(shell.must_run("get first --from small.db"), "1");

    // These need branch pages and overflow pages.
    (0..40).for_each(|n| drop(stdout_of(&mut etcdctl(&format!("put k/{} {}", n % 30, "v".repeat(n * 500 + 1))))));
    let granted = stdout_of(&mut etcdctl("lease grant 600"));
    let lease = format!("put lock holder --lease={}", granted.split(' ').nth(1).unwrap());
    for line in ["del k/1 --prefix", "compact 20", "put k/10 again", &lease, "snapshot save etcd.db"] {
        stdout_of(&mut etcdctl(line));
    }
    assert!(
        shell.must_run("import etcd.db").ends_with("21 created, 0 updated, 0 deleted, 1 with a lease left alone\n")
    );
    assert!(shell.must_run(&format!("import {url} --delete")).contains("0 created, 0 updated, 0 deleted"));
    assert_eq!(keys(&shell.must_run("export k/ --prefix"))["k/10"], "again");
    assert_eq!(cluster.nodes[0].status().unwrap()["compacted"], 1_000_000_045);

    shell.must_fail("restore etcd.db --data-dir new", 1, &["is a snapshot of etcd", "raftkv import etcd.db"]);
    let mut whole = fs::read(file("etcd.db")).unwrap();
    fs::write(file("short.db"), &whole[..whole.len() - 5000]).unwrap();
    shell.must_fail("import short.db", 3, &["short.db", "truncated"]);
    whole[20_000] ^= 1;
    fs::write(file("flipped.db"), whole).unwrap();
    shell.must_fail("import flipped.db", 3, &["flipped.db", "SHA-256"]);
}
