//! Tests of messages between members.

use super::*;
use crate::StreamKind::{Control, Entries};
use crate::connections::stream;
use crate::connections::stream::progress::StreamProgress;
use crate::protocol::frame::PeerFrame;
use crate::state::peer;

#[tokio::test]
async fn members_exchange_messages_in_both_directions() {
    let (mut one, mut two) = pair().await;
    one.send(vec![append(1, 2, 5, 100_000), heartbeat(1, 2, 6)]);
    two.send(vec![message(2, 1, MessageType::MsgAppendResponse, 7)]);
    let mut received = [two.message().await, two.message().await];
    received.sort_by_key(|message| message.index);
    assert_eq!(received, [append(1, 2, 5, 100_000), heartbeat(1, 2, 6)]);
    assert_eq!(one.message().await.index, 7);
    let status = one.transport.status();
    assert!(
        status.len() == 1 && status[0].id == MemberId(2) && status[0].stream_in && status[0].stream_out,
        "{status:?}"
    );
    assert!(serde_json::to_string(&status).unwrap().contains("\"urls\":[\"http://127.0.0.1:"));
    assert_eq!(*one.checked_peers.lock().unwrap(), [(2, process(2, 1))], "the node is asked once for all connections");
    one.close().await;
    two.close().await;
}

/// The first message may be the vote that makes this member the leader.
#[tokio::test]
async fn peer_clock_is_known_before_its_first_message() {
    let (mut one, two) = pair().await;
    two.send(vec![message(2, 1, MessageType::MsgRequestVoteResponse, 0)]);
    one.message().await;
    assert_eq!(one.transport.system_clocks().len(), 2);
}

#[tokio::test]
async fn appends_arrive_in_order_and_once() {
    let (one, mut two) = pair().await;
    let mut next = 0;
    for batch in 0..50 {
        one.send((0..60).map(|i| append(1, 2, batch * 60 + i, 300)).collect());
        while next < (batch + 1) * 60 {
            assert_eq!(two.message().await.index, next);
            next += 1;
        }
    }
    assert_eq!(two.metrics.transport_duplicates.get(), 0);
}

/// The peer reads only the start of the entry stream.
#[tokio::test]
async fn heartbeat_does_not_wait_behind_sent_appends() {
    let one = Node::alone(1);
    let two = identity(2, &dead_url());
    let mut control = call(&one.url, two.request(Method::GET, STREAM, MemberId(1), Bytes::new())).await;
    let mut entries = call(&one.url, two.request(Method::GET, ENTRY_STREAM, MemberId(1), Bytes::new())).await;
    one.send((0..25).map(|index| append(1, 2, index, 1 << 20)).collect());
    while timeout(DEADLINE, entries.frame()).await.unwrap().unwrap().unwrap().into_data().unwrap().len() < 100 {}
    one.send(vec![heartbeat(1, 2, 0)]);
    let mut decoder = FrameDecoder::default();
    let first = loop {
        decoder.push(timeout(DEADLINE, control.frame()).await.unwrap().unwrap().unwrap().into_data().unwrap());
        if let Some(frame) = decoder.next().unwrap() {
            break frame;
        }
    };
    assert_eq!(first.packet.message, heartbeat(1, 2, 0));
    assert_eq!(first.other_sequence, first.sequence - 1);
}

/// A long message arrives in parts on one stream, and later messages on the other.
#[tokio::test(start_paused = true)]
async fn stalled_stream_stops_the_other() {
    for slow in StreamKind::ALL {
        let (events, mut received) = mpsc::channel(100);
        let reader = Shared::new(settings(2, 1, &dead_url(), Arc::new(NoSnapshots)), events, CancellationToken::new());
        let (sender, progress) = (quiet_peer(1), StreamProgress::new(STREAM_SILENCE_MAX));
        let (mut slow_link, slow_body) = http_body_util::Channel::<Bytes>::new(1);
        let (mut fast_link, fast_body) = http_body_util::Channel::<Bytes>::new(1);
        let read = async |kind, body: http_body_util::Channel<Bytes>| {
            stream::receive::read_frames(&reader, &sender, kind, &progress, body.into_data_stream()).await
        };
        let encode = |encoder: &mut FrameEncoder, sequence, other_sequence| {
            let (mut bytes, packet) = (bytes::BytesMut::new(), append(1, 2, sequence, 100).into());
            encoder.encode(&mut bytes, PeerFrame { boot: 1, sequence, other_sequence, packet });
            bytes.freeze()
        };
        let mut delivered_within = async |time| {
            tokio::time::sleep(time).await;
            let index = |event| if let PeerEvent::Message(packet) = event { Some(packet.message.index) } else { None };
            Vec::from_iter(std::iter::from_fn(|| received.try_recv().ok()).filter_map(index))
        };
        let story = async {
            let (mut long, mut encoder) = (encode(&mut FrameEncoder::default(), 1, 0), FrameEncoder::default());
            let (moment, second) = (Duration::from_millis(1), Duration::from_secs(1));
            fast_link.send_data(encode(&mut encoder, 2, 1)).await.unwrap();
            assert_eq!(delivered_within(second).await, [0; 0], "no byte of message 1 has arrived");
            slow_link.send_data(long.split_to(10)).await.unwrap();
            assert_eq!(delivered_within(STREAM_SILENCE_MAX / 2).await, [2]);
            fast_link.send_data(encode(&mut encoder, 3, 1)).await.unwrap();
            assert_eq!(delivered_within(STREAM_SILENCE_MAX / 2).await, [3], "the other stream advances");
            fast_link.send_data(encode(&mut encoder, 4, 1)).await.unwrap();
            assert_eq!(delivered_within(second).await, [0; 0], "it has stalled again");
            slow_link.send_data(long).await.unwrap();
            assert_eq!(delivered_within(second).await, [1, 4]);
            fast_link.send_data(encode(&mut encoder, 5, 1)).await.unwrap();
            assert_eq!(delivered_within(moment).await, [5], "it is idle");
        };
        tokio::select! {
            biased;
            why = read(slow, slow_body) => panic!("{why}"),
            why = read(slow.other(), fast_body) => panic!("{why}"),
            () = story => {}
        }
    }
}

/// The test shares the transport's thread, so the messages stay queued until it awaits.
#[tokio::test]
async fn former_leader_drops_its_queued_appends() {
    let (one, mut two) = pair().await;
    for (index, leader) in [(1, 0), (2, 2), (3, 1)] {
        one.send(vec![append(1, 2, index, 100), heartbeat(1, 2, index)]);
        one.transport.set_leader(MemberId::from_optional(leader));
    }
    let mut received = [two.message().await, two.message().await, two.message().await, two.message().await];
    received.sort_by_key(StreamKind::of);
    assert_eq!(received, [heartbeat(1, 2, 1), heartbeat(1, 2, 2), heartbeat(1, 2, 3), append(1, 2, 3, 100)]);
    assert_eq!(one.transport.supervisor.peer(MemberId(2)).unwrap().outbox.queued(), (0, 0));
}

#[tokio::test]
async fn duplicate_frame_reaches_the_node_once() {
    let sent = [(7, 1, 10), (7, 1, 11), (7, 2, 12), (8, 1, 13), (7, 3, 14)];
    let body = frames(sent.map(|(boot, sequence, index)| (boot, sequence, heartbeat(2, 1, index))));
    let ((fake_url, _serving), (listener, url)) = (fake_peer(2, "200 OK", body), listen());
    let mut one = Node::start(1, 1, listener, &url, vec![member(2, &fake_url)]);
    let received = [one.message().await.index, one.message().await.index, one.message().await.index];
    assert_eq!(received, [10, 12, 13]);
    assert_eq!(one.metrics.transport_duplicates.get(), 1);
    one.until_rejected("frame-old-boot").await;
}

/// The reader of the stream stalls until the outbox is full.
#[tokio::test]
async fn full_outbox_reports_the_peer_as_unreachable() {
    let mut one = Node::alone(1);
    let two = identity(2, &dead_url());
    let _stalled = call(&one.url, two.request(Method::GET, STREAM, MemberId(1), Bytes::new())).await;
    one.event("the stream", |event| matches!(event, PeerEvent::StreamOpened { peer: MemberId(2) }).then_some(())).await;
    one.send((0..80).map(|index| append(1, 2, index, 1 << 20)).collect());
    one.unreachable(2).await;
    let dropped =
        one.metrics.peer_dropped_messages.get_or_create(&raftkv_cluster::metrics::PeerLabel { peer: 2 }).get();
    assert!((40..=49).contains(&dropped), "{dropped} of 80 appends of 1 MiB were dropped, with a limit of 32 MiB");
    let status = one.transport.status();
    assert!(status[0].queued_bytes <= 32 << 20, "{status:?}");
}

#[tokio::test]
async fn second_stream_ends_the_first() {
    let mut one = Node::alone(1);
    let two = identity(2, &dead_url());
    let get = || two.request(Method::GET, STREAM, MemberId(1), Bytes::new());
    let mut first = call(&one.url, get()).await.into_body();
    let mut second = call(&one.url, get()).await.into_body();
    let ended = timeout(DEADLINE, async { while let Some(Ok(_)) = first.frame().await {} });
    ended.await.expect("the first stream ends");
    one.send(vec![heartbeat(1, 2, 3)]);
    let chunk = timeout(DEADLINE, second.frame()).await.unwrap().unwrap().unwrap();
    let mut decoder = FrameDecoder::default();
    decoder.push(chunk.into_data().unwrap());
    assert_eq!(decoder.next().unwrap().unwrap().packet.message.index, 3);
    assert!(one.events.try_recv().is_ok());
    let open = |one: &Node| one.transport.supervisor.shared.connections.get();
    one.until("the end of the first connection", |one| open(one) == 1).await;
}

/// The follower would reject entries that arrive out of order.
#[tokio::test]
async fn messages_of_each_member_keep_their_order() {
    let (one, mut two) = pair().await;
    one.send((0..100).map(|index| append(1, 2 + index % 2, index, 1)).collect());
    for index in (0..100).step_by(2) {
        assert_eq!(two.message().await.index, index);
    }
}

/// The event channel has a capacity of two. TCP applies backpressure to the sender.
#[tokio::test]
async fn slow_node_receives_all_messages() {
    let (listener, url) = listen();
    let metrics = Arc::new(Metrics::default());
    let settings = Settings { metrics: metrics.clone(), ..settings(1, 1, &url, Arc::new(NoSnapshots)) };
    let (sender, mut events) = mpsc::channel(2);
    let two = Node::alone(2);
    let one = Transport::start(settings, vec![listener], vec![member(2, &two.url)], sender, CancellationToken::new());
    let mut next = 0;
    let all = timeout(DEADLINE, async {
        while next < 1000 {
            match events.recv().await.unwrap() {
                PeerEvent::CheckPeer { reply, .. } => reply.send(Ok(())).unwrap(),
                PeerEvent::StreamOpened { .. } => {}
                PeerEvent::Accepted { .. } => {
                    two.send((0..1000).map(|index| append(2, 1, index, 2000)).collect());
                }
                PeerEvent::Message(Packet { message, .. }) => {
                    assert_eq!(message.index, next);
                    next += 1;
                }
                event => panic!("{event:?}"),
            }
        }
    });
    all.await.unwrap();
    one.close().await;
}

fn shared(id: u64) -> Arc<Shared> {
    let url = PeerUrl::parse("http://a:1").unwrap();
    Shared::new(settings(id, 1, &url, Arc::new(NoSnapshots)), mpsc::channel(1).0, CancellationToken::new())
}

/// Returns what member `id` sends to `peer`.
fn stream_of(id: u64, peer: &Arc<peer::Peer>) -> stream::send::MessageStream {
    stream::send::MessageStream::attach(shared(id), peer.clone(), Control, CancellationToken::new())
}

/// Reads a control stream that has no entry stream beside it.
async fn read_alone(
    reader: &Shared,
    peer: &peer::Peer,
    body: impl hyper::body::Body<Data = Bytes, Error: std::fmt::Display> + Unpin,
) -> String {
    let progress = StreamProgress::new(STREAM_SILENCE_MAX);
    stream::receive::read_frames(reader, peer, Control, &progress, body.into_data_stream()).await
}

fn quiet_peer(id: u64) -> Arc<peer::Peer> {
    Arc::new(peer::Peer::new(MemberId(id), vec![], true, &Metrics::default(), CancellationToken::new()))
}

#[tokio::test(start_paused = true)]
async fn silent_stream_sends_keep_alives() {
    let peer = quiet_peer(2);
    let mut stream = stream_of(1, &peer);
    let mut decoder = FrameDecoder::default();
    let start = tokio::time::Instant::now();
    for beat in 1..=3 {
        decoder.push(stream.frame().await.unwrap().unwrap().into_data().unwrap());
        assert!(decoder.next().unwrap().is_none() && decoder.take_timing().is_some());
        assert_eq!(start.elapsed().as_millis().div_ceil(100), beat * 15);
    }
    peer.outbox.push(std::iter::once(heartbeat(1, 2, 1).into()));
    decoder.push(stream.frame().await.unwrap().unwrap().into_data().unwrap());
    assert!(decoder.next().unwrap().is_some());
    assert_eq!(start.elapsed().as_millis().div_ceil(100), 45, "a message does not wait for the next keep-alive");
}

/// The message takes 30 s on this link. The outbox disconnects a peer that reads nothing for five
/// seconds, but must not disconnect a peer that reads slowly.
#[tokio::test(start_paused = true)]
async fn slow_link_gets_time_for_a_long_message() {
    let (peer, connection) = (quiet_peer(2), CancellationToken::new());
    let _control = stream_of(1, &peer);
    let mut stream = stream::send::MessageStream::attach(shared(1), peer.clone(), Entries, connection.clone());
    peer.outbox.push(std::iter::once(append(1, 2, 7, 1 << 20).into()));
    let (mut decoder, start) = (FrameDecoder::default(), tokio::time::Instant::now());
    while decoder.next().unwrap().is_none() {
        decoder.push(stream.frame().await.unwrap().unwrap().into_data().unwrap());
        tokio::time::advance(Duration::from_secs(2)).await;
        peer.outbox.push(std::iter::once(append(1, 2, 8, 1).into()));
    }
    assert!(start.elapsed() > Duration::from_secs(30) && !connection.is_cancelled());
}

/// Without these reports, a follower would suspect that the leader has failed while a long message
/// is still arriving.
#[tokio::test(start_paused = true)]
async fn slowly_arriving_message_is_reported() {
    let (url, (events, mut received)) = (PeerUrl::parse("http://a:1").unwrap(), mpsc::channel(100));
    let reader = Shared::new(settings(2, 1, &url, Arc::new(NoSnapshots)), events, CancellationToken::new());
    let frame = frame(1, 1, &append(1, 2, 7, 1000));
    let (mut link, body) = http_body_util::Channel::<Bytes>::new(1);
    let sending = async move {
        for byte in &frame[..50] {
            tokio::time::sleep(Duration::from_millis(10)).await;
            link.send_data(vec![*byte].into()).await.unwrap();
        }
    };
    let sender = quiet_peer(1);
    tokio::join!(sending, read_alone(&reader, &sender, body));
    let reports = std::iter::from_fn(|| received.try_recv().ok());
    assert_eq!(
        reports.filter(|event| matches!(event, PeerEvent::PartialMessage { peer: MemberId(1) })).count(),
        10,
        "one per 50 ms"
    );
}

/// The follower has given the writes 5 s. Entries have no timeout, however slow the link is.
#[tokio::test(start_paused = true)]
async fn transfer_counts_toward_a_forwarded_timeout() {
    let (forwarded, appended) = (MessageType::MsgPropose, MessageType::MsgAppend);
    for (msg_type, seconds, expected) in [(forwarded, 2, Some(3000)), (forwarded, 6, None), (appended, 40, Some(5000))]
    {
        let (events, mut received) = mpsc::channel(100);
        let reader = Shared::new(settings(2, 1, &dead_url(), Arc::new(NoSnapshots)), events, CancellationToken::new());
        let mut frame = Bytes::from(frame(1, 1, &Message { msg_type, commit: 5000, ..append(1, 2, 7, 1000) }).to_vec());
        let (mut link, body) = http_body_util::Channel::<Bytes>::new(1);
        let sending = async move {
            // The time before the first byte does not count.
            tokio::time::sleep(Duration::from_secs(3)).await;
            for _ in 0..seconds {
                link.send_data(frame.split_to(1)).await.unwrap();
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            link.send_data(frame).await.unwrap();
        };
        let sender = quiet_peer(1);
        tokio::join!(sending, read_alone(&reader, &sender, body));
        let timeout = |event| if let PeerEvent::Message(packet) = event { Some(packet.message.commit) } else { None };
        assert_eq!(std::iter::from_fn(|| received.try_recv().ok()).find_map(timeout), expected, "{seconds} s");
    }
}

/// Each batch takes 2 s, and the link is never idle between them.
#[tokio::test(start_paused = true)]
async fn each_forwarded_batch_loses_only_its_own_transfer() {
    let (events, mut received) = mpsc::channel(100);
    let reader = Shared::new(settings(2, 1, &dead_url(), Arc::new(NoSnapshots)), events, CancellationToken::new());
    let batch = Message { msg_type: MessageType::MsgPropose, commit: 5000, ..append(1, 2, 7, 1000) };
    let mut unsent = frames([1, 2].map(|sequence| (1, sequence, batch.clone())));
    let (mut link, body) = http_body_util::Channel::<Bytes>::new(1);
    let sending = async move {
        for bytes in [1, unsent.len() * 3 / 4] {
            link.send_data(unsent.split_to(bytes)).await.unwrap();
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        link.send_data(unsent).await.unwrap();
    };
    let sender = quiet_peer(1);
    tokio::join!(sending, read_alone(&reader, &sender, body));
    let timeout = |event| if let PeerEvent::Message(packet) = event { Some(packet.message.commit) } else { None };
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| received.try_recv().ok()).filter_map(timeout)), [3000; 2]);
}

/// The message has arrived in the socket while the reader was paused.
#[tokio::test(start_paused = true)]
async fn message_from_a_long_pause_is_discarded() {
    for (seconds, is_delivered) in [(9, true), (11, false)] {
        let (events, mut received) = mpsc::channel(100);
        let reader = Shared::new(settings(2, 1, &dead_url(), Arc::new(NoSnapshots)), events, CancellationToken::new());
        let (sender, (mut link, body)) = (quiet_peer(1), http_body_util::Channel::<Bytes>::new(1));
        let mut reading = std::pin::pin!(read_alone(&reader, &sender, body));
        assert!(futures_util::FutureExt::now_or_never(&mut reading).is_none());
        link.send_data(frame(1, 1, &append(1, 2, 7, 10))).await.unwrap();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        reading.await;
        assert_eq!(received.try_recv().is_ok(), is_delivered);
    }
}

/// Two followers exchange no raft messages, so only keep-alives keep their streams open.
#[tokio::test(start_paused = true)]
async fn stream_without_messages_stays_open() {
    let (one, two) = (quiet_peer(1), quiet_peer(2));
    let reader = shared(2);
    let reading = read_alone(&reader, &one, stream_of(1, &two));
    assert!(timeout(Duration::from_secs(3600), reading).await.is_err(), "the reader closed the stream");
}

#[tokio::test(start_paused = true)]
async fn silence_timeout_grows_with_election_timeout() {
    for (election_millis, seconds) in [(200, 5), (1000, 5), (10_000, 50)] {
        let mut settings = settings(2, 1, &dead_url(), Arc::new(NoSnapshots));
        settings.tls.timeout_scale = raftkv_net::TimeoutScale::new(Duration::from_millis(election_millis));
        let reader = Shared::new(settings, mpsc::channel(1).0, CancellationToken::new());
        let (_link, body) = http_body_util::Channel::<Bytes>::new(1);
        let start = tokio::time::Instant::now();
        read_alone(&reader, &quiet_peer(1), body).await;
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn busy_stream_sends_a_timing_each_second() {
    let peer = quiet_peer(2);
    let (mut stream, mut decoder) = (stream_of(1, &peer), FrameDecoder::default());
    let mut timed_beats = Vec::new();
    for beat in 1..=30 {
        tokio::time::advance(Duration::from_millis(100)).await;
        peer.outbox.push(std::iter::once(heartbeat(1, 2, beat).into()));
        decoder.push(stream.frame().await.unwrap().unwrap().into_data().unwrap());
        assert!(decoder.next().unwrap().is_some());
        timed_beats.extend(decoder.take_timing().map(|_| beat));
    }
    assert_eq!(timed_beats, [10, 20, 30]);
}

/// Two followers exchange no raft messages, and this test sends no pings. Only the keep-alives can
/// measure the round trip.
#[tokio::test(start_paused = true)]
async fn keep_alives_measure_the_round_trip() {
    let read = async |reader: &Arc<Shared>,
                      of_reader: &peer::Peer,
                      writer: &Arc<Shared>,
                      of_writer: &Arc<peer::Peer>| {
        let body =
            stream::send::MessageStream::attach(writer.clone(), of_writer.clone(), Control, CancellationToken::new());
        read_alone(reader, of_reader, body).await
    };
    let (one, two, of_one, of_two) = (shared(1), shared(2), quiet_peer(2), quiet_peer(1));
    let both = async { tokio::join!(read(&one, &of_one, &two, &of_two), read(&two, &of_two, &one, &of_one)) };
    timeout(Duration::from_secs(4), both).await.unwrap_err();
    assert!(of_one.status().round_trip_seconds.is_some() && of_two.status().round_trip_seconds.is_some());
}

/// The sender may also speak the previous protocol version, or the next one.
#[tokio::test]
async fn stream_opens_for_any_range_with_version_8() {
    let one = Node::alone(1);
    for (boot, version, newest) in [(1, 7, 8), (2, 8, 8), (3, 8, 9)] {
        let mut request = identity_at(2, boot, &dead_url()).request(Method::GET, STREAM, MemberId(1), Bytes::new());
        request.headers_mut().insert("x-raft-version", version.into());
        request.headers_mut().insert("x-raft-newest-version", newest.into());
        let mut response = call(&one.url, request).await;
        assert_eq!(response.headers()["x-raft-version"], "8");
        one.send(vec![heartbeat(1, 2, boot)]);
        let mut decoder = FrameDecoder::default();
        decoder.push(timeout(DEADLINE, response.frame()).await.unwrap().unwrap().unwrap().into_data().unwrap());
        assert_eq!(decoder.next().unwrap().unwrap().packet.message, heartbeat(1, 2, boot));
    }
}

/// A proxy passes only the first part of a TLS record, as a slow link does for a while.
#[tokio::test]
async fn incomplete_tls_record_counts_as_progress() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, raftkv_tls::Secret::generate().unwrap().to_string()).unwrap();
    let secret = Some(raftkv_net::SecretSource::File(file.path().into()));
    let tls = Tls::load(raftkv_net::TlsSources { secret, ..Default::default() }).unwrap();
    let ((one, one_url), (two, two_url), (proxy, proxy_url)) = (listen(), listen(), listen());
    let start = |id, listener, url: &PeerUrl, peer| {
        let settings = Settings { tls: tls.clone(), ..settings(id, 1, url, Arc::new(NoSnapshots)) };
        Node::start_from(settings, listener, vec![peer])
    };
    let mut one = start(1, one, &one_url, member(2, &two_url));
    let mut two = start(2, two, &two_url, member(1, &proxy_url));
    tokio::spawn(async move {
        loop {
            let (mut client, _) = proxy.accept().await.unwrap();
            let (from_server, mut to_server) = TcpStream::connect(one_url.authority()).await.unwrap().into_split();
            tokio::spawn(async move {
                let (mut from_client, mut to_client) = client.split();
                let mut first_part = from_server.take(8000);
                let upstream = tokio::io::copy(&mut from_client, &mut to_server);
                drop(tokio::join!(upstream, tokio::io::copy(&mut first_part, &mut to_client)));
            });
        }
    });
    one.connected(2).await;
    two.connected(1).await;

    // A stream reports no progress in its first 50 ms.
    tokio::time::pause();
    tokio::time::advance(Duration::from_millis(50)).await;
    tokio::time::resume();
    one.send(vec![append(1, 2, 7, 12_000)]);
    two.event("a report", |event| matches!(event, PeerEvent::PartialMessage { peer: MemberId(1) }).then_some(())).await;
}
