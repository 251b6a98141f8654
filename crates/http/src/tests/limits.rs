//! Memory limits, timeouts and connection limits.

use super::*;

fn limits(net: raftkv_net::PortLimits) -> Limits {
    Limits { net, ..Limits::default() }
}

#[tokio::test]
async fn declared_length_is_rejected_before_body() {
    let server = Server::start().await;
    for expect in ["", "expect: 100-continue\r\n"] {
        for length in [VALUE_BYTES_MAX as u64 + 1, u64::MAX - 2] {
            let mut client = server.client().await;
            let head = format!("PUT /k HTTP/1.1\r\nhost: localhost\r\n{expect}content-length: {length}\r\n\r\n");
            let response = client.ask(head).await;
            response.rejects(413, "larger than 65536 bytes");
            assert!(response.closes());
            client.stream.shutdown().await.unwrap();
            client.closed().await;
        }
    }
}

/// The client can read the response although it keeps sending, because no reset overtakes it.
#[tokio::test]
async fn rejected_client_still_sending_gets_reason() {
    let server = Server::start().await;
    let client = server.client().await;
    let (read, mut write) = client.stream.into_split();
    let sending = tokio::spawn(async move {
        let head = format!("PUT /k HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", 8 << 20);
        write.write_all(head.as_bytes()).await.unwrap();
        write.write_all(&vec![b'v'; 8 << 20]).await.unwrap();
        write
    });
    let write = timeout(TIMEOUT, sending).await.unwrap().unwrap();
    let mut client = Client { stream: read.reunite(write).unwrap(), read: Vec::new() };
    client.receive().await.rejects(413, "larger");
}

#[tokio::test]
async fn endless_chunked_body_is_cut_off() {
    let server = Server::with(limits(raftkv_net::PortLimits {
        linger_timeout: Duration::from_millis(50),
        ..Default::default()
    }))
    .await;
    let client = server.client().await;
    let (read, mut write) = client.stream.into_split();
    let sending = tokio::spawn(async move {
        let head = b"PUT /k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n";
        write.write_all(head).await.unwrap();
        let chunk = [&b"1000\r\n"[..], &[b'v'; 4096], b"\r\n"].concat();
        // It ends when the server hangs up.
        while write.write_all(&chunk).await.is_ok() {}
        write
    });
    let mut response = vec![0; 64];
    timeout(TIMEOUT, read.readable()).await.unwrap().unwrap();
    let length = read.try_read(&mut response).unwrap();
    assert!(response[..length].starts_with(b"HTTP/1.1 413 "), "{:?}", String::from_utf8_lossy(&response));
    timeout(TIMEOUT, sending).await.expect("hung up").unwrap();
    server.ask(get("k")).await.rejects(404, "Failed to GET");
}

/// Returns a transaction whose body has about this size. gRPC clients never declare a length either.
fn padded_txn(bytes: usize, declares_length: bool) -> String {
    let txn = format!(r#"{{"then":[{{"put":{{"key":"k","value":"v"}}}}]{}}}"#, " ".repeat(bytes));
    let head = "POST /v1/txn HTTP/1.1\r\nhost: localhost\r\n";
    match declares_length {
        true => format!("{head}content-length: {}\r\n\r\n{txn}", txn.len()),
        false => format!("{head}transfer-encoding: chunked\r\n\r\n{:x}\r\n{txn}\r\n0\r\n\r\n", txn.len()),
    }
}

pub fn budget(bytes_max: usize) -> Limits {
    limits(raftkv_net::PortLimits { budget: Budget::new(bytes_max), ..Default::default() })
}

#[tokio::test]
async fn stalled_upload_is_evicted_for_another_client() {
    let server = Server::with(budget(8 << 20)).await;
    let mut stalled = server.client().await;
    stalled.send(&padded_txn(2800 << 10, true)[..1000]).await;
    server.until_clients_hold(|bytes| bytes > 5 << 20).await;
    assert_eq!(server.ask(put("k", "v")).await.status, 204);
    assert_eq!(server.budget.evictions(), 0, "a small request does not wait");
    assert_eq!(server.ask(padded_txn(1 << 20, true)).await.status, 200);
    assert!(stalled.stream.read(&mut [0]).await.is_err(), "the connection is reset");
    assert!(server.ask(get("metrics")).await.text().contains("raftkv_client_evictions_total 1\n"));
    server.until_clients_hold(|bytes| bytes == 0).await;
}

#[tokio::test]
async fn body_larger_than_the_budget_is_rejected() {
    let server = Server::with(budget(4 << 20)).await;
    for declares_length in [true, false] {
        assert_eq!(server.ask(padded_txn(300 << 10, declares_length)).await.status, 200);
        let rejection = server.ask(padded_txn(2 << 20, declares_length)).await;
        assert_eq!((rejection.status, rejection.text().contains("--client-memory-bytes")), (413, true));
    }
}

#[tokio::test]
async fn json_with_too_many_items_is_not_decoded() {
    let server = Server::start().await;
    for (path, status) in [("/v1/txn", 413), ("/v3/auth/user/add", 400)] {
        let body = format!(r#"{{"if":[{}{{}}]}}"#, "{},".repeat(60_000));
        let rejection = server.ask(post(path, &body)).await;
        assert_eq!((rejection.status, rejection.text().contains("large")), (status, true), "{}", rejection.text());
    }
}

/// Each kind of call that can wait for hours.
#[tokio::test]
async fn waiting_call_ends_when_its_client_leaves() {
    let server = Server::start().await;
    let (kv, job) = (server.other_client(), r#"{"name":"am9i"}"#);
    kv.lock(b"job", 0, Default::default()).await.unwrap();
    let watch = post("/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    let calls = [get("v1/watch?key=a&wait=1h"), get("v1/watch?key=a"), watch, post("/v3/lock/lock", job)];
    for call in calls.into_iter().chain(["campaign", "observe"].map(|name| post(&format!("/v3/election/{name}"), job)))
    {
        // Bytes after the request must not hide the end of the connection.
        for trailing in ["", "\r\n"] {
            let mut client = server.client().await;
            client.send(&call).await;
            server.until_clients_hold(|bytes| bytes > 0).await;
            client.send(trailing).await;
            client.stream.shutdown().await.unwrap();
            timeout(TIMEOUT, client.stream.read_to_end(&mut Vec::new())).await.expect(&call).unwrap();
            drop(client);
            server.until_clients_hold(|bytes| bytes == 0).await;
        }
    }
    assert_eq!(server.other_member.stats().keys, 1, "the waiters have left the queue");
}

#[tokio::test]
async fn connection_beyond_limit_gets_503() {
    let server = Server::with(limits(raftkv_net::PortLimits { connections_max: 2, ..Default::default() })).await;
    let mut open = [server.client().await, server.client().await];
    for client in &mut open {
        assert_eq!(client.ask(put("k", "v")).await.status, 204);
    }
    let mut third = server.client().await;
    let response = third.ask(get("k")).await;
    response.rejects(503, "too many connections");
    assert!(response.closes());
    assert_eq!(response.header("retry-after"), Some("1"));
    let [mut first, second] = open;
    assert_eq!(first.ask(get("k")).await.text(), "v");
    drop(second);
    drop(third);
    // The slot is free as soon as the server notices.
    let served = async {
        while server.ask(get("k")).await.status != 200 {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, served).await.unwrap();
}

#[tokio::test]
async fn idle_connections_do_not_block_others() {
    let server = Server::start().await;
    // Both ends are in this process, which may usually open 1,024 files.
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(server.client().await);
    }
    assert_eq!(server.ask(put("k", "v")).await.status, 204);
    assert_eq!(idle[299].ask(get("k")).await.text(), "v");
    assert_eq!(idle[0].ask(get("k")).await.text(), "v");
}

#[tokio::test]
async fn idle_and_slow_connections_are_closed() {
    let server = Server::with(Limits { header_timeout: Duration::from_millis(50), ..Limits::default() }).await;
    for slow in ["", "G", "PUT /k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n"] {
        let mut client = server.client().await;
        client.send(slow).await;
        client.closed().await;
    }
    // The timeout restarts for the second request.
    let mut client = server.client().await;
    assert_eq!(client.ask(put("k", "v")).await.status, 204);
    client.send("GET /k").await;
    client.closed().await;
}

/// Further bytes do not extend the timeout.
#[tokio::test]
async fn trickling_headers_are_cut_off() {
    let server = Server::with(Limits { header_timeout: Duration::from_millis(50), ..Limits::default() }).await;
    let mut client = server.client().await;
    let trickle = async {
        client.send("GET /k HTTP/1.1\r\nx: ").await;
        let mut drip = tokio::time::interval(Duration::from_millis(2));
        while client.stream.write_all(b"y").await.is_ok() {
            drip.tick().await;
        }
    };
    timeout(TIMEOUT, trickle).await.expect("the server closes the connection");
}

#[tokio::test]
async fn request_in_flight_is_not_idle() {
    let tight = Duration::from_millis(150);
    let net = raftkv_net::PortLimits { write_timeout: tight, ..Default::default() };
    let mut server = Server::with(Limits { header_timeout: tight, ..limits(net) }).await;
    server.mode.send_replace(Mode::Hold);
    let mut held = server.client().await;
    held.send(put("k", "v")).await;
    server.holds(1).await;
    // Idle connections serve as the clock.
    for _ in 0..3 {
        server.client().await.closed().await;
    }
    server.mode.send_replace(Mode::Apply);
    assert_eq!(held.receive().await.status, 204);
}

/// The idle timeout applies only between two chunks.
#[tokio::test]
async fn steady_upload_may_take_its_time() {
    let body_idle_timeout = Duration::from_secs(1);
    let server = Server::with(Limits { body_idle_timeout, ..Limits::default() }).await;
    let mut client = server.client().await;
    client.send("PUT /k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 65\r\n\r\n").await;
    let mut chunks = tokio::time::interval(Duration::from_millis(20));
    for _ in 0..65 {
        chunks.tick().await;
        client.send("x").await;
    }
    assert_eq!(client.receive().await.status, 204);
}

/// The client may have retried the write elsewhere, and the stored result of that retry expires.
#[tokio::test]
async fn slow_body_counts_toward_the_age_of_a_write() {
    let server = Server::with(Limits { body_idle_timeout: Duration::from_secs(60), ..Limits::default() }).await;
    for (header, seconds, status) in
        [("idempotency-key: a", 10, 204), ("idempotency-key: b", 16, 408), ("x: y", 31, 204)]
    {
        let mut client = server.client().await;
        let head = format!("PUT /k HTTP/1.1\r\nhost: localhost\r\n{header}\r\nexpect: 100-continue\r\n");
        client.send(format!("{head}content-length: 1\r\n\r\n")).await;
        assert_eq!(client.head().await.status, 100);
        // One long step would look like a pause of the process.
        tokio::time::pause();
        for _ in 0..seconds {
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        tokio::time::resume();
        let response = if status == 408 { client.receive().await } else { client.ask("v").await };
        assert_eq!(response.status, status, "{header}");
    }
}

/// On a member that is cut off, each write waits for the request timeout. The last write of a
/// pipeline could then be applied minutes after its client has retried it elsewhere.
#[tokio::test]
async fn failed_idempotent_write_ends_its_pipeline() {
    let server = Server::start().await;
    let write = |header| format!("PUT /k HTTP/1.1\r\nhost: localhost\r\n{header}\r\ncontent-length: 1\r\n\r\nv");
    let mut client = server.client().await;
    assert!(!client.ask(write("idempotency-key: a")).await.closes());

    for (failure, status) in [(Failure::Rejected(Rejection::NoLeader), 503), (Failure::Unknown, 504)] {
        server.mode.send_replace(Mode::Reject(failure));
        let mut client = server.client().await;
        client.send(["x: y", "idempotency-key: b", "idempotency-key: c"].map(write).concat()).await;
        for closes in [false, true] {
            let response = client.receive().await;
            assert_eq!((response.status, response.closes()), (status, closes));
        }
        client.closed().await;
    }
}

#[tokio::test]
async fn slow_body_gets_408() {
    let gap = Limits { body_idle_timeout: Duration::from_millis(30), ..Limits::default() };
    let whole = Limits { body_timeout: Duration::from_millis(30), ..Limits::default() };
    for limits in [gap, whole] {
        let server = Server::with(limits).await;
        for slow in [
            "PUT /k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\n",
            "PUT /k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\nslow",
            "PUT /k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n4\r\nslow\r\n",
        ] {
            let mut client = server.client().await;
            let response = client.ask(slow).await;
            response.rejects(408, "not applied: timed out reading the request body");
            assert!(response.closes());
            client.stream.shutdown().await.unwrap();
            client.closed().await;
        }
        server.ask(get("k")).await.rejects(404, "Failed to GET");
    }
}

/// The server does not buffer responses for a client that reads nothing.
#[tokio::test]
async fn client_that_does_not_read_is_disconnected() {
    let server =
        Server::with(limits(raftkv_net::PortLimits { write_timeout: Duration::from_millis(50), ..Default::default() }))
            .await;
    assert_eq!(server.ask(put("k", &"v".repeat(VALUE_BYTES_MAX))).await.status, 204);
    let mut client = server.client().await;
    // 64 MiB of responses exceed any socket buffer.
    client.send(get("k").repeat(1000)).await;
    let closed = async {
        while server.metrics.client_connections.get() > 0 {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, closed).await.unwrap();
}

/// The response fits the send buffer, so no write blocks, and the connection looks idle.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux reports the size of a socket's buffers")]
async fn idle_timeout_discards_an_unread_response() {
    let server = Server::with(Limits { header_timeout: Duration::from_millis(500), ..Limits::default() }).await;
    server.other_client().put(b"k", &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut client = socket.connect(server.address).await.unwrap();
    client.write_all(b"GET /k HTTP/1.1\r\nhost: localhost\r\n\r\n").await.unwrap();
    timeout(TIMEOUT, client.ready(tokio::io::Interest::ERROR)).await.expect("the server sends a reset").unwrap();
}

/// nginx uses HTTP/1.0 by default, where a list ends with the connection. A graceful close would
/// make the list look complete.
#[tokio::test]
async fn aborted_list_does_not_look_complete() {
    let server =
        Server::with(limits(raftkv_net::PortLimits { write_timeout: Duration::from_millis(50), ..Default::default() }))
            .await;
    // More than the buffers of the sockets hold.
    for key in 0..400_u32 {
        server.other_client().put(&key.to_be_bytes(), &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let mut client = server.client().await;
    client.send("GET /v1/kv HTTP/1.0\r\naccept: application/x-ndjson\r\n\r\n").await;
    let begun = client.head().await;
    assert_eq!((begun.status, begun.header("transfer-encoding")), (200, None));
    let closed = async {
        while server.metrics.client_connections.get() > 0 {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, closed).await.unwrap();
    let end = timeout(TIMEOUT, client.stream.read_to_end(&mut Vec::new())).await.unwrap();
    assert_eq!(end.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}
