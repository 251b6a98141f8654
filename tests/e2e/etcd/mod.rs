//! Tests the etcd API through the JSON gateway, etcdctl and client libraries.

mod container;
pub mod flags;
mod installers;
mod runbooks;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use raftkv_etcd_proto::etcdserverpb::range_request::SortTarget;
use raftkv_etcd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, RangeRequest, RangeStreamResponse,
};
use raftkv_test_support::gateway::{call, must_call};
use raftkv_test_support::grpc;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::*;
use crate::pages::code_blocks;
use crate::requirements::{require_node_module, require_program};

/// etcdctl sends `member remove` to any endpoint, possibly to the member that is being removed.
#[test]
fn member_that_removes_itself_reports_success() {
    let mut cluster = Cluster::start(3);
    let follower = cluster.follower();
    let node = &cluster.nodes[follower];
    let response = must_call(node, "cluster/member/remove", &json!({ "ID": node.id }));
    assert_eq!(response["members"].as_array().unwrap().len(), 2, "{response}");
}

/// A script that believed it had added a member could roll back and remove a running one.
#[test]
fn duplicate_membership_change_is_rejected() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let rejection = |name, body| call(node, &format!("cluster/member/{name}"), &body).1["error"].clone();
    let learner = json!({ "peerURLs": [format!("http://127.0.0.1:{}", free_port())], "isLearner": true });
    must_call(node, "cluster/member/add", &learner);
    assert_eq!(rejection("add", learner), "etcdserver: Peer URLs already exists");
    assert_eq!(rejection("promote", json!({ "ID": 1 })), "etcdserver: can only promote a learner member");
    must_call(node, "cluster/member/remove", &json!({ "ID": 2 }));
    assert_eq!(rejection("remove", json!({ "ID": 2 })), "etcdserver: member not found");
    let added = run(&["member", "add", &node.url(), &format!("--endpoints=http://127.0.0.1:{}", node.port)]);
    assert_ne!(added.0, Some(0), "{added:?}");
}

#[test]
fn learner_can_change_its_url_but_cannot_lead() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let [old, new] = [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    must_call(node, "cluster/member/add", &json!({ "peerURLs": [old], "isLearner": true }));
    let updated = must_call(node, "cluster/member/update", &json!({ "ID": 2, "peerURLs": [new] }));
    assert_eq!(updated["members"][1]["peerURLs"], json!([new]));
    let (_, rejection) = call(node, "maintenance/transfer-leadership", &json!({ "targetID": 2 }));
    assert_eq!(rejection["message"], "etcdserver: bad leader transferee");
    must_call(node, "maintenance/transfer-leadership", &json!({ "targetID": 1 }));
    let (_, rejection) = call(node, "cluster/member/remove", &json!({ "ID": 1 }));
    assert_eq!(rejection["message"], "etcdserver: re-configuration failed due to not enough started members");
}

#[test]
fn etcd_metrics_and_downgrade_are_served() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let metrics = node.get("metrics").unwrap().text();
    assert!(metrics.contains("\netcd_server_has_leader 1\n"), "{metrics}");
    assert!(metrics.contains("\nprocess_resident_memory_bytes "), "{metrics}");
    let validate = |version| call(node, "maintenance/downgrade", &json!({ "version": version })).0;
    assert_eq!(["3.6", "3.5", "x"].map(validate), [200, 400, 400]);
}

/// etcd rejects only some transactions that write a key twice, and clients rely on the others.
#[test]
fn duplicate_key_check_matches_etcd() {
    let cluster = Cluster::start(1);
    let put = |key: &str| json!({ "request_put": { "key": BASE64_STANDARD.encode(key) } });
    let delete = |key: &str, end: &str| {
        let (key, end) = (BASE64_STANDARD.encode(key), BASE64_STANDARD.encode(end));
        json!({ "request_delete_range": { "key": key, "range_end": end } })
    };
    let inner = |op: &Value| json!({ "request_txn": { "success": [op] } });
    for (ops, is_accepted) in [
        ([put("a"), put("a")], false),
        ([delete("a", "b"), put("a")], false),
        ([put("a"), delete("a", "b")], false),
        ([inner(&put("a")), put("a")], false),
        ([inner(&delete("a", "")), inner(&put("a"))], false),
        ([inner(&put("a")), inner(&delete("a", ""))], true),
        ([delete("\0", "\0"), put("a")], true),
        ([put("a"), delete("b", "c")], true),
    ] {
        let (status, response) = call(&cluster.nodes[0], "kv/txn", &json!({ "success": ops }));
        let rejection = json!("etcdserver: duplicate key given in txn request");
        assert!(if is_accepted { status == 200 } else { response["message"] == rejection }, "{ops:?}: {response}");
    }
    assert_eq!(cluster.nodes[0].get("a").unwrap().status, 200, "the key was written after the deletion");
}

#[test]
fn compare_supports_negative_numbers() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].must_put("a", "1");
    for (result, number, holds) in [("GREATER", -1, true), ("LESS", -1, false), ("EQUAL", -1, false), ("LESS", 2, true)]
    {
        let compare = json!({ "key": "YQ==", "target": "VERSION", "result": result, "version": number });
        let response = must_call(&cluster.nodes[0], "kv/txn", &json!({ "compare": [compare] }));
        assert_eq!(response["succeeded"] == true, holds, "version 1 {result} {number}");
    }
    // The operand belongs to another compare target.
    let compare = json!({ "key": "YQ==", "target": "VERSION", "create_revision": 1 });
    assert!(must_call(&cluster.nodes[0], "kv/txn", &json!({ "compare": [compare] })).get("succeeded").is_none());
}

/// A client that watches from the revision after a read must see the write that followed it.
#[test]
fn txn_operations_report_the_revision_they_saw() {
    fn revisions(txn: &Value) -> Vec<&str> {
        let responses = txn["responses"].as_array().unwrap().iter();
        let responses = responses.flat_map(|op| op.as_object().unwrap().values());
        responses
            .flat_map(|op| op["header"]["revision"].as_str().map_or_else(|| revisions(op), |at| vec![at]))
            .collect()
    }
    let cluster = Cluster::start(1);
    let [get, put, delete] =
        ["request_range", "request_put", "request_delete_range"].map(|op| json!({ op: { "key": "aw==" } }));
    let miss = json!({ "request_delete_range": { "key": "eA==" } });
    let nested = json!({ "request_txn": { "success": [get, put, get] } });
    for (ops, expected) in [
        (json!([get, miss, nested, miss, get]), "1 1 1 2 2 2 2"),
        (json!([get, miss, get]), "2 2 2"),
        (json!([get, delete, get]), "2 3 3"),
    ] {
        let response = must_call(&cluster.nodes[0], "kv/txn", &json!({ "success": ops }));
        assert_eq!(revisions(&response).join(" "), expected, "{ops}");
    }
}

#[test]
fn max_txn_ops_sets_the_size_of_a_transaction() {
    for (flags, ops_max) in [(&[][..], 128), (&["--max-txn-ops", "10000"], 10_000)] {
        let mut cluster = Cluster::with_flags(1, flags);
        cluster.start_all();
        let txn = |count: usize| {
            let put = |n: usize| json!({ "request_put": { "key": BASE64_STANDARD.encode(n.to_string()) } });
            call(&cluster.nodes[0], "kv/txn", &json!({ "success": (0..count).map(put).collect::<Value>() })).1
        };
        assert_eq!(txn(ops_max)["succeeded"], true);
        assert_eq!(txn(ops_max + 1)["message"], "etcdserver: too many operations in txn request");
    }
}

/// Clients handle errors by their status code.
#[test]
fn grpc_status_codes_match_etcd() {
    let mut cluster = Cluster::start(2);
    let port = cluster.nodes[0].port;
    let put = PutRequest { key: "k".into(), value: vec![0; 9 << 20].into(), ..Default::default() };
    let large = block_on(async { grpc::Client::connect(port).await?.call::<()>("/etcdserverpb.KV/Put", &put).await });
    assert_eq!(large, Err(grpc::Error::Status(8, "etcdserver: request is too large".to_owned())));
    cluster.nodes[1].kill();
    wait_for("the member to notice", || (cluster.nodes[0].status()?["leader"] == 0).then_some(()));
    let leaderless = block_on(async {
        let client = grpc::Client::connect(port).await?.with_header("hasleader", "true");
        client.call::<()>("/etcdserverpb.KV/Range", &RangeRequest::default()).await
    });
    assert_eq!(leaderless, Err(grpc::Error::Status(14, "etcdserver: no leader".to_owned())));
}

/// With `"TTL":"0"`, Patroni would consider an expired lease alive.
#[test]
fn lost_lease_has_no_ttl() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let granted = must_call(node, "lease/grant", &json!({ "TTL": 100 }));
    let lease = json!({ "ID": granted["ID"] });
    assert_eq!(must_call(node, "lease/keepalive", &lease)["result"]["TTL"], "100");
    must_call(node, "lease/revoke", &lease);
    assert!(must_call(node, "lease/keepalive", &lease)["result"].get("TTL").is_none());
    assert_eq!(must_call(node, "lease/timetolive", &lease)["TTL"], "-1");
}

#[test]
fn leases_are_listed_in_order_of_expiry() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for (id, ttl) in [(1, 3000), (2, 1000), (3, 2000)] {
        must_call(node, "lease/grant", &json!({ "ID": id, "TTL": ttl }));
    }
    assert_eq!(
        must_call(node, "lease/leases", &json!({}))["leases"],
        json!([{ "ID": "2" }, { "ID": "3" }, { "ID": "1" }])
    );
}

#[test]
fn raised_alarm_stops_writes_on_all_members_until_it_is_cleared() {
    let mut cluster = Cluster::start(3);
    let alarm = |node: &Node, action: &str| {
        must_call(node, "maintenance/alarm", &json!({ "action": action, "memberID": 1, "alarm": "NOSPACE" }))["alarms"]
            .take()
    };
    let raised = json!([{ "memberID": "1", "alarm": "NOSPACE" }]);
    cluster.nodes[0].must_put("k", "1");
    assert_eq!(alarm(&cluster.nodes[0], "ACTIVATE"), raised);
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    cluster.must_agree();
    let node = &cluster.nodes[1];
    assert_eq!((alarm(node, "GET"), node.put("k", "2").unwrap().status), (raised.clone(), 507));
    assert_eq!(
        call(node, "lease/grant", &json!({ "TTL": 9 })).1["message"],
        "etcdserver: mvcc: database space exceeded"
    );
    assert_eq!(must_call(node, "kv/deleterange", &json!({ "key": "aw==" }))["deleted"], "1");
    assert_eq!(alarm(&cluster.nodes[2], "DEACTIVATE"), raised);
    assert_eq!(alarm(node, "GET"), Value::Null);
    node.must_put("k", "3");
}

/// A standby waits for a lock while others write, and then the member restarts.
#[test]
fn quiet_watcher_resumes_below_the_history_after_restart() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB", "--snapshot-count=10"]);
    cluster.start_all();
    let node = &mut cluster.nodes[0];
    node.must_put("quiet/a", "1");
    node.must_put("gone/a", "1");
    assert_eq!(request("DELETE", node.port, "/v1/kv/gone/a", b"").unwrap().status, 204);
    (0..40).for_each(|_| node.must_put("busy", vec![7; 1 << 20]));
    node.kill();
    node.start();
    node.wait_ready();
    node.must_put("quiet/a", "2");
    let poll = |query: &str| request("GET", node.port, &format!("/v1/watch?wait=10s&{query}"), b"").unwrap();
    assert_eq!(poll("prefix=quiet/&revision=3").json()["events"][0]["value"], "2");
    assert_eq!(["prefix=quiet/&revision=2", "prefix=gone/&revision=4"].map(|query| poll(query).status), [410; 2]);
}

#[test]
fn watch_from_revision_reports_each_change() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.must_put("k", "1");
    node.must_put("k", "2");
    let agent: ureq::Agent = ureq::Agent::config_builder().timeout_global(Some(DEADLINE)).build().into();
    let create = json!({ "create_request": { "key": "aw==", "start_revision": "2", "prev_kv": true } });
    let url = format!("http://127.0.0.1:{}/v3/watch", node.port);
    let sent_at = Instant::now();
    let response = agent.post(url).send(create.to_string()).unwrap();
    let mut lines = BufReader::new(response.into_body().into_reader()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap()["result"].take();
    assert_eq!(next()["created"], true);
    let earlier = next();
    assert!(sent_at.elapsed() >= Duration::from_millis(50), "a proxy would merge the two responses");
    let [first, second] = [0, 1].map(|index| &earlier["events"][index]);
    assert_eq!([&first["kv"]["value"], &second["kv"]["value"], &second["prev_kv"]["value"]], ["MQ==", "Mg==", "MQ=="]);
    assert_eq!(request("DELETE", node.port, "/v1/kv/k", b"").unwrap().status, 204);
    let deletion = next();
    assert_eq!(deletion["events"][0]["type"], "DELETE");
    assert_eq!(deletion["events"][0]["kv"], json!({ "key": "aw==", "mod_revision": "4" }));
}

/// Opens a JSON watch stream that requires a leader, and returns its lines.
fn watch_lines(node: &Node, body: &str) -> impl Iterator<Item = Value> + use<> {
    let agent: ureq::Agent = ureq::Agent::config_builder().timeout_global(Some(DEADLINE)).build().into();
    let request = agent.post(format!("http://127.0.0.1:{}/v3/watch", node.port));
    let response = request.header("Grpc-Metadata-hasleader", "true").send(body).unwrap();
    BufReader::new(response.into_body().into_reader()).lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap())
}

#[test]
fn json_watch_stream_takes_several_requests() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let creates = ["YQ==", "Yg=="].map(|key| json!({ "create_request": { "key": key } }).to_string());
    let mut lines = watch_lines(node, &creates.join("\n"));
    assert_eq!(lines.by_ref().take(2).filter(|line| line["result"]["created"] == true).count(), 2);
    for key in ["a", "b"] {
        node.must_put(key, "1");
        assert_eq!(lines.next().unwrap()["result"]["events"][0]["kv"]["key"], BASE64_STANDARD.encode(key));
    }
}

#[test]
fn flags_set_the_version_and_the_progress_interval() {
    let mut cluster = Cluster::with_flags(1, &["--etcd-version=3.5.13", "--etcd-progress-interval=100ms"]);
    cluster.start_all();
    let node = &cluster.nodes[0];
    assert_eq!(must_call(node, "maintenance/status", &json!({}))["version"], "3.5.13");
    // At the default interval, this would exceed the deadline.
    let mut lines = watch_lines(node, r#"{"create_request": {"key": "aw==", "progress_notify": true}}"#);
    assert_eq!(lines.nth(13).unwrap()["result"]["header"]["revision"], "1");
}

/// The member restarts with an old state, and gets the missed writes after the watch was requested.
#[test]
fn watch_from_now_gets_no_old_events() {
    let mut cluster = Cluster::with_flags(3, &["--request-timeout=30s"]);
    cluster.start_all();
    let behind = cluster.follower();
    cluster.nodes.rotate_left(behind);
    let (node, others) = cluster.nodes.split_first_mut().unwrap();
    node.kill();
    others[0].put_with_retries("k", "old");
    others.iter_mut().for_each(Node::kill);
    node.start();
    wait_for("the member's status", || node.status());
    let mut watch = TcpStream::connect(node.address()).unwrap();
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    write!(watch, "POST /v3/watch HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    others.iter_mut().for_each(Node::start);
    watch.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut lines = BufReader::new(watch).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains(r#""created":true"#)));
    node.put_with_retries("k", "new");
    let event = lines.next().unwrap();
    assert!(
        event.contains(&BASE64_STANDARD.encode("new")) && !event.contains(&BASE64_STANDARD.encode("old")),
        "{event}"
    );
}

/// The client returns before its member has fetched the changes that both have missed.
#[test]
fn resumed_watch_gets_missed_changes_together() {
    let mut cluster = Cluster::start(3);
    let behind = cluster.follower();
    cluster.nodes.rotate_left(behind);
    let (node, others) = cluster.nodes.split_first_mut().unwrap();
    // On a busy machine, the member may need longer to catch up than the watch waits.
    wait_for("the missed changes in one response", || {
        node.kill();
        let start = others[0].status().unwrap()["revision"].as_u64().unwrap() + 1;
        ["1", "2", "3"].into_iter().for_each(|value| others[0].put_with_retries("k", value));
        others.iter().for_each(|other| other.signal(Signal::STOP));
        node.start();
        wait_for("the member's status", || node.status());
        let mut watch = TcpStream::connect(node.address()).unwrap();
        let body = json!({ "create_request": { "key": "aw==", "start_revision": start } }).to_string();
        write!(watch, "POST /v3/watch HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
        others.iter().for_each(|other| other.signal(Signal::CONT));
        watch.set_read_timeout(Some(DEADLINE)).unwrap();
        let mut lines = BufReader::new(watch).lines().map_while(Result::ok);
        lines.find(|line| line.contains("events")).filter(|line| line.matches(r#""kv""#).count() >= 3)
    });
}

/// clientv3 does not retry a rejected watch, so a leader's crash would end it.
#[test]
fn watch_with_hasleader_waits_for_an_election() {
    let mut cluster = Cluster::start(2);
    let body = r#"{"create_request":{"key":"aw=="}}"#;
    let head = format!("POST /v3/watch HTTP/1.0\r\ngrpc-metadata-hasleader: true\r\ncontent-length: {}", body.len());
    // On a busy machine, the election may take more than 2 s. The member then rejects the watch.
    let mut lines = wait_for("a watch that outlasts an election", || {
        cluster.nodes.iter().for_each(Node::wait_ready);
        let leader = cluster.leader();
        cluster.nodes[leader].kill();
        let survivor = &cluster.nodes[1 - leader];
        wait_for("no leader", || survivor.status().filter(|status| status["leader"] == 0));
        let mut watch = TcpStream::connect(survivor.address()).unwrap();
        watch.set_read_timeout(Some(DEADLINE)).unwrap();
        watch.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        cluster.nodes[leader].start();
        let mut lines = BufReader::new(watch).lines().map_while(Result::ok);
        let is_created = lines.any(|line| line.contains(r#""created":true"#));
        is_created.then_some(lines)
    });
    cluster.nodes[0].put_with_retries("k", "new");
    let event = lines.next().unwrap();
    assert!(event.contains(&BASE64_STANDARD.encode("new")), "{event}");
}

/// The client can then try another member.
#[test]
fn json_watch_with_hasleader_ends_without_leader() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[0].must_put("k", "1");
    let mut lines = watch_lines(&cluster.nodes[0], r#"{"create_request":{"key":"aw=="}}"#);
    assert_eq!(lines.next().unwrap()["result"]["created"], true);
    cluster.nodes[1].kill();
    assert_eq!(lines.next().unwrap()["error"]["message"], "etcdserver: no leader");
    assert_eq!(lines.next(), None);
}

/// Go's client then opens a stream at another member, in time to keep its lease.
#[test]
fn keep_alive_with_hasleader_ends_without_leader() {
    let mut cluster = Cluster::start(2);
    must_call(&cluster.nodes[0], "lease/grant", &json!({ "ID": 7, "TTL": 100 }));
    let end = block_on(async {
        let client = grpc::Client::connect(cluster.nodes[0].port).await?.with_header("hasleader", "true");
        let mut stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &[LeaseKeepAliveRequest { id: 7 }]).await?;
        assert_eq!(stream.must_next::<LeaseKeepAliveResponse>().await.ttl, 100);
        cluster.nodes[1].kill();
        stream.end().await
    });
    assert_eq!(end, Err(grpc::Error::Status(14, "etcdserver: no leader".to_owned())));
}

/// Runs a script with the members' URLs in `ETCDCTL_ENDPOINTS`, and returns its output.
fn etcdctl(cluster: &Cluster, script: &str) -> String {
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| format!("http://127.0.0.1:{}", node.port)).collect();
    stdout_of(command("sh").args(["-ec", script]).env("ETCDCTL_API", "3").env("ETCDCTL_ENDPOINTS", endpoints.join(",")))
}

#[test]
fn etcdctl_works_as_with_etcd() {
    if !require_program("etcdctl") {
        return;
    }
    let cluster = Cluster::start(3);
    let script = r#"
        etcdctl put a 1
        etcdctl put b 2
        etcdctl get --prefix "" --print-value-only
        etcdctl get --prefix "" --limit 1 -w fields | grep Count
        printf 'value("a") = "1"\n\nput a 2\nget b\n\n\n' | etcdctl txn
        etcdctl del b --prev-kv
        lease=$(etcdctl lease grant 100 | cut -d" " -f2)
        etcdctl put c x --lease $lease
        etcdctl lease timetolive $lease --keys | grep -o 'attached keys.*'
        etcdctl lease revoke $lease >/dev/null
        etcdctl get c
        etcdctl lock l echo locked
        etcdctl compaction 3
        etcdctl watch a --rev 3 & watch=$!
        until etcdctl put a 3 >/dev/null; do :; done
        etcdctl member list | grep -c .
        etcdctl endpoint health 2>&1 | grep -c "is healthy"
        kill $watch
    "#;
    let printed = etcdctl(&cluster, script);
    let expected = "OK\nOK\n1\n2\n\"Count\" : 2\nSUCCESS\n\nOK\n\nb\n2\n1\nb\n2\nOK\nattached keys([c])\nlocked\ncompacted revision 3\n";
    assert!(printed.starts_with(expected), "{printed}");
    assert!(printed.lines().filter(|line| *line == "3").count() >= 2, "three members, all healthy: {printed}");
}

/// For this command, etcdctl 3.4 sends the whole URL as `:authority`.
#[test]
fn etcdctl_reports_the_status_of_each_url() {
    if require_program("etcdctl") {
        assert_eq!(etcdctl(&Cluster::start(1), "etcdctl endpoint status").lines().count(), 1);
    }
}

#[test]
fn import_copies_all_keys_without_a_lease() {
    let (from, to) = (Cluster::start(1), Cluster::start(1));
    let (from, to) = (&from.nodes[0], &to.nodes[0]);
    // More than one page, with a value that fills a batch alone.
    for key in 0..200 {
        from.must_put(&format!("n/{key}"), key.to_string());
    }
    from.must_put("n/large", "x".repeat(1_500_000));
    from.must_put("other", "x");
    assert_eq!(request("PUT", from.port, "/v1/kv/n%2Fleased?ttl=1h", b"x").unwrap().status, 204);
    let client = |node: &Node| format!("http://127.0.0.1:{}", node.port);
    let endpoints = format!("--endpoints={}", client(to));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, must_run(&["export", "--endpoints", &client(from)])).unwrap();
    let printed =
        must_run(&["import", file.path().to_str().unwrap(), "--prefix", "n/", "--exclude-leased", &endpoints]);
    assert!(printed.ends_with("201 created, 0 updated, 0 deleted, 1 with a lease left alone\n"), "{printed}");
    assert_eq!((to.must_get("n/0"), to.must_get("n/199")), (b"0".to_vec(), b"199".to_vec()));
    assert_eq!((to.must_get("n/large").len(), to.get("other").unwrap().status), (1_500_000, 404));
}

/// `etcdctl snapshot save` writes all blobs to a file, whose length must be 32 modulo 512.
#[test]
fn snapshot_for_etcdctl_is_a_backup() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].must_put("k", "v");
    let lines = request("POST", cluster.nodes[0].port, "/v3/maintenance/snapshot", b"{}").unwrap().text();
    let parts: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let blobs = parts.iter().filter_map(|part| part["result"]["blob"].as_str());
    let snapshot: Vec<u8> = blobs.flat_map(|blob| BASE64_STANDARD.decode(blob).unwrap()).collect();
    assert_eq!(snapshot.len() % 512, 32);
    let (file, dir) = (cluster.root.path().join("snapshot"), cluster.root.path().join("restored"));
    std::fs::write(&file, snapshot).unwrap();
    let printed = must_run(&["restore", file.to_str().unwrap(), "--data-dir", dir.to_str().unwrap()]);
    assert!(printed.starts_with("1 key and 0 leases"), "{printed}");
}

/// Without a leader, `serializable` keeps Kubernetes from killing a healthy member.
#[test]
fn health_endpoint_matches_etcd() {
    let mut cluster = Cluster::start(2);
    let health = |node: &Node, query: &str| {
        let response = request("GET", node.port, &format!("/health{query}"), b"").unwrap();
        (response.status, response.json())
    };
    let healthy = (200, json!({ "health": "true", "reason": "" }));
    assert_eq!(health(&cluster.nodes[0], ""), healthy);
    cluster.nodes[1].kill();
    let unhealthy = (503, json!({ "health": "false", "reason": "RAFT NO LEADER" }));
    wait_for("the member to notice", || (health(&cluster.nodes[0], "") == unhealthy).then_some(()));
    assert_eq!(health(&cluster.nodes[0], "?serializable=true"), healthy);
}

#[test]
fn documented_javascript_client_works() {
    if !require_node_module("etcd3") {
        return;
    }
    let cluster = Cluster::start(3);
    let mut program = code_blocks("docs/etcd.md", "js").remove(0);
    for (port, node) in ["12380", "22380", "32380"].into_iter().zip(&cluster.nodes) {
        program = program.replace(port, &node.port.to_string());
    }
    assert_eq!(stdout_of(command("node").args(["-e", &program])), "hello\nlock acquired\n");
}

#[test]
fn range_stream_sorts_by_a_target_without_order() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.must_put("k1", "z");
    node.must_put("k2", "a");
    let sort_target = SortTarget::Value as i32;
    let range = RangeRequest { key: "k".into(), range_end: "l".into(), sort_target, ..Default::default() };
    let response: RangeStreamResponse = block_on(async {
        grpc::Client::connect(node.port).await.unwrap().call("/etcdserverpb.KV/RangeStream", &range).await.unwrap()
    });
    assert_eq!(Vec::from_iter(response.range_response.unwrap().kvs.into_iter().map(|kv| kv.value)), ["a", "z"]);
}
