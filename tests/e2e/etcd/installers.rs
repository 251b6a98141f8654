//! Starts a member with the settings that common installers generate. Only the addresses and the
//! paths differ. `docs/etcd-flags.md` has the results.

use std::fs;

use super::flags::{READY, start, wait_logged};
use crate::harness::{free_port, request};
use crate::security::tls::certificates::Pki;

const KUBESPRAY: &str = "
    ETCD_DATA_DIR=data ETCD_ADVERTISE_CLIENT_URLS=https://{client} ETCD_LISTEN_CLIENT_URLS=https://{client}
    ETCD_INITIAL_ADVERTISE_PEER_URLS=https://{peer} ETCD_LISTEN_PEER_URLS=https://{peer}
    ETCD_INITIAL_CLUSTER=a=https://{peer} ETCD_INITIAL_CLUSTER_STATE=new ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd
    ETCD_METRICS=basic ETCD_ELECTION_TIMEOUT=5000 ETCD_HEARTBEAT_INTERVAL=250 ETCD_PROXY=off ETCD_ENABLE_V2=true
    ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_SNAPSHOT_COUNT=100000 ETCD_QUOTA_BACKEND_BYTES=2147483648
    ETCD_MAX_REQUEST_BYTES=1572864 ETCD_MAX_SNAPSHOTS=5 ETCD_MAX_WALS=5 ETCD_LOG_LEVEL=info
    ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s
    ETCD_TRUSTED_CA_FILE=ca.crt ETCD_CERT_FILE=peer.crt ETCD_KEY_FILE=peer.key ETCD_CLIENT_CERT_AUTH=true
    ETCD_PEER_TRUSTED_CA_FILE=ca.crt ETCD_PEER_CERT_FILE=peer.crt ETCD_PEER_KEY_FILE=peer.key
    ETCD_PEER_CLIENT_CERT_AUTH=True";

const K0S: &str = "
    --data-dir=data --listen-client-urls=https://{client} --advertise-client-urls=https://{client}
    --listen-peer-urls=https://{peer} --initial-advertise-peer-urls=https://{peer} --log-level=info
    --client-cert-auth=true --trusted-ca-file=ca.crt --cert-file=server.crt --key-file=server.key
    --peer-client-cert-auth=true --peer-trusted-ca-file=ca.crt --peer-cert-file=peer.crt --peer-key-file=peer.key
    --tls-min-version=TLS1.2 --enable-pprof=false
    --cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256
    --auth-token=jwt,pub-key=jwt.pub,priv-key=jwt.key,sign-method=RS512,ttl=10m";

const RKE2: &str = "
    name: a
    data-dir: data
    advertise-client-urls: https://{client}
    listen-client-urls: https://{client}
    listen-client-http-urls: https://127.0.0.1:0
    listen-metrics-urls: http://127.0.0.1:0
    listen-peer-urls: https://{peer}
    initial-advertise-peer-urls: https://{peer}
    initial-cluster: a=https://{peer}
    initial-cluster-state: new
    election-timeout: 5000
    heartbeat-interval: 500
    snapshot-count: 10000
    experimental-initial-corrupt-check: true
    experimental-watch-progress-notify-interval: 5000000000
    logger: zap
    log-outputs: [stderr]
    socket-options: {reuse-address: true, reuse-port: true}
    client-transport-security:
      {cert-file: server.crt, key-file: server.key, trusted-ca-file: ca.crt, client-cert-auth: true}
    peer-transport-security:
      {cert-file: peer.crt, key-file: peer.key, trusted-ca-file: ca.crt, client-cert-auth: true}";

/// What Bitnami's image sets. APISIX' compose file uses that image, too.
const BITNAMI_IMAGE: &str = "
    ETCD_DATA_DIR=data ETCD_LISTEN_CLIENT_URLS=http://{client} ETCD_LISTEN_PEER_URLS=http://{peer}
    ETCD_LOG_LEVEL=info ETCD_AUTO_TLS=false ETCD_PEER_AUTO_TLS=false ETCD_CLIENT_CERT_AUTH=false ETCD_CERT_FILE=
    ETCD_DAEMON_USER=etcd ETCD_START_FROM_SNAPSHOT=no ETCD_DISASTER_RECOVERY=no";

const APISIX: &str = "ETCD_ENABLE_V2=true ETCD_ADVERTISE_CLIENT_URLS=http://etcd:2379";

const BITNAMI_CHART: &str = "
    ETCD_ON_K8S=yes ETCD_CLUSTER_DOMAIN=etcd-headless.default.svc ETCD_ROOT_PASSWORD=unlogged
    ETCD_AUTH_TOKEN=jwt,priv-key=jwt-token.pem,sign-method=RS256,ttl=10m ETCD_SERVICE_PORT=2379
    ETCD_ADVERTISE_CLIENT_URLS=http://a.etcd-headless.default.svc:2379,http://etcd.default.svc:2379
    ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{peer} ETCD_INITIAL_CLUSTER=a=http://{peer}
    ETCD_INITIAL_CLUSTER_STATE=new ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s";

#[test]
fn settings_of_installers_start_and_restart() {
    for (settings, has_tls, notice) in [
        (KUBESPRAY, true, "ignoring ETCD_ENABLE_V2"),
        (K0S, true, "rejects externally signed ones"),
        ("--config-file=rke2.yaml", true, "ignoring logger in rke2.yaml"),
        (&format!("{BITNAMI_IMAGE} {APISIX}"), false, "there is no v2 API"),
        (&format!("{BITNAMI_IMAGE} {BITNAMI_CHART}"), false, "ignoring ETCD_ROOT_PASSWORD"),
    ] {
        let (pki, client, peer) = (Pki::new(), free_port(), free_port());
        let (dir, log) = (pki.dir.path(), pki.dir.path().join("a.log"));
        let fill = |text: &str| {
            text.replace("{client}", &format!("127.0.0.1:{client}")).replace("{peer}", &format!("127.0.0.1:{peer}"))
        };
        fs::write(dir.join("rke2.yaml"), fill(RKE2)).unwrap();
        for (method, expected) in [("PUT", 204), ("GET", 200)] {
            let _member = start(dir, "a", &fill(settings));
            wait_logged(&log, READY);
            let status = if has_tls {
                pki.client("apiserver-etcd-client").request(client, &format!("{method} /key"), "").unwrap().0
            } else {
                request(method, client, "/key", b"").unwrap().status
            };
            let log = fs::read_to_string(&log).unwrap();
            assert!(status == expected && log.contains(notice) && !log.contains("unlogged"), "{status}: {log}");
        }
    }
}
