//! Members that start with etcd's settings. `scripts/compatibility` runs the real installers.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use raftkv_tls::{ClientConfig, ClientSettings};

use crate::harness::{
    KillOnDrop, command, free_port, must_run, raftkv, request, run, stdout_of, wait_for, wait_for_or, wait_ready,
};
use crate::requirements::require_program;
use crate::security::tls::certificates::Pki;
use crate::security::tls::client::Https;

pub const READY: &str = "ready to serve client requests";

/// Starts the binary under the name `etcd`, in `dir`. A word like `ETCD_NAME=a` sets a variable.
pub fn start(dir: &Path, name: &str, flags: &str) -> KillOnDrop {
    let program = dir.join("etcd");
    if !program.exists() {
        symlink(raftkv(&[]).get_program(), &program).unwrap();
    }
    let mut etcd = command(program.to_str().unwrap());
    let (variables, flags): (Vec<_>, Vec<_>) = flags.split_whitespace().partition(|word| word.starts_with("ETCD_"));
    etcd.envs(variables.iter().map(|word| word.split_once('=').unwrap()));
    etcd.args(flags).current_dir(dir).env("ETCD_NAME", name);
    spawn(&mut etcd, &dir.join(format!("{name}.log")))
}

pub fn spawn(server: &mut Command, log: &Path) -> KillOnDrop {
    KillOnDrop(server.env("RAFTKV_WAL_SEGMENT_BYTES", "16MiB").stderr(File::create(log).unwrap()).spawn().unwrap())
}

pub fn wait_logged(log: &Path, text: &str) {
    let read = || fs::read_to_string(log).unwrap();
    wait_for_or(|| format!("{text:?} in {}", read()), || read().contains(text).then_some(()));
}

fn status(method: &str, port: u16, path: &str) -> u16 {
    request(method, port, path, b"").unwrap().status
}

#[test]
fn cluster_starts_and_restarts_without_initial_flags() {
    let (pki, names) = (Pki::new(), ["a", "b", "c"]);
    // All members share this certificate, which names none of their hosts.
    pki.issue("peer", &["*.etcd.example"], 2100);
    let (dir, clients, peers) = (pki.dir.path(), names.map(|_| free_port()), names.map(|_| free_port()));
    let listen = |at: usize| {
        format!(
            "--listen-client-urls http://localhost:{} --listen-peer-urls https://localhost:{},https://localhost:{} \
             --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file ca.crt \
             --peer-skip-client-san-verification",
            clients[at],
            free_port(),
            peers[at]
        )
    };
    let bootstrap = |at: usize| {
        let mut list = [0, 1, 2].map(|at| format!("{}=https://127.0.0.1:{}", names[at], peers[at]));
        list.rotate_left(at);
        start(dir, names[at], &format!("{} --initial-cluster {}", listen(at), list.join(",")))
    };
    let majority = [0, 1].map(bootstrap);
    wait_logged(&dir.join("a.log"), "needs 3 of its 3 members");
    let last = bootstrap(2);
    clients.into_iter().for_each(wait_ready);
    assert_eq!(status("PUT", clients[0], "/key"), 204);

    drop((majority, last));
    let _members = [1, 2].map(|at| start(dir, names[at], &format!("{} --initial-cluster-state existing", listen(at))));
    wait_ready(clients[2]);
    assert_eq!(status("GET", clients[2], "/key"), 200);
}

/// A member that has lost its disk does not trust the later members, which its list lacks.
#[test]
fn untrusted_caller_of_the_peer_ca_stops_bootstrap() {
    let (pki, peers) = (Pki::new(), [free_port(), free_port()]);
    pki.issue("later", &["later.raftkv.invalid"], 2100);
    let flags = format!(
        "--port 0 --advertise-peer https://127.0.0.1:{0} --cluster https://127.0.0.1:{0},https://127.0.0.1:{1} \
         --peer-tls-cert peer.crt --peer-tls-key peer.key --peer-tls-ca ca.crt",
        peers[0], peers[1]
    );
    let log = pki.dir.path().join("a.log");
    let _member = spawn(raftkv(&[]).args(flags.split_whitespace()).current_dir(&pki.dir), &log);
    wait_logged(&log, "needs 2 of its 2 members");
    assert_eq!(pki.client("later").request(peers[0], "GET /v1/discovery", "").unwrap().0, 400);
    wait_logged(&log, &format!("later.raftkv.invalid:{} has data", peers[0]));
}

#[test]
fn peer_certificate_works_only_as_in_etcd() {
    for (host, skips, is_accepted) in
        [("localhost", false, true), ("192.0.2.1", false, false), ("192.0.2.1", true, true)]
    {
        let (pki, client, peer) = (Pki::new(), free_port(), free_port());
        pki.issue("peer", &[host, "kv.raftkv.invalid"], 2100);
        let flags = format!(
            "--listen-client-urls https://127.0.0.1:{client} --cert-file server.crt --key-file server.key \
             --listen-peer-urls https://127.0.0.1:{peer} --peer-skip-client-san-verification={skips} \
             --peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file ca.crt"
        );
        let _member = start(pki.dir.path(), "a", &flags);
        wait_logged(&pki.dir.path().join("a.log"), READY);
        let mut copy = Https { host: "kv.raftkv.invalid", ..pki.client("peer") };
        Arc::make_mut(&mut copy.config).alpn_protocols = vec![b"raftkv-member".to_vec()];
        assert_eq!(copy.request(peer, "GET /v1/discovery", "").unwrap().0 == 200, is_accepted, "{host}");
        assert!(copy.request(client, "GET /key", "").is_err(), "the client port has no peer handshake");
    }
}

/// The settings of a member with three client addresses. The one with TLS requires a certificate.
struct ThreeAddresses {
    pki: Pki,
    secure: u16,
    plain: u16,
    metrics: u16,
}

impl ThreeAddresses {
    fn new() -> Self {
        let pki = Pki::new();
        pki.issue("root", &[], 2100);
        ThreeAddresses { pki, secure: free_port(), plain: free_port(), metrics: free_port() }
    }

    fn start(&self, more_flags: &str) -> KillOnDrop {
        let ThreeAddresses { pki, secure, plain, metrics } = self;
        let flags = format!(
            "--listen-client-urls https://127.0.0.1:{secure},http://127.0.0.1:{plain} \
             --listen-metrics-urls http://127.0.0.1:{metrics} --listen-peer-urls http://localhost:0 \
             --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt {more_flags}"
        );
        let member = start(pki.dir.path(), "a", &flags);
        wait_ready(*metrics);
        member
    }

    /// Returns the status of a read with a certificate whose common name is `root`.
    fn read_with_certificate(&self) -> u16 {
        self.pki.client("root").request(self.secure, "GET /key", "").unwrap().0
    }
}

#[test]
fn each_address_has_the_protection_of_its_url() {
    let addresses = ThreeAddresses::new();
    let _member = addresses.start("");
    assert_eq!(status("PUT", addresses.plain, "/key"), 204);
    assert_eq!(status("PUT", addresses.secure, "/key"), 400, "plain text at the TLS port");

    let ca = Some(addresses.pki.dir.path().join("ca.crt"));
    let without_certificate = Https::new(ClientSettings { ca, ..Default::default() });
    assert!(without_certificate.request(addresses.secure, "GET /livez", "").is_err());
    assert_eq!(addresses.read_with_certificate(), 200);
}

#[test]
fn metrics_address_serves_only_metrics_and_probes() {
    let addresses = ThreeAddresses::new();
    let _member = addresses.start("");
    for path in ["/metrics", "/livez", "/health?serializable=true"] {
        assert_eq!(status("GET", addresses.metrics, path), 200, "{path}");
    }

    assert_eq!(status("PUT", addresses.plain, "/key"), 204);
    for (method, path) in [("PUT", "/key"), ("GET", "/key"), ("GET", "/status")] {
        assert_eq!(status(method, addresses.metrics, path), 404, "{method} {path}");
    }
}

#[test]
fn certificate_logs_in_only_with_client_cert_auth() {
    let addresses = ThreeAddresses::new();
    let member = addresses.start("");
    assert_eq!(status("PUT", addresses.plain, "/key"), 204);

    let endpoint = format!("--endpoints=127.0.0.1:{}", addresses.plain);
    stdout_of(raftkv(&["user", "add", "root", &endpoint]).env("RAFTKV_NEW_PASSWORD", "correct horse"));
    must_run(&["user", "grant", "root", "root", &endpoint]);
    assert_eq!(request("POST", addresses.plain, "/v3/auth/enable", b"{}").unwrap().status, 200);
    assert_eq!(status("GET", addresses.plain, "/key"), 401);
    assert_eq!(addresses.read_with_certificate(), 401);

    drop(member);
    let _member = addresses.start("--client-cert-auth");
    assert_eq!(addresses.read_with_certificate(), 200);
}

/// Only root may compact, so the leader must do that in root's name.
#[test]
fn auto_compaction_hides_a_deleted_value() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let flags = format!(
        "--listen-client-urls http://127.0.0.1:{port} --listen-peer-urls http://localhost:0 --bcrypt-cost 4 \
         --auto-compaction-retention 1s"
    );
    let _member = start(dir.path(), "a", &flags);
    wait_ready(port);
    let client = |line: &str| {
        let mut client = raftkv(&Vec::from_iter(line.split(' ')));
        client.env("RAFTKV_ENDPOINTS", format!("127.0.0.1:{port}"));
        client.envs([("RAFTKV_NEW_PASSWORD", "correct horse"), ("RAFTKV_PASSWORD", "correct horse")]);
        client
    };
    for line in [
        "user add root",
        "user grant root root",
        "auth enable",
        "put password private --user root",
        "del password --user root",
    ] {
        stdout_of(&mut client(line));
    }
    wait_for("the put at revision 2 is compacted", || {
        let output = client("export --at 2 --user root").output().unwrap();
        String::from_utf8(output.stderr).unwrap().contains("starts at revision 3").then_some(())
    });
}

#[test]
fn tls_version_and_cipher_suites_are_enforced() {
    use rustls::CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384 as AES_256;
    let (pki, mut roots) = (Pki::new(), rustls::RootCertStore::empty());
    roots.add(pki.ca.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(raftkv_tls::provider());
    let config = config.with_protocol_versions(&[&rustls::version::TLS12]).unwrap().with_root_certificates(roots);
    let old = Https { config: Arc::new(config.with_no_client_auth()), host: "127.0.0.1" };
    for (flag, expected) in
        [(format!("--cipher-suites {AES_256:?}"), Some(AES_256)), ("--tls-min-version TLS1.3".into(), None)]
    {
        let port = free_port();
        let flags = format!(
            "--listen-client-urls https://127.0.0.1:{port} --listen-peer-urls http://localhost:0 \
             --cert-file server.crt --key-file server.key {flag}"
        );
        let _member = start(pki.dir.path(), "a", &flags);
        wait_for("TLS 1.3 works", || pki.client("peer").request(port, "GET /livez", "").ok());
        let mut session = old.connect(port).unwrap();
        assert_eq!(session.request("GET /livez", "").is_ok(), expected.is_some());
        assert_eq!(session.0.get_ref().conn.negotiated_cipher_suite().map(|suite| suite.suite()), expected);
    }
}

#[test]
fn no_store_is_created_beside_the_data_of_etcd() {
    let root = tempfile::tempdir().unwrap();
    let (dir, port) = (root.path().join("a.etcd"), free_port());
    fs::create_dir_all(dir.join("member/snap")).unwrap();
    fs::write(dir.join("member/snap/db"), "").unwrap();
    for mode in
        [&["serve"][..], &["etcd"], &["etcd", "--initial-cluster-state=existing"], &["--join=http://127.0.0.1:1"]]
    {
        let (code, _, error) = run(&[mode, &["--data-dir", dir.to_str().unwrap()]].concat());
        assert!(code == Some(2) && error.contains("member/snap/db --data-dir"), "{mode:?}: {error}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
    let flags = format!("--listen-client-urls http://127.0.0.1:{port} --listen-peer-urls http://localhost:0");
    fs::rename(dir.join("member"), dir.join("member.etcd")).unwrap();
    for _ in 0..2 {
        let _waiting = start(root.path(), "a", &flags);
        wait_logged(&root.path().join("a.log"), "belongs to an existing cluster");
        // etcd is already locked out, but the directory has never had a store.
        assert!(dir.join("member/snap/db").is_dir() && !dir.join("member/snap/used").exists());
    }
    fs::remove_dir_all(dir.join("member.etcd")).unwrap();
    let _member = start(root.path(), "a", &flags);
    wait_ready(port);
}

#[test]
fn restored_member_waits_until_etcd_has_stopped() {
    if !require_program("etcd") || !require_program("etcdctl") {
        return;
    }
    let (dir, [old, old_peer, new, new_peer]) = (tempfile::tempdir().unwrap(), [(); 4].map(|()| free_port()));
    let listen = |client, peer| {
        format!(
            "--listen-client-urls=http://127.0.0.1:{client} --advertise-client-urls=http://127.0.0.1:{client} \
             --listen-peer-urls=http://127.0.0.1:{peer}"
        )
    };
    let etcd = spawn(command("etcd").args(listen(old, old_peer).split(' ')).current_dir(&dir), &dir.path().join("log"));
    wait_for("etcd", || request("GET", old, "/health", b"").ok().filter(|response| response.status == 200));
    let endpoint = format!("--endpoints=127.0.0.1:{old}");
    stdout_of(command("etcdctl").args([&endpoint, "snapshot", "save", "etcd.db"]).current_dir(&dir));
    stdout_of(raftkv(&["restore", "etcd.db", "--data-dir", "a.etcd"]).current_dir(&dir));

    let list = format!("a=http://127.0.0.1:{new_peer},b=http://127.0.0.1:{old_peer}");
    let _member = start(dir.path(), "a", &format!("{} --initial-cluster {list}", listen(new, new_peer)));
    wait_logged(&dir.path().join("a.log"), "stop all members of the old cluster");
    drop(etcd);
    wait_ready(new);
}

#[test]
fn native_server_points_to_the_etcd_command() {
    for flag in ["--listen-client-urls=http://localhost:2379", "-initial-cluster"] {
        let (code, _, error) = run(&["--name=a", flag]);
        assert!(code == Some(2) && error.contains("raftkv etcd"), "{error}");
    }
    let root = tempfile::tempdir().unwrap();
    let (mut server, log) = (raftkv(&["--port=0", "--listen-peer=127.0.0.1:0"]), root.path().join("log"));
    let _member = spawn(server.current_dir(&root).env("ETCD_DATA_DIR", "x").env("ETCD_ENDPOINTS", "x"), &log);
    wait_logged(&log, "ignoring ETCD_DATA_DIR; to start with etcd's settings, use `raftkv etcd`");
}

#[test]
fn help_has_each_flag_of_the_installed_etcd() {
    assert!(must_run(&["etcd", "--version"]).starts_with("etcd Version: 3."));
    if !require_program("etcd") {
        return;
    }
    let (ours, theirs) = (must_run(&["etcd", "--help"]), stdout_of(command("etcd").arg("--help")));
    let flags = Vec::from_iter(theirs.lines().filter_map(|line| line.strip_prefix("  --")?.split([' ', '=']).next()));
    assert!(flags.len() > 50, "{theirs}");
    for flag in flags {
        assert!(ours.contains(&format!("\n  --{} ", flag.trim_start_matches("experimental-"))), "--{flag}");
    }
}
