//! The receiving end of the streams: a task that keeps both open and reads the peer's messages.
//!
//! A *stream* is an endless HTTP response with a peer's raft messages, one per frame. The
//! supervisor runs [`keep_open`] for each peer.

use std::fmt::Display;
use std::future::{self, Future};
use std::mem;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Fuse, FutureExt, TryFutureExt, select};
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raftkv_base::PROCESS_PAUSE_MAX;
use raftkv_cluster::MemberId;
use raftkv_net::{Account, Connection, Port};
use tokio::time::{Instant, sleep_until, timeout};

use super::progress::StreamProgress;
use super::reconnect::Reconnect;
use crate::connections::dial::{
    connect_on, describe_error, dial, drive, handshake, is_connection_refused, is_handshake_failure,
};
use crate::connections::exchange::{trusted_rejection, verify_response};
use crate::connections::{ping, reverse};
use crate::events::PeerEvent;
use crate::protocol::codec::FrameDecoder;
use crate::protocol::frame::FrameError;
use crate::protocol::handshake::{is_other_version, set_host};
use crate::protocol::rejection::{CERTIFICATE_REJECTED, PeerRejection, describe_starting, needs_tls};
use crate::protocol::stream_kind::{STREAM_SILENCE_MAX, StreamKind};
use crate::state::outbox::deduct_wait;
use crate::state::peer::{Peer, PeerRoute, StreamState};
use crate::state::shared::Shared;

/// The backoff resets after a stream has been open for this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// While a frame is incomplete, the node is told at this interval that the peer is still sending.
const PARTIAL_MESSAGE_INTERVAL: Duration = Duration::from_millis(50);
/// A peer that the log does not list is dropped after this time without a stream.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps the streams of a peer's messages open.
///
/// Returns only to give up on a peer that the log does not list: its stream has been closed for
/// [`UNLISTED_TIMEOUT`], and it does not read this member's stream either.
pub async fn keep_open(shared: &Shared, peer: &Peer) {
    let mut reconnect = Reconnect::new();
    let mut last_open = Instant::now();
    loop {
        reconnect.limit_rate().await;
        let start = Instant::now();
        let ended = peer.connections().run_until_cancelled_owned(connect_and_read(shared, peer)).await;
        if ended.is_none() && peer.is_stopping() {
            // This task is being cancelled too, and there is no peer failure to report.
            return future::pending().await;
        }

        let ended = ended.unwrap_or_else(|| Ended::Broken(peer.why_cancelled().to_owned()));
        let (state, error) = match ended {
            Ended::NotOpened(error) => (StreamState::Unreachable, error),
            Ended::Starting(error) => (StreamState::Starting, error.to_owned()),
            Ended::TlsFailed(error) => (StreamState::TlsFailed, error),
            Ended::ConnectionRefused(error) => {
                shared.events.send(PeerEvent::ConnectionRefused { peer: peer.id }).await;
                (StreamState::Unreachable, error)
            }
            Ended::Rejected(rejection) => {
                shared.count_rejected(rejection.code());
                shared.events.send(PeerEvent::Rejected { peer: peer.id, rejection }).await;
                (StreamState::Rejected(rejection), rejection.to_string())
            }
            Ended::Broken(error) => {
                last_open = Instant::now();
                peer.set_route(None);
                shared.events.report_unreachable(peer.id);
                if start.elapsed() >= STABLE_AFTER {
                    reconnect.reset();
                }
                (StreamState::Unreachable, error)
            }
        };
        peer.set_stream_state(state, Some(error));

        if !peer.is_listed() && last_open.elapsed() > UNLISTED_TIMEOUT && !peer.outbox.is_attached() {
            return;
        }
        tokio::select! {
            biased;
            () = peer.connect_now.notified() => reconnect.reset(),
            () = reconnect.wait() => {}
        }
    }
}

/// How an attempt to open and read a stream ended.
enum Ended {
    NotOpened(String),
    Starting(&'static str),
    TlsFailed(String),
    ConnectionRefused(String),
    Rejected(PeerRejection),
    /// The stream was open, and then failed or was closed.
    Broken(String),
}

/// Reads a stream from the peer's URLs, or else from a hinted address or a reverse connection.
async fn connect_and_read(shared: &Shared, peer: &Peer) -> Ended {
    let ended = dial_and_read(shared, peer).await;
    let has_reached_peer = match &ended {
        Ended::Broken(_) => true,
        Ended::Rejected(rejection) => rejection.is_from_peer(),
        Ended::NotOpened(_) | Ended::Starting(_) | Ended::TlsFailed(_) | Ended::ConnectionRefused(_) => false,
    };
    if has_reached_peer {
        return ended;
    }
    let Some(connection) = peer.reverse_slot.take() else { return ended };
    open_and_read(shared, peer, connection, PeerRoute::Reverse).await
}

/// Reads a stream from the peer's URLs, or from a hinted address if that connects first.
async fn dial_and_read(shared: &Shared, peer: &Peer) -> Ended {
    let dialed = tokio::select! {
        biased;
        hinted = peer.hinted_slot.next() => match Box::pin(read_hinted(shared, peer, hinted)).await {
            Some(ended) => return ended,
            None => dial(&shared.tls, peer).await,
        },
        dialed = dial(&shared.tls, peer) => dialed,
    };
    match dialed.and_then(|dialed| Ok((dialed.peer_addr()?, dialed))) {
        Ok((address, connection)) => open_and_read(shared, peer, connection, PeerRoute::Direct(address)).await,
        Err(error) if is_connection_refused(&error) => Ended::ConnectionRefused(error.to_string()),
        Err(error) if is_handshake_failure(&error) => Ended::TlsFailed(error.to_string()),
        Err(error) => Ended::NotOpened(error.to_string()),
    }
}

/// Reads a stream from a hinted address. Returns `None` if the stream does not open, because a
/// failure or a rejection at that address proves nothing about the peer.
async fn read_hinted(shared: &Shared, peer: &Peer, connection: Connection) -> Option<Ended> {
    let address = connection.peer_addr().ok()?;
    let route = PeerRoute::Direct(address);
    let streams = open_both(shared, peer, connection, route).await.ok()?;
    tracing::warn!(
        peer = peer.id.0,
        %address,
        "the peer's host name does not resolve to its address; using the address from which it has connected. \
         If the peer has not just moved, check DNS and the peer's URL"
    );
    Some(read(shared, peer, streams, route).await)
}

type HttpConnection = http1::Connection<TokioIo<Connection>, Full<Bytes>>;

/// A stream that the peer has accepted.
struct OpenStream {
    body: Incoming,
    /// The reading task drives the connection itself. With a task for the connection, each message
    /// would wake two tasks.
    connection: Pin<Box<Fuse<HttpConnection>>>,
    /// Tells when the socket last received bytes.
    account: Account,
    /// The peer's leader, if it knows one.
    leader: Option<MemberId>,
}

impl OpenStream {
    /// Drives the connection, and returns the chunks of the body.
    ///
    /// An empty chunk means that bytes have arrived which TLS cannot decrypt yet. A TLS record has
    /// up to 16 KiB, so on a slow link the stream would otherwise seem stalled between two records.
    fn into_chunks(mut self) -> impl Stream<Item = hyper::Result<Bytes>> + Unpin {
        let mut chunks = self.body.into_data_stream();
        let mut reported = self.account.received_at();
        stream::poll_fn(move |context| {
            let mut chunk = chunks.poll_next_unpin(context);
            if chunk.is_pending() {
                // The body reports the end of the connection, after the bytes that precede it.
                drop(self.connection.as_mut().poll(context));
                chunk = chunks.poll_next_unpin(context);
            }
            let received_at = self.account.received_at();
            let has_received = mem::replace(&mut reported, received_at) != received_at;
            if chunk.is_pending() && has_received { Poll::Ready(Some(Ok(Bytes::new()))) } else { chunk }
        })
    }
}

/// Requests one of the peer's streams on `connection`.
async fn open(shared: &Shared, peer: &Peer, kind: StreamKind, connection: Connection) -> Result<OpenStream, Ended> {
    let not_opened = |error: &str| Ended::NotOpened(format!("cannot open the raft stream: {error}"));
    let account = connection.account().clone();
    let (mut sender, connection) = handshake(connection).await.map_err(|error| not_opened(&error.to_string()))?;
    let mut connection = Box::pin(connection.fuse());
    let mut request = shared.identity.request(Method::GET, kind.path(), peer.id, Bytes::new());
    if let Some(url) = peer.url() {
        set_host(request.headers_mut(), &url);
    }
    let opening = drive(&mut connection, sender.send_request(request)).map_err(|error| describe_error(&error));
    let response = timeout(shared.io_timeout(), peer.unless_restarted(opening)).await;
    // The kernel accepts connections for a frozen process.
    let silent = |_| not_opened("the port is open, but no response arrives; the process may be frozen");
    let response = response.map_err(silent)?.flatten().map_err(|error| not_opened(&error))?;

    let leader = check_stream_response(shared, peer, &response).await?;
    shared.address_hints.record_header(peer.id, response.headers());
    Ok(OpenStream { body: response.into_body(), connection, account, leader })
}

/// Opens the control stream on `connection`, and then the entry stream on the same route.
async fn open_both(
    shared: &Shared,
    peer: &Peer,
    connection: Connection,
    route: PeerRoute,
) -> Result<(OpenStream, OpenStream), Ended> {
    let control = open(shared, peer, StreamKind::Control, connection).await?;
    let connection = connect_on(&shared.tls, peer, route).await;
    let connection = connection.map_err(|error| Ended::NotOpened(format!("cannot open the entry stream: {error}")))?;
    Ok((control, open(shared, peer, StreamKind::Entries, connection).await?))
}

/// Opens the peer's streams, and reads them until one ends.
async fn open_and_read(shared: &Shared, peer: &Peer, connection: Connection, route: PeerRoute) -> Ended {
    // Without the boxes, this task's future would overflow the stack of a debug build.
    match Box::pin(open_both(shared, peer, connection, route)).await {
        Ok(streams) => read(shared, peer, streams, route).await,
        Err(ended) => ended,
    }
}

/// Reports the peer as connected, and reads its streams until one ends.
///
/// The node gets no message until both are open. Otherwise it could follow a leader whose entries
/// it cannot receive.
async fn read(shared: &Shared, peer: &Peer, (control, entries): (OpenStream, OpenStream), route: PeerRoute) -> Ended {
    peer.set_route(Some(route));
    peer.set_stream_state(StreamState::Open, None);
    shared.events.send(PeerEvent::Accepted { peer: peer.id, leader: control.leader }).await;

    let reading = Box::pin(async {
        ping::wait_for_clock(peer).await;
        read_both(shared, peer, control, entries).await
    });
    let reading = peer.unless_restarted(reading).map(|(Ok(why) | Err(why))| why);
    // The peer may be unable to dial this member, so offer it reverse connections meanwhile.
    Ended::Broken(match route {
        PeerRoute::Direct(address) => tokio::select! {
            biased;
            why = reading => why,
            never = reverse::supply(shared, peer, address) => match never {},
        },
        PeerRoute::Reverse => {
            tracing::warn!(
                peer = peer.id.0,
                "cannot connect to the peer; using the connections that the peer opens instead. Check the \
                 firewall and the peer's URL"
            );
            reading.await
        }
    })
}

/// Reads the open streams of a peer. Returns why the first one ended.
async fn read_both(shared: &Shared, peer: &Peer, control: OpenStream, entries: OpenStream) -> String {
    let silence_max = shared.tls.timeout_scale.apply(STREAM_SILENCE_MAX);
    let progress = &StreamProgress::new(silence_max);
    let read = |kind, stream: OpenStream| read_frames(shared, peer, kind, progress, stream.into_chunks());
    let control = pin!(read(StreamKind::Control, control));
    let entries = pin!(read(StreamKind::Entries, entries));
    let (why, other) = select(control, entries).await.factor_first();
    // A peer that stops closes both streams, and its last messages may be on the other one.
    drop(timeout(silence_max, other).await);
    why
}

/// Checks that the expected peer has accepted the stream request. Returns the ID of the peer's
/// leader, if it knows one.
async fn check_stream_response<T>(
    shared: &Shared,
    peer: &Peer,
    response: &Response<T>,
) -> Result<Option<MemberId>, Ended> {
    if needs_tls(response.headers()) && shared.tls.secures(Port::Peer) {
        return Err(Ended::NotOpened(format!("cannot open the raft stream: {CERTIFICATE_REJECTED}")));
    }
    if needs_tls(response.headers()) {
        return Err(Ended::TlsFailed(
            "the peer requires TLS; start this member with the cluster's secret or its certificates".to_owned(),
        ));
    }
    // A peer of another version may reject the request with any code, so its version comes first.
    if is_other_version(response.headers()) {
        return Err(Ended::Rejected(PeerRejection::Version));
    }
    if let Some(state) = describe_starting(response.headers()) {
        return Err(Ended::Starting(state));
    }
    if response.status() != StatusCode::OK {
        return Err(match trusted_rejection(shared, peer, response).await {
            Some(rejection) => Ended::Rejected(rejection),
            None if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                Ended::NotOpened("the peer is running, but is still starting or is overloaded".to_owned())
            }
            None => Ended::NotOpened(format!(
                "cannot open the raft stream: the peer returned {}; check that its URL names a peer port, not a \
                 client port",
                response.status()
            )),
        });
    }
    match verify_response(shared, peer, response).await {
        Ok(responder) => Ok(responder.leader),
        Err(error) => Err(Ended::NotOpened(format!(
            "cannot open the raft stream: the response is not from the expected peer: {error}"
        ))),
    }
}

/// Delivers all frames of an open stream. Returns why it ended.
pub async fn read_frames(
    shared: &Shared,
    peer: &Peer,
    kind: StreamKind,
    progress: &StreamProgress,
    mut chunks: impl Stream<Item = Result<Bytes, impl Display>> + Unpin,
) -> String {
    let mut decoder = FrameDecoder::default();
    let io_timeout = shared.io_timeout();
    let mut last_read = Instant::now();
    let mut last_event = last_read;
    // When the first bytes of the incomplete frame arrived.
    let mut frame_began = last_read;
    let mut sequence = 0;
    let mut deadline = pin!(sleep_until(last_read + io_timeout));
    loop {
        let part = tokio::select! {
            biased;
            part = chunks.next() => part,
            () = &mut deadline => {
                // Reads do not reset the timer, so it also fires on a busy stream.
                if last_read.elapsed() >= io_timeout {
                    return format!("no response on the raft stream for {} s", io_timeout.as_secs());
                }
                deadline.as_mut().reset(last_read + io_timeout);
                continue;
            }
        };
        let chunk = match part {
            Some(Ok(chunk)) => chunk,
            Some(Err(error)) => return format!("the raft stream failed: {error}"),
            None if decoder.is_empty() => return "the peer closed the raft stream".to_owned(),
            None => return format!("the peer closed the raft stream: {}", FrameError::Truncated),
        };

        // A peer sends keep-alives, so either this process was paused, or the link has held the
        // bytes back. They may be forwarded writes that their clients have retried long ago.
        let now = Instant::now();
        if now - last_read > PROCESS_PAUSE_MAX {
            return format!("closed the raft stream after a pause of more than {} s", PROCESS_PAUSE_MAX.as_secs());
        }

        let is_partial_record = chunk.is_empty();
        peer.received_bytes.inc_by(chunk.len() as u64);
        if decoder.is_empty() {
            frame_began = now;
        }
        decoder.push(chunk);
        progress.record(kind, sequence);
        let delivering = async {
            while let Some(mut frame) = decoder.next()? {
                progress.wait_while_stalled(kind.other(), frame.other_sequence).await;
                sequence = frame.sequence;
                // On a slow link, forwarded writes can outlive their stored results in transit.
                if deduct_wait(&mut frame.packet.message, || frame_began.elapsed()) {
                    shared.deliver(peer, kind, frame).await?;
                }
                frame_began = now;
                progress.record(kind, sequence);
                last_event = Instant::now();
            }
            Ok::<_, FrameError>(())
        };
        if let Err(error) = delivering.await {
            shared.count_rejected(error.code());
            return format!("closed the raft stream: {error}");
        }
        if let Some(timing) = decoder.take_timing().filter(|_| kind == StreamKind::Control) {
            let round_trip = peer.timings.lock().receive(timing, shared.uptime());
            if let Some(round_trip) = round_trip {
                peer.record_round_trip(round_trip, &shared.metrics);
            }
        }

        if (is_partial_record || !decoder.is_empty()) && last_event.elapsed() >= PARTIAL_MESSAGE_INTERVAL {
            shared.events.send(PeerEvent::PartialMessage { peer: peer.id }).await;
            last_event = Instant::now();
        }
        // Set after delivery, so that a slow node does not make the peer time out.
        last_read = Instant::now();
    }
}
