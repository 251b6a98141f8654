//! Certificate files in the layout of `kubeadm init phase certs`: one CA for members and clients.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use raftkv_tls::{ClientSettings, KeyFiles, Secret};
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use tempfile::TempDir;

use super::client::Https;
use super::{give_secret, peer_urls};
use crate::harness::{Cluster, Node, free_port, raftkv, request, stdout_of, wait_for};
use crate::requirements::require_loopback_addresses;

/// The peer port's response to a certificate from its CA that names no member's host.
const NOT_A_MEMBER: &str = "this peer port requires TLS and a member's certificate\n";

/// A CA, and a directory with its certificates.
pub struct Pki {
    pub ca: CertifiedIssuer<'static, KeyPair>,
    pub dir: TempDir,
}

impl Pki {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "etcd-ca");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let pki = Pki { ca, dir: tempfile::tempdir().unwrap() };
        fs::write(pki.dir.path().join("ca.crt"), pki.ca.pem()).unwrap();
        for (name, hosts) in [
            ("server", &["localhost", "127.0.0.1"][..]),
            ("peer", &["localhost", "127.0.0.1"]),
            ("healthcheck-client", &[]),
            ("apiserver-etcd-client", &[]),
        ] {
            pki.issue(name, hosts, 2100);
        }
        pki
    }

    /// Writes `NAME.crt` and `NAME.key`. A certificate without hosts is for a client.
    pub fn issue(&self, name: &str, hosts: &[&str], end_year: i32) {
        self.issue_for(if hosts.is_empty() { &[ClientAuth] } else { &[ServerAuth, ClientAuth] }, name, hosts, end_year);
    }

    fn issue_for(&self, usages: &[ExtendedKeyUsagePurpose], name: &str, hosts: &[&str], end_year: i32) {
        let mut params = CertificateParams::new(Vec::from_iter(hosts.iter().map(ToString::to_string))).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = usages.to_vec();
        params.not_after = date_time_ymd(end_year, 1, 1);
        let (key, files) = (KeyPair::generate().unwrap(), self.files(name));
        fs::write(files.certificate, params.signed_by(&key, &self.ca).unwrap().pem()).unwrap();
        fs::write(files.key, key.serialize_pem()).unwrap();
    }

    fn files(&self, name: &str) -> KeyFiles {
        let [certificate, key] = ["crt", "key"].map(|kind| self.dir.path().join(format!("{name}.{kind}")));
        KeyFiles { certificate, key }
    }

    pub fn client(&self, name: &str) -> Https {
        let ca = Some(self.dir.path().join("ca.crt"));
        Https::new(ClientSettings { ca, identity: Some(self.files(name)), secrets: None })
    }

    fn start(&self, count: usize, extra: &[&str]) -> Cluster {
        let mut cluster = Cluster::new(count);
        let urls = peer_urls(&cluster).join(",");
        for node in &mut cluster.nodes {
            node.set_cluster(&urls);
            start(node, self.dir.path(), "peer", extra);
        }
        cluster.nodes.iter().for_each(|node| self.client("healthcheck-client").wait_ready(node));
        cluster
    }
}

/// Starts a member with the files in `dir`, and the peer certificate `peer`.
fn start(node: &mut Node, dir: &Path, peer: &str, extra: &[&str]) {
    let dir = dir.display();
    let flags = format!(
        "--tls-cert={dir}/server.crt --tls-key={dir}/server.key --tls-client-ca={dir}/ca.crt \
         --peer-tls-cert={dir}/{peer}.crt --peer-tls-key={dir}/{peer}.key --peer-tls-ca={dir}/ca.crt"
    );
    node.set_flags(&Vec::from_iter(flags.split(' ').chain(extra.iter().copied())));
    node.start();
}

#[test]
fn client_of_same_ca_cannot_open_peer_port() {
    let pki = Pki::new();
    let cluster = pki.start(3, &[]);
    let apiserver = pki.client("apiserver-etcd-client");
    apiserver.put(&cluster.nodes[0], "key", "value");
    assert_eq!(apiserver.get(&cluster.nodes[1], "key"), "value");

    pki.issue("127.0.0.1", &[], 2100);
    pki.issue("web", &["web.example"], 2100);
    pki.issue_for(&[ClientAuth], "client-on-member", &["127.0.0.1"], 2100);
    let discover = |name| pki.client(name).request(cluster.nodes[0].peer_port, "GET /v1/discovery", "");
    assert_eq!(discover("peer").unwrap().0, 200);
    assert_eq!(discover("web"), Ok((400, NOT_A_MEMBER.to_owned())));
    for name in ["apiserver-etcd-client", "127.0.0.1", "client-on-member"] {
        assert!(discover(name).is_err(), "{name}");
    }
    cluster.nodes[0].wait_logged(r#"it names ["web.example"], which matches no member's host"#, 1);
}

#[test]
fn mandatory_certificate_excludes_the_peer_handshake() {
    let pki = Pki::new();
    let mut member = pki.client("peer");
    std::sync::Arc::make_mut(&mut member.config).alpn_protocols = vec![b"raftkv-member".to_vec()];
    for is_mandatory in [false, true] {
        let cluster = pki.start(1, &[&format!("--tls-require-client-cert={is_mandatory}")]);
        assert_eq!(member.request(cluster.nodes[0].port, "GET /status", "").is_err(), is_mandatory);
    }
}

#[test]
fn join_host_is_not_a_member() {
    let pki = Pki::new();
    let mut cluster = pki.start(1, &[]);
    let node = &mut cluster.nodes[0];
    node.stop();
    start(node, pki.dir.path(), "peer", &["--join=https://balancer.raftkv.invalid:9121"]);
    let is_member = |host| {
        pki.issue("caller", &[host], 2100);
        pki.client("caller").request(node.peer_port, "GET /v1/discovery", "").unwrap().0 == 200
    };
    pki.client("healthcheck-client").wait_ready(node);
    assert!(is_member("127.0.0.1") && !is_member("balancer.raftkv.invalid"));
}

#[test]
fn reload_rejects_unusable_peer_files() {
    let pki = Pki::new();
    let mut cluster = pki.start(1, &[]);
    let (node, ca) = (&mut cluster.nodes[0], pki.dir.path().join("ca.crt"));
    pki.issue("peer", &["127.0.0.1"], 2020);
    node.wait_logged("peer.crt has expired or is not valid yet; still using the previous", 1);
    pki.issue_for(&[ServerAuth], "peer", &["127.0.0.1"], 2100);
    node.wait_logged("it does not allow client authentication", 1);
    pki.issue("peer", &["127.0.0.1"], 2100);
    fs::copy(pki.files("peer").certificate, ca).unwrap();
    node.wait_logged("ca.crt: it is from an unknown CA", 1);
    node.stop();
    node.start();
    assert_eq!(node.wait().code(), Some(2));
}

#[test]
fn join_at_only_tls_port_names_the_peer_url() {
    let (pki, mut cluster) = (Pki::new(), Cluster::new(1));
    let KeyFiles { certificate, key } = pki.files("server");
    cluster.nodes[0].set_flags(&["--tls-cert", certificate.to_str().unwrap(), "--tls-key", key.to_str().unwrap()]);
    let new = cluster.new_machine(0);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.nodes[new].wait_logged("join through the peer URL", 1);
}

/// The client port may face the internet, while the members use plaintext on a private network.
#[test]
fn discovery_needs_a_user_if_only_clients_have_tls() {
    let (pki, mut cluster, port) = (Pki::new(), Cluster::new(1), free_port());
    let KeyFiles { certificate, key } = pki.files("server");
    let (node, plain) = (&mut cluster.nodes[0], format!("127.0.0.1:{port}"));
    node.set_flags(&["--tls-cert", certificate.to_str().unwrap(), "--tls-key", key.to_str().unwrap()]);
    node.add_flag(&format!("--listen-plain={plain}"));
    node.start();
    let status = || request("GET", port, "/v1/discovery", b"").map(|response| response.status).ok();
    wait_for("the report", || (status() == Some(200)).then_some(()));
    for line in ["user add root", "user grant root root", "auth enable"] {
        let mut command = raftkv(&Vec::from_iter(line.split(' ').chain(["--endpoints", &plain])));
        stdout_of(command.env("RAFTKV_NEW_PASSWORD", "password"));
    }
    assert_eq!(status(), Some(401));
}

/// The impostor could otherwise answer that the member was removed.
#[test]
fn member_rejects_impostor_at_peer_address() {
    let pki = Pki::new();
    let mut cluster = pki.start(2, &[]);
    pki.issue("web", &["web.example"], 2100);
    pki.issue("old", &["127.0.0.1"], 2020);
    for (name, why) in [("web", "which matches no member's host"), ("old", "certificate expired at 2020-01-01")] {
        cluster.nodes[1].kill();
        start(&mut cluster.nodes[1], pki.dir.path(), name, &[]);
        cluster.nodes[0].wait_logged(why, 1);
        let status = || pki.client("healthcheck-client").get(&cluster.nodes[0], "status");
        wait_for("the dialer fails, too", || status().contains(why).then_some(()));
    }
    cluster.nodes[1].wait_logged("the peer certificate expired at 2020-01-01", 1);
}

#[test]
fn new_host_joins_only_if_operator_names_it() {
    if !require_loopback_addresses() {
        return;
    }
    let pki = Pki::new();
    let (mut cluster, admin) = (pki.start(1, &["--peer-tls-name=127.0.1.*"]), pki.client("healthcheck-client"));
    let join = format!("--join=https://127.0.0.1:{}", cluster.nodes[0].port);
    for (host, is_matched) in [("127.0.1.2", true), ("127.0.2.3", false)] {
        pki.issue(host, &[host], 2100);
        let (new, url) = (cluster.new_machine(0), format!("https://{host}:{}", free_port()));
        start(&mut cluster.nodes[new], pki.dir.path(), host, &[&join, &format!("--advertise-peer={url}")]);
        if !is_matched {
            cluster.nodes[0].wait_logged(&format!("it names [\"{host}\"], which matches no member's host"), 1);
            cluster.nodes[new].wait_logged("the peer rejected this member's certificate", 1);
            admin.until(&cluster.nodes[0], "POST /v1/members", &url, 201);
        }
        admin.wait_ready(&cluster.nodes[new]);
    }
    cluster.nodes.iter().for_each(|node| admin.put(node, "key", "value"));
}

/// The member returns when its certificate no longer counts as a member's.
#[test]
fn member_removed_while_down_exits_without_access() {
    if !require_loopback_addresses() {
        return;
    }
    let pki = Pki::new();
    let (mut cluster, admin) = (pki.start(2, &[]), pki.client("healthcheck-client"));
    let (new, url) = (cluster.new_machine(0), format!("https://127.0.2.3:{}", free_port()));
    let join = format!("--join=https://127.0.0.1:{}", cluster.nodes[0].port);
    pki.issue("removed", &["127.0.2.3"], 2100);
    admin.until(&cluster.nodes[0], "POST /v1/members", &url, 201);
    start(&mut cluster.nodes[new], pki.dir.path(), "removed", &[&join, &format!("--advertise-peer={url}")]);
    admin.wait_ready(&cluster.nodes[new]);
    cluster.nodes[new].stop();
    admin.until(&cluster.nodes[0], "DELETE /3", "", 204);

    let mut removed = pki.client("removed");
    std::sync::Arc::make_mut(&mut removed.config).alpn_protocols = vec![b"raftkv-member".to_vec()];
    for node in &cluster.nodes[..new] {
        let discover = || removed.request(node.peer_port, "GET /v1/discovery", "");
        wait_for("the end of the trust", || (!matches!(discover(), Ok((200, _)))).then_some(()));
    }
    cluster.nodes[new].start();
    assert!(cluster.nodes[new].wait().success());
    cluster.nodes[new].wait_logged("removed from the cluster", 1);

    let node = &cluster.nodes[0];
    for line in ["GET /v1/discovery", "GET /raft/probing", "GET /raft/stream", "POST /raft/join"] {
        assert_eq!(removed.request(node.peer_port, line, ""), Ok((400, NOT_A_MEMBER.to_owned())), "{line}");
    }
    assert!(removed.request(node.port, "GET /key", "").is_err(), "a member would be root at the client port");
}

/// Kubernetes updates a mounted Secret by swapping a symlink.
#[test]
fn swapped_symlink_replaces_certificates() {
    let (old, new, mut cluster) = (Pki::new(), Pki::new(), Cluster::new(1));
    new.issue("server", &["127.0.0.1"], 2099);
    let (current, next) = (cluster.root.path().join("current"), cluster.root.path().join("next"));
    symlink(&old.dir, &current).unwrap();
    let node = &mut cluster.nodes[0];
    start(node, &current, "peer", &[]);
    old.client("healthcheck-client").wait_ready(node);
    let mut session = old.client("healthcheck-client").connect(node.port).unwrap();
    assert_eq!(session.request("PUT /key", "value").unwrap().0, 204);

    symlink(&new.dir, &next).unwrap();
    fs::rename(&next, &current).unwrap();
    let client = new.client("healthcheck-client");
    assert_eq!(client.get(node, "key"), "value");
    assert!(session.request("GET /key", "").is_err(), "its CA is gone");
    let end = client.metric(node, r#"raftkv_tls_certificate_expiry_timestamp_seconds{certificate="server"}"#);
    assert_eq!(end, Some(date_time_ymd(2099, 1, 1).unix_timestamp() as u64));

    fs::copy(old.files("server").key, new.files("server").key).unwrap();
    node.wait_logged("server.key is not the key of the first certificate", 1);
    assert_eq!(client.get(node, "key"), "value");
}

/// The new machine has no CA for the client port's certificate.
#[test]
fn secret_joins_port_with_own_certificate() {
    let (pki, secret, mut cluster) = (Pki::new(), Secret::generate().unwrap(), Cluster::new(1));
    let KeyFiles { certificate, key } = pki.files("server");
    let own = [format!("--tls-cert={}", certificate.display()), format!("--tls-key={}", key.display())];
    give_secret(&mut cluster.nodes[0], &secret, &[&own[0], &own[1]]);
    let new = cluster.new_machine(0);
    let join = format!("--join=https://127.0.0.1:{}", cluster.nodes[0].port);
    let advertise = format!("--advertise-peer={}", peer_urls(&cluster)[new]);
    give_secret(&mut cluster.nodes[new], &secret, &[&join, &advertise]);
    cluster.nodes.iter_mut().for_each(Node::start);
    let ca = Some(pki.dir.path().join("ca.crt"));
    let root = Https::new(ClientSettings { ca, secrets: Some(secret.into()), identity: None });
    cluster.nodes.iter().for_each(|node| root.put(node, "key", "value"));
}

/// The member accepts writes, but no peer could connect to it.
#[test]
fn expired_certificate_is_a_problem_until_renewed() {
    let pki = Pki::new();
    pki.issue("peer", &["localhost", "127.0.0.1"], 2020);
    let cluster = pki.start(1, &[]);
    let verdict = || pki.client("healthcheck-client").get(&cluster.nodes[0], "v1/verdict");
    let cause = "the peer certificate of member 1 expired at 2020-01-01";
    wait_for("the problem", || verdict().contains(cause).then_some(()));
    pki.issue("peer", &["localhost", "127.0.0.1"], 2100);
    wait_for("the end of the problem", || verdict().contains("The cluster is healthy").then_some(()));
}
