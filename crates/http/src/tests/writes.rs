//! Every write request, combined with every precondition and every reason for rejection.

use raftkv_cluster::MemberId;
use serde_json::Value;

use super::*;

/// Method, target and body of a request, and whether it can make the store larger.
type Write = (&'static str, &'static str, &'static str, bool);

/// All requests that change something. Each one succeeds after [`prepare`].
const WRITES: [Write; 20] = [
    ("PUT", "/k", "v", true),
    ("PUT", "/v1/kv/k", "v", true),
    ("PUT", "/v1/kv/k?ttl=30s", "v", true),
    ("PUT", "/v1/kv/k?lease=7", "v", true),
    ("POST", "/v1/kv/n?add=1", "", true),
    ("DELETE", "/v1/kv/k", "", false),
    ("DELETE", "/v1/kv?prefix=k", "", false),
    ("POST", "/v1/txn", r#"{"then": [{"put": {"key": "k", "value": "v"}}]}"#, true),
    ("POST", "/v1/txn", r#"{"if": [{"key": "k", "exists": false}], "else": [{"delete": {"key": "k"}}]}"#, false),
    ("POST", "/v1/leases?ttl=30s", "", true),
    ("POST", "/v1/leases/7", "", false),
    ("DELETE", "/v1/leases/7", "", false),
    ("POST", "/v1/compact?revision=2", "", false),
    ("POST", "/v1/members", "http://a:1", false),
    ("PUT", "/v1/members/5", "http://a:1", false),
    ("DELETE", "/v1/members/5", "", false),
    ("POST", "/v1/members/5/promote", "", false),
    ("POST", "/v1/members/5/lead", "", false),
    ("POST", "/5", "http://a:1", false),
    ("DELETE", "/5", "", false),
];

/// The changes of users and roles, in an order in which they succeed. They take no conditions.
const AUTH_WRITES: [(&str, &str, &str); 13] = [
    ("DELETE", "/v1/auth/tokens", ""),
    ("POST", "/v1/roles", r#"{"name": "r"}"#),
    ("POST", "/v1/roles/r/permissions", r#"{"access": "read", "key": "k"}"#),
    ("DELETE", "/v1/roles/r/permissions?key=k", ""),
    ("POST", "/v1/users", r#"{"name": "u"}"#),
    ("PUT", "/v1/users/u/password", r#"{"password": "p"}"#),
    ("PUT", "/v1/users/u/roles/r", ""),
    ("DELETE", "/v1/users/u/roles/r", ""),
    ("DELETE", "/v1/users/u", ""),
    ("DELETE", "/v1/roles/r", ""),
    ("PUT", "/v1/users/root/roles/root", ""),
    ("PUT", "/v1/auth", r#"{"enabled": true}"#),
    ("POST", "/v1/auth/tokens", r#"{"user": "root", "password": "p"}"#),
];

const AUTH_READS: [&str; 5] = ["/v1/auth", "/v1/users", "/v1/users/root", "/v1/roles", "/v1/roles/root"];

/// The requests of a lock, in an order in which they succeed. They take no conditions.
const LOCK_REQUESTS: [(&str, &str); 3] =
    [("POST", "/v1/locks/l?lease=7"), ("GET", "/v1/locks/l"), ("DELETE", "/v1/locks/l?lease=7")];

/// They take no conditions.
const MAINTENANCE: [(&str, &str); 3] = [("POST", "/v1/verify"), ("POST", "/v1/erase"), ("POST", "/v1/undo?revision=2")];

const READS: [&str; 20] = [
    "/k",
    "/status",
    "/metrics",
    "/v1/kv/k",
    "/v1/kv",
    "/v1/watch?wait=1ms",
    "/v1/leases",
    "/v1/leases/7",
    "/v1/members",
    "/v1/members/7",
    "/v1/discovery",
    "/v1/positions",
    "/v1/verdict",
    "/v1/clients",
    "/v1/browse",
    "/v1/history",
    "/v1/backup",
    "/v1/openapi.json",
    "/v1/locks",
    "/v1/auth/whoami",
];

fn with_headers(method: &str, target: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("{method} {target} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {length}\r\n\r\n{body}")
}

/// Another member writes what the requests need.
async fn prepare(server: &Server) {
    for (key, value) in [("k", "v"), ("n", "1")] {
        server.other_client().put(key.as_bytes(), value.as_bytes()).await.unwrap();
    }
    if server.other_client().lease(7, false).await.unwrap().value.is_none() {
        server.other_client().grant(7, 30_000, None).await.unwrap();
    }
}

/// Returns everything that a write can change.
async fn state(server: &Server) -> Value {
    let mut status: Value = serde_json::from_slice(&server.ask(get("status")).await.body).unwrap();
    ["revision", "state_hash", "leases", "compacted"].map(|name| status[name].take()).to_vec().into()
}

/// Returns all writes, without and (where supported) with a unique `Idempotency-Key`.
fn with_and_without_key() -> Vec<(String, Write)> {
    let keyed = WRITES.into_iter().filter(|(_, target, ..)| !changes_member(target)).enumerate();
    let keyed = keyed.map(|(nth, write)| (format!("idempotency-key: {nth}\r\n"), write));
    WRITES.into_iter().map(|write| (String::new(), write)).chain(keyed).collect()
}

/// Returns whether this is a raftexample-style membership change.
fn changes_member(target: &str) -> bool {
    target == "/5"
}

/// A new request must be added to the tables above.
#[test]
fn tables_have_every_request_of_the_api() {
    let api: Value = serde_json::from_str(include_str!("../rest/v1/openapi.json")).unwrap();
    let tested =
        WRITES.map(|(method, target, ..)| (method, target)).into_iter().chain(READS.map(|target| ("GET", target)));
    let auth = AUTH_WRITES.map(|(method, target, _)| (method, target));
    let tested: Vec<_> = tested
        .chain(auth)
        .chain(LOCK_REQUESTS)
        .chain(MAINTENANCE)
        .chain(AUTH_READS.map(|target| ("GET", target)))
        .collect();
    for (path, operations) in api["paths"].as_object().unwrap() {
        let is_path = |target: &str| {
            let parts: Vec<&str> = target.split('?').next().unwrap().split('/').collect();
            let names = path.split('/');
            names.clone().count() == parts.len()
                && names.zip(parts).all(|(name, part)| name == part || name.starts_with('{'))
        };
        for method in
            operations.as_object().unwrap().keys().filter(|name| !["parameters", "head"].contains(&name.as_str()))
        {
            let is_tested = tested.iter().any(|(other, target)| *other == method.to_uppercase() && is_path(target));
            assert!(is_tested, "{method} {path}");
        }
    }
}

/// A client that sends a condition relies on it. None of these holds.
#[tokio::test]
async fn condition_is_honored_or_rejected() {
    let server = Server::start().await;
    for (method, target, body, _) in WRITES {
        for condition in [
            "if-match: \"999999\"",
            "if-none-match: *",
            "if-match: \"1\"\r\nif-match: \"999999\"",
            "if-unmodified-since: Thu, 01 Jan 1970 00:00:00 GMT",
            "if-modified-since: Fri, 01 Jan 2100 00:00:00 GMT",
            "if-range: \"999999\"",
            "if: (<opaquelocktoken:1>)",
            "range: bytes=0-0",
            "content-range: bytes 1-1/2",
            "expect: a-miracle",
            "idempotency-key: ",
            "idempotency-key: 1\r\nidempotency-key: 2",
        ] {
            prepare(&server).await;
            let before = state(&server).await;
            let response = server.ask(with_headers(method, target, &format!("{condition}\r\n"), body)).await;
            assert!((400..500).contains(&response.status), "{method} {target} with {condition}: {response:?}");
            let says_outcome = ["not applied", "not_applied"].iter().any(|outcome| response.text().contains(outcome));
            assert!(says_outcome, "{method} {target} with {condition}: {}", response.text());
            assert_eq!(state(&server).await, before, "{method} {target} with {condition}");
        }
    }
    for target in READS {
        for (condition, status) in [
            ("if-match: \"999999\"", 400),
            ("if-unmodified-since: Thu, 01 Jan 1970 00:00:00 GMT", 400),
            // The status shows that the response is complete.
            ("if-none-match: \"999999\"", 200),
            ("range: bytes=0-0", 200),
        ] {
            let response = server.ask(with_headers("GET", target, &format!("{condition}\r\n"), "")).await;
            assert_eq!(response.status, status, "GET {target} with {condition}: {}", response.text());
        }
    }
}

#[tokio::test]
async fn condition_on_maintenance_is_rejected() {
    let server = Server::start().await;
    prepare(&server).await;
    for (method, target) in MAINTENANCE {
        assert_eq!(server.ask(with_headers(method, target, "if-match: *\r\n", "")).await.status, 400, "{target}");
    }
}

#[tokio::test]
async fn condition_on_users_and_roles_is_rejected() {
    let server = Server::start().await;
    for (target, body) in [("/v1/users", r#"{"name": "root", "password": "p"}"#), ("/v1/roles", r#"{"name": "root"}"#)]
    {
        assert_eq!(server.ask(with_headers("POST", target, "", body)).await.status, 204);
    }
    for (method, target, body) in AUTH_READS.map(|target| ("GET", target, "")).into_iter().chain(AUTH_WRITES) {
        let condition = if method == "GET" { "if-match: *\r\n" } else { "idempotency-key: 1\r\n" };
        assert_eq!(server.ask(with_headers(method, target, condition, body)).await.status, 400, "{method} {target}");
        let response = server.ask(with_headers(method, target, "", body)).await;
        assert!(response.status < 300, "{method} {target}: {}", response.text());
    }
}

#[tokio::test]
async fn lock_retry_with_a_key_reports_the_present_state() {
    let server = Server::start().await;
    prepare(&server).await;
    let send = |(method, target)| server.ask(with_headers(method, target, "idempotency-key: 1\r\n", ""));
    let [acquire, _, release] = LOCK_REQUESTS;

    let (first, retry) = (send(acquire).await, send(acquire).await);
    assert_eq!((first.status, retry.status), (200, 200));
    assert_eq!(first.text(), retry.text(), "the fencing token stays the same");
    assert_eq!((send(release).await.status, send(release).await.status), (204, 204));
    let second = send(acquire).await;
    assert_ne!(second.text(), first.text(), "an acquisition never gets a stored result");
    assert_eq!(send(release).await.status, 204);
    assert_eq!(send(acquire).await.text(), second.text(), "a late copy of the release has no effect");

    assert_eq!(server.ask(with_headers("DELETE", "/v1/leases/7", "", "")).await.status, 204);
    assert_eq!(send(acquire).await.status, 404, "the lease has ended");
}

#[tokio::test]
async fn condition_on_a_lock_is_rejected() {
    let server = Server::start().await;
    prepare(&server).await;
    for (method, target) in LOCK_REQUESTS {
        assert_eq!(server.ask(with_headers(method, target, "if-match: *\r\n", "")).await.status, 400, "{method}");
        let response = server.ask(with_headers(method, target, "", "")).await;
        assert!(response.status < 300, "{method} {target}: {}", response.text());
    }
}

#[tokio::test]
async fn renewal_retry_with_a_key_sees_an_ended_lease() {
    let server = Server::start().await;
    prepare(&server).await;
    let renewal = with_headers("POST", "/v1/leases/7", "idempotency-key: 1\r\n", "");
    assert_eq!(server.ask(&renewal).await.status, 200);
    server.other_client().revoke(7, None).await.unwrap();
    assert_eq!(server.ask(&renewal).await.status, 404);
}

/// A retry has no further effect, or is rejected like the first attempt.
#[tokio::test]
async fn retried_write_takes_effect_once() {
    for (method, target, body, _) in WRITES {
        let server = Server::start().await;
        prepare(&server).await;
        let request = with_headers(method, target, "idempotency-key: one\r\n", body);
        let first = server.ask(&request).await;
        let after = state(&server).await;
        let second = server.ask(&request).await;
        assert_eq!((first.status, first.text()), (second.status, second.text()), "{method} {target}");
        assert_eq!(state(&server).await, after, "{method} {target}");
        assert_eq!(first.status == 400, changes_member(target), "{method} {target}: {}", first.text());
    }
}

/// Each row is a reason to reject all writes.
#[tokio::test]
async fn every_guard_stops_every_write() {
    let server = Server::start().await;
    prepare(&server).await;
    for (mode, status) in [
        (rejected(Rejection::NoLeader), 503),
        (rejected(Rejection::Busy), 503),
        (rejected(Rejection::Stopping), 503),
        (rejected(Rejection::Behind), 503),
        (rejected(Rejection::Diverged), 503),
        (rejected(Rejection::DiskFull { member: MemberId(1) }), 507),
        (Mode::Reject(Failure::Unknown), 504),
    ] {
        for (headers, (method, target, body, _)) in with_and_without_key() {
            server.mode.send_replace(mode);
            let response = server.ask(with_headers(method, target, &headers, body)).await;
            assert_eq!(response.status, status, "{method} {target} {headers}: {}", response.text());
        }
    }
}

#[tokio::test]
async fn full_store_rejects_every_write_that_grows_it() {
    for (headers, (method, target, body, grows)) in with_and_without_key() {
        let server = Server::with_quota(Limits::default(), OriginPolicy::default(), 400).await;
        prepare(&server).await;
        server.other_client().put(b"large", &[b'x'; 1000]).await.unwrap();
        let is_full = async { while server.ask(put("k", "v")).await.status != 507 {} };
        timeout(TIMEOUT, is_full).await.unwrap();
        let response = server.ask(with_headers(method, target, &headers, body)).await;
        assert_eq!(response.status == 507, grows, "{method} {target} {headers}: {}", response.text());
        assert!(grows || response.status < 300, "{method} {target} {headers}: {}", response.text());
    }
}

#[tokio::test]
async fn size_limits_apply_to_every_write() {
    let server = Server::start().await;
    let (key, value) = ("k".repeat(4097), "v".repeat(VALUE_BYTES_MAX + 1));
    let txn = |key: &str, value: &str| format!(r#"{{"then": [{{"put": {{"key": "{key}", "value": "{value}"}}}}]}}"#);
    let many = |value: &str| {
        let put = format!(r#"{{"put": {{"key": "k", "value": "{value}"}}}}"#);
        format!(r#"{{"then": [{}]}}"#, vec![put; 128].join(","))
    };
    for headers in ["", "idempotency-key: 1\r\n"] {
        for (method, target, body, status, what) in [
            ("PUT", format!("/{key}"), "v".to_owned(), 414, "the key is longer than 4096 bytes"),
            ("PUT", format!("/v1/kv/{key}"), "v".to_owned(), 414, "the key is longer than 4096 bytes"),
            ("POST", format!("/v1/kv/{key}?add=1"), String::new(), 414, "the key is longer than 4096 bytes"),
            ("DELETE", format!("/v1/kv/{key}"), String::new(), 414, "the key is longer than 4096 bytes"),
            ("POST", "/v1/txn".to_owned(), txn(&key, "v"), 414, "the key is longer than 4096 bytes"),
            ("PUT", "/k".to_owned(), value.clone(), 413, "the value is larger than 65536 bytes"),
            ("PUT", "/v1/kv/k".to_owned(), value.clone(), 413, "the value is larger than 65536 bytes"),
            ("PUT", "/v1/kv/k?ttl=5s".to_owned(), value.clone(), 413, "the value is larger than 65536 bytes"),
            ("POST", "/v1/txn".to_owned(), txn("k", &value), 413, "the value is larger than 65536 bytes"),
            ("POST", "/v1/txn".to_owned(), many(&"v".repeat(33 << 10)), 413, "the transaction is larger than 4 MiB"),
            ("POST", "/v1/txn".to_owned(), many(&value), 413, "transaction is limited to 8 MiB"),
            ("POST", "/v1/txn".to_owned(), many(&"v".repeat(31 << 10)), 200, "\"succeeded\":true"),
        ] {
            let (mut client, body_bytes) = (server.client().await, body.len());
            let response = client.ask(with_headers(method, &target, headers, &body)).await;
            let shown = target.get(..20).unwrap_or(&target);
            assert_eq!(response.status, status, "{method} {shown} with {body_bytes} bytes: {}", response.text());
            assert!(response.text().contains(what), "{method} {shown}: {}", response.text());
        }
    }
}
