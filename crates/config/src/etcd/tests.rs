use std::fs;
use std::time::Duration;

use raftkv_store::{AutoCompaction, Hasher, LoginPolicy, TokenTtl};

use super::*;
use crate::Join;

const HTTPS: &str = "--listen-client-urls=https://10.0.0.1:2379 --cert-file=c --key-file=k";

/// Translates a line of `NAME=value` variables and flags. Also returns the notices.
fn start(line: &str) -> Result<(Config, String), String> {
    let is_variable = |word: &&str| word.starts_with("ETCD_") || word.starts_with("RAFTKV_");
    let (variables, flags): (Vec<_>, Vec<_>) = line.split_whitespace().partition(is_variable);
    let variables = variables.iter().map(|word| word.split_once('=').unwrap());
    let variables = variables.map(|(name, value)| (name.into(), value.into())).collect();
    let flags = Vec::from_iter(flags.into_iter().map(str::to_owned));
    let EtcdOutcome::Serve(config, notices) = translate(&flags, &variables)? else { panic!("{line} starts no server") };
    config.check()?;
    Ok((*config, format!("{notices:?}")))
}

fn start_with_file(line: &str, yaml: &str) -> Result<(Config, String), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, yaml).unwrap();
    start(&format!("{line} --config-file {}", file.path().display()))
}

#[test]
fn auto_compaction_has_the_syntax_of_etcd() {
    let minutes = |count| Some(AutoCompaction::Periodic(Duration::from_mins(count)));
    let read =
        |mode, retention| start(&format!("--auto-compaction-mode={mode} --auto-compaction-retention={retention}"));
    for (mode, retention, expected) in [
        ("", "8", minutes(480)),
        ("periodic", "1h30m0s", minutes(90)),
        ("periodic", "0.5h", minutes(30)),
        ("revision", "1000", Some(AutoCompaction::Revisions(1000))),
        ("revision", "5m", None),
        ("revision", "0", None),
        ("periodic", "0s", None),
        ("periodic", "", None),
    ] {
        assert_eq!(read(mode, retention).unwrap().0.etcd.auto_compaction, expected, "{mode} {retention}");
    }
    assert!(read("revision", "5m").unwrap().1.contains("use a number of revisions"));
    assert!(read("daily", "1").unwrap_err().contains("use periodic or revision"));
    assert!(read("periodic", "-1").unwrap_err().contains("use a duration like 30m"));
}

#[test]
fn settings_become_the_flags_of_a_server() {
    for (line, expected) in [
        ("", "--name=default --data-dir=default.etcd --advertise-peer=http://localhost:2380 --listen=127.0.0.1:2379 "),
        ("", "--listen-peer=127.0.0.1:2380 --etcd-metrics=true"),
        ("-name x --name=a ETCD_NAME=a ETCD_WAL_DIR=", "--name=a --data-dir=a.etcd"),
        ("RAFTKV_DATA_DIR=volume", "--data-dir=volume"),
        ("RAFTKV_IMAGE_DATA_DIR=volume", "--data-dir=volume"),
        ("RAFTKV_DATA_DIR=volume ETCD_DATA_DIR=own", "--data-dir=own"),
        (
            "--name=a --initial-cluster=b=http://b:1,a=http://a:2,a=http://a:1",
            "--cluster='http://a:1+http://a:2,http://b:1' ",
        ),
        ("--name=a --initial-cluster=default=http://localhost:2380", "a.etcd --advertise-peer=http://localhost:2380"),
        ("--initial-advertise-peer-urls=http://0.0.0.0:7", "--advertise-peer=http://localhost:7"),
        (
            "--initial-advertise-peer-urls=http://localhost:7 --initial-cluster=default=http://127.0.0.1:7",
            "peer=http://127.0.0.1:7",
        ),
        ("--advertise-client-urls=http://0.0.0.0:7,http://a:7", "--advertise-client=http://a:7 "),
        (
            "--listen-client-urls=http://localhost:7,http://127.0.0.1:7,http://[::1]:7",
            "--listen='127.0.0.1:7,[::1]:7' ",
        ),
        (
            &format!("{HTTPS} --listen-client-http-urls=http://localhost:7"),
            "--listen=10.0.0.1:2379 --listen-plain=127.0.0.1:7",
        ),
        (&format!("{HTTPS} --trusted-ca-file=ca"), "--tls-require-client-cert=true --tls-cert-login=false"),
        (&format!("{HTTPS} --client-cert-auth --trusted-ca-file=ca"), "-client-cert=true --tls-cert-login=true"),
        ("--tls-min-version=TLS1.3", "--tls12-cipher-suites=none"),
        ("--cipher-suites=TLS_RSA_WITH_RC4_128_SHA", "--tls12-cipher-suites=none"),
        ("--cipher-suites=TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_RC4_128_SHA", "POLY1305_SHA256 "),
        ("--cors=*,https://a", "--allow-origin=https://a "),
        (
            "--heartbeat-interval=250 --election-timeout=5000",
            "--tick=250ms --election-ticks=20 --request-timeout=15000ms",
        ),
        ("--experimental-watch-progress-notify-interval=5s", "--etcd-progress-interval=5000ms"),
        ("--warning-unary-request-duration=1s", "--slow-request-threshold=1000ms"),
        ("--snapshot-count=7 --max-request-bytes=33554432", "--snapshot-count=7 --max-value-bytes=4194304"),
        ("--max-txn-ops=10001", "accepts at most 10000"),
        ("--log-level=fatal --log-format=json", "--log-level=error --log-format=json"),
        (
            "--experimental-initial-corrupt-check --auth-token-ttl=3600",
            "ignoring --experimental-initial-corrupt-check: ",
        ),
        ("ETCD_CA_FILE=ca", "Warning(\"ignoring ETCD_CA_FILE"),
        ("ETCD_ENABLE_V2=true", "Warning(\"ignoring ETCD_ENABLE_V2"),
        ("--cert-file=c --key-file=k --peer-auto-tls", "Warning(\"ignoring --cert-file"),
        (&format!("{HTTPS} --auto-tls"), "--cert-file takes precedence"),
        ("--auth-token=jwt,priv-key=k", "opaque tokens and rejects externally signed ones"),
        ("ETCD_SERVICE_HOST=10.0.0.1", "ignoring ETCD_SERVICE_HOST"),
    ] {
        let (_, notices) = start(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        assert!(notices.contains(expected), "{line}: {notices}");
    }
}

#[test]
fn unusable_setting_is_rejected_with_advice() {
    for (line, expected) in [
        ("--data-dri=x", "did you mean --data-dir?"),
        ("--backup-to=x", "RAFTKV_* variables"),
        ("--name", "--name needs a value"),
        ("--client-cert-auth false", "--flag=false"),
        ("--client-cert-auth=", "use true or false"),
        ("--name=a ETCD_NAME=b", "--name and ETCD_NAME have different values"),
        (
            "--force-new-cluster --listen-client-urls=https://a:1 ETCD_AUTO_TLS=1",
            "RAFTKV_SECRET_FILE\n--force-new-cluster is not supported",
        ),
        ("--auth-token=jwt,pub-key=k,sign-method=RS256", "does not accept externally signed JWTs"),
        ("--auth-token=jwt,ttl=600", "a ttl like 10m"),
        ("--auth-token=JWT", "use simple or jwt"),
        ("--ca-file=ca", "use --trusted-ca-file"),
        ("ETCD_PROXY=on", "there is no proxy mode"),
        ("ETCD_CLIENT_CRL_FILE=x", "ETCD_CLIENT_CRL_FILE is not supported"),
        ("--listen-client-urls=https://10.0.0.1:1", "add --cert-file"),
        ("--listen-peer-urls=https://10.0.0.1:1", "add --peer-cert-file"),
        ("--listen-metrics-urls=https://10.0.0.1:1", "has no TLS"),
        ("--listen-client-urls=unix://a:1", "does not support Unix sockets"),
        (&format!("{HTTPS} --client-cert-auth --trusted-ca-file="), "needs --trusted-ca-file"),
        ("--listen-peer-urls=https://a:1 --peer-client-cert-auth", "needs --peer-trusted-ca-file"),
        ("--initial-cluster=a=http://a:1", "--name is \"default\""),
        (
            "--initial-cluster=default=http://10.0.0.1:1 --initial-advertise-peer-urls=http://10.0.0.2:1",
            "lists \"default\" at",
        ),
        ("--initial-cluster-state=Existing", "use new or existing"),
        ("--election-timeout=200", "3 to 1000 times"),
        ("ETCD_QUOTA_BACKEND_BYTES=8GB", "ETCD_QUOTA_BACKEND_BYTES is \"8GB\": use an integer"),
    ] {
        let error = start(line).expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn tokens_and_passwords_follow_the_settings() {
    let seconds = Duration::from_secs;
    for (line, ttl, cost) in [
        ("", TokenTtl::SinceUse(seconds(300)), 10),
        ("--auth-token=simple --auth-token-ttl=30 --bcrypt-cost=12", TokenTtl::SinceUse(seconds(30)), 12),
        ("--auth-token-ttl=29 --bcrypt-cost=32", TokenTtl::SinceLogin(seconds(29)), 10),
        ("--auth-token=jwt,priv-key=k --auth-token-ttl=30", TokenTtl::SinceLogin(seconds(300)), 10),
        ("--auth-token=jwt,priv-key=k,ttl=10m0s", TokenTtl::SinceLogin(seconds(600)), 10),
    ] {
        let logins = start(line).unwrap().0.etcd.drop_in.unwrap().logins;
        assert_eq!(logins, LoginPolicy { hasher: Hasher::Bcrypt { cost }, token_ttl: Some(ttl) }, "{line}");
    }
}

#[test]
fn existing_cluster_is_never_bootstrapped() {
    let list = "--name=a --initial-cluster=a=http://a:1,b=http://b:1";
    let (new, _) = start(&format!("{list} --initial-cluster-state=new")).unwrap();
    assert_eq!((new.join, new.id), (Join::No, None));
    let (existing, _) = start(&format!("{list} --initial-cluster-state=existing RAFTKV_JOIN=false")).unwrap();
    assert!(matches!(existing.join, Join::Through(urls) if urls.len() == 2));
    assert!(start("--initial-cluster-state=existing").unwrap_err().contains("has no data"));
}

#[test]
fn wal_of_etcd_prevents_an_empty_store() {
    let wal = tempfile::tempdir().unwrap();
    let line = format!("--wal-dir {}", wal.path().display());
    start(&line).unwrap();
    fs::write(wal.path().join("0-0.wal"), "").unwrap();
    assert!(start(&line).unwrap_err().contains("it has etcd's WAL"));
}

#[test]
fn quota_never_exceeds_what_the_memory_holds() {
    for (bytes, expected) in
        [(64 << 20, Some(64 << 20)), ((64 << 20) + 1, None), (1, Some(1 << 20)), (0, None), (-1, None)]
    {
        let (config, _) = start(&format!("RAFTKV_MEMORY_BYTES=256MiB --quota-backend-bytes={bytes}")).unwrap();
        assert_eq!(config.quota_bytes, expected, "{bytes}");
    }
}

#[test]
fn file_replaces_flags_and_variables() {
    let yaml = "
        name: 'a'
        wal-dir:
        proxy: off
        log-outputs: [stderr]
        listen-client-urls: https://10.0.0.1:2379
        listen-peer-urls: https://10.0.0.1:2380
        watch-progress-notify-interval: 5000000000
        client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca, client-cert-auth: yes, allowed-cn: }
        peer-transport-security: {cert-file: pc, key-file: pk, trusted-ca-file: pca, auto-tls: false}";
    let (config, notices) = start_with_file("ETCD_DATA_DIR=elsewhere ETCD_AUTO_TLS=false --cert-file=c", yaml).unwrap();
    assert_eq!((config.data_dir(), config.etcd.etcd_progress_interval), ("a.etcd".into(), Duration::from_secs(5)));
    assert_eq!((config.tls.tls_client_ca, config.tls.peer_tls_ca), (Some("ca".into()), Some("pca".into())));
    assert!(config.tls.tls_cert_login && notices.contains("ETCD_DATA_DIR has no effect"), "{notices}");
}

#[test]
fn file_never_drops_a_security_setting() {
    for (line, yaml, expected) in [
        ("--trusted-ca-file=ca", "name: a", "move it into that file"),
        ("", "client-transport-security: {trusted-ca: ca}", "client-transport-security.trusted-ca in"),
        ("", "client-transport-securty: {trusted-ca-file: ca}", "unknown section"),
        ("", "peer-transport-security: {allowed-cn: [a]}", "RAFTKV_PEER_TLS_NAME"),
        ("", "ETCD_CERT_FILE=c", "must have YAML lines"),
    ] {
        let error = start_with_file(line, yaml).expect_err(yaml);
        assert!(error.contains(expected), "{yaml}: {error}");
    }
}

#[test]
fn page_names_each_translated_setting() {
    let page = include_str!("../../../../docs/etcd-flags.md");
    for setting in SETTINGS.iter().filter(|setting| matches!(setting.action, FlagAction::Translate(_))) {
        assert!(page.contains(&format!("`--{}`", setting.name)), "{}", setting.name);
    }
}

#[test]
fn program_or_command_named_etcd_selects_it() {
    let selects = |line: &str| flags_in(&Vec::from_iter(line.split(' ').map(Into::into))).is_some();
    for line in ["etcd", "/bin/etcd --name a", "raftkv etcd", "/raftkv /usr/local/bin/etcd --name a"] {
        assert!(selects(line), "{line}");
    }
    for line in ["raftkv", "raftkv --data-dir=/var/lib/etcd", "raftkv --data-dir /var/lib/etcd", "raftkv get etcd"] {
        assert!(!selects(line), "{line}");
    }
}
