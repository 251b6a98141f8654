//! Tests that each mistake with TLS or credentials fails immediately, and says what to do.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use crate::harness::{Cluster, wait_for};
use crate::shell::Shell;

#[test]
fn wrong_scheme_is_explained() {
    let (plain, secured) = (Cluster::start(1), Cluster::start_secured(1, &[]));
    let root = Shell::root(&secured);
    for command in ["put k v", "watch"] {
        root.must_fail(&format!("{command} --endpoints https://{}", plain.nodes[0].address()), 3, &["use http://"]);
        let line = format!("{command} --endpoints http://{}", secured.nodes[0].address());
        Shell::new(&secured).must_fail(&line, 3, &["requires TLS; add --secret-file"]);
        root.must_fail(&line, 2, &["cannot use a secret or a certificate; use https://"]);
    }
}

/// 0.0.0.0 reaches this machine on Linux, but is not a loopback address.
#[cfg_attr(not(target_os = "linux"), ignore = "needs a route to 0.0.0.0")]
#[test]
fn password_for_other_machine_defaults_to_tls() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster).with("RAFTKV_PASSWORD", "guess").with("RAFTKV_USER", "ann");
    let error = |host| shell.run(&format!("put k v --timeout 1s --endpoints {host}:{}", cluster.nodes[0].port)).2;
    let warning = "sends the password or the token unencrypted";
    assert!(error("http://0.0.0.0").contains(warning));
    assert!(!error("127.0.0.1").contains(warning) && !error("127.0.0.1").contains("https://"));
    // A machine without CAs fails before it connects.
    assert!(["https://0.0.0.0", "without a CA"].iter().any(|part| error("0.0.0.0").contains(part)));
}

#[test]
fn empty_protective_variable_is_a_usage_error() {
    let cluster = Cluster::new(1);
    for (command, variable) in [
        ("serve", "RAFTKV_SECRET"),
        ("serve", "RAFTKV_SECRET_FILE"),
        ("serve", "RAFTKV_TLS_CLIENT_CA"),
        ("serve", "RAFTKV_PEER_TLS_CERT"),
        ("serve", "RAFTKV_BACKUP_TO"),
        ("serve --backup-to backups", "RAFTKV_BACKUP_RECIPIENTS"),
        ("backup file", "RAFTKV_BACKUP_RECIPIENTS"),
        ("get k", "RAFTKV_SECRET"),
        ("get k", "RAFTKV_TOKEN"),
        ("get k --user ann", "RAFTKV_PASSWORD"),
        ("user list", "RAFTKV_CACERT"),
        ("user add ann", "RAFTKV_NEW_PASSWORD"),
    ] {
        for empty in ["", " \n"] {
            Shell::new(&cluster).with(variable, empty).must_fail(command, 2, &[variable]);
        }
    }
}

#[test]
fn wrong_secret_or_credentials_name_the_flags() {
    let cluster = Cluster::start_secured(2, &[]);
    let (shell, root) = (Shell::new(&cluster), Shell::root(&cluster));
    root.export_ca();
    root.write("other", &root.must_run("secret new"));
    shell.must_run("cert user root --secret-file other");
    for command in ["put k v", "watch", "backup -"] {
        let fails =
            |flags, parts| shell.with("RAFTKV_PASSWORD", "guess").must_fail(&format!("{command} {flags}"), 3, parts);
        fails("--secret-file other", &["unknown CA", "--secret-file"][..]);
        fails("--cacert ca.crt --cert root.crt --key root.key", &["does not know the CA", "--cert"]);
        fails("--cacert ca.crt", &["--user", "--secret-file"]);
        assert!(!fails("--secret-file secret --user ann", &["--user"]).contains("guess"));
    }
}

/// One member with a bad certificate must not take the cluster down.
#[test]
fn failed_handshake_fails_over() {
    let (other, cluster) = (Cluster::start_secured(1, &[]), Cluster::start_secured(1, &[]));
    let endpoints = [&other, &cluster].map(|cluster| cluster.nodes[0].endpoint()).join(",");
    Shell::root(&cluster).must_run(&format!("put k v --endpoints {endpoints}"));
}

#[test]
fn unusable_server_certificate_is_explained() {
    for (host, last_year, parts) in [
        ("127.0.0.1", 2001, ["expired at 2001-01-01", "renew it"]),
        ("kv.example", 9000, ["not valid for 127.0.0.1: it names kv.example", "--tls-name 127.0.0.1"]),
    ] {
        let mut cluster = Cluster::new(1);
        let shell = Shell::new(&cluster);
        let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::new([host.to_owned()]).unwrap());
        params.not_after = date_time_ymd(last_year, 1, 1);
        shell.write("server.pem", &(params.self_signed(&key).unwrap().pem() + &key.serialize_pem()));
        let (node, file) = (&mut cluster.nodes[0], shell.dir.join("server.pem"));
        node.set_flags(&["--tls-cert", file.to_str().unwrap(), "--tls-key", file.to_str().unwrap()]);
        node.start();
        wait_for("the client port is open", || std::net::TcpStream::connect(node.address()).ok());
        shell.must_fail(&format!("get k --cacert server.pem --endpoints {}", node.address()), 3, &parts);
    }
}

#[test]
fn invalid_security_flag_exits_2_and_leaks_nothing() {
    let cluster = Cluster::new(1);
    let shell = Shell::new(&cluster);
    shell.write("passphrase", "hidden\n");
    for (line, parts) in [
        ("get k --secret-file missing", &["cannot read /", "/missing: "][..]),
        ("get k --secret-file passphrase", &["line 1 of /", "/passphrase is", "raftkv secret new"]),
        ("get k --cacert passphrase --endpoints https://a", &["passphrase has no certificate"]),
        ("user list --cert passphrase", &["--cert needs --key"]),
        ("get k --password-file passphrase", &["--password-file needs --user"]),
        ("get k --user ann:hidden", &["takes only a name", "RAFTKV_PASSWORD"]),
        ("get k --user ann", &["no password", "--password-file"]),
        ("get k --endpoints https://a,http://b", &["mixes https:// and http://"]),
        ("user add ann", &["--new-password-file"]),
        ("auth token", &["--user"]),
        ("cert ca", &["--secret-file"]),
        ("role grant app read a --prefix --end b", &["cannot be used with"]),
    ] {
        assert!(!shell.must_fail(line, 2, parts).contains("hidden"), "{line}");
    }
    let variables = ["RAFTKV_SECRET", "RAFTKV_PASSWORD", "RAFTKV_TOKEN", "RAFTKV_USER"];
    let shell = variables.into_iter().fold(shell, |shell, variable| shell.with(variable, "hidden"));
    assert!(!shell.must_run("user add --help").contains("hidden"));
}

#[test]
fn secret_that_everyone_can_read_is_reported() {
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    assert_eq!(root.run("put k v"), (Some(0), String::new(), String::new()));
    fs::set_permissions(root.dir.join("secret"), Permissions::from_mode(0o644)).unwrap();
    let (code, _, warning) = root.run("put k v");
    assert!(code == Some(0) && warning.contains("chmod 600 secret"), "{warning}");
}
