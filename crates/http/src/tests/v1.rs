//! Requests and responses under `/v1`.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use raftkv_cluster::MemberId;
use raftkv_store::{Block, LeaseOption, Op};
use serde_json::{Value, json};

use super::*;

fn request_with(method: &str, target: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("{method} /v1/{target} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {length}\r\n\r\n{body}")
}

impl Client {
    async fn v1(&mut self, method: &str, target: &str, headers: &str, body: &str) -> Received {
        self.ask(request_with(method, target, headers, body)).await
    }

    async fn json(&mut self, method: &str, target: &str, body: &str) -> Value {
        let received = self.v1(method, target, "", body).await;
        serde_json::from_str(received.text()).unwrap_or_else(|error| panic!("{target}: {error}: {}", received.text()))
    }
}

#[tokio::test]
async fn openapi_matches_the_handlers() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let api = client.json("GET", "openapi.json", "").await;
    for (path, operations) in api["paths"].as_object().unwrap() {
        let target = path.trim_start_matches("/v1/").replace("{key}", "k").replace("{id}", "1");
        let target = target.replace("{name}", "n").replace("{role}", "r");
        let methods: BTreeSet<String> = operations
            .as_object()
            .unwrap()
            .keys()
            .filter(|name| *name != "parameters")
            .map(|name| name.to_uppercase())
            .collect();
        let rejection = client.v1("PATCH", &target, "", "").await;
        assert_eq!(rejection.status, 405, "{path}");
        let allowed = rejection.header("allow").unwrap().split(", ").map(str::to_owned).collect();
        assert_eq!(methods, allowed, "{path}");
        // Every response to a request without parameters is documented.
        let is_stream = ["/v1/watch", "/v1/backup"].contains(&path.as_str());
        for method in methods.iter().filter(|method| **method != "HEAD" && !is_stream) {
            let status = client.v1(method, &target, "", "").await.status.to_string();
            let described = &operations[method.to_lowercase()]["responses"];
            assert!(described.get(&status).is_some(), "{method} {path} returns {status}");
        }
    }
    let unknown = client.v1("GET", "nothing", "", "").await;
    assert_eq!((unknown.status, unknown.header("content-type")), (404, Some("application/problem+json")));
}

#[tokio::test]
async fn conditions_compare_and_set() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let created = client.v1("PUT", "kv/a%2Fb", "if-none-match: *\r\n", "1").await;
    assert_eq!(
        (created.status, created.header("etag"), created.header("x-raft-revision")),
        (204, Some("\"2\""), Some("2"))
    );
    let again = client.v1("PUT", "kv/a%2Fb", "if-none-match: *\r\n", "2").await;
    assert_eq!((again.status, again.header("etag")), (412, Some("\"2\"")));
    let problem: Value = serde_json::from_str(again.text()).unwrap();
    assert_eq!(
        (&problem["code"], &problem["outcome"], &problem["retryable"]),
        (&json!("condition_failed"), &json!("not_applied"), &json!(false))
    );
    assert_eq!(client.v1("PUT", "kv/a/b", "if-match: \"2\"\r\n", "3").await.status, 204);
    assert_eq!(client.v1("DELETE", "kv/a/b", "if-match: \"2\"\r\n", "").await.status, 412);
    assert_eq!(client.v1("GET", "kv/a/b", "if-none-match: \"3\"\r\n", "").await.status, 304);
    assert_eq!(client.v1("GET", "kv/a/b?revision=2", "", "").await.text(), "1");
    assert_eq!(client.v1("DELETE", "kv/a/b", "if-match: \"3\"\r\n", "").await.status, 204);
    let missing = client.v1("PUT", "kv/a/b", "if-match: *\r\n", "4").await;
    assert_eq!((missing.status, missing.header("etag")), (412, None));
    assert_eq!(client.v1("DELETE", "kv/a/b", "", "").await.status, 404);
    assert_eq!(client.v1("GET", "kv/a/b?revision=3", "", "").await.text(), "3", "the past stays");
}

/// Another member has acknowledged the write. This one has not applied it yet.
#[tokio::test]
async fn lagging_member_responds_from_newest_state() {
    for (method, target, status) in [("GET", "kv?revision=2", 200), ("DELETE", "kv/k", 204)] {
        let mut server = Server::start().await;
        server.mode.send_replace(Mode::Hold);
        let (mut first, mut second) = (server.client().await, server.client().await);
        first.send(request_with("PUT", "kv/k", "", "1")).await;
        server.holds(1).await;
        second.send(request_with(method, target, "", "")).await;
        server.holds(2).await;
        server.mode.send_replace(Mode::Apply);
        assert_eq!((first.receive().await.status, second.receive().await.status), (204, status));
    }
}

/// The store applies the writes in one batch. Each client needs the revision of its own write.
#[tokio::test]
async fn waiting_writes_get_their_own_etags() {
    let mut server = Server::start().await;
    server.mode.send_replace(Mode::Hold);
    let mut clients = Vec::new();
    for nth in 0..9 {
        let mut client = server.client().await;
        client.send(request_with("PUT", &format!("kv/{nth}"), "if-none-match: *\r\n", "1")).await;
        server.holds(nth + 1).await;
        clients.push(client);
    }
    server.mode.send_replace(Mode::Apply);
    for (revision, mut client) in (2..).zip(clients) {
        assert_eq!(client.receive().await.header("etag"), Some(&*format!("\"{revision}\"")));
    }
}

/// A client that watches from there must not miss the change after it.
#[tokio::test]
async fn rejection_names_the_position_of_its_entry() {
    let mut server = Server::start().await;
    server.ask(request_with("POST", "leases?ttl=30s&id=7", "", "")).await;
    server.mode.send_replace(Mode::Hold);
    let (mut rejection, mut next) = (server.client().await, server.client().await);
    rejection.send(request_with("POST", "leases?ttl=30s&id=7", "", "")).await;
    server.holds(1).await;
    next.send(request_with("PUT", "kv/a", "", "1")).await;
    server.holds(2).await;
    server.mode.send_replace(Mode::Apply);
    let rejection = rejection.receive().await;
    assert_eq!(
        (rejection.status, rejection.header("x-raft-index"), rejection.header("x-raft-revision")),
        (409, Some("3"), Some("1"))
    );
    assert_eq!(next.receive().await.header("x-raft-revision"), Some("2"));
}

/// A compaction between two read barriers would make the list fail.
#[tokio::test]
async fn list_with_more_keys_asks_leader_once() {
    let server = Server::start().await;
    for key in ["a", "b", "c"] {
        server.other_client().put(key.as_bytes(), b"1").await.unwrap();
    }
    let asked = *server.taken.borrow();
    assert_eq!(server.client().await.json("GET", "kv?limit=1", "").await["count"], 3);
    assert_eq!(*server.taken.borrow(), asked + 1);
}

/// Another member accepted the first attempt. This one has not applied it yet.
#[tokio::test]
async fn full_member_returns_result_of_retried_write() {
    let mut server = Server::with_quota(Limits::default(), OriginPolicy::default(), 100).await;
    server.ask(request_with("PUT", "kv/a", "", &"x".repeat(90))).await;
    let rejection = async { while server.ask(request_with("PUT", "kv/b", "", "1")).await.status != 507 {} };
    timeout(TIMEOUT, rejection).await.unwrap();
    assert_eq!(server.ask(request_with("POST", "kv/n?add=1", "", "")).await.status, 507);
    server.mode.send_replace(Mode::Hold);
    let other_member = server.other_member.clone();
    let first = tokio::spawn(async move {
        let then =
            vec![Op::Put { key: b"c"[..].into(), value: Some(b"1"[..].into()), lease: LeaseOption::None, prev: false }];
        other_member.session(&caller()).transact(vec![Block { then, ..Block::default() }], Some(b"once")).await
    });
    server.holds(1).await;
    let mut client = server.client().await;
    client.send(request_with("PUT", "kv/c", "idempotency-key: once\r\n", "1")).await;
    server.holds(2).await;
    server.mode.send_replace(Mode::Apply);
    assert!(first.await.unwrap().is_ok());
    assert_eq!(client.receive().await.status, 204);
}

/// The disk was full only after the first attempt.
#[tokio::test]
async fn retry_on_full_disk_gets_original_response() {
    let server = Server::start().await;
    let add = |key| request_with("POST", "kv/n?add=1", &format!("idempotency-key: {key}\r\n"), "");
    let first = server.ask(add("a")).await;
    server.mode.send_replace(Mode::Reject(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    let again = server.ask(add("a")).await;
    assert_eq!((again.status, again.text(), again.header("etag")), (200, first.text(), first.header("etag")));
    assert_eq!(server.ask(add("b")).await.status, 507);
}

/// Without a key, the second attempt could be applied, too.
#[tokio::test]
async fn unknown_outcome_may_be_retried_with_a_key() {
    let server = Server::start().await;
    server.mode.send_replace(Mode::Reject(Failure::Unknown));
    let mut client = server.client().await;
    for (headers, retryable) in [("", false), ("idempotency-key: a\r\n", true)] {
        let problem = client.v1("POST", "kv/n?add=1", headers, "").await;
        let problem: Value = serde_json::from_str(problem.text()).unwrap();
        assert_eq!((&problem["outcome"], &problem["retryable"]), (&json!("unknown"), &json!(retryable)));
    }
}

#[tokio::test]
async fn pages_show_one_revision() {
    let server = Server::start().await;
    let mut client = server.client().await;
    for key in ["b", "a", "c", "%ff"] {
        client.v1("PUT", &format!("kv/{key}"), "", "old").await;
    }
    let first = client.json("GET", "kv?limit=2", "").await;
    assert_eq!((&first["revision"], &first["count"], &first["kvs"][1]["key"]), (&json!(5), &json!(4), &json!("b")));
    client.v1("PUT", "kv/c", "", "new").await;
    client.v1("PUT", "kv/d", "", "new").await;
    let cursor = first["cursor"].as_str().unwrap();
    let second = client.json("GET", &format!("kv?limit=2&cursor={cursor}"), "").await;
    assert_eq!((&second["revision"], &second["count"], &second["cursor"]), (&json!(5), &json!(4), &Value::Null));
    assert_eq!((&second["kvs"][0]["value"], &second["kvs"][1]["key_base64"]), (&json!("old"), &json!("/w==")));
    for (path, headers) in [("kv?revision=6&", ""), ("kv?", "accept: application/x-ndjson\r\n"), ("history?", "")] {
        let misused = client.v1("GET", &format!("{path}cursor={cursor}"), headers, "").await;
        assert_eq!((misused.status, misused.text().contains("cursor")), (400, true), "{path}");
    }
    client.send(request_with("GET", "kv?keys_only", "accept: application/x-ndjson\r\n", "")).await;
    let lines = client.read_until("\r\n0\r\n\r\n").await;
    assert_eq!(lines.matches("{\"key").count(), 5, "{lines}");
    for header in ["X-Accel-Buffering: no", "Cache-Control: no-store, no-transform", "Transfer-Encoding: chunked"] {
        assert!(lines.contains(header), "{lines}");
    }
    assert_eq!(client.json("GET", "kv?start=b&end=d&count_only", "").await["count"], 2);
    for (method, target, body) in [
        ("DELETE", "kv?prefix=", ""),
        ("DELETE", "kv?start=", ""),
        ("DELETE", "kv?all=true&prefix=a", ""),
        ("POST", "txn", r#"{"then": [{"delete": {"prefix": ""}}]}"#),
    ] {
        assert_eq!(client.v1(method, target, "", body).await.status, 400, "{target}");
    }
    assert_eq!(client.json("DELETE", "kv?all=true", "").await, json!({ "deleted": 5, "revision": 8 }));
    assert_eq!(client.v1("DELETE", "kv", "", "").await.status, 400, "nothing says which keys");
    assert_eq!(client.v1("POST", "compact?revision=7", "", "").await.status, 204);
    let late = client.v1("GET", &format!("kv?cursor={cursor}"), "", "").await;
    assert_eq!(late.status, 410);
}

#[tokio::test]
async fn txn_runs_one_branch() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let txn = r#"{"if": [{"key": "stock", "exists": false}], "then": [{"put": {"key": "stock", "value": "1"}}],
        "else": [{"add": {"key": "stock", "by": -1}}, {"get": {"prefix": "st"}}]}"#;
    let response = client.json("POST", "txn", txn).await;
    assert_eq!(response, json!({ "revision": 2, "succeeded": true, "results": [{ "put": {} }] }));
    let response = client.json("POST", "txn", txn).await;
    assert_eq!((&response["succeeded"], &response["results"][0]["add"]["value"]), (&json!(false), &json!(0)));
    assert_eq!(response["results"][1]["get"]["kvs"][0]["value"], "0");
    for (wrong, why) in [
        ("{", "invalid transaction: it is not valid JSON"),
        (r#"{"then": [{"get": {"key": "a"}, "delete": {"key": "b"}}]}"#, "exactly one field"),
        (r#"{"fi": []}"#, "unknown field"),
        (r#"{"if": [{"key": "a"}]}"#, "exactly one of"),
        (r#"{"then": [{"put": {"value": "a"}}]}"#, "key is missing"),
        (r#"{"then": [{"put": {"key": "", "value": "a"}}]}"#, "the key is empty"),
        (r#"{"if": [{"key": "a", "is": "<", "exists": true}]}"#, "only the relation ="),
        (r#"{"then": [{"get": {"key": "a", "prev": true}}]}"#, "get does not accept prev"),
        (r#"{"then": [{"get": {"all": true}}]}"#, "get does not accept all"),
        (r#"{"then": [{"get": {"key": "a", "prefix": "a"}}]}"#, "either key, or prefix"),
        (r#"{"then": [{"put": {"key": "a", "value": "", "ttl": "soon"}}]}"#, "ttl must be a duration"),
        (r#"{"then": [{"put": {"key": "a", "value": "", "ttl": "5s", "keep_ttl": true}}]}"#, "keep_ttl cannot"),
        (r#"{"then": [{"delete": {"prefix": "job/", "limit": 1}}]}"#, "delete does not accept limit"),
    ] {
        let response = client.json("POST", "txn", wrong).await;
        assert!(response["detail"].as_str().unwrap().contains(why), "{wrong}: {response}");
    }
    client.v1("PUT", "kv/text", "", "x").await;
    let failed = r#"{"then": [{"put": {"key": "new", "value": "1"}}, {"add": {"key": "text", "by": 1}}]}"#;
    assert_eq!(client.v1("POST", "txn", "", failed).await.status, 409);
    assert_eq!(client.v1("GET", "kv/new", "", "").await.status, 404, "nothing of it happened");
}

#[tokio::test]
async fn txn_condition_uses_its_relation() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.v1("PUT", "kv/a", "", "x").await;
    for version in 0..3 {
        for (is, holds) in [("=", version == 1), ("!=", version != 1), ("<", 1 < version), (">", 1 > version)] {
            let txn = json!({ "if": [{ "key": "a", "is": is, "version": version }] }).to_string();
            assert_eq!(client.json("POST", "txn", &txn).await["succeeded"], holds, "{txn}");
        }
    }
}

#[tokio::test]
async fn invalid_target_is_rejected_with_a_reason() {
    let server = Server::start().await;
    for (method, target, status, why) in [
        ("GET", "kv?limit=0", 400, "limit= must be a positive integer"),
        ("GET", "kv?revision=1&at=5m", 400, "either revision= or at="),
        ("GET", "browse?limit=0", 400, "limit= must be from 1"),
        ("GET", "browse?only=values", 400, "only= must be prefixes or kvs"),
        ("GET", "history?limit=0", 400, "limit= must be from 1"),
        ("PUT", "kv/a?ttl=5s&lease=7", 400, "either ttl or lease"),
        ("DELETE", "kv?all=yes", 400, "all= must be true or false"),
        ("GET", "leases/0", 400, "a lease ID must be a positive integer"),
        ("GET", "users/a/invented", 404, "no such path"),
        ("GET", "roles/a/invented", 404, "no such path"),
    ] {
        let response = server.ask(request_with(method, target, "", "")).await;
        assert_eq!((response.status, response.text().contains(why)), (status, true), "{target}: {}", response.text());
    }
}

/// It writes nothing, so it also works while the disk is full.
#[tokio::test]
async fn txn_that_only_reads_needs_no_log_entry() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.v1("PUT", "kv/a", "", "1").await;
    let index = client.v1("GET", "kv/a", "", "").await.header("x-raft-index").map(str::to_owned);
    server.mode.send_replace(Mode::Reject(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) })));
    let read = client.v1("POST", "txn", "", r#"{"then": [{"get": {"key": "a"}}]}"#).await;
    assert_eq!((read.status, read.header("x-raft-index").map(str::to_owned)), (200, index));
    assert!(read.text().contains(r#""value":"1""#), "{}", read.text());
}

/// Patroni tries one thing, and another one if that fails.
#[tokio::test]
async fn txn_runs_nested_txn() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let txn = r#"{"if": [{"prefix": "lock/", "exists": false}], "then": [{"put": {"key": "lock/a", "value": "1"}}],
        "else": [{"append": {"key": "log", "value": "late"}}, {"txn": {"if": [{"key": "log", "exists": false}],
        "then": [{"get": {"key": "log"}}]}}]}"#;
    assert_eq!(client.json("POST", "txn", txn).await["succeeded"], true);
    let response = client.json("POST", "txn", txn).await;
    assert_eq!(
        (&response["succeeded"], &response["results"][0]),
        (&json!(false), &json!({ "append": { "length": 4 } }))
    );
    let inner = &response["results"][1]["txn"];
    assert_eq!(inner["succeeded"], true, "its condition sees the state before the whole transaction");
    assert_eq!(inner["results"][0]["get"]["kvs"][0]["value"], "late", "its operation sees the earlier one");
    let mut nested = r#"{"if": [{"key": "a", "exists": true}]}"#.to_owned();
    (0..10).for_each(|_| nested = format!(r#"{{"then": [{{"txn": {nested}}}]}}"#));
    assert_eq!(client.v1("POST", "txn", "", &nested).await.status, 200);
    let many = [r#"{"get": {"key": "a"}}"#; 5001].join(",");
    let too_many = format!(r#"{{"then": [{many}, {{"txn": {{"then": [{many}]}}}}]}}"#);
    assert_eq!(client.v1("POST", "txn", "", &too_many).await.status, 413);
}

#[tokio::test]
async fn retried_request_gets_first_response() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let add = client.v1("POST", "kv/n?add=5", "idempotency-key: one\r\n", "").await;
    let again = client.v1("POST", "kv/n?add=5", "idempotency-key: one\r\n", "").await;
    assert_eq!((add.text(), again.text(), again.header("etag")), ("5", "5", Some("\"2\"")));
    let other = client.v1("POST", "kv/n?add=6", "idempotency-key: one\r\n", "").await;
    assert_eq!(other.status, 422);
    assert_eq!(client.v1("GET", "kv/n", "", "").await.text(), "5");
    for _ in 0..2 {
        let grant = client.v1("POST", "leases?ttl=30s&id=7", "idempotency-key: two\r\n", "").await;
        assert_eq!(grant.status, 201);
    }
}

#[tokio::test]
async fn reverse_list_pages_back_at_one_revision() {
    let server = Server::start().await;
    let mut client = server.client().await;
    for key in ["a", "b/1", "b/2", "b/3", "b/4", "c", "d"] {
        client.v1("PUT", &format!("kv/{key}"), "", "x").await;
    }
    let keys = |page: &Value| Value::from_iter(page["kvs"].as_array().unwrap().iter().map(|kv| kv["key"].clone()));
    let target = "kv?prefix=b/&reverse=true&limit=2";
    let after = |page: &Value| format!("{target}&cursor={}", page["cursor"].as_str().unwrap());
    let first = client.json("GET", target, "").await;
    assert_eq!((keys(&first), &first["count"]), (json!(["b/4", "b/3"]), &json!(4)));
    client.v1("DELETE", "kv/b/2", "", "").await;
    let second = client.json("GET", &after(&first), "").await;
    assert_eq!((keys(&second), second.get("cursor")), (json!(["b/2", "b/1"]), None));

    // The cursor of another list does not widen the range.
    let other = client.json("GET", "kv?reverse&limit=1", "").await;
    assert_eq!(keys(&client.json("GET", &after(&other), "").await), keys(&first));
    assert_eq!(client.v1("GET", target, "accept: application/x-ndjson\r\n", "").await.status, 400);
}

#[tokio::test]
async fn booleans_may_be_written_as_in_python() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.v1("PUT", "kv/k", "", "x").await;
    let entry = &client.json("GET", "kv?keys_only=True&count_only=False", "").await["kvs"][0];
    assert_eq!((&entry["key"], entry.get("value")), (&json!("k"), None));
    assert_eq!(client.v1("DELETE", "kv?all=False", "", "").await.status, 400);
    assert_eq!(client.json("DELETE", "kv?all=True", "").await["deleted"], 1);
}

/// Returns the ID of the `number`th change of a revision.
fn event_id(revision: u64, number: u64) -> String {
    format!("{revision}.{number}.{CLUSTER_ID}")
}

#[tokio::test]
async fn watch_resumes_after_last_event() {
    let server = Server::start().await;
    let (mut client, mut watcher) = (server.client().await, server.client().await);
    client.v1("PUT", "kv/a/1", "", "x").await;
    client.v1("PUT", "kv/b", "", "y").await;
    client.v1("DELETE", "kv/a/1", "", "").await;
    watcher.send(request_with("GET", "watch?prefix=a/&revision=1&prev", "", "")).await;
    let stream = watcher.read_until(&format!("id: {}\n", event_id(4, 1))).await;
    let first = format!("event: put\nid: {}\ndata: {{\"revision\":2,\"key\":\"a/1\",\"value\":\"x\"", event_id(2, 1));
    assert!(stream.contains(&first), "{stream}");
    assert!(stream.contains("event: delete") && !stream.contains("\"y\""), "{stream}");
    client.v1("PUT", "kv/a/2", "", "live").await;
    assert!(watcher.read_until("live").await.contains(&event_id(5, 1)));

    let target = format!("watch?prefix=a/&wait=10s&last_event_id={}", event_id(2, 1));
    let next = client.json("GET", &target, "").await;
    assert_eq!((&next["events"][0]["type"], &next["last_event_id"]), (&json!("delete"), &json!(event_id(5, 1))));
    // A reconnecting browser sends its original URL and the last event ID.
    let again = client.v1("GET", &target, &format!("last-event-id: {}\r\n", event_id(4, 1)), "").await;
    assert!(again.text().contains("live") && !again.text().contains("delete"), "{}", again.text());
    let none = client.json("GET", "watch?key=z&wait=10ms", "").await;
    assert_eq!((&none["events"], &none["last_event_id"]), (&json!([]), &json!(event_id(6, 0))));
    // Another member has sent these events already. This one has not applied them yet.
    let ahead = client.json("GET", &format!("watch?prefix=a/&wait=10ms&last_event_id={}", event_id(100, 2)), "").await;
    assert_eq!(ahead["last_event_id"], event_id(100, 2));
    client.v1("POST", "compact?revision=5", "", "").await;
    assert_eq!(client.v1("GET", "watch?revision=4", "", "").await.status, 410);
}

/// Python's HTTP clients guess the encoding of a stream, and split it on Unicode's line breaks.
#[tokio::test]
async fn streams_declare_utf8_and_escape_line_breaks() {
    let server = Server::start().await;
    assert_eq!(server.client().await.v1("PUT", "kv/k", "", "✅\u{85}ü\u{2028}\u{2029}.").await.status, 204);
    for (target, headers, kind) in [
        ("watch?initial", "", "text/event-stream; charset=utf-8"),
        ("kv", "accept: application/x-ndjson\r\n", "application/x-ndjson; charset=utf-8"),
    ] {
        let mut client = server.client().await;
        client.send(request_with("GET", target, headers, "")).await;
        assert_eq!(client.head().await.header("content-type"), Some(kind));
        client.read_until("\"value\":").await;
        assert_eq!(client.read_until(".\"").await, r#""✅\u0085ü\u2028\u2029.""#);
    }
}

/// A browser reconnects after a stream has ended, but not after an error status.
#[tokio::test]
async fn watch_on_starting_member_is_told_to_reconnect() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut watcher = Client { stream, read: Vec::new() };
    watcher.send(request_with("GET", "watch", "accept: text/event-stream\r\n", "")).await;
    tokio::spawn(port::Starting::default().serve_until(vec![listener], Default::default(), CancellationToken::new()));
    let head = watcher.head().await;
    assert_eq!((head.status, head.header("content-type")), (200, Some("text/event-stream; charset=utf-8")));
    watcher.read_until("retry: 1000\n\n").await;
}

#[tokio::test]
async fn write_on_starting_member_gets_a_json_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let mut client = Client { stream, read: Vec::new() };
    client.send(request_with("PUT", "kv/a", "", "1")).await;
    tokio::spawn(port::Starting::default().serve_until(vec![listener], Default::default(), CancellationToken::new()));
    let response = client.receive().await;
    assert_eq!((response.status, response.header("content-type")), (503, Some("application/problem+json")));
    assert!(response.text().contains(r#""outcome":"not_applied","retryable":true"#), "{}", response.text());
}

#[tokio::test]
async fn verdict_names_a_member_that_rejects_writes() {
    let server = Server::start().await;
    let response = server.client().await.v1("GET", "verdict", "", "").await;
    let verdict = response.text();
    assert!(verdict.contains(r#""slow_parts":"member 1 is rejecting excess writes""#), "{verdict}");
}

/// Progress must not include the revision that a watcher is waiting for. A later start revision is
/// rejected, because it can only come from before the cluster was re-created.
#[tokio::test]
async fn progress_names_no_future_revision() {
    let server = Server::start().await;
    let mut watcher = server.client().await;
    let rejection = watcher.v1("GET", "watch?revision=3", "", "").await;
    assert_eq!((rejection.status, rejection.text().contains("in the future")), (400, true), "{}", rejection.text());
    watcher.send(request_with("GET", "watch?revision=2", "", "")).await;
    let progress = watcher.read_until("data: ").await + &watcher.read_until("}").await;
    assert!(progress.contains("event: progress") && progress.ends_with("{\"revision\":1}"), "{progress}");
}

/// The client got its position before the cluster was re-created.
#[tokio::test]
async fn position_from_another_cluster_is_rejected() {
    let server = Server::start().await;
    let mut client = server.client().await;
    for key in ["a", "b"] {
        client.v1("PUT", &format!("kv/{key}"), "", "x").await;
    }
    let cursor = client.json("GET", "kv?limit=1", "").await["cursor"].as_str().unwrap().to_owned();
    assert_eq!(client.json("GET", &format!("kv?cursor={cursor}"), "").await["kvs"][0]["key"], "b");
    let mut other = BASE64_URL_SAFE_NO_PAD.decode(&cursor).unwrap();
    other[0] ^= 1;
    let other = BASE64_URL_SAFE_NO_PAD.encode(other);
    for target in [format!("kv?cursor={other}"), "watch?last_event_id=2.1.00000000000000aa".to_owned()] {
        let rejection = client.v1("GET", &target, "", "").await;
        assert_eq!((rejection.status, rejection.text().contains("another_cluster")), (410, true), "{target}");
    }
}

#[tokio::test]
async fn leases_are_granted_renewed_and_revoked() {
    let server = Server::start().await;
    let mut client = server.client().await;
    assert_eq!(client.json("POST", "leases?ttl=30s&id=7", "").await, json!({ "lease": 7, "ttl_ms": 30_000 }));
    assert_eq!(client.v1("POST", "leases?ttl=30s&id=7", "", "").await.status, 409);
    assert_eq!(client.v1("PUT", "kv/k?lease=7", "", "v").await.status, 204);
    assert_eq!(client.v1("PUT", "kv/k?lease=8", "", "v").await.status, 404);
    assert_eq!(client.json("GET", "leases/7", "").await["keys"], json!([{ "key": "k" }]));
    assert_eq!(client.json("POST", "leases/7", "").await["ttl_ms"], 30_000);
    assert_eq!(client.json("GET", "leases", "").await["leases"], json!([7]));
    assert_eq!(client.v1("DELETE", "leases/7", "", "").await.status, 204);
    assert_eq!(client.v1("GET", "kv/k", "", "").await.status, 404);
    assert_eq!(client.v1("GET", "leases/7", "", "").await.status, 404);
}

#[tokio::test]
async fn members_have_a_path_of_their_own() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let member = json!({
        "id": 7, "name": "seven", "urls": ["http://a:1"], "client_urls": ["http://a:2"], "votes": true, "leads": true,
        "up": true, "behind": 3, "health": "healthy",
    });
    assert_eq!(client.json("GET", "members", "").await, json!({ "members": [&member] }));
    assert_eq!(client.json("GET", "members/7", "").await, member);
    for (method, target, body, status, what) in [
        ("GET", "members/8", "", 404, "there is no member 8"),
        ("GET", "members/x", "", 400, "a positive integer"),
        ("PUT", "members/5", "http://a:1+http://b:1", 204, ""),
        ("PUT", "members/5", "a:1", 400, "looks like http://"),
        ("PUT", "members/5?vote", "http://a:1", 400, "unknown parameter 'vote'"),
        ("PUT", "members/5", &"x".repeat(9000), 413, "not exceed 8192 bytes"),
        ("PUT", "members/4", "http://a:1", 409, "the last voter"),
        ("DELETE", "members/4", "", 409, "the last voter"),
        ("DELETE", "members/5", "", 204, ""),
        ("POST", "members", "http://a:1", 201, "{\"id\":5}"),
        ("POST", "members?learner", "", 400, "http://"),
        ("POST", "members/5/promote", "", 204, ""),
        ("POST", "members/5/lead", "", 204, ""),
        ("GET", "members/5/lead", "", 405, "only POST"),
        ("POST", "members/5/demote", "", 404, "no such path"),
        ("POST", "members/5", "", 405, "PUT, DELETE"),
    ] {
        let response = server.ask(request_with(method, target, "", body)).await;
        assert_eq!(response.status, status, "{method} {target}: {}", response.text());
        assert!(response.text().contains(what), "{method} {target}: {}", response.text());
    }
    server.mode.send_replace(rejected(Rejection::NoLeader));
    assert_eq!(client.v1("GET", "members", "", "").await.status, 503);
}

#[tokio::test]
async fn conditional_put_does_not_add_member() {
    let server = Server::start().await;
    for (target, status) in [("members/7", 204), ("members/5", 412)] {
        let response = server.ask(request_with("PUT", target, "if-match: *\r\n", "http://b:1")).await;
        assert_eq!(response.status, status, "{target}: {}", response.text());
    }
}

#[tokio::test]
async fn txn_returns_previous_values() {
    let server = Server::start().await;
    server.other_client().put(b"k", &[0xff]).await.unwrap();
    let txn =
        r#"{"then": [{"put": {"key": "k", "value": "v", "prev": true}}, {"delete": {"key": "k", "prev": true}}]}"#;
    let results = &server.client().await.json("POST", "txn", txn).await["results"];
    assert_eq!(results[0], json!({ "put": { "prev": { "value_base64": "/w==", "mod_revision": 2 } } }));
    let prev = json!({ "key": "k", "value": "v", "create_revision": 2, "mod_revision": 3, "version": 2, "lease": 0 });
    assert_eq!(results[1], json!({ "delete": { "deleted": 1, "prev": [prev] } }));
}

#[tokio::test]
async fn long_poll_fails_once_availability_ends() {
    let server = Server::start().await;
    server.availability.period().ended.cancel();
    assert_eq!(server.ask(get("v1/watch?wait=1m")).await.status, 503);
}

#[tokio::test]
async fn permission_with_key_and_prefix_is_rejected() {
    let server = Server::start().await;
    let permission = r#"{"access": "read", "key": "a", "prefix": "b"}"#;
    let received = server.ask(post("/v1/roles/app/permissions", permission)).await;
    assert_eq!((received.status, received.text().contains("use either key, or prefix")), (400, true));
}

#[tokio::test]
async fn lock_and_lease_reject_parameters_in_a_body() {
    let server = Server::start().await;
    let long = format!(r#"{{"value": "{}"}}"#, "x".repeat(100));
    for target in ["leases?ttl=1m&id=1", "leases/1", "locks/report?lease=1"] {
        for body in [r#"{"wait":"10s"}"#, "wait=10s", r#"{"lease":2}"#, &long] {
            let problem = server.client().await.json("POST", target, body).await;
            assert!(problem["status"] == 400 && problem["detail"].to_string().contains("takes no body"), "{problem}");
        }
    }
    let mut client = server.client().await;
    for body in ["", "{}", "{ }\n", "null", r#""""#, "[]"] {
        let lease = client.json("POST", "leases?ttl=1m", body).await["lease"].clone();
        assert_eq!(client.json("POST", &format!("locks/{lease}?lease={lease}"), body).await["lease"], lease);
    }
    assert_eq!(client.json("POST", "leases?ttl=1m&id=77", r#"{"ttl":"1m"}"#).await["lease"], 77);
    for target in ["leases/77", "locks/report?lease=77"] {
        for body in [r#"{"lease":77}"#, r#"{"lease":"77"}"#, "lease=77"] {
            assert_eq!(client.json("POST", target, body).await["lease"], 77);
        }
    }
}

#[tokio::test]
async fn write_rejects_a_body_that_it_would_ignore() {
    let server = Server::start().await;
    server.client().await.v1("PUT", "kv/n", "", "1").await;
    for (method, target) in [
        ("DELETE", "kv?start=a"),
        ("DELETE", "kv/n"),
        ("POST", "kv/n?add=1"),
        ("POST", "compact?revision=2"),
        ("DELETE", "members/2"),
        ("DELETE", "roles/app/permissions?start=a"),
    ] {
        for body in ["end=b", "dry_run", r#"{"dry_run":true}"#, r#"["a"]"#, "5"] {
            let problem = server.client().await.json(method, target, body).await;
            assert!(problem["status"] == 400 && problem["detail"].to_string().contains("takes no body"), "{problem}");
        }
    }
    assert_eq!(server.client().await.json("GET", "kv/n", "end=b").await, 1);
    for body in ["", "{}", "{ }\n", "null", "prefix=n"] {
        let mut client = server.client().await;
        client.v1("PUT", "kv/n", "", "1").await;
        assert_eq!(client.json("DELETE", "kv?prefix=n", body).await["deleted"], 1, "{body}");
    }
}

#[tokio::test]
async fn taken_lock_names_a_key_that_is_no_client() {
    let server = Server::start().await;
    let mut client = server.client().await;
    for target in ["leases?ttl=1m&id=1", "leases?ttl=1m&id=2", "locks/report?lease=2"] {
        client.json("POST", target, "").await;
    }
    client.v1("PUT", "kv/app/jobs/a", "", "1").await;
    for (name, cause) in [("app", "app/jobs/a"), ("report", "another client holds the lock")] {
        let problem = client.json("POST", &format!("locks/{name}?lease=1"), "").await;
        assert!(problem["status"] == 409 && problem["detail"].to_string().contains(cause), "{problem}");
    }
}
