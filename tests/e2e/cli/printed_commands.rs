//! Pastes the commands that `member add` and `status` print into a shell.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use crate::harness::{
    Cluster, Node, binary, block_on, command, must_run, stdout_of, wait_for, wait_for_or, write_private,
};
use crate::machines::{isolate, publish_names, three_machines};
use crate::shell::Shell;

const PASSWORD: &str = "correct horse";

/// Returns a shell on the machine of `node` that runs `line` in the cluster's directory.
fn paste(cluster: &Cluster, node: &Node, line: &str) -> Command {
    let bin = cluster.root.path().join("bin");
    if !bin.exists() {
        fs::create_dir(&bin).unwrap();
        symlink(binary(), bin.join("raftkv")).unwrap();
    }
    let mut shell = command("env");
    shell.args(&node.launcher).args(["sh", "-c", &format!("PATH=bin exec {line}")]).current_dir(&cluster.root);
    shell
}

fn enable_auth(cluster: &Cluster) {
    let client = cluster.nodes[0].client();
    block_on(client.add_user("root", Some(PASSWORD))).unwrap();
    block_on(client.grant_role("root", "root")).unwrap();
    block_on(client.set_auth_enabled(true)).unwrap();
    write_private(&cluster.root.path().join("password"), PASSWORD);
}

/// Adds the member at position `at` with this URL, starts it as printed, and waits until it votes.
fn add_as_printed(cluster: &mut Cluster, root: &Shell, at: usize, url: &str) {
    let printed = root.must_run(&format!("member add {url}"));
    let start = paste(cluster, &cluster.nodes[at], printed.split_once("with: ").unwrap().1);
    cluster.nodes[at].start_command(start);
    let votes = |line: &str| line.starts_with(&format!("{}\t", at + 1)) && line.contains("follower");
    let has_joined = || root.run("member list -o plain").1.lines().any(votes).then_some(());
    wait_for_or(|| format!("{printed}{}", cluster.nodes[at].log()), has_joined);
}

/// Returns the commands in the advice of `status` with these flags, once it has this problem.
fn advice(cluster: &Cluster, flags: &str, problem: &str) -> Vec<String> {
    let line = format!("raftkv status --endpoints {} {flags}", cluster.nodes[0].endpoint());
    let report = wait_for(problem, || {
        let output = paste(cluster, &cluster.nodes[0], &line).output().unwrap();
        Some(String::from_utf8(output.stdout).unwrap()).filter(|report| report.contains(problem))
    });
    report.split('`').filter(|part| part.starts_with("raftkv ")).map(str::to_owned).collect()
}

fn follow_advice(cluster: &Cluster, flags: &str, problem: &str) {
    for line in advice(cluster, flags, problem) {
        stdout_of(paste(cluster, &cluster.nodes[0], &line).env("RAFTKV_NEW_PASSWORD", PASSWORD));
    }
    let status = format!("raftkv status --endpoints {} {flags}", cluster.nodes[0].endpoint());
    let is_healthy = || paste(cluster, &cluster.nodes[0], &status).output().unwrap().status.success();
    wait_for("a healthy cluster", || is_healthy().then_some(()));
}

#[test]
fn added_machine_joins_with_auth_and_without_tls() {
    let Some(mut cluster) = three_machines(&["--advertise-peer=http://kv-0:9021"]) else { return };
    publish_names(&cluster, "");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    enable_auth(&cluster);
    let root = Shell::new(&cluster).with("RAFTKV_ENDPOINTS", &cluster.nodes[0].endpoint());
    let root = root.with("RAFTKV_USER", "root").with("RAFTKV_PASSWORD_FILE", "password");
    add_as_printed(&mut cluster, &root, 1, "http://kv-1:9021");
}

/// The test has a network of its own, so the printed ports are free.
#[test]
fn added_members_share_a_machine() {
    if !isolate() {
        return;
    }
    for start in [Cluster::start, |count| Cluster::start_secured(count, &[])] {
        let mut cluster = start(1);
        let root = if cluster.nodes[0].secret.is_some() { Shell::root(&cluster) } else { Shell::new(&cluster) };
        for id in [2, 3] {
            let at = cluster.new_member(id);
            let url = cluster.nodes[at].url();
            add_as_printed(&mut cluster, &root, at, &url);
        }
    }
}

#[test]
fn advice_removes_a_dead_member() {
    let with_password = Cluster::start(3);
    enable_auth(&with_password);
    let secured = Cluster::start_secured(3, &[]);
    for (mut cluster, flags) in
        [(with_password, "--user root --password-file password"), (secured, "--secret-file secret")]
    {
        cluster.nodes[2].kill();
        follow_advice(&cluster, flags, "member remove 3");
    }
}

/// The cluster is half secured, and has no user `root` yet.
#[test]
fn advice_enables_auth() {
    let mut cluster = Cluster::start(2);
    block_on(cluster.nodes[0].client().add_user("web", None)).unwrap();
    let secret = cluster.root.path().join("secret");
    write_private(&secret, &must_run(&["secret", "new"]));
    for node in &mut cluster.nodes {
        node.kill();
        node.secret = Some(secret.clone());
    }
    cluster.nodes[1].add_flag("--allow-plain");
    cluster.start_all();
    follow_advice(&cluster, "--secret-file secret", "AuthenticationOff");
    assert!(block_on(cluster.nodes[0].client().is_auth_enabled()).unwrap());
}
