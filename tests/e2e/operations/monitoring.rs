//! Tests the metrics, and the alert rules and the dashboard in `deploy/` with a real Prometheus.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::PathBuf;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::*;
use crate::pages::{headings, root};
use crate::redis_port::pipeline;
use crate::requirements::require_program;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn metrics(node: &Node) -> String {
    node.get("metrics").unwrap().text()
}

/// Waits until the series that start with `prefix` are exactly these, without the prefix.
fn wait_series(node: &Node, prefix: &str, expected: &[&str]) {
    let series =
        || BTreeSet::from_iter(metrics(node).lines().filter_map(|line| Some(line.strip_prefix(prefix)?.to_owned())));
    let expected = BTreeSet::from_iter(expected.iter().map(ToString::to_string));
    let what = || format!("{prefix} {expected:?} at node {}, not {:?}", node.id, series());
    wait_for_or(what, || (series() == expected).then_some(()));
}

#[test]
fn documentation_lists_exactly_the_exported_metrics() {
    check_documented(&[], &["| Metric |"]);
    check_documented(&["--etcd-metrics"], &["| Metric |", "| etcd's metric |"]);
}

/// Checks that a member with these flags exports the metrics in the tables with these heads.
fn check_documented(flags: &[&str], heads: &[&str]) {
    let mut cluster = Cluster::with_flags(1, flags);
    cluster.start_all();
    let (metrics, page) = (metrics_with_verdict(&cluster.nodes[0]), read("docs/monitoring.md"));
    let exported = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let rows = heads.iter().flat_map(|head| {
        page.lines().skip_while(move |line| !line.starts_with(head)).take_while(|line| !line.is_empty())
    });
    let (exported, listed) = (BTreeSet::from_iter(exported), rows.filter_map(|row| row.split('`').nth(1)).collect());
    let differences = Vec::from_iter(exported.symmetric_difference(&listed));
    assert!(differences.is_empty(), "only in /metrics or only in docs/monitoring.md: {differences:?}");
}

/// Returns the first scrape that has a verdict. On a busy machine, a scrape may give up on it.
fn metrics_with_verdict(node: &Node) -> String {
    wait_for("a verdict in the metrics", || {
        Some(metrics(node)).filter(|text| text.contains("\nraftkv_accepts_writes "))
    })
}

#[test]
fn first_scrape_shows_the_current_verdict() {
    let mut cluster = Cluster::with_flags(3, &[]);
    cluster.start_all();
    cluster.nodes[2].kill();
    let node = &cluster.nodes[0];
    wait_for("a verdict without member 3", || {
        let verdict: Value = serde_json::from_str(&request("GET", node.port, "/v1/verdict", b"").ok()?.text()).ok()?;
        (verdict["accepts_writes"] == true && verdict["problems"][0]["name"] == "MemberUnreachable").then_some(())
    });
    let metrics = metrics_with_verdict(node);
    assert!(metrics.contains("\nraftkv_problem{name=\"MemberUnreachable\",member=\"3\"} 1\n"), "{metrics}");
    assert!(metrics.contains("\nraftkv_tolerated_failures 0\n"), "{metrics}");
}

#[test]
fn peer_is_down_while_paused_and_gone_once_removed() {
    let mut cluster = Cluster::with_flags(3, &["--etcd-metrics"]);
    cluster.start_all();
    cluster.leader();
    let [one, two, three] = &cluster.nodes[..] else { unreachable!() };
    let others = [(one, r#"{peer="2"} 1"#), (two, r#"{peer="1"} 1"#)];
    for (node, other) in others {
        wait_series(node, "raftkv_peer_up", &[other, r#"{peer="3"} 1"#]);
        wait_series(node, "raftkv_raft_voters ", &["3"]);
    }
    three.signal(Signal::STOP);
    for (node, other) in others {
        wait_series(node, "raftkv_peer_up", &[other, r#"{peer="3"} 0"#]);
    }
    one.put_with_retries("a", "a leader is elected");
    one.must_remove(3);
    for (node, other) in others {
        wait_series(node, "raftkv_peer_up", &[other]);
        wait_series(node, "raftkv_raft_voters ", &["2"]);
        assert!(!metrics(node).contains(r#"peer="3""#));
        assert!(!metrics(node).contains(r#"To="3""#));
    }
}

#[test]
fn gauges_follow_the_store_and_its_clients() {
    let mut cluster = Cluster::with_flags(1, &["--quota-bytes=8MiB", "--memory-bytes=512MiB"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    node.must_put("a", vec![0; 100_000]);
    assert_eq!(request("POST", node.port, "/v1/leases?ttl=1h", b"").unwrap().status, 201);
    let watch = agent().get(format!("{}/v1/watch", node.endpoint())).call().unwrap();
    wait_series(node, "raftkv_watchers ", &["1"]);
    drop(watch);
    wait_series(node, "raftkv_watchers ", &["0"]);
    wait_series(node, "raftkv_leases ", &["1"]);
    wait_series(node, "raftkv_store_quota_bytes ", &["8388608"]);
    wait_series(node, "raftkv_memory_limit_bytes ", &["536870912"]);
    let size = metrics(node).lines().find_map(|line| line.strip_prefix("raftkv_store_size_bytes ")?.parse().ok());
    assert!((100_000..101_000).contains(&size.unwrap()), "{size:?}");
}

#[test]
fn redis_pipeline_counts_each_command() {
    let port = free_port();
    let mut cluster = Cluster::with_flags(1, &["--quota-bytes=8MiB", &format!("--listen-redis=127.0.0.1:{port}")]);
    cluster.start_all();
    let commands = ["SET a x", "SET b x", "GET c", "INCR a", "DEL a", "INVENTED", "MULTI", "SET a x", "EXEC"];
    pipeline(port, &commands);
    let metrics = metrics(&cluster.nodes[0]);
    let series =
        metrics.lines().filter_map(|line| line.strip_prefix(r#"raftkv_requests_total{protocol="redis",operation="#));
    let counted =
        series.filter(|line| !line.ends_with(" 0")).map(|line| line.replace(['"', '}'], "").replace(",outcome=", " "));
    let expected =
        ["get ok 1", "put ok 2", "put client_error 1", "delete ok 1", "txn ok 1", "other ok 2", "other client_error 1"];
    assert_eq!(Vec::from_iter(counted), expected);
}

#[test]
fn wrong_password_counts_as_failed_login() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let send = |method, path, body: &str| request(method, node.port, path, body.as_bytes()).unwrap().status;
    let post = |path, body| assert_eq!(send("POST", path, body), 200, "{path}");
    post("/v3/auth/user/add", r#"{"name": "root", "password": "right"}"#);
    post("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#);
    post("/v3/auth/enable", "{}");
    post("/v1/auth/tokens", r#"{"user": "root", "password": "right"}"#);
    assert_eq!(send("POST", "/v1/auth/tokens", r#"{"user": "root", "password": "wrong"}"#), 401);
    wait_series(node, "raftkv_login_failures_total ", &["1"]);
}

#[test]
fn each_problem_has_an_alert_and_a_section() {
    let (rules, page) = (read("deploy/prometheus/alerts.yml"), read("docs/troubleshooting.md"));
    for kind in ProblemKind::ALL {
        let ClusterProblem { name, severity, link, .. } = kind.problem(None, "", "");
        let rule = rules.split("- alert: ").find(|rule| rule.starts_with(&format!("Raftkv{name}\n"))).expect(&name);
        let label = format!("severity: {severity:?}").to_lowercase();
        for expected in [format!("raftkv_problem{{name=\"{name}\"}}"), label, link] {
            assert!(rule.contains(&expected), "{expected} is not in {rule}");
        }
        assert!(page.contains(&format!("### {name}\n\n**{severity:?}.**")), "{name} has no section");
    }
    assert_eq!(rules.matches("raftkv_problem{").count(), ProblemKind::ALL.len());
}

#[test]
fn alert_rules_pass_their_unit_tests() {
    if require_program("promtool") {
        stdout_of(command("promtool").args(["test", "rules"]).arg(root().join("deploy/prometheus/alerts.test.yml")));
    }
}

#[test]
fn dashboard_and_alerts_work_with_prometheus() {
    if !require_program("prometheus") || !require_program("promtool") {
        return;
    }
    // With --allow-plain, one cluster serves both jobs of the example configuration.
    let redis_port = free_port();
    let backups = tempfile::tempdir().unwrap();
    let backup_to = format!("--backup-to={}", backups.path().display());
    let mut cluster = Cluster::secured(3, &["--allow-plain", &backup_to]);
    cluster.nodes[0].set_flags(&["--allow-plain", &backup_to, &format!("--listen-redis=127.0.0.1:{redis_port}")]);
    let prometheus = Prometheus::start(&cluster);
    cluster.start_all();
    let node = &cluster.nodes[0];
    let make_traffic = || {
        node.put_with_retries("a", "over HTTP");
        request("POST", node.port, "/v3/kv/range", br#"{"key": "YQ=="}"#).unwrap();
        pipeline(redis_port, &["SET b x"]);
    };
    let wait_data = |query: &str| {
        let what = || format!("data for {query}\n{}", fs::read_to_string(&prometheus.log).unwrap());
        wait_for_or(what, || {
            prometheus.has_data(query).then_some(()).or_else(|| {
                make_traffic();
                None
            })
        });
    };

    wait_data("sum(up) == 6");
    wait_data(r#"count(sum by (protocol) (rate(raftkv_requests_total{operation=~"get|put"}[1m])) > 0) == 3"#);
    let queries = dashboard_queries();
    assert!(queries.len() > 40, "{queries:?}");
    queries.iter().for_each(|query| wait_data(query));

    let (procedures, tests) = (headings(&read("docs/troubleshooting.md")), read("deploy/prometheus/alerts.test.yml"));
    let rules = prometheus.rules();
    assert_eq!(rules.len(), read("deploy/prometheus/alerts.yml").matches("- alert:").count());
    for rule in rules {
        let (name, annotations) = (rule["name"].as_str().unwrap(), &rule["annotations"]);
        assert!(rule["labels"]["severity"].is_string() && annotations["summary"].is_string(), "{rule}");
        let section = name.strip_prefix("Raftkv").unwrap().to_lowercase();
        assert_eq!(annotations["runbook_url"], format!("docs/troubleshooting.md#{section}"));
        assert!(procedures.contains(&section), "{name} has no procedure");
        assert!(tests.contains(&format!("alertname=\"{name}\"")), "{name} has no test");
        assert!(rule["health"] != "err" && rule["state"] != "firing", "{rule}");
        let words = rule["query"].as_str().unwrap().split(|c: char| !c.is_alphanumeric() && c != '_');
        let metrics = words.filter(|word| word.starts_with("raftkv_") || word.starts_with("process_"));
        // A healthy cluster has no problem. The end of this test causes one.
        metrics.filter(|metric| *metric != "raftkv_problem").for_each(wait_data);
    }

    let scraped = cluster.root.path().join("metrics");
    fs::write(&scraped, metrics(node)).unwrap();
    stdout_of(command("promtool").args(["check", "metrics"]).stdin(File::open(scraped).unwrap()));

    let alerts = r#"ALERTS{job="raftkv-secure", alertname=~"RaftkvMemberDown|RaftkvMemberUnreachable"}"#;
    wait_data(&format!("absent({alerts})"));
    cluster.nodes[2].kill();
    wait_for("alerts for the killed member", || prometheus.has_data(&format!("count({alerts}) == 2")).then_some(()));
    let verdict = r#"raftkv_problem{name="MemberUnreachable", member="3"} and on () raftkv_tolerated_failures == 0"#;
    wait_for("the verdict in the metrics", || prometheus.has_data(verdict).then_some(()));
}

/// Checks the conditions of etcd's standard alerts, over seconds instead of minutes.
#[test]
fn alerts_of_etcd_fire_only_after_faults() {
    if !require_program("prometheus") {
        return;
    }
    let flags = ["--allow-plain", "--etcd-metrics", "--quota-bytes=1MiB", "--request-timeout=1s"];
    let mut cluster = Cluster::secured(3, &flags);
    let prometheus = Prometheus::start(&cluster);
    cluster.start_all();
    let wait_data = |query: &str, action: &dyn Fn()| {
        wait_for(query, || {
            action();
            prometheus.has_data(query).then_some(())
        });
    };
    let call = |node: &Node, path, body: &str| drop(request("POST", node.port, path, body.as_bytes()).unwrap());
    let delete = |node: &Node| call(node, "/v3/kv/deleterange", r#"{"key": "YQ=="}"#);
    let p99 = |name| format!("histogram_quantile(0.99, rate({name}_seconds_bucket[10s]))");

    let elections = "increase(etcd_server_leader_changes_seen_total[10s]) >= 4";
    let low_space = "etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.95";
    let growth = "predict_linear(etcd_mvcc_db_total_size_in_bytes[10s], 600) > etcd_server_quota_backend_bytes";
    let member_down = "sum by (To) (rate(etcd_network_peer_sent_failures_total[10s])) > 0.01";
    let no_leader = "etcd_server_has_leader == 0";
    let failed_proposals = "rate(etcd_server_proposals_failed_total[10s]) > 0";
    let failed_calls = r#"sum by (grpc_method) (rate(grpc_server_handled_total{grpc_code="Unavailable"}[10s]))
        / sum by (grpc_method) (rate(grpc_server_handled_total[10s])) > 0.05"#;

    // On a busy machine, these latencies may exceed any threshold.
    for name in ["etcd_disk_wal_fsync_duration", "etcd_network_peer_round_trip_time", "grpc_server_handling"] {
        wait_data(&format!("{} > 0", p99(name)), &|| delete(&cluster.nodes[0]));
    }
    for alert in [elections, low_space, growth, member_down, no_leader, failed_proposals, failed_calls] {
        wait_data(&format!("absent({alert})"), &|| ());
    }

    wait_data(elections, &|| {
        for node in &cluster.nodes {
            call(node, "/v3/maintenance/transfer-leadership", &format!(r#"{{"targetID": {}}}"#, node.id % 3 + 1));
        }
    });
    let fill =
        || drop(request("PUT", cluster.nodes[0].port, &format!("/{}", fastrand::u64(..)), &[0; 30_000]).unwrap());
    wait_data(growth, &fill);
    wait_data(low_space, &fill);

    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let slow_calls = format!("{} > 0.15", p99("grpc_server_handling"));
    let outage = [member_down, no_leader, failed_proposals, failed_calls, &slow_calls].join(" and on () ");
    wait_data(&outage, &|| delete(&cluster.nodes[0]));
}

/// Returns the queries of all panels, with the variables replaced as Grafana does.
fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read("deploy/grafana/dashboard.json")).unwrap();
    let variables = [("$namespace", ".*"), ("$job", "raftkv-secure"), ("$instance", ".*"), ("$__rate_interval", "1m")];
    let expand =
        |query: &str| variables.iter().fold(query.to_owned(), |query, (name, value)| query.replace(name, value));
    let panels = dashboard["panels"].as_array().unwrap().iter().filter(|panel| panel["type"] != "row");
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    targets.map(|target| expand(target["expr"].as_str().unwrap())).collect()
}

/// A Prometheus server with the example configuration.
struct Prometheus {
    port: u16,
    log: PathBuf,
    _process: KillOnDrop,
}

impl Prometheus {
    fn start(cluster: &Cluster) -> Self {
        let (dir, port) = (cluster.root.path(), free_port());
        let mut config = read("deploy/prometheus/prometheus.yml").replace("15s", "1s");
        for node in &cluster.nodes {
            config = config.replace(&format!("kv{}:9121", node.id), &node.address().to_string());
        }
        fs::write(dir.join("prometheus.yml"), config).unwrap();
        fs::write(dir.join("alerts.yml"), read("deploy/prometheus/alerts.yml")).unwrap();
        let ca = stdout_of(raftkv(&["cert", "ca", "--secret-file", "secret"]).current_dir(dir));
        fs::write(dir.join("ca.crt"), ca).unwrap();
        let log = dir.join("prometheus.log");
        let process = command("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus"])
            .arg(format!("--web.listen-address=127.0.0.1:{port}"))
            .current_dir(dir)
            .stderr(File::create(&log).unwrap())
            .spawn();
        Prometheus { port, log, _process: KillOnDrop(process.unwrap()) }
    }

    /// Returns `None` while the server starts.
    fn get(&self, path: &str) -> Option<Value> {
        let response = request("GET", self.port, path, b"").ok().filter(|response| response.status != 503)?;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        Some(response.json()["data"].take())
    }

    /// Returns whether a query yields at least one number.
    fn has_data(&self, query: &str) -> bool {
        let data = self.get(&format!("/api/v1/query?query={}", utf8_percent_encode(query, NON_ALPHANUMERIC)));
        data.is_some_and(|data| data["result"].as_array().unwrap().iter().any(|series| series["value"][1] != "NaN"))
    }

    fn rules(&self) -> Vec<Value> {
        let data = self.get("/api/v1/rules").unwrap();
        data["groups"].as_array().unwrap().iter().flat_map(|group| group["rules"].as_array().unwrap().clone()).collect()
    }
}
