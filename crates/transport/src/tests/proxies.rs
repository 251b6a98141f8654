//! Tests of the names by which a proxy routes connections.

use raftkv_cluster::discovery::ClusterView;
use raftkv_net::{SecretSource, TlsSources};

use super::*;

/// Accepts connections until a request begins with `start`. Returns its connection and its head.
async fn next_request(listener: &Listener, start: &str) -> (TcpStream, String) {
    loop {
        let (mut stream, _) = timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
        let head = String::from_utf8(read_head(&mut stream).await).unwrap();
        if head.starts_with(start) {
            return (stream, head);
        }
    }
}

/// Responds to the next request that begins with `start`. Returns its connection and its `Host`.
async fn respond(listener: &Listener, start: &str, status: &str) -> (TcpStream, String) {
    let (mut stream, head) = next_request(listener, start).await;
    stream.write_all(format!("HTTP/1.1 {status}\r\n{}", response_headers(2)).as_bytes()).await.unwrap();
    (stream, head.lines().find_map(|line| line.strip_prefix("host: ")).unwrap().to_owned())
}

#[tokio::test]
async fn requests_name_the_host_of_the_url() {
    let (listener, url) = listen();
    let mut one = Node::alone(1);
    one.set_peers(vec![member(2, &url)]);
    let (_control, control_host) = respond(&listener, "GET /raft/stream/message", "200 OK").await;
    let (_entries, entries_host) = respond(&listener, "GET /raft/stream/entries", "200 OK").await;
    assert_eq!([control_host, entries_host], [url.authority(), url.authority()]);
    one.event("the stream", |event| matches!(event, PeerEvent::Accepted { .. }).then_some(())).await;
    assert_eq!(respond(&listener, "GET /raft/reverse", "404 Not Found").await.1, url.authority());
    tokio::spawn(one.transport.call(MemberId(2), Bytes::new()));
    assert_eq!(respond(&listener, "POST /raft/call", "200 OK").await.1, url.authority());
}

/// At first, a proxy forwards only the path of the control stream. The member must not follow a
/// leader whose entries it cannot receive.
#[tokio::test]
async fn control_stream_alone_delivers_nothing() {
    let (listener, url) = listen();
    let mut one = Node::alone(1);
    one.set_peers(vec![member(2, &url)]);
    let mut connections = Vec::new();
    for (index, status) in [(1, "404 Not Found"), (2, "200 OK")] {
        let (mut control, _) = respond(&listener, "GET /raft/stream/message", "200 OK").await;
        control.write_all(&frame(1, index, &heartbeat(2, 1, index))).await.unwrap();
        let (entries, host) = respond(&listener, "GET /raft/stream/entries", status).await;
        assert_eq!(host, url.authority());
        connections.extend([control, entries]);
    }
    assert_eq!(one.message().await.index, 2);
}

/// The peer has stopped, and the end of its control stream arrives first.
#[tokio::test]
async fn last_message_on_the_other_stream_arrives() {
    let (listener, url) = listen();
    let mut one = Node::alone(1);
    one.set_peers(vec![member(2, &url)]);
    drop(respond(&listener, "GET /raft/stream/message", "200 OK").await);
    let (mut entries, _) = respond(&listener, "GET /raft/stream/entries", "200 OK").await;
    entries.write_all(&frame(1, 1, &heartbeat(2, 1, 1))).await.unwrap();
    assert_eq!(one.message().await.index, 1);
}

#[tokio::test]
async fn invitation_names_the_host_of_the_url() {
    let (listener, url) = listen();
    let (tls, view) = (Tls::default(), ClusterView { cluster_id: ClusterId::new(9), ..ClusterView::default() });
    tokio::join!(invite(&tls, &url, &view), async {
        assert_eq!(respond(&listener, "GET /v1/discovery", "200 OK").await.1, url.authority());
    });
}

/// After DNS rebinding, a page can set all other headers, and its browser adds `Sec-Fetch-*`.
#[tokio::test]
async fn request_from_a_web_page_is_rejected() {
    let one = Node::alone(1);
    for (header, status) in [("sec-fetch-mode", 400), ("sec-raft-member", 200)] {
        let mut request = identity(2, &dead_url()).request(Method::GET, STREAM, MemberId(1), Bytes::new());
        request.headers_mut().insert("host", HeaderValue::from_static("kv1.example:9021"));
        request.headers_mut().insert(header, HeaderValue::from_static("1"));
        assert_eq!(call(&one.url, request).await.status(), status, "{header}");
    }
}

#[tokio::test]
async fn tls_handshake_names_the_host_of_the_url() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, raftkv_tls::Secret::generate().unwrap().to_string()).unwrap();
    let secret = Some(SecretSource::File(file.path().into()));
    let tls = Tls::load(TlsSources { secret, ..TlsSources::default() }).unwrap();
    let (listener, url) = listen();
    let url = PeerUrl::parse(&format!("https://localhost:{}", url.port())).unwrap();
    let (outcome, client_hello) = tokio::join!(discover(&tls, &url), async {
        let (mut stream, _) = listener.accept().await.unwrap();
        // A record begins with its type, its version and its length.
        stream.read_exact(&mut [0; 3]).await.unwrap();
        let mut record = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut record).await.unwrap();
        record
    });
    assert!(String::from_utf8_lossy(&client_hello).contains("localhost"));
    // The listener has closed the connection, as does a proxy without a route for that name.
    let error = outcome.unwrap_err().to_string();
    assert!(error.contains("check its route for this host name"), "{error}");
}

#[tokio::test]
async fn error_page_of_a_proxy_is_left_out() {
    let (listener, url) = listen();
    let (tls, request) = (Tls::default(), raftkv_channels::JoinRequest::default());
    let page = "<html>\r\n<h1>Bad Gateway</h1>\r\n</html>";
    let proxy = async {
        let (mut stream, _) = next_request(&listener, "POST /raft/join").await;
        let response = format!("HTTP/1.1 502 Bad Gateway\r\nContent-Length: {}\r\n\r\n{page}", page.len());
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    };
    let (outcome, _stream) = tokio::join!(join(&tls, &url, &request), proxy);
    let error = outcome.unwrap_err().to_string();
    assert!(error.ends_with("a proxy or another program returned 502 Bad Gateway"), "{error}");
}
