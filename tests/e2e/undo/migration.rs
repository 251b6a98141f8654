//! Moves from a real etcd, and back. `scripts/compatibility` runs the recipes for Kubernetes and
//! Patroni, and the round trip with later versions of etcd.

use std::fs;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};

use super::keys;
use crate::harness::{Cluster, KillOnDrop, command, free_port, raftkv, request, stdout_of, wait_for};
use crate::pages::root;
use crate::requirements::require_program;
use crate::shell::Shell;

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
    let server = KillOnDrop(etcd.current_dir(&cluster.root).stderr(Stdio::null()).spawn().unwrap());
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
    let imported = shell.must_run("import etcd.db --exclude-leased");
    assert!(imported.ends_with("21 created, 0 updated, 0 deleted, 1 with a lease left alone\n"));
    assert!(shell.must_run("import etcd.db --delete --exclude-leased").contains("0 created, 0 updated, 0 deleted"));
    assert_eq!(keys(&shell.must_run("export k/ --prefix"))["k/10"], "again");

    let (_, _, warnings) = shell.run("import etcd.db --dry-run");
    for part in ["without versions", "list their keys again", "raftkv restore"] {
        assert!(warnings.contains(part), "{warnings}");
    }
    assert!(!warnings.contains("has no checksum"), "{warnings}");
    let saved = fs::read(cluster.root.path().join("etcd.db")).unwrap();
    fs::write(cluster.root.path().join("bare.db"), &saved[..saved.len() - 32]).unwrap();
    let (_, _, warnings) = shell.run("import bare.db --dry-run");
    assert!(warnings.contains("bare.db has no checksum"), "{warnings}");

    let mut restored = Cluster::new(3);
    shell.must_run(&format!("restore etcd.db --keep-revision --data-dir {}", restored.nodes[1].dir.display()));
    for nth in [1, 0, 2] {
        restored.nodes[nth].start();
        restored.nodes[nth].wait_ready();
        let exported = shell.must_run(&format!("export --endpoints {}", restored.nodes[nth].endpoint()));
        assert!(exported == shell.must_run("export --from etcd.db"), "member {nth} has other keys");
    }

    let running = format!("export --format etcd --file back.db --from {}", cluster.nodes[0].dir.display());
    shell.must_fail(&running, 3, &["is still running"]);
    shell.must_fail("restore default.etcd/member/snap/db --data-dir new", 1, &["etcd is still running"]);
    stdout_of(&mut etcdctl(&format!("put {} v", "k".repeat(5000))));
    stdout_of(&mut etcdctl("snapshot save overlong.db"));
    shell.must_fail("restore overlong.db --data-dir new", 1, &["key \"kkk", "5000 bytes"]);
    assert!(!file("new").exists());
    drop(server);
    shell.must_fail("restore etcd.db --keep-revision --data-dir default.etcd", 1, &["revision 45, but", "has 46"]);
    shell.must_fail("restore default.etcd --data-dir new", 2, &["default.etcd/member/snap/db"]);
    let mut whole = fs::read(file("etcd.db")).unwrap();
    fs::write(file("short.db"), &whole[..whole.len() - 5000]).unwrap();
    shell.must_fail("import short.db", 3, &["short.db", "truncated"]);
    whole[20_000] ^= 1;
    fs::write(file("flipped.db"), whole).unwrap();
    shell.must_fail("import flipped.db", 3, &["flipped.db", "SHA-256"]);
}

#[test]
fn database_of_a_killed_etcd_is_not_restored() {
    if !require_program("etcd") {
        return;
    }
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let [url, peer] = [port, free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let mut etcd = command("etcd");
    etcd.args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer]);
    etcd.arg("--backend-batch-interval=1h").current_dir(&directory).stderr(Stdio::null());
    for (signal, expected) in [(Signal::KILL, "lacks committed writes"), (Signal::TERM, "at revision 7")] {
        let mut server = KillOnDrop(etcd.spawn().unwrap());
        let call = |path| request("POST", port, path, br#"{"key": "YQ=="}"#).ok().filter(|reply| reply.status == 200);
        wait_for("etcd", || call("/v3/kv/range"));
        (0..3).for_each(|_| drop(call("/v3/kv/put").unwrap()));
        // These requests change nothing, so etcd 3.4 does not record that it has applied them.
        for _ in 0..3 {
            assert_eq!(request("POST", port, "/v3/kv/deleterange", br#"{"key": "Yg=="}"#).unwrap().status, 200);
        }
        kill_process(Pid::from_child(&server.0), signal).unwrap();
        server.0.wait().unwrap();
        let mut restore = raftkv(&["restore", "default.etcd/member/snap/db", "--data-dir", "new"]);
        let errors = String::from_utf8(restore.current_dir(&directory).output().unwrap().stderr).unwrap();
        assert!(errors.contains(expected), "{errors}");
        assert_eq!(directory.path().join("new").exists(), signal == Signal::TERM);
    }
}

#[test]
fn generated_states_move_from_etcd_and_back() {
    if !["etcd", "etcdctl", "python3"].into_iter().all(require_program) {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let is_3_4 = stdout_of(command("etcd").arg("--version")).contains("Version: 3.4");
    let etcdutl = if is_3_4 { "etcdctl" } else { "etcdutl" };
    if !require_program(etcdutl) {
        return;
    }
    let mut python = command("python3");
    python.arg(root().join("tests/compatibility/round_trip.py")).args([env!("CARGO_BIN_EXE_raftkv"), "etcd", etcdutl]);
    stdout_of(
        python.args([free_port(), free_port()].map(|port| port.to_string())).args(["0", "3"]).current_dir(&directory),
    );
}
