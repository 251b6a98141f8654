//! Tests the commands that scripts use.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use raftkv_client::{Op, Txn};
use serde_json::json;

use crate::harness::{Cluster, KillOnDrop, Node, block_on, must_run, raftkv, wait_for};
use crate::shell::Shell;

#[test]
fn commands_neither_mislead_nor_destroy() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.write("file", "content");
    for line in ["put a/b/1 --file file", "set a/b/2 -- @file", "put a/c --if-revision 0 --ttl 1h -- -"] {
        shell.must_run(line);
    }
    assert_eq!(shell.must_run("get a/ --prefix"), "a/b/1\tcontent\na/b/2\t@file\na/c\t-\n");
    assert_eq!(shell.must_run("ls a/ --shallow"), "a/b/\na/c\n");
    assert_eq!(shell.must_run("list --prefix a/ --limit 1"), "a/b/1\tcontent\n");
    assert!(
        shell.must_run("ttl a/c").trim().parse::<f64>().unwrap() > 3000.0 && shell.must_run("ttl a/b/1") == "none\n"
    );
    shell.must_fail("put a/c v --if-revision 2", 1, &["last modified at revision 4"]);
    shell.must_fail(&format!("get a/c --endpoints {}", cluster.nodes[0].url()), 3, &["not a client port"]);
    shell.must_fail("del  --prefix", 2, &["--all"]);
    shell.must_fail("role grant app read  --prefix", 2, &["--all"]);
    for line in ["import file --prefix  --delete --yes", "watch  --prefix", "put k v --lease 0"] {
        shell.must_fail(line, 2, &[]);
    }
    assert_eq!((&*shell.must_run("del --all"), &*shell.must_run("compact 0s")), ("3\n", "compacted to revision 5\n"));
    for line in ["compact 0s", "compact 1h"] {
        assert_eq!(shell.must_run(line), "nothing to compact: there is no earlier history\n");
    }
    shell.must_fail("get a/c --at 4", 3, &["does not go back that far"]);
}

/// A script continues at the revision after that of each response.
#[test]
fn long_poll_reports_only_delivered_revisions() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for batch in 0..12 {
        let puts = Vec::from_iter((0..120).map(|n| Op::put(format!("{batch}/{n}"), "v")));
        block_on(node.client().txn(&Txn { then: puts, ..Txn::new() })).unwrap();
    }
    let (mut revision, mut events) = (1, 0);
    while revision < 13 {
        let poll = node.get(&format!("v1/watch?revision={}&wait=1s", revision + 1)).unwrap().json();
        (revision, events) = (poll["revision"].as_u64().unwrap(), events + poll["events"].as_array().unwrap().len());
        assert_eq!(events as u64, (revision - 1) * 120);
    }
}

#[test]
fn watch_runs_a_command_for_one_key() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    node.must_put("a", "first");
    let script = "echo $RAFTKV_EVENT $RAFTKV_EVENT_KEY $RAFTKV_EVENT_REVISION $(cat); false";
    let mut watch = raftkv(&["watch", "a", "--initial", "--endpoints", &node.endpoint(), "--", "sh", "-c", script]);
    let mut watch = KillOnDrop(watch.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let mut lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.next().unwrap(), "put a 2 first");
    shell.must_run("put a+b other");
    shell.must_run("del a");
    assert_eq!(lines.next().unwrap(), "delete a 4");
}

#[test]
fn list_reads_the_past() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("put app/a old");
    shell.must_run("put app/a new");
    assert_eq!(shell.must_run("list app/"), "app/a\tnew\n");
    assert_eq!(shell.must_run("list app/ --revision 2"), "app/a\told\n");
    shell.must_fail("put k v --ttl 4000d", 2, &["to 3660d"]);
}

#[test]
fn lease_is_listed_until_it_is_revoked() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let id: u64 = shell.must_run("lease grant 1h").trim().parse().unwrap();
    shell.must_run(&format!("put k v --lease {id}"));
    assert_eq!(shell.must_run("lease list"), format!("{id}\n"));
    let plain = shell.must_run(&format!("lease get {id}"));
    assert!(plain.ends_with(" ms left of 3600000 ms\tk\n"), "{plain}");
    let lease: serde_json::Value = shell.must_run(&format!("lease get {id} --output json")).parse().unwrap();
    assert_eq!(lease["ttl_ms"], 3_600_000);
    assert_eq!(lease["keys"], json!([{ "key": "k" }]));

    shell.must_run(&format!("lease revoke {id}"));
    assert_eq!(shell.must_run("lease list"), "");
    shell.must_fail("get k", 1, &["does not exist"]);
    shell.must_fail(&format!("lease get {id}"), 1, &["there is no lease"]);
}

/// Waits until a member has served this many lease requests since its start.
fn wait_for_lease_requests(node: &Node, count_min: u64) {
    let requests = r#"raftkv_requests_total{protocol="http",operation="lease",outcome="ok"}"#;
    wait_for("the renewals", || {
        let metrics = node.get("metrics").ok()?.text();
        let count: u64 = metrics.lines().find_map(|line| line.strip_prefix(requests))?.trim().parse().unwrap();
        (count >= count_min).then_some(())
    });
}

#[test]
fn keep_alive_renews_until_the_lease_is_revoked() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    let granted = shell.must_run("lease grant 8s");
    let id = granted.trim();
    let mut renew = raftkv(&["lease", "renew", id, "--keep-alive", "--endpoints", &node.endpoint()]);
    let mut renew = KillOnDrop(renew.stderr(Stdio::piped()).spawn().unwrap());
    // The grant and two renewals.
    wait_for_lease_requests(node, 3);

    shell.must_run(&format!("lease revoke {id}"));
    assert_eq!(wait_for("the exit", || renew.0.try_wait().unwrap()).code(), Some(1));
    let error = std::io::read_to_string(renew.0.stderr.take().unwrap()).unwrap();
    assert!(error.contains("there is no lease"), "{error}");
}

/// The lease's countdown pauses during the outage, which lasts longer than its TTL.
#[test]
fn keep_alive_outlasts_an_outage() {
    let mut cluster = Cluster::start(1);
    let granted = Shell::new(&cluster).must_run("lease grant 4s");
    let node = &mut cluster.nodes[0];
    let mut renew = raftkv(&["lease", "renew", granted.trim(), "--keep-alive", "--endpoints", &node.endpoint()]);
    let mut renew = KillOnDrop(renew.stderr(Stdio::piped()).spawn().unwrap());
    wait_for_lease_requests(node, 2);

    node.kill();
    let warning = BufReader::new(renew.0.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
    assert!(warning.ends_with("; retrying"), "{warning}");
    node.start();
    wait_for_lease_requests(node, 2);
    assert_eq!(renew.0.try_wait().unwrap(), None);
}

#[test]
fn long_help_has_examples_and_exit_codes() {
    let help = must_run(&["help", "lock"]);
    assert!(help.contains("RAFTKV_LOCK_TOKEN") && help.contains("Exit codes:"), "{help}");
}
