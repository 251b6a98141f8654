//! Runs the procedures that promise no downtime, under load.

use std::path::PathBuf;

use raftkv_client::{ClientSettings, Credentials, KeyFiles};
use rustix::process::Signal;

use super::load::{Access, Load, PREFIX};
use crate::harness::{Cluster, Node, wait_for};
use crate::shell::{PASSWORD, Shell};

/// Stops a member, changes its configuration, and starts it.
fn restart(node: &mut Node, load: &Load, change: impl FnOnce(&mut Node)) {
    assert_eq!(node.stop(), Some(0), "{}", node.log());
    change(node);
    node.start();
    node.wait_ready();
    load.must_progress(&format!("after the restart of node {}", node.id));
}

fn password_of_app() -> Option<Credentials> {
    Some(Credentials::Password { user: "app".to_owned(), password: PASSWORD.to_owned() })
}

/// Returns settings that trust `ca.crt`, and have the certificate of `app` in `dir`, if any.
fn tls(shell: &Shell, dir: Option<&str>) -> Option<ClientSettings> {
    let files = |dir: PathBuf| KeyFiles { certificate: dir.join("app.crt"), key: dir.join("app.key") };
    let identity = dir.map(|dir| files(shell.dir.join(dir)));
    Some(ClientSettings { secrets: None, ca: Some(shell.dir.join("ca.crt")), identity })
}

#[test]
#[ignore = "slow"]
fn plain_cluster_is_secured_without_downtime() {
    let mut cluster = Cluster::start(3);
    let plain = Shell::new(&cluster);
    plain.write("secret", &plain.must_run("secret new"));
    Load::during("a-cluster-is-secured", &mut cluster, Access::default(), |cluster, load| {
        for node in &mut cluster.nodes {
            restart(node, load, |node| {
                node.secret = Some(plain.dir.join("secret"));
                node.set_flags(&["--allow-plain"]);
            });
        }
        let root = Shell::root(cluster);
        root.must_run("user add root --no-password");
        root.must_run("user grant root root");
        root.add_user("app", PREFIX);
        root.export_ca();
        load.switch(Access { tls: tls(&root, None), credentials: password_of_app() });
        root.must_run("auth enable");
        load.must_progress("with authentication");
        plain.must_fail("put k v", 3, &["--user"]);
        for node in &mut cluster.nodes {
            restart(node, load, |node| node.set_flags(&[]));
        }
    });
    plain.must_fail("put k v --user app --password-file password", 3, &["requires TLS; add --secret-file"]);
}

#[test]
#[ignore = "slow"]
fn secret_is_changed_without_downtime() {
    let mut cluster = Cluster::start_secured(3, &[]);
    let root = Shell::root(&cluster);
    let (old, new) = (root.read("secret"), root.must_run("secret new"));
    root.add_user("app", PREFIX);
    root.export_ca();
    root.must_run("cert user app");
    // Each member gets a file of its own, as on separate machines.
    for node in &mut cluster.nodes {
        assert_eq!(node.stop(), Some(0));
        root.write(&format!("secret-{}", node.id), &old);
        node.secret = Some(root.dir.join(format!("secret-{}", node.id)));
        node.start();
        node.wait_ready();
    }
    let access = Access { tls: tls(&root, Some(".")), credentials: None };
    Load::during("the-secret-is-changed", &mut cluster, access, |cluster, load| {
        distribute(cluster, load, &format!("{old}{new}"));
        root.export_ca();
        load.must_progress("with both CAs");
        distribute(cluster, load, &format!("{new}{old}"));
        std::fs::create_dir(root.dir.join("renewed")).unwrap();
        root.must_run("cert user app --dir renewed");
        load.switch(Access { tls: tls(&root, Some("renewed")), credentials: None });
        distribute(cluster, load, &new);
        // A member that starts has only the new secret.
        restart(&mut cluster.nodes[0], load, |_| {});
    });
    let shell = Shell::new(&cluster);
    shell.must_fail("get k --cacert ca.crt --cert app.crt --key app.key", 3, &["does not know the CA"]);
    shell.with("RAFTKV_SECRET", &old).must_fail("get k", 3, &["unknown CA"]);
}

/// Gives new secrets to the operator and then to one member after the other.
fn distribute(cluster: &Cluster, load: &Load, secrets: &str) {
    let root = Shell::root(cluster);
    let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    root.write("secret", secrets);
    let expected = json(&root.must_run("cert ca -o json"))["fingerprints"].take();
    for node in &cluster.nodes {
        root.write(&format!("secret-{}", node.id), secrets);
        node.signal(Signal::HUP);
        wait_for(&format!("node {} has the fingerprints {expected}", node.id), || {
            let (_, members, _) = root.run("member list -o json");
            members.lines().map(json).find(|member| member["id"] == node.id && member["secrets"] == expected)
        });
        load.must_progress(&format!("after node {} has the fingerprints {expected}", node.id));
    }
}
