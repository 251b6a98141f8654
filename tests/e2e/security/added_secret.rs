//! Tests when a secret turns authentication on in a store that already has data, and when it does not.

use std::fs;

use raftkv_client::Client;

use crate::harness::{Cluster, Node, block_on, must_run, raftkv, run, wait_for, write_private};
use crate::shell::Shell;

fn give_secret(cluster: &mut Cluster) {
    let secret = cluster.root.path().join("secret");
    write_private(&secret, &must_run(&["secret", "new"]));
    cluster.nodes.iter_mut().for_each(|node| node.secret = Some(secret.clone()));
}

fn restart(node: &mut Node, flags: &[&str]) {
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    node.set_flags(flags);
    node.start();
    node.wait_ready();
}

fn is_enabled(node: &Node) -> bool {
    wait_for("the status of authentication", || block_on(node.client().is_auth_enabled()).ok())
}

/// Runs a command at a member, as root if it has a secret. Returns the exit code and all output.
fn command_at(node: &Node, words: &str) -> (Option<i32>, String) {
    let mut command = raftkv(&Vec::from_iter(words.split(' ')));
    command.args(["--endpoints", &node.endpoint()]);
    command.envs(node.secret.iter().map(|file| ("RAFTKV_SECRET_FILE", file)));
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn add_user_with_password(client: &Client, user: &str) {
    block_on(client.add_user(user, Some("correct horse"))).unwrap();
}

#[test]
fn secret_enables_auth_once_and_keeps_passwords() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    add_user_with_password(&cluster.nodes[0].client(), "root");
    let (code, output) = command_at(&cluster.nodes[0], "user add web --no-password");
    assert!(code == Some(0) && output.contains("have no effect yet"), "{output}");

    give_secret(&mut cluster);
    let node = &mut cluster.nodes[0];
    restart(node, &[]);
    assert!(is_enabled(node));
    block_on(node.client().login("root", "correct horse")).unwrap();
    assert_eq!(command_at(node, "user grant web root"), (Some(0), String::new()));

    block_on(node.client().set_auth_enabled(false)).unwrap();
    let secured = node.dir.join("secured");
    wait_for("the record", || (!fs::read_to_string(&secured).unwrap().contains("auth")).then_some(()));
    restart(node, &[]);
    assert!(!is_enabled(node), "{}", node.log());
    let (code, output) = command_at(node, "status");
    assert!(code == Some(1) && output.contains("AuthenticationOff"), "{output}");
    block_on(node.client().delete_user("web")).unwrap();
    assert_eq!(command_at(node, "status").0, Some(0));
}

#[test]
fn auth_waits_for_the_last_plaintext_voter() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "v");
    give_secret(&mut cluster);
    cluster.nodes.iter_mut().for_each(|node| restart(node, &["--allow-plain"]));
    cluster.nodes[..2].iter_mut().for_each(|node| restart(node, &[]));
    assert!(!is_enabled(&cluster.nodes[0]) && !is_enabled(&cluster.nodes[1]));
    cluster.nodes[0].wait_logged("authentication stays off until every voter", 1);
    block_on(cluster.nodes[0].client().add_user("web", None)).unwrap();
    wait_for("the problem", || command_at(&cluster.nodes[0], "status").1.contains("AuthenticationOff").then_some(()));
    restart(&mut cluster.nodes[2], &[]);
    assert!(is_enabled(&cluster.nodes[2]));
}

#[test]
fn removal_of_the_last_plaintext_voter_enables_auth() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "v");
    give_secret(&mut cluster);
    cluster.nodes.iter_mut().for_each(|node| restart(node, &["--allow-plain"]));
    cluster.nodes[..2].iter_mut().for_each(|node| restart(node, &[]));
    assert_eq!(command_at(&cluster.nodes[0], "member remove 3 --yes").0, Some(0));
    wait_for("authentication", || is_enabled(&cluster.nodes[0]).then_some(()));
}

#[test]
fn members_with_new_disks_enable_auth() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].must_put("k", "v");
    give_secret(&mut cluster);
    cluster.nodes.iter_mut().for_each(|node| restart(node, &["--allow-plain"]));
    for (at, id) in [4, 5, 6].into_iter().enumerate() {
        assert!(!is_enabled(&cluster.nodes[0]));
        let node = &mut cluster.nodes[at];
        node.wipe();
        node.set_flags(&[]);
        node.start();
        cluster.wait_voter(id);
    }
    assert!(is_enabled(&cluster.nodes[2]));

    block_on(cluster.nodes[0].client().set_auth_enabled(false)).unwrap();
    restart(&mut cluster.nodes[1], &[]);
    assert!(!is_enabled(&cluster.nodes[1]));
}

/// The new machine joins as a learner, while the old one still accepts plaintext.
#[test]
fn move_to_a_new_machine_enables_auth() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let new = cluster.new_member(2);
    give_secret(&mut cluster);
    restart(&mut cluster.nodes[0], &["--allow-plain"]);
    block_on(cluster.nodes[0].client().add_member(&cluster.nodes[new].url(), true)).unwrap();
    cluster.nodes[new].start();
    cluster.nodes[new].wait_logged("authentication stays off until every voter", 1);
    for line in ["member promote 2", "member remove 1 --yes"] {
        wait_for(line, || (command_at(&cluster.nodes[0], line).0 == Some(0)).then_some(()));
    }
    wait_for("authentication", || is_enabled(&cluster.nodes[new]).then_some(()));
}

/// The member first lacks a quorum, and then waits for a voter that accepts plaintext.
#[test]
fn store_is_closed_before_auth_is_enabled() {
    let mut cluster = Cluster::with_flags(2, &["--request-timeout=1s"]);
    cluster.start_all();
    cluster.nodes[0].put_with_retries("k", "private");
    cluster.nodes.iter_mut().for_each(|node| assert_eq!(node.stop(), Some(0)));
    give_secret(&mut cluster);
    Shell::root(&cluster).export_ca();
    Shell::root(&cluster).must_run("cert user web");
    let anonymous = Shell::new(&cluster).with("RAFTKV_CACERT", "ca.crt");
    let anonymous = anonymous.with("RAFTKV_ENDPOINTS", &cluster.nodes[0].endpoint());
    let without_role = anonymous.with("RAFTKV_CERT", "web.crt").with("RAFTKV_KEY", "web.key");

    cluster.nodes[0].start();
    wait_for("the data", || command_at(&cluster.nodes[0], "get k --stale").1.contains("private").then_some(()));
    for shell in [&anonymous, &without_role] {
        let (code, value, _) = shell.run("get k --stale --timeout 2s");
        assert!(code != Some(0) && value.is_empty(), "{code:?}: {value}");
    }

    cluster.nodes[1].add_flag("--allow-plain");
    cluster.nodes[1].start();
    assert!(!is_enabled(&cluster.nodes[0]));
    for line in ["get k", "get k --stale", "put k changed"] {
        let (code, _, error) = anonymous.run(line);
        assert!(code != Some(0) && error.contains("a client certificate is required"), "{line}: {error}");
    }
}

#[test]
fn late_learner_leaves_auth_off() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let learner = cluster.new_member(2);
    block_on(cluster.nodes[0].client().add_member(&cluster.nodes[learner].url(), true)).unwrap();
    cluster.nodes[learner].start();
    wait_for("the learner's copy", || cluster.nodes[learner].get("k").ok().filter(|read| read.status == 200));
    give_secret(&mut cluster);
    restart(&mut cluster.nodes[0], &[]);
    block_on(cluster.nodes[0].client().set_auth_enabled(false)).unwrap();
    restart(&mut cluster.nodes[learner], &["--join"]);
    assert!(!is_enabled(&cluster.nodes[learner]));
}

/// Each member records TLS, but stops before it has a quorum.
#[test]
fn crash_before_the_first_quorum_still_enables_auth() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[0].must_put("k", "v");
    cluster.nodes.iter_mut().for_each(Node::kill);
    give_secret(&mut cluster);
    for node in &mut cluster.nodes {
        node.start();
        node.wait_logged("recorded the TLS settings", 1);
        node.kill();
    }
    cluster.start_all();
    wait_for("authentication", || is_enabled(&cluster.nodes[0]).then_some(()));
}

/// The member has never recorded TLS, but neither has its directory any data.
#[test]
fn member_with_a_new_disk_leaves_auth_off() {
    let mut cluster = Cluster::start_secured(3, &[]);
    block_on(cluster.nodes[0].client().set_auth_enabled(false)).unwrap();
    let node = &mut cluster.nodes[2];
    node.wipe();
    node.start();
    node.wait_ready();
    assert!(!is_enabled(node));
    restart(node, &[]);
    assert!(!is_enabled(node), "{}", node.log());
}

#[test]
fn restored_store_gets_auth_from_the_secret() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let backup = cluster.root.path().join("monday").display().to_string();
    assert_eq!(command_at(&cluster.nodes[0], &format!("backup {backup}")).0, Some(0));
    give_secret(&mut cluster);
    let node = &mut cluster.nodes[0];
    node.wipe();
    let (code, _, notes) = run(&["restore", &backup, "--data-dir", node.dir.to_str().unwrap()]);
    assert!(code == Some(0) && notes.contains("the backup has authentication off"), "{notes}");
    node.start();
    node.wait_ready();
    assert!(is_enabled(node));
}
