//! Clusters whose certificates come from the secret.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use raftkv_test_support::segments::flip_in_text;
use raftkv_tls::Secret;
use serde_json::{Value, json};

use super::client::Https;
use super::{TlsCluster, give_secret, peer_urls, root, secret_file};
use crate::harness::{Cluster, Node, command, raftkv, request, run, stdout_of, wait_for, write_private};
use crate::requirements::require_program;

/// Covers every exchange between members: discovery, streams, forwarding, pings, a join through
/// the client port, and a snapshot.
#[test]
fn secured_cluster_replicates_and_grows() {
    let TlsCluster { mut cluster, secret, root } =
        TlsCluster::start(3, &["--snapshot-log-bytes=8KiB", "--snapshot-count=2"]);
    let large = "0123456789".repeat(150_000);
    for node in &cluster.nodes {
        root.put(node, &format!("key-{}", node.id), &large);
    }
    for node in &cluster.nodes {
        root.put(node, "last", "small");
        node.wait_logged("snapshot", 1);
    }
    let new = cluster.new_machine(0);
    let join = format!("--join=https://127.0.0.1:{}", cluster.nodes[0].port);
    let advertise = format!("--advertise-peer={}", peer_urls(&cluster)[new]);
    give_secret(&mut cluster.nodes[new], &secret, &[&join, &advertise]);
    cluster.nodes[new].start();
    root.wait_ready(&cluster.nodes[new]);
    cluster.nodes[new].wait_logged("snapshot installed", 1);
    assert!(root.get(&cluster.nodes[new], "key-2") == large);

    let first = &cluster.nodes[0];
    assert_eq!(root.members(first, "urls"), Vec::from_iter(peer_urls(&cluster).iter().map(|url| json!([url]))));
    assert_eq!(root.members(first, "client_urls")[1], json!([format!("https://127.0.0.1:{}", cluster.nodes[1].port)]));
    if !require_program("grep") {
        return;
    }
    let mut grep = command("grep");
    grep.args(["-rqiE", &format!("{secret}|PRIVATE KEY")]).args([first.dir.clone(), first.dir.with_extension("log")]);
    assert_eq!(grep.status().unwrap().code(), Some(1), "neither the data directory nor the log has a key");
}

#[test]
fn waiting_member_answers_probes_over_tls() {
    let mut secured = TlsCluster::new(3, &["--request-timeout=100ms"]);
    let node = &mut secured.cluster.nodes[0];
    node.start();
    secured.root.get(node, "livez");
    node.wait_logged("waiting to start", 1);
    assert!(secured.root.until(node, "GET /readyz", "", 503).contains("waiting to start"));
    if require_program("curl") {
        let url = format!("https://localhost:{}/livez", node.port);
        assert_eq!(stdout_of(command("curl").args(["-sSk", "-w", "%{http_version}", &url])), "ok\n1.1");
    }
}

#[test]
fn certificate_names_the_extra_hosts() {
    let TlsCluster { cluster, root, .. } = TlsCluster::start(1, &["--tls-name=lb.example,10.1.2.3"]);
    let get = |host| Https { host, ..root.clone() }.request(cluster.nodes[0].port, "GET /livez", "");
    for host in ["lb.example", "10.1.2.3", "localhost", "::1"] {
        assert_eq!(get(host).unwrap().0, 200);
    }
    let error = get("other.example").unwrap_err();
    assert!(error.contains("lb.example, ") && error.ends_with("--tls-name other.example"), "{error}");
}

/// A container cannot write the files, but its output can be redirected.
#[test]
fn printed_certificate_logs_its_user_in() {
    let cluster = Cluster::start_secured(1, &[]);
    let node = &cluster.nodes[0];
    let [ca, pem] =
        [("ca.crt", &["cert", "ca"][..]), ("root.pem", &["cert", "user", "root", "--stdout"])].map(|(name, args)| {
            let path = cluster.root.path().join(name);
            write_private(&path, &stdout_of(raftkv(args).arg("--secret-file").args(&node.secret)));
            path
        });
    let mut put = raftkv(&["put", "k", "v", "--endpoints", &node.endpoint()]);
    stdout_of(put.arg("--cacert").arg(ca).arg("--cert").arg(&pem).arg("--key").arg(&pem));
}

#[test]
fn member_with_wrong_secret_says_so_and_waits() {
    let mut secured = TlsCluster::new(3, &[]);
    let nodes = &mut secured.cluster.nodes;
    nodes.iter_mut().for_each(Node::start);
    nodes.iter().for_each(|node| secured.root.wait_ready(node));
    nodes[2].kill();
    give_secret(&mut nodes[2], &Secret::generate().unwrap(), &[]);
    nodes[2].start();
    nodes.iter().for_each(|node| node.wait_logged("the secret or the CA file is wrong", 1));
    let problem = wait_for("the verdict names the cause", || {
        let verdict: Value = serde_json::from_str(&secured.root.get(&nodes[0], "v1/verdict")).unwrap();
        let problem = verdict["problems"][0].clone();
        (verdict["accepts_writes"] == true && problem["cause"].as_str()?.contains("the secret")).then_some(problem)
    });
    assert!(problem["member"] == 3 && !problem["action"].as_str().unwrap().contains("remove"), "{problem}");

    // With --id, two empty members are a majority. They must not overlook the one with the data.
    let other = Secret::generate().unwrap();
    for node in &mut nodes[1..] {
        node.wipe();
        give_secret(node, &other, &[]);
    }
    nodes[1..].iter_mut().for_each(Node::start);
    nodes[1..].iter().for_each(|node| node.wait_logged("a peer already has data: connect to 127.", 1));
}

#[test]
fn running_cluster_is_secured_in_two_rounds() {
    let (mut cluster, secret) = (Cluster::start(3), Secret::generate().unwrap());
    let (root, urls) = (root(&[&secret]), peer_urls(&cluster).join(","));
    cluster.nodes[0].must_put("before", "plain");

    // Without --allow-plain, both sides explain why they stay apart.
    cluster.nodes[0].stop();
    give_secret(&mut cluster.nodes[0], &secret, &[]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_logged("the other member speaks plain text", 1);
    cluster.nodes[1].wait_logged("the peer requires TLS", 1);

    for node in &mut cluster.nodes {
        node.stop();
        node.set_cluster(&urls);
        give_secret(node, &secret, &["--allow-plain"]);
        node.start();
        node.put_with_retries("during", "both");
        assert_eq!(root.get(node, "before"), "plain");
    }
    let node = &cluster.nodes[0];
    let list = request("GET", node.port, "/v1/members", b"").unwrap().json();
    assert_eq!(list["members"][0]["client_urls"], json!([format!("http://127.0.0.1:{}", node.port)]));
    assert!(root.metric(node, r#"raftkv_tls_plaintext_connections_accepted_total{port="client"}"#) > Some(0));
    let open = || root.metric(node, r#"raftkv_tls_plaintext_connections{port="peer"}"#);
    wait_for("all members use TLS", || (open() == Some(0)).then_some(()));

    for node in &mut cluster.nodes {
        node.stop();
        give_secret(node, &secret, &[]);
        node.start();
        assert_eq!(root.get(node, "during"), "both");
        assert_eq!(node.get("during").unwrap().status, 400);
    }
}

#[test]
fn secured_directory_refuses_plain_start() {
    let mut secured = TlsCluster::start(1, &[]);
    let node = &mut secured.cluster.nodes[0];
    node.stop();
    assert_eq!(fs::read_to_string(node.dir.join("secured")).unwrap(), "peer-tls\nclient-tls\nclient-ca\n");
    node.set_cluster(&node.url());
    node.set_flags(&[]);
    node.start();
    assert_eq!(node.wait().code(), Some(2));
    node.wait_logged("was last used with TLS between members, which is now off; add --secret-file", 1);
    for flags in [&["--allow-plain"][..], &[]] {
        node.set_flags(flags);
        node.start();
        node.wait_ready();
        node.stop();
    }
}

#[test]
fn survivor_recovers_with_a_new_secret() {
    let TlsCluster { mut cluster, root: old, .. } = TlsCluster::start(2, &[]);
    old.put(&cluster.nodes[0], "key", "kept");
    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].dir.display().to_string();
    let recover = || run(&["recover", "--yes", "--data-dir", &dir]);
    let (code, _, error) = recover();
    assert!(code == Some(1) && error.contains("is running and requires TLS"), "{error}");
    cluster.nodes[1].kill();
    assert_eq!(recover().0, Some(0));
    let new = Secret::generate().unwrap();
    give_secret(&mut cluster.nodes[0], &new, &[]);
    cluster.nodes[0].start();
    assert_eq!(root(&[&new]).get(&cluster.nodes[0], "key"), "kept");
}

#[test]
fn recover_with_secret_checks_the_quorum() {
    let TlsCluster { mut cluster, root, .. } = TlsCluster::start(3, &[]);
    root.put(&cluster.nodes[0], "key", "kept");
    cluster.nodes[0].kill();
    assert_recovery_is_refused(&cluster.nodes[0]);
    // This write gives both remaining members the same log.
    root.put(&cluster.nodes[1], "key", "newer");
    cluster.nodes[1].kill();
    wait_for("the last member has no leader", || {
        (recover(&cluster.nodes[1], Some(&secret_file(&cluster.nodes[1]))).0 == Some(0)).then_some(())
    });
}

/// The corrupt log lists no other member, so only their calls reveal the quorum.
#[test]
fn recover_notices_callers_with_tls() {
    const MARK: &str = "before the joins";
    let TlsCluster { mut cluster, secret, root } = TlsCluster::start(1, &[]);
    root.put(&cluster.nodes[0], "key", MARK);
    for _ in 0..2 {
        let (new, urls) = (cluster.new_machine(0), peer_urls(&cluster));
        let flags = [format!("--join={}", urls[0]), format!("--advertise-peer={}", urls[new])];
        give_secret(&mut cluster.nodes[new], &secret, &[&flags[0], &flags[1]]);
        cluster.nodes[new].start();
    }
    for node in &cluster.nodes {
        let members = || serde_json::from_str::<Value>(&root.get(node, "status")).unwrap()["members"].clone();
        let voters = || members().as_array().unwrap().iter().filter(|member| member["votes"] == true).count();
        wait_for("all members vote", || (voters() == 3).then_some(()));
    }
    cluster.nodes[0].kill();
    let segment = cluster.nodes[0].dir.join("wal/0000000000000001.wal");
    flip_in_text(&segment, MARK);
    assert_recovery_is_refused(&cluster.nodes[0]);
}

fn recover(node: &Node, secret: Option<&Path>) -> (Option<i32>, String) {
    let mut command = raftkv(&["recover", "--yes", "--data-dir", node.dir.to_str().unwrap()]);
    let output = command.envs(secret.map(|file| ("RAFTKV_SECRET_FILE", file))).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Tries without a secret, with another one, and with the member's.
fn assert_recovery_is_refused(node: &Node) {
    let (own, other) = (secret_file(node), node.dir.with_extension("other"));
    fs::write(&other, Secret::generate().unwrap().to_string()).unwrap();
    for (secret, why) in
        [(None, "--secret-file"), (Some(&*other), "--secret-file"), (Some(&*own), "still has a quorum")]
    {
        let (code, error) = recover(node, secret);
        assert!(code == Some(1) && error.contains(why), "{secret:?}: {error}");
    }
}

#[test]
fn join_with_wrong_secret_gets_no_other_hint() {
    let mut cluster = TlsCluster::start(1, &[]).cluster;
    let (new, urls) = (cluster.new_machine(0), peer_urls(&cluster));
    let flags = [format!("--join={}", urls[0]), format!("--advertise-peer={}", urls[new])];
    give_secret(&mut cluster.nodes[new], &Secret::generate().unwrap(), &[&flags[0], &flags[1]]);
    cluster.nodes[new].start();
    cluster.nodes[new]
        .wait_logged("the peer's certificate is from an unknown CA: the secret or the CA file is wrong)\n", 1);
}

#[test]
fn secret_may_come_from_the_environment() {
    let TlsCluster { mut cluster, secret, root } = TlsCluster::new(1, &[]);
    let node = &mut cluster.nodes[0];
    node.set_flags(&[]);
    node.launcher = vec!["env".into(), format!("RAFTKV_SECRET={secret}")];
    node.start();
    root.put(node, "key", "value");
    let help = stdout_of(raftkv(&["help", "serve"]).env("RAFTKV_SECRET", secret.to_string()));
    assert!(!help.contains(&secret.to_string()));
}

#[test]
fn risky_setup_is_logged() {
    let mut secured = TlsCluster::new(1, &[]);
    let node = &mut secured.cluster.nodes[0];
    fs::set_permissions(secret_file(node), Permissions::from_mode(0o644)).unwrap();
    node.start();
    node.wait_logged("is readable by everyone on this machine; run `chmod 600", 1);

    let mut cluster = Cluster::with_flags(1, &["--listen=0.0.0.0:0", "--listen-peer=0.0.0.0:0"]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_logged("the client port has no TLS", 1);
    cluster.nodes[0].wait_logged("the peer port has no TLS", 1);
}

#[test]
fn contradictory_flags_are_usage_errors() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("weak"), "hunter2\n").unwrap();
    for (flags, advice) in [
        ("--cluster https://a:1", "--cluster has an https:// URL; add --secret-file"),
        ("--join https://a:1 --tls-cert a --tls-key a", "--join has an https:// URL"),
        ("--tls-key a", "--tls-cert <FILE>"),
        ("--peer-tls-cert a --peer-tls-key a", "--peer-tls-ca <FILE>"),
        ("--peer-tls-name a", "--peer-tls-cert <FILE>"),
        ("--tls-client-ca a", "add --tls-cert and --tls-key, or --secret-file"),
        ("--tls-name a", "add --secret-file"),
        ("--tls-name a/b", "\"a/b\" is not a host name"),
        ("--secret-file missing", "/missing: No such file"),
        ("--secret-file weak", "/weak is not a secret of 64 hex digits"),
        ("--tls-cert weak --tls-key weak", "weak has no certificate"),
    ] {
        let output = raftkv(&Vec::from_iter(flags.split(' '))).current_dir(&dir).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && error.contains(advice) && !error.contains("hunter2"),
            "{flags}: {error}"
        );
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "no data directory was created");
}
