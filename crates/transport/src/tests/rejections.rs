//! Tests of rejected requests, responses and frames.

use raftkv_cluster::discovery::Report;

use super::*;
use crate::protocol::frame::FRAME_ENTRIES_MAX;

#[tokio::test]
async fn rejected_request_gets_status_and_token() {
    let mut one = Node::alone(1);
    {
        let mut checks = one.peer_checks.lock().unwrap();
        checks.insert(3, Err(PeerRejection::OtherDirectory));
        checks.insert(4, Err(PeerRejection::NotAMember));
        checks.insert(5, Err(PeerRejection::Removed));
    }
    let url = dead_url();
    let get = |id: u64, to: u64| identity(id, &url).request(Method::GET, STREAM, MemberId(to), Bytes::new());
    let with = |name: &'static str, value: &'static str| {
        let mut request = get(2, 1);
        request.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        request
    };
    let post = |path, bytes| identity(2, &url).request(Method::POST, path, MemberId(1), bytes);
    let get_at = |path| identity(2, &url).request(Method::GET, path, MemberId(1), Bytes::new());
    for (request, status, code) in [
        (with("x-raft-bootstrap-hash", "00000000000000ff"), 412, "bootstrap-mismatch"),
        (get(2, 9), 412, "wrong-receiver"),
        (with("x-raft-version", "9"), 412, "version"),
        (with("x-raft-newest-version", "7"), 412, "version"),
        (get(3, 1), 412, "other-directory"),
        (get(4, 1), 403, "not-a-member"),
        (get(5, 1), 410, "removed"),
        (with("x-raft-directory-id", "xyz"), 400, "malformed"),
        (post(STREAM, Bytes::new()), 405, "method"),
        (post(PING, Bytes::new()), 405, "method"),
        (get_at(SNAPSHOT), 405, "method"),
        (get_at(CALL), 405, "method"),
        (post(DISCOVERY, Bytes::new()), 405, "method"),
        (post(CALL, Bytes::from(vec![0; CALL_BYTES_MAX + 1])), 413, "too-large"),
        (post("/raft/snapshots", Bytes::new()), 404, "not-found"),
        (post(JOIN, Bytes::from_static(b"\x02")), 400, "malformed"),
    ] {
        let before = one.rejected_total(code);
        let response = call(&one.url, request).await;
        assert_eq!((response.status().as_u16(), rejection(response.headers())), (status, code));
        assert_eq!(response.headers()["x-raft-from"], "1");
        assert_eq!(response.headers()["x-raft-bootstrap-hash"], format!("{BOOTSTRAP_HASH:016x}"));
        assert_eq!(response.headers().contains_key("allow"), status == 405);
        assert_eq!(one.rejected_total(code), before + 1, "{code}");
        if status != 413 {
            let text = response.into_body().collect().await.unwrap().to_bytes();
            assert!(text.ends_with(b"\n") && text.len() > 10, "{text:?}");
        }
    }
    let peers = one.transport.status();
    assert!(peers.iter().all(|peer| peer.id == MemberId(2)), "a rejected sender does not become a peer: {peers:?}");
    assert!(one.has_no_event(), "the node receives no event");
}

#[tokio::test]
async fn rejected_member_learns_the_reason() {
    let mut one = Node::alone(1);
    for expected in [
        PeerRejection::NotAMember,
        PeerRejection::OtherDirectory,
        PeerRejection::Removed,
        PeerRejection::MemberReplaced,
        PeerRejection::Diverged,
    ] {
        one.peer_checks.lock().unwrap().insert(2, Err(expected));
        let (listener, url) = listen();
        let mut two = Node::start(2, 1, listener, &url, vec![member(1, &one.url)]);
        assert_eq!(two.rejected().await, (1, expected));
        two.close().await;
    }
    // A member that is not known yet retries until it is.
    one.peer_checks.lock().unwrap().insert(2, Err(PeerRejection::NotAMember));
    let (listener, url) = listen();
    let mut two = Node::start(2, 1, listener, &url, vec![member(1, &one.url)]);
    assert_eq!(two.rejected().await, (1, PeerRejection::NotAMember));
    one.peer_checks.lock().unwrap().insert(2, Ok(()));
    two.connected(1).await;
    one.connected(2).await;
}

#[tokio::test]
async fn other_member_at_peer_address_is_not_used() {
    let three = Node::alone(3);
    let (listener, url) = listen();
    let mut one = Node::start(1, 1, listener, &url, vec![member(2, &three.url)]);
    assert_eq!(one.rejected().await, (2, PeerRejection::WrongReceiver));
}

/// A peer of another version may find the request malformed before it checks the version.
#[tokio::test]
async fn other_version_is_recognized_by_its_headers() {
    let response = "400 Bad Request\r\nX-Raft-Rejection: malformed\r\nX-Raft-Version: 7\r\nX-Raft-Newest-Version: 7";
    let (old_url, old) = fake_peer(2, response, Bytes::new());
    let (listener, url) = listen();
    let mut one = Node::start(1, 1, listener, &url, vec![member(2, &old_url)]);
    assert_eq!(one.rejected().await, (2, PeerRejection::Version));
    assert!(one.checked_peers.lock().unwrap().is_empty(), "the node never hears of the process");
    old.abort();
}

#[tokio::test]
async fn removal_is_trusted_only_from_the_peer() {
    for (id, expected) in [(3, None), (2, Some((2, PeerRejection::Removed)))] {
        let (fake_url, serving) = fake_peer(id, "410 Gone\r\nX-Raft-Rejection: removed", Bytes::new());
        let (listener, url) = listen();
        let mut one = Node::start(1, 1, listener, &url, vec![member(2, &fake_url)]);
        match expected {
            Some(rejected) => assert_eq!(one.rejected().await, rejected),
            None => {
                one.until_rejected("wrong-receiver").await;
                assert!(one.has_no_event(), "the node does not receive the rejection");
            }
        }
        serving.abort();
    }
}

/// A peer with an empty data directory accepts every member. It has forgotten its votes, so its
/// responses do not count.
#[tokio::test]
async fn peer_with_wiped_directory_is_not_used() {
    let wiped = Node::alone(2);
    let (listener, url) = listen();
    let mut one = Node::start(1, 1, listener, &url, vec![]);
    one.peer_checks.lock().unwrap().insert(2, Err(PeerRejection::OtherDirectory));
    one.set_peers(vec![member(2, &wiped.url)]);
    one.until_rejected("other-directory").await;
    while let Ok(event) = one.events.try_recv() {
        assert!(!matches!(event, PeerEvent::Accepted { .. }), "{event:?}");
    }
}

/// Returns the frame after `first`, with a valid checksum and any bytes as its message.
fn raw_frame_after(first: &[u8], message: &[u8]) -> Vec<u8> {
    let content = [&[MessageType::MsgHeartbeat as u8, 0, 0], message].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&first[5..]), &content);
    let length = 4 + content.len();
    let varint = [length as u8 | 0x80, (length >> 7) as u8 | 0x80, (length >> 14) as u8];
    [&varint[..], &checksum.to_be_bytes(), &content].concat()
}

#[tokio::test]
async fn invalid_frame_ends_the_stream_after_valid_ones() {
    let first = frame(1, 1, &heartbeat(2, 1, 42));
    let second = |message| frames([(1, 1, heartbeat(2, 1, 42)), (1, 2, message)])[first.len()..].to_vec();
    let mut corrupt = second(heartbeat(2, 1, 1));
    *corrupt.last_mut().unwrap() ^= 1;
    let empty_entry = b"\x3a\0";
    for (invalid, code) in [
        (corrupt, "frame-checksum"),
        (raw_frame_after(&first, b"\xff"), "frame-undecodable"),
        (raw_frame_after(&first, &empty_entry.repeat(FRAME_ENTRIES_MAX + 1)), "frame-too-many-entries"),
        (second(heartbeat(2, 3, 1)), "frame-wrong-receiver"),
        (vec![0xff; 8], "frame-too-long"),
        (b"\x01xxx".to_vec(), "frame-too-short"),
        (second(heartbeat(3, 1, 1)), "frame-wrong-sender"),
    ] {
        let body = [&first[..], &invalid].concat();
        let (fake_url, serving) = fake_peer(2, "200 OK", body.into());
        let (listener, url) = listen();
        let mut one = Node::start(1, 1, listener, &url, vec![member(2, &fake_url)]);
        assert_eq!(one.message().await.index, 42);
        one.unreachable(2).await;
        assert!(one.rejected_total(code) > 0, "{code}");
        one.close().await;
        serving.abort();
    }
}

/// Two processes run on copies of one data directory.
#[tokio::test]
async fn copy_is_rejected_while_the_original_responds() {
    let ((listener, url), (copy_listener, copy_url)) = (listen(), listen());
    let original = Report::Loading { directory_id: directory_id(2), boot: 5 };
    let port = StartupPort::serve(vec![listener], Tls::default(), original, InboundPeers::default()).unwrap();
    let mut one = Node::alone(1);
    one.set_peers(vec![member(2, &url)]);
    let mut copy = Node::start(2, 6, copy_listener, &copy_url, vec![member(1, &one.url)]);
    assert_eq!(copy.rejected().await, (1, PeerRejection::Superseded));

    // Now the directory may have moved. The process with the higher boot is the member.
    drop(port);
    copy.connected(1).await;
    copy.send(vec![heartbeat(2, 1, 7)]);
    assert_eq!(one.message().await.index, 7);
    let (listener, url) = listen();
    let mut early = Node::start(2, 4, listener, &url, vec![member(1, &one.url)]);
    assert_eq!(early.rejected().await, (1, PeerRejection::Superseded));
}

/// Discovery has found the member elsewhere, for example through a stale DNS record.
#[tokio::test]
async fn copy_is_rejected_if_the_dialed_or_the_logged_url_is_stale() {
    let (listener, url) = listen();
    let original = Report::Loading { directory_id: directory_id(2), boot: 5 };
    let _port = StartupPort::serve(vec![listener], Tls::default(), original, InboundPeers::default()).unwrap();
    for (dialed, logged) in [(&dead_url(), &url), (&url, &dead_url())] {
        let one = Node::alone(1);
        one.transport.set_peers(vec![member(2, dialed)], vec![member(2, logged)]);
        let (listener, copy_url) = listen();
        let mut copy = Node::start(2, 6, listener, &copy_url, vec![member(1, &one.url)]);
        assert_eq!(copy.rejected().await, (1, PeerRejection::Superseded));
    }
}

/// The older process responds at the peer's listed address, after the newer one has connected.
#[tokio::test]
async fn response_of_an_older_boot_is_not_used() {
    let (listener, url) = listen();
    let _early = Node::start(2, 5, listener, &url, vec![]);
    let mut one = Node::alone(1);
    let late = identity_at(2, 6, &dead_url()).request(Method::GET, STREAM, MemberId(1), Bytes::new());
    let _stream = call(&one.url, late).await;
    one.set_peers(vec![member(2, &url)]);
    one.until_rejected("superseded").await;
    while let Ok(event) = one.events.try_recv() {
        assert!(!matches!(event, PeerEvent::Accepted { .. }), "{event:?}");
    }
}

/// 256 connections without a request would otherwise exhaust the limit and lock out members.
#[tokio::test]
async fn connection_without_a_request_is_closed_early() {
    let one = Node::alone(1);
    let mut silent = TcpStream::connect(one.url.authority()).await.unwrap();
    let mut slow = TcpStream::connect(one.url.authority()).await.unwrap();
    slow.write_all(b"GET /raft/probing HTTP/1.1\r\n").await.unwrap();
    let stream = TcpStream::connect(one.url.authority()).await.unwrap();
    let (mut kept, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let ping = || Request::get(PING).body(Full::<Bytes>::default()).unwrap();
    kept.send_request(ping()).await.unwrap().into_body().collect().await.unwrap();
    for stream in [&mut silent, &mut slow] {
        let ended = timeout(DEADLINE, stream.read_to_end(&mut Vec::new())).await;
        // An error means that the connection was reset, which ends it too.
        drop(ended.expect("the connection is closed"));
    }
    assert_eq!(
        kept.send_request(ping()).await.unwrap().status(),
        StatusCode::OK,
        "an idle connection stays open after a request"
    );
}

/// A member of a new cluster connects to one that is left over from an old cluster at the same
/// addresses. It detects that as soon as it learns its own cluster ID.
#[tokio::test]
async fn members_of_different_clusters_reject_each_other() {
    let cluster_id = |number| ClusterId::new(number).unwrap();
    let mut old = Node::alone(1);
    old.transport.set_cluster_id(cluster_id(7));
    let (listener, url) = listen();
    let mut new = Node::start(2, 1, listener, &url, vec![member(1, &old.url)]);
    new.connected(1).await;
    old.connected(2).await;
    new.transport.set_cluster_id(cluster_id(8));
    assert_eq!(new.rejected().await, (1, PeerRejection::AnotherCluster));
    old.until("the end of the stream", |old| old.transport.status().iter().all(|peer| !peer.stream_out)).await;
    let (listener, url) = listen();
    let mut same = Node::start(3, 1, listener, &url, vec![member(1, &old.url)]);
    same.transport.set_cluster_id(cluster_id(7));
    same.connected(1).await;
}

#[tokio::test]
async fn chunked_body_too_large_or_broken_is_rejected() {
    let mut one = Node::alone(1);
    let request = identity(2, &dead_url()).request(Method::POST, CALL, MemberId(1), Bytes::new());
    let headers = request.headers().iter();
    let headers: String = headers.map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap())).collect();
    let oversized = format!("{:x}\r\n{}", CALL_BYTES_MAX + 1, "a".repeat(CALL_BYTES_MAX + 1));
    for (body, code) in [(oversized.as_str(), "too-large"), ("1\r\na\r\nno size\r\n", "malformed")] {
        let request = format!("POST {CALL} HTTP/1.1\r\n{headers}Transfer-Encoding: chunked\r\n\r\n{body}");
        let mut stream = TcpStream::connect(one.url.authority()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        one.until_rejected(code).await;
    }
    assert!(one.has_no_event(), "the node receives no call");
}

#[tokio::test]
async fn unlisted_peers_are_limited_and_expire() {
    let one = Node::alone(1);
    one.set_peers(vec![member(2, &dead_url())]);
    // The transport accepts the sender before it finds the body too large.
    let request =
        |id| identity(id, &dead_url()).request(Method::POST, CALL, MemberId(1), vec![0; CALL_BYTES_MAX + 1].into());
    for id in 100..164 {
        assert_eq!(rejection(call(&one.url, request(id)).await.headers()), "too-large");
    }
    assert_eq!(rejection(call(&one.url, request(164)).await.headers()), "busy");

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
    one.until("the removal of the unlisted peers", |one| one.transport.status().len() == 1).await;
    assert_eq!(one.transport.status()[0].id, MemberId(2));
    assert_eq!(rejection(call(&one.url, request(164)).await.headers()), "too-large");
}
