//! The status, headers and body of each response.

use raftkv_cluster::MemberId;

use super::*;

#[tokio::test]
async fn written_value_is_read() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let put_response = client.ask(put("my-key", "hello")).await;
    assert_eq!((put_response.status, put_response.text()), (204, ""));
    for (name, value) in [
        ("x-raft-index", "2"),
        ("x-raft-term", "3"),
        ("x-raft-leader", "7"),
        ("etag", "\"2\""),
        ("x-content-type-options", "nosniff"),
        ("cache-control", "no-store"),
    ] {
        assert_eq!(put_response.header(name), Some(value), "{name}");
    }
    for target in ["/my-key", "/my%2Dkey", "http://localhost:1/my-key", "/my-key?consistency=stale", "/my-key?"] {
        let got = client.ask(request("GET", target)).await;
        assert_eq!((got.status, got.text()), (200, "hello"), "{target}");
        assert_eq!(got.header("content-type"), Some("text/plain; charset=utf-8"));
        assert_eq!(got.header("etag"), Some("\"2\""));
        assert_eq!(got.header("x-raft-index"), Some("2"));
        assert_eq!(got.header("x-content-type-options"), Some("nosniff"));
    }
    let head = client.ask(request("HEAD", "/my-key")).await;
    assert_eq!((head.status, head.header("content-length"), head.header("etag")), (200, Some("5"), Some("\"2\"")));
    let absent = client.ask(get("other")).await;
    absent.rejects(404, "Failed to GET\n");
    assert_eq!((absent.header("etag"), absent.header("x-raft-index")), (None, Some("2")));
    assert_eq!(client.ask(put("my-key", "")).await.status, 204);
    let empty = client.ask(get("my-key")).await;
    assert_eq!((empty.status, empty.text(), empty.header("etag")), (200, "", Some("\"3\"")));
    assert_eq!(client.ask(request("HEAD", "/my-key")).await.header("content-length"), Some("0"));
}

/// A client has seen two versions of a counter, and accepts either.
#[tokio::test]
async fn write_honors_a_list_of_etags() {
    let server = Server::start().await;
    let with = |headers: &str, request: String| request.replacen("host", &format!("{headers}\r\nhost"), 1);
    server.ask(with(r#"if-match: "1", "2""#, put("count", "0"))).await.rejects(412, "not applied");
    assert_eq!(server.ask(put("count", "0")).await.status, 204);
    for (headers, status, value) in [
        (r#"if-match: "1", "2""#, 204, "1"),
        (r#"if-match: W/"3","9""#, 204, "2"),
        (r#"if-match: "2", "3""#, 412, "3"),
        (r#"if-none-match: "3", "4""#, 412, "3"),
        ("if-match: \"3\", \"4\"\r\nif-none-match: \"4\"", 412, "3"),
        (r#"if-match: "4", *"#, 400, "3"),
        (r#"if-none-match: "2", "3""#, 204, "3"),
    ] {
        assert_eq!(server.ask(with(headers, put("count", value))).await.status, status, "{headers}");
        assert_eq!(server.ask(get("count")).await.text() == value, status == 204, "{headers}");
    }
    let delete = || with(r#"if-match: "4", "5""#, request("DELETE", "/v1/kv/count"));
    assert_eq!((server.ask(delete()).await.status, server.ask(delete()).await.status), (204, 412));
}

/// Two clients want the same lock.
#[tokio::test]
async fn short_path_honors_conditions() {
    let server = Server::start().await;
    let with = |headers: &str, value: &str| put("lock", value).replacen("host", &format!("{headers}\r\nhost"), 1);
    assert_eq!(server.ask(with("if-none-match: *", "first")).await.status, 204);
    let late = server.ask(with("if-none-match: *", "second")).await;
    late.rejects(412, "not applied: the condition does not hold; the key was last modified at revision 2");
    assert_eq!((late.header("etag"), late.header("x-raft-index")), (Some("\"2\""), Some("3")));
    assert_eq!(server.ask(with("if-match: \"2\"", "third")).await.status, 204);
    server.ask(with("if-match: \"2\"", "fourth")).await.rejects(412, "at revision 3");
    server.ask(with("if-match: \"0\"", "fourth")).await.rejects(400, "ETags of this key");
    for value in ["A", "B", "A"] {
        let headers = if value == "A" { "idempotency-key: 7" } else { "x: y" };
        assert_eq!(server.ask(with(headers, value)).await.status, 204);
    }
    assert_eq!(server.ask(get("lock")).await.text(), "B");
    for (tags, status) in [("\"1\", W/\"5\"", 304), ("*", 304), ("\"4\", \"other\"", 200)] {
        for method in ["GET", "HEAD"] {
            let known = request(method, "/lock").replacen("host", &format!("if-none-match: {tags}\r\nhost"), 1);
            let mut client = server.client().await;
            client.send(known).await;
            let response = client.head().await;
            assert_eq!((response.status, response.header("etag")), (status, Some("\"5\"")), "{method} {tags}");
        }
    }
}

/// A loop that deletes the keys 3, 2 and 1 must not remove the members 3, 2 and 1.
#[tokio::test]
async fn short_path_spares_member_with_name_of_key() {
    let server = Server::start().await;
    assert_eq!(server.ask(put("3", "v")).await.status, 204);
    for _ in 0..2 {
        for request in
            [request("DELETE", "/3"), request("DELETE", "/%33"), put("3", "http://a:1").replace("PUT", "POST")]
        {
            server.ask(request).await.rejects(409, "use /v1/kv/3 for the key, or /v1/members/3 for the member");
        }
        // The history still has the deleted key.
        server.ask(request("DELETE", "/v1/kv/3")).await;
    }
    server.ask(request("DELETE", "/03")).await.rejects(400, "/v1/kv/03 -XDELETE");
    assert_eq!(server.ask(request("DELETE", "/v1/members/3")).await.status, 204);
    assert_eq!(server.ask(request("DELETE", "/5")).await.status, 204, "there was never a key 5");
}

#[tokio::test]
async fn keys_and_values_are_any_bytes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let longest = "k".repeat(4096);
    let escaped = "%ff".repeat(4096);
    let keys =
        ["%00", "%ff%FE", "..", "../a", "a/../b", "/", "//", "a//b", "%2e%2e", "%252e", "a+b", "ü", &longest, &escaped];
    for (n, key) in keys.iter().enumerate() {
        // `..` and `%2e%2e` are one key, as they should be; hence each is read back before the next
        // is written.
        let mut raw = format!("PUT /{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4\r\n\r\n").into_bytes();
        let value = [0, 0xff, b'<', n as u8];
        raw.extend(value);
        assert_eq!(client.ask(raw).await.status, 204, "{key}");
        let got = client.ask(get(key)).await;
        assert_eq!((got.status, &got.body[..]), (200, &value[..]), "{key}");
    }
    assert_eq!(client.ask(get("b")).await.status, 404, "a/../b is not normalized");
    assert_eq!(client.ask(get("..")).await.body, client.ask(get("%2e%2e")).await.body);
}

#[tokio::test]
async fn request_without_key_gets_400_and_usage() {
    let server = Server::start().await;
    for method in ["GET", "PUT", "POST"] {
        let response = server.ask(request(method, "/")).await;
        assert_eq!(response.status, 400, "{method}");
        assert!(response.text().starts_with("the key is empty") && response.text().contains("-XPUT"), "{response:?}");
    }
}

#[tokio::test]
async fn invalid_request_gets_status_and_reason() {
    let server = Server::start().await;
    let long = format!("/{}", "k".repeat(4097));
    let table = [
        ("GET", "*", 400, "no path"),
        ("PUT", "/%zz", 400, "percent escape"),
        ("GET", "/%4", 400, "percent escape"),
        ("PUT", &long, 414, "longer than 4096"),
        ("GET", &long, 414, "longer than 4096"),
        ("GET", "/k?consistency=Stale", 400, "'Stale'"),
        ("GET", "/k?consistancy=stale", 400, "'consistancy'"),
        ("HEAD", "/k?x", 400, ""),
        ("GET", "/app/?recurse", 400, "/v1/kv?prefix=PREFIX"),
        ("PUT", "/app/?prefix=true", 400, "/v1/kv?prefix=PREFIX"),
        ("PUT", "/k?consistency=stale", 400, "'consistency'"),
        ("PUT", "/api/x", 409, "reserved"),
        ("PUT", "/%61pi/x", 409, "reserved"),
        ("PUT", "/v2/x", 409, "reserved"),
        ("PUT", "/v2/keys", 409, "reserved"),
        ("PUT", "/v3/kv", 409, "reserved"),
        ("PUT", "/raft/x", 409, "not applied"),
        ("PUT", "/ui/", 409, "reserved"),
        ("PUT", "/metrics", 409, "reserved"),
        ("PUT", "/livez", 409, "reserved"),
        ("PUT", "/readyz", 409, "reserved"),
        ("PUT", "/version", 409, "reserved"),
        ("PUT", "/status", 409, "reserved"),
        ("GET", "/api/v1/kv/k", 404, "reserved"),
        ("GET", "/%6detrics", 404, "reserved"),
        ("PUT", "/%6detrics", 409, "reserved"),
        ("DELETE", "/my-key", 400, "/v1/kv/my-key -XDELETE"),
        ("POST", "/my-key", 400, "ID"),
        ("POST", "/5", 400, "http://"),
        ("POST", "/0", 400, "IDs start at 1"),
        ("POST", "/+5", 400, "ID"),
        ("POST", "/5?x=1", 400, "x"),
        ("DELETE", "/0", 400, "IDs start at 1"),
        ("DELETE", "/4", 409, "the last voter"),
        ("DELETE", "/99999999999999999999999", 400, "ID"),
        ("PATCH", "/k", 405, "PUT, GET, HEAD, POST, DELETE"),
        ("OPTIONS", "*", 405, "PUT, GET, HEAD, POST, DELETE"),
        ("BREW", "/%zz", 405, "PUT, GET, HEAD, POST, DELETE"),
        ("POST", "/metrics", 405, "GET, HEAD, OPTIONS"),
        ("DELETE", "/api/v1/kv/k", 405, "GET, HEAD, OPTIONS"),
    ];
    let before = server.ask(put("k", "kept")).await;
    for (method, target, status, what) in table {
        let response = server.ask(request(method, target)).await;
        if method == "HEAD" {
            assert_eq!(response.status, status, "{method} {target}");
            continue;
        }
        response.rejects(status, what);
        match status {
            405 => assert!(response.header("allow").unwrap().starts_with(what), "{method} {target}"),
            _ => assert_eq!(response.header("allow"), None),
        }
    }
    assert_eq!(server.ask(get("k")).await.header("x-raft-index"), before.header("x-raft-index"), "none was applied");
    let rejection = server.ask(request("PUT", "/k?x=1")).await;
    assert_eq!((rejection.header("x-raft-index"), rejection.header("x-raft-leader")), (Some("2"), Some("7")));
}

#[tokio::test]
async fn rejected_request_keeps_connection() {
    let server = Server::start().await;
    let mut client = server.client().await;
    for (request, status) in [
        (put("%zz", "v"), 400),
        (put("metrics", "v"), 409),
        (put("k?x", "v"), 400),
        (put("k", "v").replace("PUT", "POST"), 400),
        (put("4", "v").replace("PUT", "POST"), 400),
        (put("4", "http://a:1").replace("PUT", "POST"), 409),
        (put("5", "http://a:1").replace("PUT", "POST"), 204),
        (put("5", "http://a:1/").replace("PUT", "POST"), 400),
        (put("5", "http://a:1+http://b:1").replace("PUT", "POST"), 204),
        (put("5", "http://a:1+http://a:1").replace("PUT", "POST"), 400),
        (put("k", "v").replace("PUT", "PATCH"), 405),
        (put("k", "v"), 204),
    ] {
        let response = client.ask(&request).await;
        assert_eq!((response.status, response.closes()), (status, false), "{request}");
    }
}

#[tokio::test]
async fn failed_proposal_gets_its_status() {
    let server = Server::start().await;
    for (mode, status, what) in [
        (rejected(Rejection::NoLeader), 503, "not applied: no leader"),
        (rejected(Rejection::Busy), 503, "not applied: too many"),
        (rejected(Rejection::Stopping), 503, "not applied: the member is stopping"),
        (rejected(Rejection::DiskHung), 503, "not applied: the disk does not respond; try another member"),
        (rejected(Rejection::DiskFull { member: MemberId(1) }), 507, "not applied: the disk of member 1 is full"),
        (Mode::Reject(Failure::Unknown), 504, "outcome unknown"),
    ] {
        server.mode.send_replace(mode);
        let response = server.ask(put("k", "v")).await;
        response.rejects(status, what);
        assert_eq!(response.header("retry-after"), (status == 503).then_some("1"));
        assert_eq!(response.header("x-raft-term"), Some("3"));
    }
    server.mode.send_replace(rejected(Rejection::NoLeader));
    server.leadership.send_replace(Leadership { term: 4, ..Leadership::default() });
    let response = server.ask(get("k")).await;
    response.rejects(503, "not read: no leader");
    assert_eq!((response.header("x-raft-leader"), response.header("x-raft-term")), (None, Some("4")));
    server.ask(get("k?consistency=stale")).await.rejects(404, "Failed to GET");
}

#[tokio::test]
async fn full_queue_rejects_writes() {
    let mut server = Server::start().await;
    server.mode.send_replace(Mode::Hold);
    let mut first = server.client().await;
    first.send(put("held", "v")).await;
    server.holds(1).await;
    server.mode.send_replace(Mode::Stalled);
    // The node has stalled. One proposal fits in the channel, so the other is rejected.
    let (mut one, mut other) = (server.client().await, server.client().await);
    one.send(put("one", "v")).await;
    other.send(put("other", "v")).await;
    let rejection = tokio::select! {
        response = one.receive() => response,
        response = other.receive() => response,
    };
    rejection.rejects(503, "not applied: too many requests in flight");
    assert_eq!(rejection.header("retry-after"), Some("1"));
    server.mode.send_replace(Mode::Apply);
    assert_eq!(first.receive().await.status, 204);
}

#[tokio::test]
async fn service_paths_respond() {
    let server = Server::start().await;
    assert_eq!(server.ask(put("k", "v")).await.status, 204);
    assert_eq!(server.ask(get("livez")).await.text(), "ok\n");
    assert_eq!(server.ask(get("readyz")).await.text(), "ok\n");
    let version: serde_json::Value = serde_json::from_slice(&server.ask(get("version")).await.body).unwrap();
    assert_eq!(version["version"], env!("CARGO_PKG_VERSION"));
    let response = server.ask(get("status")).await;
    assert_eq!(response.header("content-type"), Some("application/json"));
    let status: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!((&status["id"], &status["applied"], &status["revision"]), (&7.into(), &2.into(), &2.into()));
    let metrics = server.ask(get("metrics?x=1")).await;
    assert_eq!(metrics.header("content-type"), Some("text/plain; version=0.0.4; charset=utf-8"));
    assert!(metrics.text().contains("\nraftkv_store_keys 1\n"));
    let head = server.ask(request("HEAD", "/metrics")).await;
    assert_eq!(head.status, 200);
    server.mode.send_replace(rejected(Rejection::NoLeader));
    server.ask(get("readyz")).await.rejects(503, "not ready: not read: no leader");
    assert_eq!(server.ask(get("livez")).await.status, 200);
}

#[tokio::test]
async fn readiness_probe_times_out() {
    let limits = Limits { probe_timeout: Duration::from_millis(20), ..Limits::default() };
    let server = Server::with(limits).await;
    server.mode.send_replace(Mode::Hold);
    server.ask(get("readyz")).await.rejects(503, "not ready");
    server.ask(get("status")).await.rejects(503, "did not respond");
}

#[tokio::test]
async fn pipelined_responses_are_in_order() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let mut requests = String::new();
    for n in 0..40 {
        requests += &put("k", &n.to_string());
        requests += &get("k");
        requests += &request("HEAD", "/k");
        requests += &get("%zz");
    }
    client.send(&requests).await;
    for n in 0..40 {
        assert_eq!(client.receive().await.status, 204);
        assert_eq!(client.receive().await.text(), n.to_string());
        assert_eq!(client.head().await.status, 200);
        assert_eq!(client.receive().await.status, 400);
    }
}

/// With hyper's `pipeline_flush`, the first response would wait for the whole second request.
#[tokio::test]
async fn response_does_not_wait_for_next_request() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let next = get("k");
    client.send(put("k", "v") + &next[..9]).await;
    assert_eq!(client.receive().await.status, 204);
    client.send(&next[9..]).await;
    assert_eq!(client.receive().await.text(), "v");
}

#[tokio::test]
async fn http_1_0_client_is_served() {
    let server = Server::start().await;
    let mut client = server.client().await;
    assert_eq!(client.ask("PUT /k HTTP/1.0\r\ncontent-length: 1\r\n\r\nv").await.status, 204);
    client.closed().await;
    let mut client = server.client().await;
    let kept = client.ask("GET /k HTTP/1.0\r\nconnection: keep-alive\r\n\r\n").await;
    assert_eq!((kept.text(), kept.header("connection")), ("v", Some("keep-alive")));
    assert_eq!(client.ask("GET /k HTTP/1.0\r\n\r\n").await.text(), "v");
    client.closed().await;
}

/// `nc` closes its sending side after the request.
#[tokio::test]
async fn half_closed_client_gets_its_response() {
    let mut server = Server::start().await;
    server.mode.send_replace(Mode::Hold);
    let mut client = server.client().await;
    client.send(put("k", "v")).await;
    client.stream.shutdown().await.unwrap();
    server.holds(1).await;
    server.mode.send_replace(Mode::Apply);
    assert_eq!(client.receive().await.status, 204);
    client.closed().await;
}

#[tokio::test]
async fn body_in_chunks_is_accepted() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let chunked = "PUT /k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n";
    assert_eq!(client.ask(format!("{chunked}3\r\nabc\r\n4;x=y\r\ndefg\r\n0\r\nt: u\r\n\r\n")).await.status, 204);
    assert_eq!(client.ask(get("k")).await.text(), "abcdefg");
    assert_eq!(client.ask(format!("{chunked}0\r\n\r\n")).await.status, 204);
    assert_eq!(client.ask(get("k")).await.text(), "");
    let large = "0123456789abcdef".repeat(VALUE_BYTES_MAX / 16);
    assert_eq!(client.ask(put("k", &large)).await.status, 204);
    assert_eq!(client.ask(get("k")).await.text(), large);
    for byte in put("k", "one by one").as_bytes().chunks(1) {
        client.send(byte).await;
    }
    assert_eq!(client.receive().await.status, 204);
    assert_eq!(client.ask(get("k")).await.text(), "one by one");
}

#[tokio::test]
async fn expect_continue_gets_100_before_body() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let head = "PUT /k HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 5\r\n\r\n";
    client.send(head).await;
    assert_eq!(client.head().await.status, 100);
    assert_eq!(client.ask("hello").await.status, 204);
    assert_eq!(client.ask(get("k")).await.text(), "hello");
    // After a rejection, the server neither requests the body nor waits for it.
    let rejection = client.ask(head.replace("/k", "/metrics")).await;
    rejection.rejects(409, "reserved");
    assert!(rejection.closes());
    client.closed().await;
}

/// HAProxy checks with `OPTIONS`, by default for `/`, and sends neither `Host` nor credentials.
#[tokio::test]
async fn options_request_checks_the_health() {
    let server = Server::start().await;
    let script = r#"
        > auth/user/add {"name": "root", "options": {"no_password": true}} => {}
        > auth/user/grant {"user": "root", "role": "root"} => {}
        > auth/enable {} => {}
    "#;
    gateway::run(&server, script).await;
    let check = async |path| server.ask(format!("OPTIONS {path} HTTP/1.0\r\n\r\n")).await.status;
    for (mode, ready) in [(Mode::Apply, 200), (rejected(Rejection::NoLeader), 503)] {
        server.mode.send_replace(mode);
        for (path, status) in [("/", ready), ("/readyz", ready), ("/health", ready), ("/livez", 200)] {
            assert_eq!(check(path).await, status, "{path} {mode:?}");
        }
    }
    server.mode.send_replace(Mode::Apply);
    assert_eq!(check("/status").await, 401, "it needs credentials");
}
