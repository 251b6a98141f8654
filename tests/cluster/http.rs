//! Tests keys, transactions, watches and leases in a cluster whose members fail.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Cluster, DEADLINE, Response, StopOnDrop, raftkv, read_response, wait_for};
use crate::requirements::require_path;

/// Sends a request with headers. Returns `None` if the node cannot be reached.
fn send(method: &str, port: u16, target: &str, headers: &[(&str, &str)], body: &str) -> Option<Response> {
    let agent: ureq::Agent =
        ureq::Agent::config_builder().timeout_global(Some(DEADLINE)).http_status_as_error(false).build().into();
    let mut request = ureq::http::Request::builder().method(method).uri(format!("http://127.0.0.1:{port}/v1/{target}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    read_response(agent.run(request.body(body.to_owned()).unwrap()).ok()?).ok()
}

fn must(method: &str, port: u16, target: &str, body: &str) -> Response {
    let response = send(method, port, target, &[], body).unwrap();
    assert!(response.status < 300, "{method} {target}: {} {}", response.status, response.text());
    response
}

/// The members have a single worker thread, as on a machine with two CPUs.
#[test]
fn operations_work_everywhere_and_after_failover() {
    let mut cluster = Cluster::with_flags(3, &["--worker-threads=1"]);
    cluster.start_all();
    for round in 0..2 {
        for node in cluster.nodes.iter_mut() {
            if !node.is_running() {
                continue;
            }
            let (port, key) = (node.port, format!("{round}/{}", node.id));
            let created = send("PUT", port, &format!("kv/{key}"), &[("if-none-match", "*")], "1").unwrap();
            assert_eq!(created.status, 204, "{}", created.text());
            assert_eq!(must("POST", port, &format!("kv/{key}?add=41"), "").text(), "42");
            let etag = must("GET", port, &format!("kv/{key}"), "").headers["etag"].clone();
            let outdated = send("DELETE", port, &format!("kv/{key}"), &[("if-match", "\"1\"")], "").unwrap();
            assert_eq!((outdated.status, &outdated.headers["etag"]), (412, &etag));
            let txn =
                json!({ "if": [{ "key": key, "value": "42" }], "then": [{ "put": { "key": "last", "value": key } }] });
            assert_eq!(must("POST", port, "txn", &txn.to_string()).json()["succeeded"], true);
            assert_eq!(must("GET", port, "kv?prefix=last", "").json()["kvs"][0]["value"], Value::String(key));
        }
        if round == 0 {
            let leader = cluster.leader();
            cluster.nodes[leader].kill();
        }
    }
    let port = cluster.nodes.iter_mut().find_map(|node| node.is_running().then_some(node.port)).unwrap();
    assert_eq!(must("DELETE", port, "kv?all=true", "").json()["deleted"], 6);
}

/// Clients retry each increment until it is acknowledged, while leaders are killed. A watcher that
/// moves between the members must see each increment once.
#[test]
fn retries_and_watches_survive_killed_leaders() {
    let mut cluster = Cluster::start(3);
    let ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = StopOnDrop(&stop);
        let clients: Vec<_> = (0..3_usize)
            .map(|client| {
                let (ports, stop) = (&ports, &stop);
                scope.spawn(move || {
                    let mut count = 0;
                    while !stop.load(Ordering::Relaxed) {
                        let id = format!("{client}-{count}");
                        wait_for("an increment", || {
                            (0..3).find_map(|nth| {
                                let port = ports[(client + nth) % 3];
                                let response = send("POST", port, "kv/n?add=1", &[("idempotency-key", &id)], "")?;
                                (response.status == 200).then_some(())
                            })
                        });
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        for _ in 0..2 {
            let leader = cluster.leader();
            let next = ports[(leader + 1) % 3];
            let count =
                || send("GET", next, "kv/n", &[], "").filter(|response| response.status == 200)?.text().parse().ok();
            let before: u64 = wait_for("the first increments", count);
            cluster.nodes[leader].kill();
            wait_for("more increments", || count().filter(|now| *now > before + 20));
            cluster.nodes[leader].start();
            cluster.nodes[leader].wait_ready();
        }
        drop(load);
        let count: u64 = clients.into_iter().map(|client| client.join().unwrap()).sum();
        assert_eq!(must("GET", ports[0], "kv/n", "").text(), count.to_string(), "each increment counts once");

        let (mut seen, mut from) = (Vec::new(), "revision=1".to_owned());
        while seen.len() < count as usize {
            let port = ports[seen.len() % 3];
            let found = must("GET", port, &format!("watch?key=n&wait=1s&{from}"), "").json();
            found["events"].as_array().unwrap().iter().for_each(|event| seen.push(event["value"].clone()));
            from = format!("last_event_id={}", found["last_event_id"].as_str().unwrap());
        }
        let expected: Vec<Value> = (1..=count).map(|number| number.to_string().into()).collect();
        assert_eq!(seen, expected);
    });
}

/// Cursors, event IDs and ETags stay valid at other members and across restarts, until their
/// revision is compacted.
#[test]
fn cursors_and_etags_are_valid_at_every_member() {
    let mut cluster = Cluster::start(3);
    let port = cluster.nodes[0].port;
    (0..4).for_each(|n| drop(must("PUT", port, &format!("kv/a/{n}"), &n.to_string())));
    let etag = must("GET", port, "kv/a/3", "").headers["etag"].clone();
    let cursor = must("GET", port, "kv?prefix=a/&limit=2", "").json()["cursor"].as_str().unwrap().to_owned();
    let seen = must("GET", port, "watch?prefix=a/&revision=1&wait=1s", "").json();
    let event = seen["events"][1]["id"].as_str().unwrap().to_owned();
    // In a response without events, the last event ID reports the watch's progress.
    let quiet = must("GET", port, "watch?prefix=z/&wait=10ms", "").json();
    assert_eq!(quiet["events"], json!([]));
    let progress = quiet["last_event_id"].as_str().unwrap().to_owned();

    let page = |port| send("GET", port, &format!("kv?prefix=a/&cursor={cursor}"), &[], "").unwrap();
    let watch = |port, id: &str| send("GET", port, &format!("watch?wait=10ms&last_event_id={id}"), &[], "").unwrap();
    for round in 0..2 {
        for node in &cluster.nodes {
            let found = page(node.port).json();
            assert_eq!((&found["kvs"][0]["key"], &found["count"]), (&json!("a/2"), &json!(4)), "{found}");
            let events = watch(node.port, &event).json();
            assert_eq!(events["events"][0]["key"], "a/2", "{events}");
            assert_eq!(watch(node.port, &progress).json()["events"].as_array().unwrap().len(), 0);
            let rejected = send("PUT", node.port, "kv/a/3", &[("if-none-match", &etag)], "x").unwrap();
            assert_eq!(rejected.status, 412, "the key is unchanged in round {round}");
        }
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        cluster.start_all();
    }
    must("PUT", port, "kv/b", "later");
    let newest = must("GET", port, "kv/b", "").headers["etag"].trim_matches('"').to_owned();
    must("POST", port, &format!("compact?revision={newest}"), "");
    for node in &cluster.nodes {
        node.must_get("b");
        for response in [page(node.port), watch(node.port, &event)] {
            assert_eq!((response.status, &response.json()["code"]), (410, &json!("compacted")));
        }
        let events = watch(node.port, &progress).json();
        assert_eq!(events["events"][0]["key"], "b", "{events}");
    }
    assert_eq!(send("PUT", port, "kv/a/3", &[("if-match", &etag)], "x").unwrap().status, 204);
}

/// The re-created cluster is at a lower revision than the watcher. Without the cluster ID, the
/// watcher would keep waiting and miss the first changes.
#[test]
fn watch_fails_when_cluster_is_recreated() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    (0..20).for_each(|n| node.must_put("cfg", n.to_string()));
    let endpoint = format!("http://127.0.0.1:{}", node.port);
    let mut watch = raftkv(&["watch", "cfg", "--revision", "1", "--endpoints", &endpoint])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.ends_with("19")), "the watcher sees the last write");
    node.kill();
    fs::remove_dir_all(&node.dir).unwrap();
    node.start();
    let output = watch.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains("another cluster"), "{error}");
    assert_eq!(output.status.code(), Some(3), "{error}");
}

#[test]
fn lease_survives_killed_leader_then_expires() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let port = cluster.nodes[(leader + 1) % 3].port;
    let began = Instant::now();
    must("PUT", port, "kv/lock?ttl=2s", "me");
    cluster.nodes[leader].kill();
    let gone = wait_for("the lease expires", || {
        let response = send("GET", port, "kv/lock", &[], "")?;
        (response.status == 404).then(|| began.elapsed())
    });
    assert!(gone >= Duration::from_secs(2), "the lease expired after {gone:?}");
}

#[test]
fn full_store_rejects_writes_until_space_is_freed() {
    let mut cluster = Cluster::with_flags(1, &["--quota-bytes=1MiB"]);
    cluster.start_all();
    let port = cluster.nodes[0].port;
    let value = "x".repeat(600_000);
    must("POST", port, "leases?ttl=30s&id=7", "");
    let idempotent_put = || send("PUT", port, "kv/a", &[("idempotency-key", "once")], &value).unwrap();
    assert_eq!(idempotent_put().status, 204);
    let rejected = send("PUT", port, "kv/b", &[], &value).unwrap();
    assert_eq!(rejected.status, 507, "{}", rejected.text());
    assert_eq!(rejected.json()["outcome"], "not_applied");
    assert_eq!(idempotent_put().status, 204, "a retry of an applied write succeeds");
    must("POST", port, "leases/7", "");
    must("DELETE", port, "kv?all=true", "");
    must("PUT", port, "kv/b", &value);
}

#[test]
fn client_finds_a_running_member() {
    let mut cluster = Cluster::start(3);
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| format!("http://127.0.0.1:{}", node.port)).collect();
    let endpoints = endpoints.join(",");
    cluster.nodes[0].kill();
    let file = cluster.root.path().join("bytes");
    fs::write(&file, [0xff, 0]).unwrap();
    let run = |args: &[&str]| {
        let output = raftkv(&[args, &["--endpoints", &endpoints]].concat()).output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    assert_eq!(run(&["put", "a", "1", "--if-absent"]), (Some(0), String::new()));
    assert_eq!(run(&["put", "a", "-2", "--if-absent"]).0, Some(1));
    assert_eq!(run(&["get", "a"]), (Some(0), "1".to_owned()));
    assert_eq!(run(&["get", "b"]).0, Some(1));
    assert_eq!(run(&["incr", "a", "41"]), (Some(0), "42\n".to_owned()));
    assert_eq!(run(&["list"]), (Some(0), "a\t42\n".to_owned()));
    assert_eq!(run(&["del", "a", "--if-revision", "1"]).0, Some(1));
    assert_eq!(run(&["del", "a"]).0, Some(0));
    assert_eq!(run(&["put", "bytes", "--file", file.to_str().unwrap()]).0, Some(0));
    let json: Value = serde_json::from_str(&run(&["list", "-o", "json"]).1).unwrap();
    assert_eq!((&json["key"], &json["value_base64"]), (&"bytes".into(), &"/wA=".into()), "{json}");
    if require_path("/dev/full") {
        // The increment was applied, so a failure to print its result is not a rejection.
        let full_disk = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let unseen = raftkv(&["incr", "n", "--endpoints", &endpoints]).stdout(full_disk).status().unwrap();
        assert_eq!((unseen.code(), run(&["get", "n"]).1), (Some(4), "1".to_owned()));
    }
    // One member hangs.
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.nodes[1].signal(Signal::STOP);
    assert_eq!(run(&["put", "a", "3"]).0, Some(0));
    cluster.nodes[1].signal(Signal::CONT);
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.nodes[2].signal(Signal::STOP);
    assert_eq!(run(&["put", "a", "3", "--timeout", "1s"]).0, Some(4), "the last member may have received the write");
}
