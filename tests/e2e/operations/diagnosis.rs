//! An operator who does not know the cause finds the slow part and the busy client.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use raftkv_test_support::gateway::must_call;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Cluster, Node, command, request, run, stdout_of, wait_for, wait_for_or};
use crate::redis_port;
use crate::requirements::{require, require_program, succeeds};

fn wait_for_line(node: &Node, parts: &[&str]) {
    let is_logged = || node.log().lines().any(|line| parts.iter().all(|part| line.contains(part)));
    wait_for_or(|| format!("a line with {parts:?} in\n{}", node.log()), || is_logged().then_some(()));
}

/// Returns the exit code of `raftkv clients`, its row for this machine, and its errors.
fn clients(node: &Node) -> (Option<i32>, Value, String) {
    let (code, stdout, stderr) = run(&["clients", "-o", "json", "--endpoints", &node.endpoint()]);
    (code, serde_json::from_str(&stdout).expect(&stderr), stderr)
}

/// Opens a connection with a watch. Also returns the start of the response.
fn watch(node: &Node) -> (TcpStream, [u8; 12]) {
    let mut connection = TcpStream::connect(node.address()).unwrap();
    let request = "GET /v1/watch?key=config HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n";
    connection.write_all(request.as_bytes()).unwrap();
    let mut status = [0; 12];
    connection.read_exact(&mut status).unwrap();
    (connection, status)
}

#[test]
fn log_has_requests_without_values_or_ids() {
    let (cluster, ports) = redis_port::start_with_flags(1, &["--log-level", "debug"]);
    let node = &cluster.nodes[0];
    request("PUT", node.port, "/v1/kv/sessions%2FSECRET", b"SECRET").unwrap();
    request("GET", node.port, "/v1/kv?prefix=/registry/pods/SECRET", b"").unwrap();
    // The key is `jobs/SECRET`.
    must_call(node, "kv/put", &json!({ "key": "am9icy9TRUNSRVQ=", "value": "U0VDUkVU" }));
    redis_port::pipeline(ports[0], &["SET cart:SECRET SECRET", "AUTH SECRET", "SECRET", "EVAL SECRET 0 SECRET/"]);

    wait_for_line(node, &[r#"put "sessions/*" from 127.0.0.1:"#, "(http, ok)"]);
    wait_for_line(node, &[r#"list "/registry/pods/*""#]);
    wait_for_line(node, &[r#"put "jobs/*""#, "(etcd, ok)"]);
    wait_for_line(node, &[r#"SET "cart:*""#, "(redis, ok)"]);
    wait_for_line(node, &["EVAL from"]);
    let log = node.log();
    assert!(!log.contains("SECRET"), "{log}");
    assert!(log.lines().next().unwrap().contains(env!("CARGO_PKG_VERSION")), "{log}");
}

#[test]
fn endless_script_is_logged_with_its_client() {
    let (cluster, ports) = redis_port::start_with_flags(1, &["--slow-request-threshold", "50ms"]);
    let mut script = redis::cmd("EVAL");
    script.arg("while true do end").arg(1).arg("jobs:7");
    script.query::<()>(&mut redis_port::connect(ports[0])).unwrap_err();
    wait_for_line(&cluster.nodes[0], &["took longer than 50ms", r#"Slowest: EVAL "jobs:*" from 127.0.0.1:"#]);
}

#[test]
fn slow_upload_is_not_a_slow_request() {
    let (cluster, ports) = redis_port::start_with_flags(1, &["--slow-request-threshold", "500ms"]);
    let node = &cluster.nodes[0];
    let [mut completed, aborted] = ["completed", "aborted"].map(|prefix| {
        let mut client = TcpStream::connect(node.address()).unwrap();
        write!(client, "PUT /v1/kv/{prefix}/1 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\nv").unwrap();
        client
    });
    // The script runs into its timeout, and the uploads would be even slower.
    redis::cmd("EVAL").arg("while true do end").arg(0).query::<()>(&mut redis_port::connect(ports[0])).unwrap_err();
    completed.write_all(b"v").unwrap();
    completed.read_exact(&mut [0]).unwrap();
    drop(aborted);
    wait_for_line(node, &["Slowest: EVAL"]);
}

#[test]
fn paused_leader_is_named_by_the_follower() {
    // No election ends the pause.
    let mut cluster = Cluster::with_flags(2, &["--election-ticks", "50"]);
    cluster.start_all();
    let leader = cluster.leader();
    let [leader, follower] = [leader, 1 - leader].map(|at| &cluster.nodes[at]);
    // The leader measures a pause between two ticks. An expiry shows that it has begun to tick.
    assert_eq!(request("PUT", follower.port, "/v1/kv/warm?ttl=1s", b"up").unwrap().status, 204);
    wait_for("the key expires", || (follower.get("warm").unwrap().status == 404).then_some(()));

    leader.signal(Signal::STOP);
    let mut client = TcpStream::connect(follower.address()).unwrap();
    client.write_all(b"GET /v1/kv/orders/17 HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    client.set_read_timeout(Some(Duration::from_millis(1500))).unwrap();
    client.read(&mut [0]).unwrap_err();
    leader.signal(Signal::CONT);

    wait_for_line(follower, &[&format!("member {} was paused", leader.id), r#"Slowest: get "orders/*""#]);
    wait_for_line(leader, &["this member was paused"]);

    let (code, stdout, _) = run(&["status", "-o", "plain", "--endpoints", &follower.endpoint()]);
    let note = stdout.lines().find(|line| line.starts_with("Requests may be slow: ")).expect(&stdout);
    assert!(code == Some(0) && note.contains(&format!("member {} was paused", leader.id)), "{stdout}");
}

#[test]
fn clients_adds_up_members_and_names_a_dead_one() {
    let mut cluster = Cluster::start(3);
    let watchers = Vec::from_iter(cluster.nodes.iter().map(watch));
    let row = wait_for("the load of short connections", || {
        request("POST", cluster.nodes[1].port, "/v1/leases?ttl=1m", b"").unwrap();
        let (code, row, _) = clients(&cluster.nodes[0]);
        (code == Some(0) && row["leases_per_second"].as_f64() > Some(0.0)).then_some(row)
    });
    assert_eq!(
        [&row["address"], &row["members"], &row["watchers"]],
        [&json!("127.0.0.1"), &json!([1, 2, 3]), &json!(3)]
    );

    drop(watchers);
    wait_for("the end of the watchers", || (clients(&cluster.nodes[0]).1["watchers"] == 0).then_some(()));
    cluster.nodes[2].kill();
    let (code, row, stderr) = clients(&cluster.nodes[0]);
    assert_eq!((code, &row["members"]), (Some(1), &json!([1, 2])));
    assert!(stderr.contains("the clients of member 3 are missing"), "{stderr}");
}

#[test]
fn clients_with_frozen_member_ends_in_time() {
    let cluster = Cluster::start(3);
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    cluster.nodes[0].signal(Signal::STOP);

    let started = Instant::now();
    let (code, stdout, stderr) = run(&["clients", "--timeout", "12s", "--endpoints", &endpoints]);
    assert!(started.elapsed() < Duration::from_secs(12), "{:?}", started.elapsed());
    assert_eq!(code, Some(1));
    assert!(stdout.contains(" 2,3 "), "{stdout}");
    assert!(stderr.contains("the clients of member 1 are missing"), "{stderr}");
}

#[test]
fn frozen_member_is_awaited_only_on_request() {
    let cluster = Cluster::start(3);
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    cluster.nodes[0].signal(Signal::STOP);

    let stderr = wait_for("a cause that names a frozen process", || {
        let (code, stdout, stderr) = run(&["status", "-o", "plain", "--endpoints", &endpoints]);
        assert_eq!(code, Some(1));
        stdout.contains("the process may be frozen").then_some(stderr)
    });
    let silent = format!("{} is unavailable: ", cluster.nodes[0].endpoint());
    assert!(stderr.contains(&format!("{silent}no response within 2s")), "{stderr}");
    let (_, _, stderr) = run(&["status", "--timeout", "3s", "--endpoints", &endpoints]);
    assert!(stderr.contains(&format!("{silent}request timed out")), "{stderr}");

    // Two attempts with a third of the default timeout would take longer.
    let started = Instant::now();
    let (code, stdout, _) = run(&["clients", "--endpoints", &endpoints]);
    assert!(started.elapsed() < Duration::from_secs(6), "{:?}", started.elapsed());
    assert!(code == Some(1) && stdout.contains(" 2,3 "), "{stdout}");
}

/// The second endpoint passes its connections on after 3 s, like a distant site.
#[test]
fn status_waits_for_a_distant_healthy_member() {
    let mut cluster = Cluster::start(3);
    let address = cluster.nodes[1].address().to_string();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let distant = listener.local_addr().unwrap();
    let endpoints = format!("{},{distant},{}", cluster.nodes[0].endpoint(), cluster.nodes[2].endpoint());
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut member = tokio::net::TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(3)).await;
                tokio::io::copy_bidirectional(&mut client, &mut member).await
            });
        }
    });
    let (_, _, stderr) = run(&["status", "-o", "plain", "--endpoints", &endpoints]);
    assert!(!stderr.contains(" is unavailable"), "{stderr}");

    // The dead member explains only its own endpoint.
    cluster.nodes[2].kill();
    let (_, _, stderr) = run(&["status", "-o", "plain", "--endpoints", &endpoints]);
    assert!(stderr.contains(&format!("{} is unavailable", cluster.nodes[2].endpoint())), "{stderr}");
    assert!(!stderr.contains(&format!("{distant} is unavailable")), "{stderr}");
}

/// The leak and the operator have the same address.
#[test]
fn full_port_still_serves_the_operator() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].prepare_with(command("env"), "ulimit -n 400");
    cluster.start_all();
    let node = &cluster.nodes[0];

    let leaked = Vec::from_iter((0..110).map(|_| watch(node)));
    assert_eq!([&leaked[0].1, &leaked[109].1], [b"HTTP/1.1 200", b"HTTP/1.1 503"]);
    wait_for_line(node, &["at the limit of 100 per port; 127.0.0.1 has the most"]);
    for path in ["/livez", "/readyz"] {
        assert_eq!(request("GET", node.port, path, b"").unwrap().status, 200, "{path}");
    }
    let metrics = request("GET", node.port, "/metrics", b"").unwrap().text();
    assert!(metrics.contains("\nraftkv_client_connections_rejected_total "), "{metrics}");
    assert!(!metrics.contains("\nraftkv_client_connections_rejected_total 0"), "{metrics}");
    assert_eq!(node.wait_reported("TooManyConnections"), Some(1));
    assert!(clients(node).1["connections"].as_u64() >= Some(90));
}

/// A kubelet offers HTTP/2 and HTTP/1.1 if the port has TLS.
#[test]
fn full_tls_port_serves_a_probe_over_http1() {
    if !require("curl with HTTP/2", succeeds("curl --version | grep HTTP2")) {
        return;
    }
    // This flag leaves authentication off, so the port evicts no connection.
    let mut cluster = Cluster::secured(1, &["--allow-plain"]);
    cluster.nodes[0].prepare_with(command("env"), "ulimit -n 400");
    cluster.start_all();
    let node = &cluster.nodes[0];
    let url = node.endpoint() + "/livez";
    let probe = || stdout_of(command("curl").args(["-sSk", "--http2", "-w", "%{http_version}", &url]));

    assert_eq!(probe(), "ok\n2");
    let _leaked = Vec::from_iter((0..110).map(|_| watch(node)));
    assert_eq!(probe(), "ok\n1.1");
    assert!(node.status().is_some(), "the client library gets in");
}

#[test]
fn etcdctl_writes_avoid_a_full_member() {
    if !require_program("etcdctl") {
        return;
    }
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].prepare_with(command("env"), "ulimit -n 400");
    cluster.start_all();
    let leaked = Vec::from_iter((0..110).map(|_| watch(&cluster.nodes[0])));
    assert_eq!(&leaked[109].1, b"HTTP/1.1 503");

    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    for _ in 0..20 {
        stdout_of(command("etcdctl").args(["--endpoints", &endpoints, "put", "key", "value"]));
    }
}
