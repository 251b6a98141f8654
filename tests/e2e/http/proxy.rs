//! Tests a watch through nginx, which by default buffers responses and uses HTTP/1.0 upstream.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Command;

use tempfile::TempDir;

use crate::harness::{Cluster, DEADLINE, KillOnDrop, free_port, request, wait_for};
use crate::requirements::require_program;

/// An nginx in front of a node.
struct Proxy {
    port: u16,
    _process: KillOnDrop,
    _directory: TempDir,
}

impl Proxy {
    fn start(to: u16) -> Self {
        let (port, directory) = (free_port(), TempDir::new().unwrap());
        let root = directory.path().display();
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let paths: String = paths.iter().map(|name| format!("{name}_temp_path {root}/{name};\n")).collect();
        let config = format!(
            "daemon off; master_process off; pid {root}/pid; error_log stderr;\nevents {{}}\nhttp {{\naccess_log \
             off;\n{paths}\
             server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{to}; }} }}\n}}\n"
        );
        fs::write(directory.path().join("conf"), config).unwrap();
        let mut nginx = Command::new("nginx");
        nginx.arg("-p").arg(directory.path()).arg("-c").arg(directory.path().join("conf"));
        let proxy = Proxy { port, _process: KillOnDrop(nginx.spawn().unwrap()), _directory: directory };
        wait_for("nginx", || request("GET", port, "/livez", b"").ok().filter(|response| response.status == 200));
        proxy
    }
}

#[test]
fn watch_behind_nginx_delivers_each_change() {
    if !require_program("nginx") {
        return;
    }
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(cluster.nodes[0].port);
    let agent: ureq::Agent = ureq::Agent::config_builder().timeout_global(Some(DEADLINE)).build().into();
    let url = format!("http://127.0.0.1:{}/v1/watch?prefix=job/&revision=1", proxy.port);
    let mut stream = BufReader::new(agent.get(url).call().unwrap().into_body().into_reader());
    for value in ["1", "2", "3"] {
        cluster.nodes[0].must_put("job/1", value);
        let mut line = String::new();
        while !line.contains(&format!("\"value\":\"{value}\"")) {
            line.clear();
            assert!(stream.read_line(&mut line).unwrap() > 0, "the watch ended before change {value}");
        }
    }
}
