//! Tests `POST /v1/undo`, as the console and curl use it.

use std::io::{BufRead, BufReader};

use raftkv_client::{Op, Range, Txn};
use serde_json::{Value, json};

use super::{count, fill, fill_with, revision};
use crate::harness::{Cluster, Node, agent, block_on, command, request, stdout_of, wait_for};
use crate::requirements::require_program;
use crate::shell::{PASSWORD, Shell};

fn undo(node: &Node, query: &str) -> (u16, Value) {
    let response = request("POST", node.port, &format!("/v1/undo?{query}"), b"").unwrap();
    (response.status, response.json())
}

/// Starts an undo, and returns the lines of its stream.
fn stream(node: &Node, query: &str) -> impl Iterator<Item = Value> + use<> {
    let request = agent().post(format!("{}/v1/undo?{query}", node.endpoint())).header("Accept", "application/x-ndjson");
    let response = request.send_empty().unwrap();
    assert_eq!(response.status(), 200);
    BufReader::new(response.into_body().into_reader()).lines().map(|line| line.unwrap().parse().unwrap())
}

fn delete(node: &Node, prefix: &str) -> u64 {
    block_on(node.client().delete_range(&Range::Prefix(prefix.into()))).unwrap();
    revision(node)
}

#[test]
fn endpoint_undoes_all_keys_or_names_the_obstacles() {
    let cluster = Cluster::start(1);
    let (node, shell) = (&cluster.nodes[0], Shell::new(&cluster));
    for line in ["put deleted 1", "put updated 1", "put again 1", "put session 1 --ttl 1h"] {
        shell.must_run(line);
    }
    let then = vec![
        Op::put("updated", "2"),
        Op::put("created", "2"),
        Op::delete("deleted"),
        Op::delete("again"),
        Op::delete("session"),
    ];
    block_on(node.client().txn(&Txn { then, ..Txn::new() })).unwrap();
    shell.must_run("put again 3");
    shell.must_run("del again");

    let (_, preview) = undo(node, "revision=6&dry_run=true");
    assert_eq!(preview["blocked"], json!({ "changed": 1, "leased": 1 }));
    assert_eq!(preview["keys"][0], json!({ "key": "again", "action": "create", "reason": "changed" }));
    assert_eq!(undo(node, "revision=6&dry_run&include_leased&key=session").1["blocked"], json!({ "lease_ended": 1 }));
    for (query, status, detail) in [
        ("revision=6", 409, "exclude_changed=true"),
        ("revision=6&exclude_changed", 409, "exclude_leased=true"),
        ("revision=6&prefix=other", 404, "none of the selected keys"),
        ("revision=1", 404, "none of the selected keys"),
        ("revision=0", 400, "revision="),
        ("revision=99", 400, "99"),
    ] {
        let (found, problem) = undo(node, query);
        assert!(found == status && problem["detail"].as_str().unwrap().contains(detail), "{query}: {problem}");
    }
    let query = "revision=6&exclude_changed&exclude_leased";
    let in_body = request("POST", node.port, &format!("/v1/undo?{query}"), b"dry_run=true").unwrap();
    assert_eq!((in_body.status, revision(node)), (400, 8));

    let (_, done) = undo(node, query);
    assert_eq!(["created", "updated", "deleted", "revision"].map(|field| done[field].clone()), [1, 1, 1, 9]);
    assert_eq!(done["excluded"], json!({ "changed": 1, "leased": 1 }));
    assert_eq!(shell.must_run("list"), "deleted\t1\nupdated\t1\n");
    assert_eq!((undo(node, query).1["already_undone"].as_u64(), revision(node)), (Some(3), 9));
    shell.must_run("compact 6");
    assert_eq!(undo(node, query).0, 410);
}

#[test]
fn reversible_deletion_survives_its_own_undo() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    fill_with(node, "docs/a/", 1400, &vec![b'v'; 10_000]);
    fill_with(node, "docs/b/", 4, &vec![b'v'; 1 << 20]);
    let delete_if_reversible =
        |prefix: &str| request("DELETE", node.port, &format!("/v1/kv?prefix={prefix}&if_reversible"), b"").unwrap();
    assert_eq!(delete_if_reversible("docs/").status, 412);

    let deleted = delete_if_reversible("docs/a/").json();
    assert_eq!(deleted["reversible_from"], "history");
    let lines = Vec::from_iter(stream(node, &format!("revision={}", deleted["revision"])));
    assert_eq!(lines[0]["progress"]["total"], 1400);
    let result = &lines.last().unwrap()["result"];
    assert_eq!((&result["created"], &result["atomic"]), (&json!(1400), &json!(false)), "{lines:?}");
    assert_eq!(node.must_get("docs/a/1399").len(), 10_000);

    let (status, problem) = undo(node, &format!("revision={}", delete(node, "docs/")));
    assert_eq!((status, problem["code"].as_str(), count(node, "docs/")), (409, Some("history_too_small"), 0));
}

/// The history drops the large deletion, so it begins with the small one.
#[test]
fn oldest_revision_of_the_history_can_be_undone() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    fill(node, "small/", 2);
    fill_with(node, "large/", 33, &vec![b'v'; 1 << 20]);
    delete(node, "large/");
    let small = delete(node, "small/");
    assert_eq!(node.status().unwrap()["compacted"], small);
    assert_eq!(undo(node, &format!("revision={small}&key=small/0000")).1["created"], 1);
    Shell::new(&cluster).must_run(&format!("undo {small} --prefix small/0001 --yes"));
    assert_eq!(count(node, "small/"), 2);
}

#[test]
fn endpoint_leaves_out_the_keys_in_its_body() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    fill(node, "k/", 150);
    let path = format!("/v1/undo?revision={}&list_skipped", delete(node, "k/"));
    let undo = |body: &str| request("POST", node.port, &path, body.as_bytes()).unwrap();
    for body in [r#"{"exclude":[{"key":"k/typo"}]}"#, r#"{"exclude":["k/0000"]}"#, r#"["k/0000"]"#, "exclude=k/0000"] {
        assert_eq!((undo(body).status, count(node, "k/")), (400, 0), "{body}");
    }
    let mistyped = undo(r#"{"exclude":[{"key":"k/0000"},{"key":"k/typo"}]}"#).json();
    assert!(mistyped["detail"].as_str().unwrap().contains(r#"excluded key "k/typo""#), "{mistyped}");
    let excluded = Vec::from_iter((0..120).map(|n| json!({ "key": format!("k/{n:04}") })));
    let done = undo(&json!({ "exclude": excluded }).to_string()).json();
    assert_eq!((&done["excluded"], count(node, "k/")), (&json!({ "requested": 120 }), 30));
    assert_eq!(done["keys"][119], json!({ "key": "k/0119", "action": "create", "reason": "requested" }));
}

#[test]
fn begun_undo_outlasts_compaction_and_newer_writes() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    fill(node, "k/", 20_000);
    let mut lines = stream(node, &format!("revision={}", delete(node, "k/")));
    lines.find(|line| line["progress"]["done"] != 0).unwrap();
    node.must_put("k/9999", "theirs");
    block_on(node.client().compact(revision(node))).unwrap();
    let last = lines.last().unwrap();
    assert!(last["result"]["created"].as_u64() >= Some(19_999), "{last}");
    assert_eq!((count(node, "k/"), node.must_get("k/9999")), (20_000, b"theirs".to_vec()));
}

#[test]
fn undo_outlives_its_client_and_keeps_newer_writes() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    fill(node, "k/", 10_000);
    let query = format!("revision={}&exclude_changed", delete(node, "k/"));
    stream(node, &query).next().unwrap();
    let theirs = Vec::from_iter((0..10_000).step_by(200).rev().map(|n| format!("k/{n:04}")));
    theirs.iter().for_each(|key| node.must_put(key, "theirs"));
    wait_for("the undo", || (count(node, "k/") == 10_000).then_some(()));
    assert!(theirs.iter().all(|key| node.must_get(key) == b"theirs"));
}

#[test]
fn undo_that_loses_its_quorum_can_be_repeated() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    cluster.nodes[first].kill();
    fill(&cluster.nodes[leader], "k/", 30_000);
    let query = format!("revision={}", delete(&cluster.nodes[leader], "k/"));
    let mut lines = stream(&cluster.nodes[leader], &query);
    lines.find(|line| line["progress"]["done"] != 0).unwrap();
    cluster.nodes[second].kill();
    let error = &lines.last().unwrap()["error"];
    assert_eq!([&error["code"], &error["outcome"]], ["undo_incomplete", "unknown"], "{error}");
    assert!(error["detail"].as_str().unwrap().contains("Repeat the undo"), "{error}");

    cluster.nodes[second].start();
    let node = &cluster.nodes[second];
    node.wait_ready();
    let result = &stream(node, &query).last().unwrap()["result"];
    assert!(result["already_undone"].as_u64() >= Some(2000) && result["excluded"] == json!({}), "{result}");
    assert_eq!(count(node, "k/"), 30_000);
}

#[test]
fn endpoint_has_the_permissions_of_a_certificate() {
    if !require_program("curl") {
        return;
    }
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "k/a");
    root.export_ca();
    for line in ["role grant ann read k/ --prefix", "cert user ann", "put k/a 1", "put k/b 1", "del k/ --prefix"] {
        root.must_run(line);
    }
    let undo = |query: &str| -> Value {
        let mut curl = command("curl");
        curl.args(["-s", "-XPOST", "--cacert", "ca.crt", "--cert", "ann.crt", "--key", "ann.key"]);
        curl.arg(format!("{}/v1/undo?revision=4{query}", cluster.nodes[0].endpoint()));
        stdout_of(curl.current_dir(&root.dir)).parse().unwrap()
    };
    assert_eq!(undo("&dry_run")["code"], "forbidden");
    assert_eq!(undo("&prefix=k/&dry_run")["blocked"], json!({ "forbidden": 1 }));
    assert_eq!(undo("&prefix=k/")["code"], "undo_blocked");
    assert_eq!(undo("&prefix=k/a")["created"], 1);
    assert_eq!(root.must_run("list"), "k/a\t1\n");
    assert!(root.must_run("history k/a --limit 1").contains("\tann\tput\t"));
}

/// The lease also has a key of another application, so Ann may not attach her key to it again.
#[test]
fn undo_needs_the_permission_for_the_whole_lease() {
    if !require_program("curl") {
        return;
    }
    let cluster = Cluster::start_secured(1, &[]);
    let root = Shell::root(&cluster);
    root.add_user("ann", "k/");
    root.export_ca();
    let lease = root.must_run("lease grant 1h");
    for key in ["k/a", "other"] {
        root.must_run(&format!("put {key} 1 --lease {}", lease.trim()));
    }
    root.must_run("del k/a");
    let preview = || -> Value {
        let mut curl = command("curl");
        curl.args(["-s", "-XPOST", "--cacert", "ca.crt", "-u", &format!("ann:{PASSWORD}")]);
        curl.arg(format!("{}/v1/undo?revision=4&prefix=k/&include_leased&dry_run", cluster.nodes[0].endpoint()));
        stdout_of(curl.current_dir(&root.dir)).parse().unwrap()
    };
    assert_eq!(preview()["blocked"], json!({ "forbidden": 1 }));
    root.must_run("del other");
    assert_eq!(preview()["created"], 1);
}
