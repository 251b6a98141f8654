//! etcd's methods, called through the JSON gateway. Keys and values have four characters, which
//! makes them valid base64.

use raftkv_cluster::MemberId;
use raftkv_store::{Block, KeyRange, Op};
use serde_json::Value;

use super::*;

/// Runs the calls of a script. Each is `> path request => response`, and may span several lines. The
/// actual response may have more fields, and `null` stands for an absent one.
pub async fn run(server: &Server, script: &str) {
    let mut client = server.client().await;
    for call in script.split(" > ").skip(1) {
        let (path, rest) = call.split_once(' ').unwrap();
        let (body, expected) = rest.split_once("=>").unwrap();
        let received = client.ask(post(&format!("/v3/{path}"), body.trim())).await;
        let actual: Value = serde_json::from_str(received.text()).unwrap();
        let expected: Value = serde_json::from_str(expected).unwrap();
        assert_eq!(actual["code"], expected["code"], "{call}got {actual}");
        assert!(includes(&actual, &expected), "{call}got {actual}");
    }
}

fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, field)| includes(&actual[name], field)),
        (Value::Array(found), Value::Array(items)) => {
            found.len() == items.len() && found.iter().zip(items).all(|(found, item)| includes(found, item))
        }
        _ => actual == expected,
    }
}

/// Clients compare both the code and the message.
#[tokio::test]
async fn invalid_call_gets_the_error_of_etcd() {
    let script = r#"
        > kv/deleterange {} => {"code": 3, "message": "etcdserver: key is not provided"}
        > kv/txn {"compare": [{}]} => {"code": 3, "message": "etcdserver: key is not provided"}
        > lock/unlock {} => {"code": 2, "message": "etcdserver: key is not provided"}
        > kv/put {"key": "key1", "ignore_lease": true} => {"code": 3, "message": "etcdserver: key not found"}
        > kv/put {"key": "key1", "ignore_lease": true, "lease": 7}
            => {"code": 3, "message": "etcdserver: lease is provided"}
        > lease/grant {"TTL": 9000000001} => {"code": 11, "message": "etcdserver: too large lease TTL"}
        > lease/grant {"TTL": 60, "ID": 7} => {}
        > lease/grant {"TTL": 60, "ID": 7} => {"code": 9, "message": "etcdserver: lease already exists"}
        > kv/compaction {"revision": -1}
            => {"code": 11, "message": "etcdserver: mvcc: required revision has been compacted"}
        > auth/user/add {} => {"code": 3, "message": "etcdserver: user name is empty"}
        > auth/role/add {} => {"code": 3, "message": "etcdserver: role name is empty"}
    "#;
    run(&Server::start().await, script).await;
}

#[tokio::test]
async fn range_is_sorted_by_its_target() {
    let script = r#"
        > kv/put {"key": "key2"} => {}
        > kv/put {"key": "key3", "value": "valC"} => {}
        > kv/put {"key": "key1"} => {}
        > kv/put {"key": "key1"} => {}
        > kv/put {"key": "key1", "value": "valA"} => {}
        > kv/put {"key": "key2", "value": "valD"} => {}
        > kv/range {"key": "key1", "range_end": "key9", "sort_order": "ASCEND", "sort_target": "VERSION"}
            => {"kvs": [{"key": "key3"}, {"key": "key2"}, {"key": "key1"}]}
        > kv/range {"key": "key1", "range_end": "key9", "sort_order": "ASCEND", "sort_target": "MOD"}
            => {"kvs": [{"key": "key3"}, {"key": "key1"}, {"key": "key2"}]}
        > kv/range {"key": "key1", "range_end": "key9", "sort_order": "ASCEND", "sort_target": "VALUE"}
            => {"kvs": [{"key": "key1"}, {"key": "key3"}, {"key": "key2"}]}
    "#;
    run(&Server::start().await, script).await;
}

#[tokio::test]
async fn compare_reads_the_field_of_its_target() {
    let script = r#"
        > lease/grant {"TTL": 60.0, "ID": 7} => {"TTL": "60"}
        > kv/put {"key": "key1", "lease": 7} => {}
        > kv/put {"key": "key1", "value": "valA", "ignore_lease": true} => {}
        > kv/txn {"compare": [{"key": "key1", "target": "MOD", "mod_revision": 3}]} => {"succeeded": true}
        > kv/txn {"compare": [{"key": "key1", "target": "MOD", "mod_revision": 2}]} => {"succeeded": null}
        > kv/txn {"compare": [{"key": "key1", "target": "LEASE", "lease": 7}]} => {"succeeded": true}
        > kv/txn {"compare": [{"key": "key1", "target": "VALUE", "result": "NOT_EQUAL"}]} => {"succeeded": true}
        > kv/txn {"compare": [{"key": "none", "target": "VALUE"}]} => {"succeeded": null}
    "#;
    run(&Server::start().await, script).await;
}

#[tokio::test]
async fn serializable_txn_needs_no_leader() {
    let server = Server::start().await;
    server.mode.send_replace(rejected(Rejection::NoLeader));
    let script = r#"
        > kv/txn {"success": [{"request_range": {"key": "key1", "serializable": true}}]} => {"succeeded": true}
        > kv/txn {"success": [{"request_range": {"key": "key1"}}]} => {"code": 14}
    "#;
    run(&server, script).await;
}

/// The key of a candidate is the name, a slash and its lease ID.
#[tokio::test]
async fn election_leader_proclaims_until_it_resigns() {
    let script = r#"
        > lease/grant {"TTL": 60, "ID": 7} => {}
        > election/campaign {"name": "jobs", "lease": 7, "value": "valA"} => {"leader": {"key": "jobsLzc=", "rev": "2"}}
        > election/proclaim {"leader": {"key": "jobsLzc=", "rev": 2}, "value": "valB"} => {}
        > election/proclaim {"leader": {"key": "jobsLzc=", "rev": 1}, "value": "valC"}
            => {"code": 2, "message": "election: not leader"}
        > election/resign {"leader": {"key": "jobsLzc=", "rev": 1}} => {}
        > election/leader {"name": "jobs"} => {"kv": {"value": "valB", "lease": "7"}}
        > election/resign {"leader": {"key": "jobsLzc=", "rev": 2}} => {}
        > election/leader {"name": "jobs"} => {"code": 2, "message": "election: no leader"}
    "#;
    run(&Server::start().await, script).await;
}

#[tokio::test]
async fn role_lists_only_valid_grants() {
    let script = r#"
        > auth/role/add {"name": "app"} => {}
        > auth/role/grant {"name": "app", "perm": {"permType": "READ", "key": "key1"}} => {}
        > auth/role/grant {"name": "app", "perm": {"permType": "WRITE", "key": "key3", "range_end": "key5"}} => {}
        > auth/role/grant {"name": "app", "perm": {"range_end": "AA=="}} => {"code": 3}
        > auth/role/get {"role": "app"} => {"perm": [
            {"permType": null, "key": "key1", "range_end": null},
            {"permType": "WRITE", "key": "key3", "range_end": "key5"}]}
    "#;
    run(&Server::start().await, script).await;
}

#[tokio::test]
async fn bcrypt_hash_is_rejected_unless_unused() {
    let script = r#"
        > auth/user/add {"name": "a", "hashedPassword": "$2a$"} => {"code": 3}
        > auth/user/add {"name": "b", "hashedPassword": "$2a$", "options": {"no_password": true}} => {}
        > auth/user/list {} => {"users": ["b"]}
    "#;
    run(&Server::start().await, script).await;
}

#[tokio::test]
async fn hash_depends_on_the_revision() {
    let server = Server::start().await;
    let script = r#"
        > kv/put {"key": "key1", "value": "valA"} => {}
        > kv/put {"key": "key1", "value": "valB"} => {}
        > maintenance/hashkv {} => {"hash_revision": "3", "compact_revision": "-1"}
        > kv/compaction {"revision": 2} => {}
        > maintenance/hashkv {"revision": 2} => {"hash_revision": "2", "compact_revision": "2"}
        > maintenance/hashkv {"revision": 1}
            => {"code": 11, "message": "etcdserver: mvcc: required revision has been compacted"}
    "#;
    run(&server, script).await;
    for (method, body, revision) in [("hash", "{}", None), ("hashkv", r#"{"revision": 2}"#, Some(2))] {
        let expected = server.other_client().hash(revision).await.unwrap().value as u32;
        run(&server, &format!(r#" > maintenance/{method} {body} => {{"hash": {expected}}}"#)).await;
    }
}

#[tokio::test]
async fn nospace_alarm_fails_the_health_check() {
    let server = Server::start().await;
    let script = r#"
        > maintenance/alarm {"action": "ACTIVATE", "memberID": 1, "alarm": "CORRUPT"} => {"code": 3}
        > maintenance/alarm {"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"} => {}
        > maintenance/alarm {"action": "DEACTIVATE", "alarm": "CORRUPT"} => {"alarms": null}
    "#;
    run(&server, script).await;
    let health = server.ask(get("health")).await;
    assert_eq!((health.status, health.text().contains("ALARM NOSPACE")), (503, true));
    assert_eq!(server.ask(get("health?exclude=NOSPACE&serializable=true")).await.status, 200);
}

#[tokio::test]
async fn unknown_method_or_precondition_is_rejected() {
    let server = Server::start().await;
    for (request, status, body) in [
        (post("/v3/kv/invented", "{}"), 404, r#"{"code":5,"error":"Not Found","message":"Not Found"}"#),
        (get("v3/kv/put"), 501, r#"{"code":12,"error":"Method Not Allowed","message":"Method Not Allowed"}"#),
    ] {
        let received = server.ask(request).await;
        assert_eq!((received.status, received.text()), (status, body));
    }
    let conditional = post("/v3/kv/put", r#"{"key": "key1"}"#).replacen("\r\n", "\r\nif-match: *\r\n", 1);
    assert_eq!(server.ask(conditional).await.status, 400);
    assert_eq!(server.other_member.position().revision, 1);
}

#[tokio::test]
async fn alarm_is_listed_without_a_leader() {
    let server = Server::start().await;
    server.other_client().set_alarm(Some(MemberId(1))).await.unwrap();
    server.leadership.send_modify(|leadership| leadership.leader = None);
    server.mode.send_replace(rejected(Rejection::NoLeader));
    run(&server, r#" > maintenance/alarm {} => {"alarms": [{"alarm": "NOSPACE"}]}"#).await;
}

#[tokio::test]
async fn downgrade_cancel_needs_no_version() {
    run(&Server::start().await, r#" > maintenance/downgrade {"action": "CANCEL"} => {"version": "3.7"}"#).await;
}

#[tokio::test]
async fn configured_version_is_reported_everywhere() {
    let server = Server::with(Limits { etcd_version: "3.6.5".parse().unwrap(), ..Limits::default() }).await;
    let script = r#"
        > maintenance/status {} => {"version": "3.6.5", "storageVersion": "3.6.0"}
        > maintenance/downgrade {"version": "3.5"} => {"version": "3.6"}
        > maintenance/downgrade {"version": "3.6"} => {"code": 3}
    "#;
    run(&server, script).await;
    let version: Value = serde_json::from_str(server.ask(get("version")).await.text()).unwrap();
    assert_eq!(["etcdserver", "etcdcluster", "storage"].map(|name| &version[name]), ["3.6.5", "3.6.0", "3.6.0"]);
}

#[tokio::test]
async fn lost_leader_transfer_is_unavailable() {
    let server = Server::start().await;
    server.leadership.send_modify(|leadership| leadership.leader = Some(MemberId(1)));
    server.mode.send_replace(Mode::Reject(Failure::Unknown));
    run(&server, r#" > maintenance/transfer-leadership {"targetID": 7} => {"code": 14}"#).await;
}

#[tokio::test]
async fn stream_without_requests_gets_empty_response() {
    let server = Server::start().await;
    let received = server.ask(post("/v3/lease/keepalive", "")).await;
    assert_eq!((received.status, received.header("content-length")), (200, Some("0")));
}

#[tokio::test]
async fn watch_on_a_starting_member_waits_to_catch_up() {
    let server =
        Server::with_availability(Limits::default(), OriginPolicy::default(), u64::MAX, Availability::starting()).await;
    server.mode.send_replace(rejected(Rejection::NoLeader));
    let status = async |request| {
        let mut client = server.client().await;
        client.send(post("/v3/watch", request)).await;
        client.head().await.status
    };
    assert_eq!(status(r#"{"create_request": {"key": "key1"}}"#).await, 503);
    assert_eq!(status(r#"{"create_request": {"key": "key1", "start_revision": 1}}"#).await, 200);
    server.mode.send_replace(Mode::Apply);
    assert_eq!(status(r#"{"create_request": {"key": "key1"}}"#).await, 200);
}

/// Perl's Net::Etcd takes an HTTP chunk for a whole message.
#[tokio::test]
async fn long_range_has_a_length_instead_of_chunks() {
    let server = Server::start().await;
    for key in 0..40 {
        server.other_client().put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let mut client = server.client().await;
    for (limit, keys, end) in [(0, 40, r#"}],"count":"40"}"#), (30, 30, r#"}],"more":true,"count":"40"}"#)] {
        let request = format!(r#"{{"key": "YQ==", "range_end": "Yg==", "limit": {limit}}}"#);
        let received = client.ask(post("/v3/kv/range", &request)).await;
        assert_eq!(received.header("transfer-encoding"), None);
        let range: Value = serde_json::from_str(received.text()).unwrap();
        assert_eq!(range["kvs"].as_array().unwrap().len(), keys);
        assert!(received.text().ends_with(end), "the fields have etcd's order");
    }
}

/// PHP clients send their token as gRPC metadata.
#[tokio::test]
async fn token_is_accepted_in_each_header_of_etcd() {
    let server = Server::start().await;
    let script = r#"
        > auth/user/add {"name": "root", "password": "secret"} => {}
        > auth/user/grant {"user": "root", "role": "root"} => {}
        > auth/enable {} => {}
    "#;
    run(&server, script).await;
    let login = server.ask(post("/v3/auth/authenticate", r#"{"name": "root", "password": "secret"}"#)).await;
    let login: Value = serde_json::from_str(login.text()).unwrap();
    for name in ["Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization"] {
        for (token, status) in [(login["token"].as_str().unwrap(), 200), ("wrong", 401)] {
            let request = post("/v3/auth/user/list", "").replacen("host", &format!("{name}: {token}\r\nhost"), 1);
            let received = server.ask(request).await;
            assert_eq!(received.status, status, "{name}: {token}");
            assert_eq!(received.header("www-authenticate").is_some(), status == 401);
        }
    }
}

#[tokio::test]
async fn websocket_handshake_is_told_what_to_use() {
    let handshake = get("v3/watch").replacen("host", "connection: Upgrade\r\nupgrade: WebSocket\r\nhost", 1);
    let received = Server::start().await.ask(handshake).await;
    assert_eq!(received.status, 501);
    assert!(received.text().contains("does not support WebSocket; send the requests in a POST"), "{}", received.text());
}

/// `tests/compatibility/wire.py` has found these bytes in etcd's responses.
#[tokio::test]
async fn responses_have_the_bytes_of_etcd() {
    let server = Server::start().await;
    assert_eq!(server.ask(get("health")).await.text(), r#"{"health":"true","reason":""}"#);
    let version = server.ask(get("version")).await;
    assert!(version.text().starts_with(r#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0","storage":"3.7.0","#));
    assert!(version.text().ends_with('}'));

    let header = |revision| {
        format!(r#""header":{{"cluster_id":"5702881","member_id":"1","revision":"{revision}","raft_term":"3"}}"#)
    };
    let kv = |revision, version| {
        format!(r#"{{"key":"key1","create_revision":"2","mod_revision":"{revision}","version":"{version}"}}"#)
    };
    for (path, expected) in [
        ("kv/range", format!("{{{}}}", header(1))),
        ("kv/put", format!("{{{}}}", header(2))),
        ("kv/put", format!("{{{}}}", header(3))),
        ("kv/range", format!(r#"{{{},"kvs":[{}],"count":"1"}}"#, header(3), kv(3, 2))),
    ] {
        let received = server.ask(post(&format!("/v3/{path}"), r#"{"key": "key1"}"#)).await;
        assert_eq!(received.text(), expected);
    }

    let mut watch = server.client().await;
    watch.send(post("/v3/watch", r#"{"create_request": {"key": "key1", "start_revision": 2}}"#)).await;
    assert_eq!(watch.head().await.header("transfer-encoding"), Some("chunked"));
    for result in [
        format!(r#"{},"created":true"#, header(3)),
        format!(r#"{},"events":[{{"kv":{}}},{{"kv":{}}}]"#, header(3), kv(2, 1), kv(3, 2)),
    ] {
        let line = format!("{{\"result\":{{{result}}}}}\n");
        assert_eq!(watch.read_until("\n\r\n").await, format!("{:X}\r\n{line}\r\n", line.len()));
    }
}

/// Watches the prefix `a` from revision 2, and reads the response that confirms the watcher.
async fn resume_watch(server: &Server) -> Client {
    let mut watch = server.client().await;
    let create = r#"{"create_request": {"key": "YQ==", "range_end": "Yg==", "start_revision": 2}}"#;
    watch.send(post("/v3/watch", create)).await;
    watch.head().await;
    assert!(watch.read_until("\n\r\n").await.contains(r#""created":true"#));
    watch
}

/// Checks how many events each of the next responses has.
async fn expect_events(watch: &mut Client, counts: &[usize]) {
    for count in counts {
        assert_eq!(watch.read_until("\n\r\n").await.matches(r#""kv":"#).count(), *count, "{counts:?}");
    }
}

/// Some clients read only the first event of a live response, and others fail if a proxy merges two
/// responses.
#[tokio::test]
async fn watch_merges_only_changes_before_its_creation() {
    let server = Server::start().await;
    let kv = server.other_client();
    kv.put(b"a1", b"v").await.unwrap();
    // A single read of the store covers only 1000 changes.
    for key in 0..1010_u16 {
        kv.put(&[&b"b"[..], &key.to_be_bytes()].concat(), b"v").await.unwrap();
    }
    kv.put(b"a2", b"v").await.unwrap();
    kv.put(b"a3", b"v").await.unwrap();

    let mut watch = resume_watch(&server).await;
    kv.put(b"a4", b"v").await.unwrap();
    kv.put(b"a5", b"v").await.unwrap();
    expect_events(&mut watch, &[3, 1, 1]).await;
}

#[tokio::test]
async fn resumed_watch_keeps_the_limits_of_a_response() {
    for (keys, value_bytes, counts) in [(1010_u16, 1, [1000, 10, 1010]), (100, 1 << 10, [64, 36, 100])] {
        let server = Server::start().await;
        let kv = server.other_client();
        for key in 0..keys {
            kv.put(&[&b"a"[..], &key.to_be_bytes()].concat(), &vec![b'v'; value_bytes]).await.unwrap();
        }
        let mut watch = resume_watch(&server).await;
        let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
        kv.transact(vec![Block { then: vec![delete], ..Block::default() }], None).await.unwrap();
        expect_events(&mut watch, &counts).await;
    }
}

/// Perl's Net::Etcd reads only the first 2 KiB of a response that has a `Content-Length`.
#[tokio::test]
async fn response_above_2_kib_is_one_chunk() {
    let server = Server::start().await;
    server.other_client().put(b"k", &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    let mut client = server.client().await;
    client.send(post("/v3/kv/range", r#"{"key": "aw=="}"#)).await;
    assert_eq!(client.head().await.header("transfer-encoding"), Some("chunked"));
    let body = client.read_until("\r\n0\r\n\r\n").await;
    let [size, json, "0", "", ""] = Vec::from_iter(body.split("\r\n"))[..] else { panic!("several chunks") };
    assert_eq!(usize::from_str_radix(size, 16), Ok(json.len()));
    assert_eq!(serde_json::from_str::<Value>(json).unwrap()["count"], "1");
}
