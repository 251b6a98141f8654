//! HTTP/2 without TLS, as gRPC and `curl --http2-prior-knowledge` speak it.

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::channel::Channel;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raftkv_etcd_proto::etcdserverpb::watch_request::RequestUnion::CreateRequest;
use raftkv_etcd_proto::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest};
use raftkv_test_support::grpc;

use super::*;

/// What an HTTP/2 client sends first: the preface and empty `SETTINGS`.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

struct Http2(SendRequest<Full<Bytes>>);

impl Http2 {
    async fn connect(server: &Server) -> Self {
        let stream = TcpStream::connect(server.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let handshake = Builder::new(TokioExecutor::new()).handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.unwrap();
        tokio::spawn(connection);
        Http2(sender)
    }

    async fn ask(&self, method: &str, target: &str, body: &str) -> Response<Incoming> {
        let uri = format!("http://localhost{target}");
        let request = Request::builder().method(method).uri(uri).header("accept", "application/x-ndjson");
        let response = self.0.clone().send_request(request.body(body.to_owned().into()).unwrap());
        timeout(TIMEOUT, response).await.unwrap().unwrap()
    }
}

/// Reads a body. The timeout applies to each frame, because a debug build takes seconds of CPU time
/// to encode a long one.
async fn text(response: Response<Incoming>) -> String {
    let mut body = response.into_body();
    let mut bytes = Vec::new();
    while let Some(frame) = timeout(TIMEOUT, body.frame()).await.expect("the body has stalled") {
        if let Some(data) = frame.unwrap().data_ref() {
            bytes.extend_from_slice(data);
        }
    }
    String::from_utf8(bytes).unwrap()
}

/// Waits until the server has closed all connections.
async fn all_closed(server: &Server) {
    let closed = async {
        while server.metrics.client_connections.get() > 0 {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, closed).await.expect("the server closes the connection");
}

#[tokio::test]
async fn http2_client_uses_one_connection_for_all() {
    let server = Server::start().await;
    let client = Http2::connect(&server).await;
    let mut watch = client.ask("GET", "/v1/watch?key=k", "").await.into_body();
    // The response needs more than one chunk.
    let large = "v".repeat(VALUE_BYTES_MAX);
    for key in ["k", "l"] {
        let written = client.ask("PUT", &format!("/{key}"), &large).await;
        assert_eq!((written.status().as_u16(), written.headers()["x-raft-term"].to_str().unwrap()), (204, "3"));
    }
    assert_eq!(text(client.ask("GET", "/k", "").await).await, large);
    assert_eq!(text(client.ask("GET", "/v1/kv", "").await).await.lines().count(), 2);
    let mut seen = String::new();
    while !seen.contains("event: put") {
        let event = timeout(TIMEOUT, watch.frame()).await.unwrap().unwrap().unwrap();
        seen += std::str::from_utf8(event.data_ref().unwrap()).unwrap();
    }
    assert_eq!(server.metrics.client_connections.get(), 1);
}

#[tokio::test]
async fn rejected_http2_upload_leaves_connection_open() {
    let server = Server::start().await;
    let client = Http2::connect(&server).await;
    let rejection = client.ask("PUT", "/k", &"v".repeat(8 * VALUE_BYTES_MAX)).await;
    assert_eq!((rejection.status().as_u16(), rejection.headers().get("connection")), (413, None));
    assert_eq!(client.ask("PUT", "/k", "v").await.status(), 204);
    let headers =
        (0..200).fold(Request::get("http://localhost/k"), |request, nth| request.header(format!("x-{nth}"), "y"));
    let response = client.0.clone().send_request(headers.body(Full::default()).unwrap());
    assert_eq!(timeout(TIMEOUT, response).await.unwrap().unwrap().status(), 431);
}

#[tokio::test]
async fn connect_is_rejected_before_its_body() {
    let net = raftkv_net::PortLimits { linger_timeout: TIMEOUT * 2, ..Default::default() };
    let server = Server::with(Limits { net, ..Limits::default() }).await;
    let request = Request::connect("localhost:1").body(Full::default()).unwrap();
    let response = timeout(TIMEOUT, Http2::connect(&server).await.0.send_request(request)).await;
    assert_eq!(response.unwrap().unwrap().status(), 501);
}

/// curl 7 reports an error instead of the response if it cannot send everything.
#[tokio::test]
async fn rejected_http2_client_may_send_the_rest() {
    let server = Server::start().await;
    let pause = 2 * Limits::default().net.linger_timeout;
    let stream = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
    let (mut sender, connection) = Builder::new(TokioExecutor::new()).handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let (mut chunks, body) = Channel::<Bytes>::new(1);
    let request =
        Request::put("http://localhost/metrics").header("content-length", 16 * VALUE_BYTES_MAX).body(body).unwrap();
    let mut response = tokio::spawn(sender.send_request(request));
    assert!(timeout(pause, &mut response).await.is_err(), "the server waits for a client that pauses");
    for _ in 0..16 {
        let sent = chunks.send_data(vec![b'v'; VALUE_BYTES_MAX].into());
        timeout(TIMEOUT, sent).await.unwrap().expect("the server still reads");
    }
    drop(chunks);
    assert_eq!(timeout(TIMEOUT, response).await.unwrap().unwrap().unwrap().status(), 409);
}

#[tokio::test]
async fn stopping_server_finishes_http2_requests() {
    let mut server = Server::start().await;
    let client = Http2::connect(&server).await;
    server.mode.send_replace(Mode::Hold);
    let busy = tokio::spawn(async move { client.ask("PUT", "/k", "v").await.status() });
    server.holds(1).await;
    server.shutdown.cancel();
    server.mode.send_replace(Mode::Apply);
    assert_eq!(busy.await.unwrap(), 204);
    timeout(TIMEOUT, server.served).await.unwrap().unwrap();
}

/// The second client ignores the server's GOAWAY.
#[tokio::test]
async fn idle_http2_connection_is_closed() {
    let server = Server::with(Limits { header_timeout: Duration::from_millis(300), ..Limits::default() }).await;
    let client = Http2::connect(&server).await;
    assert_eq!(client.ask("PUT", "/k", "v").await.status(), 204);
    let mut silent = server.client().await;
    silent.send(HELLO).await;
    all_closed(&server).await;
}

/// The client has a 2 MiB window, and reads nothing.
#[tokio::test]
async fn http2_client_that_reads_nothing_is_disconnected() {
    let net = raftkv_net::PortLimits { write_timeout: Duration::from_millis(50), ..Default::default() };
    let server = Server::with(Limits { net, ..Limits::default() }).await;
    for key in 0..200_u8 {
        server.other_client().put(&[key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = Http2::connect(&server).await;
    let unread = client.ask("GET", "/v1/kv", "").await;
    all_closed(&server).await;
    assert!(unread.into_body().collect().await.is_err(), "the list does not look complete");
}

/// Watch events keep arriving.
#[tokio::test]
async fn watch_does_not_hide_unread_response() {
    let net = raftkv_net::PortLimits { write_timeout: Duration::from_millis(50), ..Default::default() };
    let server = Server::with(Limits { net, ..Limits::default() }).await;
    for key in 0..200_u8 {
        server.other_client().put(&[key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = Http2::connect(&server).await;
    let mut watch = client.ask("GET", "/v1/watch?key=k", "").await.into_body();
    let _unread = client.ask("GET", "/v1/kv", "").await;
    let events = async {
        while let Some(Ok(_)) = watch.frame().await {
            server.other_client().put(b"k", b"v").await.unwrap();
        }
    };
    timeout(TIMEOUT, events).await.expect("the server hangs up");
}

/// The client asks for the same lists again and again, and reads none.
#[tokio::test]
async fn unread_responses_evict_their_connection() {
    let server = Server::with(limits::budget(8 << 20)).await;
    for key in 0..20_u8 {
        server.other_client().put(&[key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let stream = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
    let handshake = Builder::new(TokioExecutor::new()).initial_stream_window_size(1000).handshake(stream).await;
    let (mut sender, connection) = handshake.unwrap();
    tokio::spawn(connection);
    let (other, mut unread) = (Http2::connect(&server).await, Vec::new());
    let requests = [("GET", "/v1/kv", ""), ("POST", "/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#)];
    for (method, path, body) in requests.into_iter().cycle() {
        let request = Request::builder().method(method).uri(format!("http://localhost{path}"));
        let response = sender.send_request(request.body(Full::<Bytes>::from(body)).unwrap());
        let Ok(response) = timeout(TIMEOUT, response).await.unwrap() else { break };
        unread.push(response);
        assert!(server.budget.used_bytes() <= 8 << 20, "{} bytes", server.budget.used_bytes());
        assert_eq!(other.ask("GET", "/k", "").await.status(), 404);
    }
    assert_eq!((unread.len() > 2, server.budget.evictions()), (true, 1));
}

/// Together, they are many times the budget. A body is in memory before its JSON is decoded.
#[tokio::test]
async fn burst_of_uploads_on_one_connection_finishes() {
    let server = Server::with(limits::budget(4 << 20)).await;
    let client = Http2::connect(&server).await;
    // Serializable, because the test's node has no queue.
    let range = format!(r#"{{"key":"YQ==","serializable":true{}}}"#, " ".repeat(300_000));
    let statuses = join_all((0..30).map(async |_| client.ask("POST", "/v3/kv/range", &range).await.status())).await;
    assert!(statuses.iter().all(|status| *status == 200), "{statuses:?}");
}

#[tokio::test]
async fn burst_of_long_lists_finishes() {
    let server = Server::with(limits::budget(4 << 20)).await;
    for key in 0..18_u8 {
        server.other_client().put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let request = r#"{"key":"YQ==","range_end":"Yg==","serializable":true}"#;
    let list = async |_| {
        let response = Http2::connect(&server).await.ask("POST", "/v3/kv/range", request).await;
        text(response).await.matches("mod_revision").count()
    };
    assert_eq!((join_all((0..8).map(list)).await, server.budget.evictions()), (vec![18; 8], 0));
}

/// The range is larger than the budget.
#[tokio::test]
async fn long_json_range_is_streamed() {
    let server = Server::with(limits::budget(3 << 20)).await;
    for key in 0..52_u8 {
        server.other_client().put(&[b'a', key], &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    let client = Http2::connect(&server).await;
    for (limit, keys) in [(0, 52), (20, 20)] {
        let request = format!(r#"{{"key":"YQ==","range_end":"Yg==","limit":{limit}}}"#);
        let response = client.ask("POST", "/v3/kv/range", &request);
        let range: RangeResponse = serde_json::from_str(&text(response.await).await).unwrap();
        assert_eq!((range.header.unwrap().revision, range.count, range.more), (53, 52, limit > 0));
        assert!(range.kvs.iter().map(|found| found.key[1]).eq(0..keys));
    }
}

/// Some clients end the request stream only after they have the response.
#[tokio::test]
async fn http2_read_does_not_wait_for_end_of_stream() {
    let net = raftkv_net::PortLimits { linger_timeout: TIMEOUT * 2, ..Default::default() };
    let server = Server::with(Limits { net, ..Limits::default() }).await;
    let stream = TokioIo::new(TcpStream::connect(server.address).await.unwrap());
    let (mut sender, connection) = Builder::new(TokioExecutor::new()).handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let (_unfinished, body) = Channel::<Bytes>::new(1);
    let response = sender.send_request(Request::get("http://localhost/k").body(body).unwrap());
    assert_eq!(timeout(TIMEOUT, response).await.unwrap().unwrap().status(), 404);
}

/// The first client sends only the preface, and the second never acknowledges a ping.
#[tokio::test]
async fn silent_http2_clients_do_not_delay_stop() {
    let net = raftkv_net::PortLimits { linger_timeout: Duration::from_millis(50), ..Default::default() };
    let server = Server::with(Limits { net, ..Limits::default() }).await;
    let mut clients = [server.client().await, server.client().await];
    clients[0].send(&HELLO[..24]).await;
    clients[1].send(HELLO).await;
    clients[1].stream.read_exact(&mut [0; 9]).await.unwrap();
    server.shutdown.cancel();
    timeout(TIMEOUT, server.served).await.expect("the server stops").unwrap();
}

/// The server finds all frames at once, as after a stall. Together, the calls exceed its budget.
#[tokio::test]
async fn client_that_cancels_all_calls_stays_connected() {
    let server = Server::with(limits::budget(4 << 20)).await;
    let mut client = server.client().await;
    let mut frames = HELLO.to_vec();
    let head = b"\x82\x86\x44\x02/k\x41\x09localhost";
    for stream in (1_u32..6000).step_by(2) {
        let id = stream.to_be_bytes();
        frames.extend([&[0, 0, head.len() as u8, 1, 5][..], &id, head].concat());
        frames.extend([&[0, 0, 4, 3, 0][..], &id, &[0, 0, 0, 8]].concat());
    }
    client.send(frames).await;
    assert_eq!(ask_raw(&mut client, 6001, b"\x82\x86\x44\x06/livez\x41\x09localhost", b"").await, b"ok\n");
    assert_eq!(server.budget.evictions(), 0);
}

/// Together, they are many times the share of a client without a user.
#[tokio::test]
async fn burst_of_probes_is_read_within_the_share() {
    let server = Server::with(Limits { requires_certificate: true, ..limits::budget(2 << 20) }).await;
    let client = Http2::connect(&server).await;
    let texts = join_all((0..2000).map(async |_| text(client.ask("GET", "/livez", "").await).await)).await;
    assert!(texts.iter().all(|text| text == "ok\n") && server.budget.evictions() == 0);
}

/// After a handshake, etcd's client would send its writes here, and it never repeats them.
#[tokio::test]
async fn http2_client_beyond_limit_gets_no_handshake() {
    let limits = raftkv_net::PortLimits { connections_max: 0, ..Default::default() };
    let server = Server::with(Limits { net: limits, ..Limits::default() }).await;
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(HELLO).await.unwrap();
    let received = timeout(TIMEOUT, stream.read_u8()).await.unwrap();
    assert!(received.is_err(), "the server has begun its settings");
    all_closed(&server).await;
}

/// `curl https://…` on the plain port.
#[tokio::test]
async fn tls_client_is_told_to_use_http() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.ask(b"\x16\x03\x01\x02\x00\x01").await.rejects(400, "use http:// instead of https://");
}

/// Sends a request as raw frames. Returns the first part of the response body.
async fn ask_raw(client: &mut Client, stream: u32, fields: &[u8], body: &[u8]) -> Vec<u8> {
    for (kind, flags, payload) in [(1, 4, fields), (0, 1, body)] {
        let length = (payload.len() as u32).to_be_bytes();
        client.send([&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()).await;
    }
    loop {
        let mut head = [0; 9];
        timeout(TIMEOUT, client.stream.read_exact(&mut head)).await.unwrap().unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        client.stream.read_exact(&mut payload).await.unwrap();
        match head[3] {
            0 if head[5..] == stream.to_be_bytes() => return payload,
            3 | 7 => panic!("the server sent RST_STREAM or GOAWAY: {head:?} {payload:?}"),
            _ => {}
        }
    }
}

/// grpcio sends all addresses of its target. Its second call refers to the dynamic table.
#[tokio::test]
async fn grpc_call_with_invalid_authority_succeeds() {
    let server = Server::start().await;
    server.other_client().put(b"k", b"value").await.unwrap();
    let mut client = server.client().await;
    client.send(HELLO).await;
    let first = b"\x83\x86\x44\x16/etcdserverpb.KV/Range\x41\x07a:1,b:2\x5f\x10application/grpc";
    let range = grpc::frame(&RangeRequest { key: "k".into(), ..Default::default() });
    for (stream, fields) in [(1, &first[..]), (3, b"\x83\x86\xc0\xbf\xbe")] {
        let response = ask_raw(&mut client, stream, fields, &range).await;
        assert!(response.windows(5).any(|bytes| bytes == b"value"), "{response:?}");
    }
}

#[tokio::test]
async fn invalid_authority_fails_the_host_check() {
    let server = Server::start().await;
    for authority in [&b"\x41\x0blocalhost/x"[..], b"\x81"] {
        let mut client = server.client().await;
        client.send(HELLO).await;
        let response = ask_raw(&mut client, 1, &[b"\x82\x86\x44\x02/k", authority].concat(), b"").await;
        assert!(String::from_utf8(response).unwrap().contains("is not a name of this server"));
    }
}

/// The client reads nothing, so it does not acknowledge pings. The clock runs in steps of 10 s.
#[tokio::test]
async fn paused_watcher_stays_connected_for_minutes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.send(HELLO).await;
    let watch = b"\x83\x86\x44\x19/etcdserverpb.Watch/Watch\x41\x01a\x5f\x10application/grpc";
    let create = CreateRequest(WatchCreateRequest { key: "k".into(), ..Default::default() });
    ask_raw(&mut client, 1, watch, &grpc::frame(&WatchRequest { request_union: Some(create) })).await;
    tokio::time::pause();
    for seconds in (0..700).step_by(10) {
        assert!(seconds > 580 || server.metrics.client_connections.get() == 1, "closed after {seconds} s");
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
    assert_eq!(server.metrics.client_connections.get(), 0, "a hung client is disconnected");
}

/// The events exceed the socket buffers. The HTTP/2 client has the largest flow-control windows.
#[tokio::test]
async fn paused_json_watcher_may_fill_its_socket() {
    let server = Server::start().await;
    let create = r#"{"create_request":{"key":"aw=="}}"#;
    let (mut http1, mut http2) = (server.client().await, server.client().await);
    http1.send(post("/v3/watch", create)).await;
    http1.read_until("created").await;
    let windows = b"\0\0\x06\x04\0\0\0\0\0\0\x04\x7f\0\0\0\0\0\x04\x08\0\0\0\0\0\x7f\0\0\0";
    http2.send([HELLO, windows].concat()).await;
    ask_raw(&mut http2, 1, b"\x83\x86\x44\x09/v3/watch\x41\x09localhost", create.as_bytes()).await;
    for _ in 0..(8 << 20) / VALUE_BYTES_MAX {
        server.other_client().put(b"k", &[b'v'; VALUE_BYTES_MAX]).await.unwrap();
    }
    tokio::time::pause();
    for (seconds, connections) in [(280, 2), (400, 0)] {
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(server.metrics.client_connections.get(), connections);
    }
}
