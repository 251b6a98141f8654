//! Runs `raftkv bench` against real nodes. Checks the figures in its report and its exit code.
//!
//! This target has the name of the server's end-to-end suite, some of whose tests run the load
//! generator, too. So `cargo test --test e2e` builds both programs.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Output, Stdio};

use raftkv_test_support::harness::{Cluster, binary, command, free_port, raftkv, request, wait_for};
use serde_json::Value;

fn bench(args: &[&str]) -> Output {
    raftkv(&["bench"]).args(args).output().unwrap()
}

/// Runs the load and returns its JSON report. Panics if the run fails.
fn run_load(args: &[&str]) -> Value {
    let output = bench(&[args, &["--output", "json"]].concat());
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!((output.status.code(), &*stderr), (Some(0), ""), "{args:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn sequential_load_writes_each_key_once() {
    let mut cluster = Cluster::start(3);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| format!("http://127.0.0.1:{}", node.port)).collect();
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    let load = ["--connections", "15", "--threads", "2", "--keys", "500", "--value-bytes", "77"];
    let once = ["--distribution", "sequential", "--stop-after", "500", "--warm-up", "0s", "--keep-keys"];
    let report = run_load(&[&load, &once[..], &urls].concat());
    assert_eq!((&report["operations"], &report["writes"]["count"]), (&500.into(), &500.into()), "{report}");
    assert_eq!((&report["failed"], &report["load"]["keys"]), (&0.into(), &500.into()), "{report}");
    for node in &cluster.nodes {
        assert_eq!(node.must_get("_bench/00000000499").len(), 77);
        assert_eq!(node.status().unwrap()["keys"], 500);
    }
    cluster.must_agree();

    let mixed = ["--stop-after", "300", "--warm-up", "100ms", "--reads", "50"];
    let report = run_load(&[&load, &mixed[..], &urls].concat());
    let (writes, reads) = (&report["writes"], &report["reads"]);
    assert!(writes["count"].as_u64().unwrap() > 0 && reads["count"].as_u64().unwrap() > 0, "{report}");
    assert_eq!((&report["failed"], &report["missing"]), (&0.into(), &0.into()), "{report}");
    let order: Vec<f64> =
        ["p50_us", "p90_us", "p99_us", "max_us"].iter().map(|at| writes["latency"][at].as_f64().unwrap()).collect();
    assert!(order.is_sorted() && order[0] > 0.0, "{report}");
    assert!(writes["corrected"]["p50_us"].as_f64().unwrap() >= order[0], "{report}");
    assert_eq!(cluster.nodes[0].get("v1/kv?count_only=true").unwrap().json()["count"], 0, "the keys are deleted");
}

#[test]
fn open_loop_keeps_its_rate() {
    let cluster = Cluster::start(1);
    let url = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let rate = ["--rate", "200", "--arrivals", "fixed", "--connections", "2", "--warm-up", "0s", "--duration", "1s"];
    let reads = ["--reads", "100", "--keys", "9"];
    let report = run_load(&[&rate[..], &reads, &["--consistency", "stale", "--timeout", "60s", &url]].concat());
    // Every request that was due is sent, even on a slow machine.
    assert_eq!((&report["operations"], &report["missing"]), (&200.into(), &200.into()), "{report}");
    assert!(report["writes"].is_null() && report["reads"]["corrected"].is_null(), "{report}");
    assert!(report["lateness"]["max_us"].as_f64().unwrap() <= report["reads"]["latency"]["max_us"].as_f64().unwrap());
}

#[test]
fn bench_with_only_failures_exits_1() {
    let mut cluster = Cluster::with_flags(1, &["--max-value-bytes", "10"]);
    cluster.start_all();
    let url = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let short = ["--connections", "2", "--duration", "2s", "--warm-up", "0s", &url];
    let output = bench(&short);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.starts_with("raftkv: no operation succeeded: status 413: ") && stderr.lines().count() == 1,
        "{stderr}"
    );
    let output = bench(&[&short[..], &["--preload", "--keys", "50"]].concat());
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.starts_with("raftkv: --preload failed: 0 of 50 keys written; status 413: "), "{stderr}");
    assert_eq!(output.status.code(), Some(1));

    let free = format!("http://127.0.0.1:{}", free_port());
    let output = bench(&[&url, &free]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    let address = free.trim_start_matches("http://");
    assert!(stderr.starts_with(&format!("raftkv: {address}: cannot connect: ")), "{stderr}");
    assert_eq!((output.status.code(), stderr.lines().count(), output.stdout.len()), (Some(1), 1, 0));
}

#[test]
fn pipeline_over_http1_exits_2() {
    let output = bench(&["--pipeline", "2", "http://a:1"]);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("requires --protocol etcd"), "{stderr}");
}

/// `bench` raises the soft limit on open files. If the hard limit is too low, the error says that
/// the load generator ran out.
#[test]
fn bench_raises_soft_limit_on_open_files() {
    let cluster = Cluster::start(1);
    let url = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let limited = |limit: &str| {
        let mut command = command("sh");
        command.args(["-c", &format!("ulimit {limit} && exec \"$0\" \"$@\""), &binary(), "bench"]);
        command.args(["--connections", "100", "--rate", "500", "--duration", "300ms", "--warm-up", "0s", &url]);
        command.output().unwrap()
    };
    let output = limited("-Sn 50");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let output = limited("-n 50");
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!((output.status.code(), stderr.lines().count()), (Some(1), 1), "{stderr}");
    assert!(stderr.contains("the load generator is out of open files, ports or memory"), "{stderr}");
}

#[test]
fn bench_without_duration_ends_when_server_dies() {
    let mut cluster = Cluster::start(1);
    let url = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let mut load = raftkv(&["bench", "--stop-after", "1000000000", "--warm-up", "0s", "--timeout", "3s", &url])
        .args(["--connections", "2", "--output", "json"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let node = &mut cluster.nodes[0];
    wait_for("the server applies writes", || (node.status()?["revision"].as_u64()? > 10).then_some(()));
    node.kill();
    wait_for("bench exits", || load.try_wait().unwrap());
    let report: Value = serde_json::from_slice(&load.wait_with_output().unwrap().stdout).unwrap();
    assert!(report["operations"].as_u64().unwrap() > 0, "{report}");
    assert!(report["failures"]["no connection"].as_u64().unwrap() > 0, "{report}");
}

/// The server restarts while `--preload` writes the keys. `bench` writes the failed keys again.
#[test]
#[ignore = "slow"]
fn preload_continues_after_server_restart() {
    let mut cluster = Cluster::start(1);
    let url = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let keys = "3000";
    let mut load = raftkv(&["bench", "--preload", "--keys", keys, "--connections", "2", "--warm-up", "0s"])
        .args(["--stop-after", "300", "--timeout", "60s", "--reads", "100", "--keep-keys", "--output", "json", &url])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let node = &mut cluster.nodes[0];
    let written = |status: Value| status["keys"].as_u64();
    let before = wait_for("the server has some keys", || written(node.status()?).filter(|keys| *keys > 10));
    assert!(before < 2900, "the server was killed after {before} of 3000 keys: too late to interrupt the preload");
    node.kill();
    node.start();
    node.wait_ready();
    wait_for("bench exits", || load.try_wait().unwrap());
    let output = load.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&report["missing"], &report["failed"]), (&0.into(), &0.into()), "{report}");
    assert_eq!(cluster.nodes[0].status().unwrap()["keys"], 3000);
}

/// The server restarts under load. `bench` reconnects and sends every request that was due. Only
/// requests in flight during the restart may fail.
#[test]
fn open_loop_continues_after_server_restart() {
    let mut cluster = Cluster::start(1);
    let url = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let before = request("GET", cluster.nodes[0].port, "/status", b"").unwrap().json()["revision"].as_u64().unwrap();
    let mut load = raftkv(&["bench", "--rate", "200", "--arrivals", "fixed", "--connections", "2", "--warm-up", "0s"])
        .args(["--duration", "5s", "--timeout", "60s", "--output", "json", &url])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let node = &mut cluster.nodes[0];
    wait_for("the server applies writes", || (node.status()?["revision"].as_u64()? > before).then_some(()));
    node.kill();
    node.start();
    node.wait_ready();
    wait_for("bench exits", || load.try_wait().unwrap());
    let output = load.wait_with_output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let failures: BTreeMap<String, u64> = serde_json::from_value(report["failures"].clone()).unwrap();
    let in_flight = failures.get("connection broke").copied().unwrap_or_default();
    let done = report["operations"].as_u64().unwrap();
    assert!(in_flight <= 4, "{report}");
    let rejected: u64 = failures.iter().filter(|(kind, _)| kind.starts_with("status")).map(|(_, count)| count).sum();
    assert_eq!(done + in_flight + rejected, 1000, "{report}");
}

#[test]
fn missing_load_generator_is_explained() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let alone = dir.path().join("raftkv");
    fs::hard_link(binary(), &alone).unwrap();
    let run = |path: &Path| {
        let mut bench = command(alone.to_str().unwrap());
        let output = bench.args(["bench", "--connections=1", "http://a:1", "http://b:1"]).env("PATH", path).output();
        let Output { status, stderr, .. } = output.unwrap();
        (status.code(), String::from_utf8(stderr).unwrap())
    };

    let (code, error) = run(dir.path());
    assert!(code == Some(1) && error.contains("cargo install --locked --path crates/tools/bench"), "{code:?} {error}");
    // Only the load generator compares the connections with the endpoints.
    let (code, error) = run(Path::new(env!("CARGO_BIN_EXE_raftkv-bench")).parent().unwrap());
    assert!(code == Some(2) && error.contains("each of the 2 endpoints"), "{code:?} {error}");
}
