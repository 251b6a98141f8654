//! The entry point and the health check of the image. A PID namespace stands in for the container,
//! and `tests/release/packaging/container` runs the image itself.

use rustix::process::Signal;

use super::flags::spawn;
use crate::harness::{Cluster, KillOnDrop, raftkv, run, wait_for};
use crate::machines::isolate;
use crate::security::tls::certificates::Pki;

const CHECK: [&str; 3] = ["health", "--container", "--timeout=500ms"];

fn wait_for_check(code: i32, text: &str) {
    wait_for(&format!("a check with {code} and {text:?}"), || {
        let (found, stdout, stderr) = run(&CHECK);
        (found == Some(code) && (stdout + &stderr).contains(text)).then_some(())
    });
}

fn check_fails_once_frozen(member: &KillOnDrop, endpoint: &str) {
    wait_for_check(0, &format!("{endpoint}\tready"));
    assert_eq!(run(&["health", "--timeout=500ms"]).0, Some(1), "without the flag, the endpoint is 9121");

    let pid = rustix::process::Pid::from_child(&member.0);
    rustix::process::kill_process(pid, Signal::STOP).unwrap();
    wait_for_check(1, &format!("{endpoint} is not ready"));
}

#[test]
fn health_check_finds_a_member_that_runs_as_etcd() {
    if !isolate() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    for (command, endpoint) in [
        ("etcd", "127.0.0.1:2379"),
        ("/usr/local/bin/etcd --listen-client-urls http://127.0.0.1:4001", "127.0.0.1:4001"),
    ] {
        let member = spawn(raftkv(&Vec::from_iter(command.split(' '))).current_dir(&dir), &log);
        check_fails_once_frozen(&member, endpoint);
    }
}

#[test]
fn health_check_probes_a_member_with_tls() {
    if !isolate() {
        return;
    }
    let pki = Pki::new();
    // The check cannot dial this name.
    pki.issue("server", &["etcd.example"], 2100);
    let tls = "etcd --listen-client-urls https://localhost:2379 --cert-file server.crt --key-file server.key";
    let log = pki.dir.path().join("log");
    for (flags, endpoint) in [
        ("", "https://127.0.0.1:2379"),
        ("--trusted-ca-file ca.crt --client-cert-auth", "https://127.0.0.1:2379"),
        ("--trusted-ca-file ca.crt --listen-metrics-urls http://127.0.0.1:2381", "http://127.0.0.1:2381"),
    ] {
        let arguments = Vec::from_iter(tls.split(' ').chain(flags.split_whitespace()));
        let member = spawn(raftkv(&arguments).current_dir(&pki.dir), &log);
        check_fails_once_frozen(&member, endpoint);
    }
}

#[test]
fn health_check_fails_a_member_without_a_quorum() {
    if !isolate() {
        return;
    }
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].port = 9121;
    cluster.start_all();
    wait_for_check(0, "9121\tready");
    cluster.nodes[1].kill();
    wait_for_check(1, "9121 is not ready");
}
