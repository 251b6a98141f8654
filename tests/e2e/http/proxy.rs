//! Tests clients behind nginx and HAProxy with their default settings. nginx buffers responses, uses
//! HTTP/1.0 upstream, and sends the upstream's name as `Host`. HAProxy checks with `OPTIONS /`.

use std::io::{BufRead, BufReader};
use std::process::Command;
use std::{fs, thread};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::{Cluster, DEADLINE, KillOnDrop, agent, free_port, request, wait_for};
use crate::requirements::{require_program, require_python_module};

/// A reverse proxy in front of members.
struct Proxy {
    port: u16,
    _process: KillOnDrop,
    _directory: TempDir,
}

impl Proxy {
    /// Starts nginx. `to` is an address, or a name that `upstream` defines.
    fn nginx(upstream: &str, to: &str) -> Self {
        let (port, directory) = (free_port(), TempDir::new().unwrap());
        let root = directory.path().display();
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let paths: String = paths.iter().map(|name| format!("{name}_temp_path {root}/{name};\n")).collect();
        let config = format!(
            "daemon off; master_process off; pid {root}/pid; error_log stderr;\nevents {{}}\nhttp {{\naccess_log \
             off;\n{paths}{upstream}\n\
             server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://{to}; }} }}\n}}\n"
        );
        fs::write(directory.path().join("conf"), config).unwrap();
        let mut nginx = Command::new("nginx");
        nginx.arg("-p").arg(directory.path()).arg("-c").arg(directory.path().join("conf"));
        let proxy = Proxy { port, _process: KillOnDrop(nginx.spawn().unwrap()), _directory: directory };
        wait_for("nginx", || request("GET", port, "/livez", b"").ok().filter(|response| response.status == 200));
        proxy
    }

    /// Starts HAProxy, and waits until all members have passed its health check.
    fn haproxy(cluster: &Cluster) -> Self {
        let (port, directory) = (free_port(), TempDir::new().unwrap());
        let mut config = format!(
            "global\n maxconn 100\ndefaults\n mode http\n timeout connect 1m\n timeout client 1m\n timeout server 1m\n\
             listen members\n bind 127.0.0.1:{port}\n stats uri /stats\n option httpchk\n"
        );
        for node in &cluster.nodes {
            config += &format!(" server {0} 127.0.0.1:{0} check\n", node.port);
        }
        fs::write(directory.path().join("conf"), config).unwrap();
        let mut haproxy = Command::new("haproxy");
        haproxy.arg("-db").arg("-f").arg(directory.path().join("conf"));
        let proxy = Proxy { port, _process: KillOnDrop(haproxy.spawn().unwrap()), _directory: directory };
        wait_for("HAProxy's health checks", || {
            let statistics = request("GET", port, "/stats;csv", b"").ok()?.text();
            let passed = statistics.lines().filter(|line| line.contains(",UP,") && line.contains(",L7OK,"));
            (passed.count() == cluster.nodes.len()).then_some(())
        });
        proxy
    }

    fn call(&self, path: &str, body: Value) -> Value {
        let response = request("POST", self.port, &format!("/v3/{path}"), body.to_string().as_bytes()).unwrap();
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response.json()
    }

    /// Passes the lock `job` from one etcd client to another, while a third watches its queue.
    fn pass_watched_lock(&self) {
        let queue = json!({ "create_request": { "key": "am9iLw==", "range_end": "am9iMA==" } });
        let watch = agent().post(format!("http://127.0.0.1:{}/v3/watch", self.port)).send(queue.to_string());
        let mut lines = BufReader::new(watch.unwrap().into_body().into_reader()).lines();
        let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap()["result"].take();
        assert_eq!(next()["created"], true);

        let lock = |lease: u64| {
            self.call("lease/grant", json!({ "ID": lease, "TTL": 600 }));
            self.call("lock/lock", json!({ "name": "am9i", "lease": lease }))["key"].take()
        };
        let first = lock(1);
        assert_eq!(next()["events"][0]["kv"]["key"], first);
        thread::scope(|scope| {
            let waiter = scope.spawn(|| lock(2));
            let second = next()["events"][0]["kv"]["key"].take();
            assert!(!waiter.is_finished(), "the lock is still held");
            self.call("lock/unlock", json!({ "key": first }));
            assert_eq!(next()["events"][0]["type"], "DELETE");
            assert_eq!(waiter.join().unwrap(), second);
        });
    }
}

#[test]
fn etcd_clients_watch_and_lock_behind_nginx() {
    if !require_program("nginx") {
        return;
    }
    let cluster = Cluster::start(3);
    let servers = String::from_iter(cluster.nodes.iter().map(|node| format!("server 127.0.0.1:{};", node.port)));
    Proxy::nginx(&format!("upstream members {{ {servers} }}"), "members").pass_watched_lock();
}

#[test]
fn etcd_clients_watch_and_lock_behind_haproxy() {
    if !require_program("haproxy") {
        return;
    }
    let cluster = Cluster::start(3);
    Proxy::haproxy(&cluster).pass_watched_lock();
}

/// etcd3gw takes each HTTP chunk for one message, and a proxy merges responses that arrive together.
#[test]
fn resumed_watch_behind_haproxy_gets_its_changes() {
    const PROGRAM: &str = "
import etcd3gw, os, sys, threading
threading.Timer(5, os._exit, [1]).start()
client = etcd3gw.client('127.0.0.1', int(sys.argv[1]))
events, _ = client.watch_prefix('job/', start_revision=2)
print([next(events)['kv']['value'].decode() for _ in range(3)], flush=True)
os._exit(0)";
    if !require_program("haproxy") || !require_python_module("etcd3gw") {
        return;
    }
    let cluster = Cluster::start(1);
    ["1", "2", "3"].into_iter().for_each(|value| cluster.nodes[0].must_put("job/1", value));
    let proxy = Proxy::haproxy(&cluster);
    // On a busy machine, the proxy may also merge responses that are 50 ms apart.
    let watch = || Command::new("python3").args(["-c", PROGRAM, &proxy.port.to_string()]).output().unwrap();
    let output = wait_for("a complete watch", || Some(watch()).filter(|output| output.status.success()));
    assert_eq!(output.stdout, b"['1', '2', '3']\n");
}

#[test]
fn watch_behind_nginx_delivers_each_change() {
    if !require_program("nginx") {
        return;
    }
    let cluster = Cluster::start(1);
    let proxy = Proxy::nginx("", &format!("127.0.0.1:{}", cluster.nodes[0].port));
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
