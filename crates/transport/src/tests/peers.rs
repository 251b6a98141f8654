//! Tests of peers that start, restart, move and leave.

use super::*;
use crate::connections::dial::{dial, is_connection_refused};
use crate::state::peer::Peer;

/// The other members are already dialing the last member. When it connects to them, they retry
/// immediately.
#[tokio::test]
async fn last_member_to_start_connects_to_all_peers() {
    let (listeners, (late, late_url)) = ([listen(), listen()], reserve_port());
    let members = vec![member(1, &listeners[0].1), member(2, &listeners[1].1), member(3, &late_url)];
    let mut early: Vec<_> =
        (1..).zip(listeners).map(|(id, (listener, url))| Node::start(id, 1, listener, &url, members.clone())).collect();
    early[0].connected(2).await;
    early[1].connected(1).await;
    let start = std::time::Instant::now();
    let listener = late.listen(1024).unwrap().into();
    let mut late = Node::start(3, 1, listener, &late_url, members);
    let (mut accepted, mut attached) = (0, 0);
    late.event("the streams from and to both others", |event| {
        accepted += usize::from(matches!(event, PeerEvent::Accepted { .. }));
        attached += usize::from(matches!(event, PeerEvent::StreamOpened { .. }));
        (accepted == 2 && attached == 2).then_some(())
    })
    .await;
    println!("connected after {:?}", start.elapsed());
}

/// The backoff has grown while the peer was down.
#[tokio::test]
async fn inbound_connection_skips_the_backoff() {
    let (absent, absent_url) = listen();
    let (listener, url) = listen();
    let one = Node::start(1, 1, listener, &url, vec![member(2, &absent_url)]);
    // One ping, and attempts with delays of 20, 40, … 640 ms. The next delay is at least 500 ms.
    for _ in 0..8 {
        drop(timeout(DEADLINE, absent.accept()).await.unwrap().unwrap());
    }
    let _stream =
        call(&one.url, identity(2, &absent_url).request(Method::GET, STREAM, MemberId(1), Bytes::new())).await;
    timeout(Duration::from_millis(400), absent.accept()).await.expect("the peer is dialed immediately").unwrap();
}

#[tokio::test]
async fn peer_with_dead_first_url_is_reached_at_second() {
    let two = Node::alone(2);
    let (listener, url) = listen();
    let urls = vec![dead_url(), two.url.clone()];
    let mut one = Node::start(1, 1, listener, &url, vec![Member { id: MemberId(2), urls }]);
    one.connected(2).await;
}

/// Each attempt to reach a dead URL may take a second.
#[tokio::test]
async fn dead_urls_are_tried_last() {
    let (dead, (_listener, alive)) = (dead_url(), listen());
    let urls = vec![dead.clone(), dead_url(), alive.clone()];
    let peer = Peer::new(MemberId(2), urls, true, &Metrics::default(), CancellationToken::new());
    for _ in 0..3 {
        assert!(dial(&Default::default(), &peer).await.is_ok());
        assert_eq!(peer.urls()[0], (2, alive.clone()));
    }
    peer.set_listed_urls(vec![dead.clone()]);
    assert_eq!(peer.urls(), [(0, dead)], "the preferred URL is gone");
}

#[tokio::test]
async fn restarted_peer_reconnects() {
    let ((first, one_url), (second, url)) = (listen(), reserve_port());
    // The test keeps the socket open, so that no other process gets the port during the restart.
    let socket = second.listen(1024).unwrap().into_std().unwrap();
    let reopen = || tokio::net::TcpListener::from_std(socket.try_clone().unwrap()).unwrap().into();
    let mut one = Node::start(1, 1, first, &one_url, vec![member(2, &url)]);
    let mut two = Node::start(2, 1, reopen(), &url, vec![member(1, &one_url)]);
    one.connected(2).await;
    two.connected(1).await;
    two.close().await;
    let down = reopen();
    let hanging_up = tokio::spawn(async move {
        loop {
            drop(down.accept().await);
        }
    });
    one.unreachable(2).await;
    one.until("the end of the stream", |one| !one.transport.status()[0].stream_out).await;
    // The message is lost, which is reported again.
    one.send(vec![heartbeat(1, 2, 1)]);
    one.unreachable(2).await;
    let peer = one.transport.supervisor.peer(MemberId(2)).unwrap();
    one.until("the dropped message", |_| peer.dropped_messages.get() == 1).await;
    hanging_up.abort();
    let mut two = Node::start(2, 2, reopen(), &url, vec![member(1, &one_url)]);
    two.connected(1).await;
    one.connected(2).await;
    one.send(vec![heartbeat(1, 2, 2)]);
    assert_eq!(two.message().await.index, 2);
    two.send(vec![heartbeat(2, 1, 3)]);
    assert_eq!(one.message().await.index, 3, "the new boot has its own sequence numbers");
}

#[tokio::test]
async fn accepted_peer_learns_the_leader() {
    let two = Node::alone(2);
    two.transport.set_leader(Some(MemberId(7)));
    let (listener, url) = listen();
    let mut one = Node::start(1, 1, listener, &url, vec![member(2, &two.url)]);
    let wanted =
        |event| if let PeerEvent::Accepted { peer: MemberId(2), leader } = event { Some(leader) } else { None };
    assert_eq!(one.event("acceptance", wanted).await, Some(MemberId(7)));
}

/// A member that was offline during a join learns the new member's URLs from its requests.
#[tokio::test]
async fn unlisted_member_that_connects_becomes_a_peer() {
    let mut one = Node::alone(1);
    let (listener, url) = listen();
    let mut two = Node::start(2, 1, listener, &url, vec![member(1, &one.url)]);
    one.connected(2).await;
    two.connected(1).await;
    one.send(vec![heartbeat(1, 2, 1)]);
    assert_eq!(two.message().await.index, 1);
    one.set_peers(vec![]);
    assert_eq!(one.transport.status().len(), 1, "a peer that was never listed stays");
    one.set_peers(vec![member(1, &one.url), member(2, &url)]);
    one.peer_checks.lock().unwrap().insert(2, Err(PeerRejection::Removed));
    one.set_peers(vec![member(1, &one.url)]);
    assert!(one.transport.status().is_empty());
    assert_eq!(two.rejected().await, (1, PeerRejection::Removed), "the removed member learns it at its next attempt");
    one.close().await;
    two.close().await;
}

#[tokio::test]
async fn peer_that_moved_is_reached_at_its_new_url() {
    let (mut one, two) = pair().await;
    two.close().await;
    one.unreachable(2).await;
    let (listener, moved) = listen();
    // Member 2 has no peers and does not connect. Member 1 knows its new URL only from `set_peers`.
    let mut two = Node::start(2, 2, listener, &moved, vec![]);
    one.set_peers(vec![member(1, &one.url), member(2, &moved)]);
    one.connected(2).await;
    one.send(vec![heartbeat(1, 2, 1)]);
    assert_eq!(two.message().await.index, 1);
}

#[tokio::test]
async fn ping_measures_round_trip_and_clock_drift() {
    let (one, _two) = pair().await;
    let measured = timeout(DEADLINE, async {
        loop {
            let status = one.transport.status().remove(0);
            if let (Some(round_trip), Some(drift)) = (status.round_trip_seconds, status.clock_drift_seconds) {
                assert!(status.round_trip_count > 0);
                return (round_trip, drift);
            }
            tokio::task::yield_now().await;
        }
    });
    let (round_trip, drift) = measured.await.unwrap();
    assert!(round_trip > 0.0 && drift.abs() < round_trip.max(0.001), "{round_trip} {drift}");
    let request = Request::get("/raft/probing").body(Full::default()).unwrap();
    let body = call(&one.url, request).await.into_body().collect().await.unwrap().to_bytes();
    let ping: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((&ping["id"], &ping["bootstrap_hash"]), (&1.into(), &format!("{BOOTSTRAP_HASH:016x}").into()));
}

#[tokio::test]
async fn removed_peer_is_disconnected_and_rejected() {
    let (mut one, mut two) = pair().await;
    one.peer_checks.lock().unwrap().insert(2, Err(PeerRejection::Removed));
    one.set_peers(vec![member(1, &one.url)]);
    two.unreachable(1).await;
    two.until("the end of the stream to member 1", |two| !two.transport.status()[0].stream_out).await;
    assert_eq!(two.rejected().await, (1, PeerRejection::Removed));
    let change = two.transport.call(MemberId(1), Bytes::new()).await;
    assert!(matches!(&change, Err(ForwardError::NotSent(text)) if text.contains("410")), "{change:?}");
    assert!(one.transport.status().is_empty());
    while let Ok(event) = one.events.try_recv() {
        assert!(!matches!(event, PeerEvent::Call { .. }), "{event:?}");
    }
}

/// The member was removed before `set_peers` ever listed it.
#[tokio::test]
async fn removed_unlisted_peer_is_disconnected_and_rejected() {
    let mut one = Node::alone(1);
    let (listener, url) = listen();
    let mut two = Node::start(2, 1, listener, &url, vec![member(1, &one.url)]);
    one.connected(2).await;
    two.connected(1).await;
    one.peer_checks.lock().unwrap().insert(2, Err(PeerRejection::Removed));
    one.transport.drop_peer(MemberId(2));
    assert_eq!(two.rejected().await, (1, PeerRejection::Removed));
    two.until("the end of the stream to member 1", |two| !two.transport.status()[0].stream_out).await;
    assert!(one.transport.status().is_empty());
}

/// The peer is removed while the node's response is in flight.
#[tokio::test]
async fn peer_check_from_before_a_removal_is_ignored() {
    let (listener, url) = listen();
    let (sender, mut events) = mpsc::channel(2);
    let settings = settings(1, 1, &url, Arc::new(NoSnapshots));
    let one = Transport::start(settings, vec![listener], vec![], sender, CancellationToken::new());
    let request = identity(2, &dead_url()).request(Method::GET, STREAM, MemberId(1), Bytes::new());
    let called = tokio::spawn(async move { call(&url, request).await.status() });
    let Some(PeerEvent::CheckPeer { reply, .. }) = events.recv().await else {
        panic!("the transport does not ask for the peer")
    };
    one.drop_peer(MemberId(2));
    reply.send(Ok(())).unwrap();
    assert_eq!(called.await.unwrap(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(one.status().is_empty());
}

/// A process still listens at the old URL, so its connections would stay open.
#[tokio::test]
async fn connections_to_a_peers_old_url_are_closed() {
    let (old, old_url) = listen();
    let (listener, url) = listen();
    let mut one = Node::start(1, 1, listener, &url, vec![member(2, &old_url)]);
    let head = format!("HTTP/1.1 200 OK\r\n{}", response_headers(2));
    let mut connections = Vec::new();
    // Both streams, and the first ping, which waits for the rest of its response.
    for _ in 0..3 {
        let (mut stream, _) = timeout(DEADLINE, old.accept()).await.unwrap().unwrap();
        read_head(&mut stream).await;
        stream.write_all(head.as_bytes()).await.unwrap();
        connections.push(stream);
    }
    one.event("the old stream", |event| matches!(event, PeerEvent::Accepted { peer: MemberId(2), .. }).then_some(()))
        .await;
    let two = Node::alone(2);
    one.set_peers(vec![member(2, &two.url)]);
    for mut stream in connections {
        // Before the timeout for a silent connection.
        let ended = timeout(IO_TIMEOUT / 2, stream.read_to_end(&mut Vec::new())).await;
        // An error means that the connection was reset, which ends it too.
        drop(ended.expect("the old connection ends"));
    }
    one.event("the new stream", |event| matches!(event, PeerEvent::Accepted { peer: MemberId(2), .. }).then_some(()))
        .await;
    two.send(vec![heartbeat(2, 1, 1)]);
    assert_eq!(one.message().await.index, 1);
}

/// The backoff has grown during the failed attempts at the old URL.
#[tokio::test]
async fn new_url_skips_the_backoff() {
    let ((old, old_url), (new, new_url)) = (listen(), listen());
    let (listener, url) = listen();
    let one = Node::start(1, 1, listener, &url, vec![member(2, &old_url)]);
    // One ping, and attempts with delays of 20, 40, … 640 ms. The next delay is at least 500 ms.
    for _ in 0..8 {
        drop(timeout(DEADLINE, old.accept()).await.unwrap().unwrap());
    }
    one.set_peers(vec![member(2, &new_url)]);
    timeout(Duration::from_millis(400), new.accept()).await.expect("the peer is dialed immediately").unwrap();
}

/// The peer's process is gone only if all of its addresses refuse connections.
#[tokio::test]
async fn peer_is_down_only_if_no_address_listens() {
    let (listener, url) = listen();
    let mut one = Node::start(1, 1, listener, &url, vec![member(2, &dead_url())]);
    let wanted = |event| matches!(event, PeerEvent::ConnectionRefused { peer: MemberId(2) }).then_some(());
    one.event("a refused connection", wanted).await;

    // TCP cannot connect to a multicast address. The attempt fails locally, with a different error.
    let (dead, unroutable) = (dead_url(), PeerUrl::parse("http://224.0.0.1:1").unwrap());
    for (urls, is_down) in [
        (vec![dead.clone()], true),
        (vec![dead.clone(), dead_url()], true),
        (vec![dead.clone(), unroutable.clone()], false),
        (vec![unroutable, dead], false),
    ] {
        let peer = Peer::new(MemberId(2), urls, true, &Metrics::default(), CancellationToken::new());
        let Err(error) = dial(&Default::default(), &peer).await else { panic!("a process listens") };
        assert_eq!(is_connection_refused(&error), is_down, "{error}");
    }
}
