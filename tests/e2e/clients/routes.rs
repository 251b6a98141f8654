//! The way to a member has a bad certificate or a proxy.

use std::fmt::Write;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use super::data::keep_odd_keys;
use super::{Apps, admit_app, endpoints_from};
use crate::harness::{Cluster, KillOnDrop, command, free_port, wait_for, write_private};
use crate::requirements::require_program;

/// Writes a self-signed certificate for 127.0.0.1. Returns its file and that of its key.
fn self_signed(dir: &Path) -> [PathBuf; 2] {
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let files = ["own.crt", "own.key"].map(|name| dir.join(name));
    write_private(&files[0], &signed.cert.pem());
    write_private(&files[1], &signed.signing_key.serialize_pem());
    files
}

#[test]
fn clients_skip_a_member_with_a_bad_certificate() {
    let mut cluster = Cluster::start_secured(3, &[]);
    let mut apps = Apps::start(admit_app(&cluster));
    let [certificate, key] = self_signed(cluster.root.path());
    let bad = &mut cluster.nodes[0];
    bad.kill();
    bad.add_flag(&format!("--tls-cert={}", certificate.display()));
    bad.add_flag(&format!("--tls-key={}", key.display()));
    bad.start();
    wait_for("the member listens", || TcpStream::connect(bad.address()).ok());

    apps.connect(&[bad.endpoint()]);
    apps.each(|app| app.must_fail(app.put_request("count", "7"), "tls"));
    apps.connect(&endpoints_from(&cluster, 0));
    apps.each(|app| assert_eq!(app.incr("count"), 1));
    apps.connect(&endpoints_from(&cluster, 0));
    apps.each(|app| {
        app.follow("count");
        app.wait_followed(&[("count", b"1")]);
    });
    apps.finish();
}

/// nginx ends TLS, and has a port for each member. It answers 502 for a member that is down.
#[test]
fn clients_work_and_fail_over_behind_a_proxy() {
    if !require_program("nginx") {
        return;
    }
    let mut cluster = Cluster::start_secured(3, &[]);
    admit_app(&cluster);
    let dir = cluster.root.path().to_owned();
    let [certificate, _] = self_signed(&dir);
    let ports = [(); 3].map(|()| free_port());
    let mut config = "daemon off; master_process off; pid pid; error_log stderr crit; events {}
        http { access_log off; ssl_protocols TLSv1.3; ssl_certificate own.crt; ssl_certificate_key own.key;"
        .to_owned();
    for name in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        writeln!(config, "{name}_temp_path {name};").unwrap();
    }
    let lost = cluster.follower();
    for (port, member) in ports.iter().zip(endpoints_from(&cluster, lost)) {
        let location = format!("proxy_pass {member}; proxy_ssl_protocols TLSv1.3;");
        writeln!(config, "server {{ listen 127.0.0.1:{port} ssl; location / {{ {location} }} }}").unwrap();
    }
    fs::write(dir.join("conf"), config + "}").unwrap();
    let _nginx = KillOnDrop(command("nginx").arg("-p").arg(&dir).arg("-c").arg(dir.join("conf")).spawn().unwrap());
    wait_for("nginx", || ports.iter().all(|port| TcpStream::connect(("127.0.0.1", *port)).is_ok()).then_some(()));

    let endpoints = ports.map(|port| format!("https://127.0.0.1:{port}"));
    let mut apps = Apps::start(certificate);
    apps.connect(&endpoints);
    apps.each(keep_odd_keys);

    cluster.nodes[lost].signal(Signal::STOP);
    apps.each(|app| {
        assert_eq!(app.incr("c++ &/count"), 1);
        app.wait_followed(&[("c++ &/count", b"1")]);
    });

    cluster.nodes[lost].kill();
    apps.connect(&endpoints);
    apps.each(|app| assert_eq!(app.incr("c++ &/count"), 2));
    apps.finish();
}
