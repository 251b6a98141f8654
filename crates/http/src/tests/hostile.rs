//! Malformed requests. They are never applied, and do not affect other clients.

use super::*;

#[tokio::test]
async fn garbage_gets_400_and_is_disconnected() {
    let server = Server::start().await;
    for garbage in [
        "\x16\x03\x01\x02\x01\r\n\r\n",
        "hello\r\n\r\n",
        "GET /k\r\n\r\n",
        "GET /k HTTP/3.0\r\n\r\n",
        "GET /k HTTP/1.1\r\nno colon\r\n\r\n",
        "GET /<k> HTTP/1.1\r\nhost: localhost\r\n\r\n",
        "PUT /k HTTP/1.1\r\ncontent-length: -1\r\n\r\n",
        "PUT /k HTTP/1.1\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nab",
        "PUT /k HTTP/1.1\r\ntransfer-encoding: gzip\r\n\r\nab",
        "PUT /k HTTP/1.0\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
    ] {
        let mut client = server.client().await;
        let response = client.ask(garbage).await;
        assert_eq!((response.status, response.closes()), (400, true), "{garbage:?}");
        client.closed().await;
    }
    server.ask(get("k")).await.rejects(404, "Failed to GET");
}

#[tokio::test]
async fn garbage_after_request_keeps_its_response() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.send(put("k", "v") + "garbage\r\n\r\n" + &put("k", "smuggled")).await;
    assert_eq!((client.receive().await.status, client.receive().await.status), (204, 400));
    client.closed().await;
    assert_eq!(server.ask(get("k")).await.text(), "v");
}

#[tokio::test]
async fn half_a_request_is_not_applied() {
    let server = Server::start().await;
    for half in ["PUT /k HTT", "PUT /k HTTP/1.1\r\ncontent-le"] {
        let mut client = server.client().await;
        client.send(half).await;
        client.stream.shutdown().await.unwrap();
        client.closed().await;
    }
    for half in [
        "PUT /k HTTP/1.1\r\ncontent-length: 9\r\n\r\nlies",
        "PUT /k HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n9\r\nlies",
        "PUT /k HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n4\r\nlies\r\n",
    ] {
        let mut client = server.client().await;
        client.send(half).await;
        client.stream.shutdown().await.unwrap();
        client.receive().await.rejects(400, "not applied: malformed request body");
        client.closed().await;
    }
    for broken in ["zz\r\n", "4\r\nlies--", "fffffffffffffffff\r\n"] {
        let mut client = server.client().await;
        let response = client.ask(format!("PUT /k HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n{broken}")).await;
        response.rejects(400, "not applied: malformed request body");
        assert!(response.closes());
    }
    server.ask(get("k")).await.rejects(404, "Failed to GET");
}

/// If the declared length is too small, the rest of the body is read as the next request.
#[tokio::test]
async fn short_content_length_ends_connection() {
    let server = Server::start().await;
    let mut client = server.client().await;
    client.send("PUT /k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\nvalue\r\n\r\n").await;
    assert_eq!(client.receive().await.status, 204);
    assert_eq!(client.receive().await.status, 400);
    assert_eq!(server.ask(get("k")).await.text(), "va");
}

/// hyper ignores the Content-Length, as RFC 9112 §6.3 demands. So the bytes after it are a part of
/// the body, and not a second request.
#[tokio::test]
async fn content_length_with_chunks_smuggles_nothing() {
    let server = Server::start().await;
    for headers in
        ["content-length: 3\r\ntransfer-encoding: chunked", "transfer-encoding: chunked\r\ncontent-length: 3"]
    {
        let mut client = server.client().await;
        let response = client
            .ask(format!(
                "PUT /k HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n\r\n1\r\nv\r\n0\r\n\r\n{}",
                put("k", "smuggled")
            ))
            .await;
        assert_eq!(response.status, 204);
        assert!(response.closes());
        // The kernel may reset the connection because of unread data.
        let mut rest = Vec::new();
        timeout(TIMEOUT, client.stream.read_to_end(&mut rest)).await.unwrap().ok();
        assert_eq!(rest, b"");
        assert_eq!(server.ask(get("k")).await.text(), "v");
    }
}

#[tokio::test]
async fn headers_are_limited_in_number_and_size() {
    let server = Server::start().await;
    let numbered = |count: usize| {
        let headers: String = (1..count).map(|n| format!("x-{n}: y\r\n")).collect();
        format!("GET /k HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n")
    };
    let sized = |bytes: usize| format!("GET /k HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "y".repeat(bytes));
    assert_eq!(server.ask(numbered(100)).await.status, 404);
    for count in [101, 1000] {
        assert_eq!(server.ask(numbered(count)).await.status, 431, "{count} headers");
    }
    assert_eq!(server.ask(sized(16_000)).await.status, 404);
    server.ask(sized(17_000)).await.rejects(431, "16384 bytes");
    for bytes in [40_000, 100_000] {
        assert_eq!(server.ask(sized(bytes)).await.status, 431, "{bytes} bytes");
    }
    // The request line does not count against the header limit.
    let longest =
        format!("GET /{} HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "%41".repeat(4096), "y".repeat(16_000));
    assert_eq!(server.ask(longest).await.status, 404);
}
