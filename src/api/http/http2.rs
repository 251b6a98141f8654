//! Serves HTTP/2 on one client connection.
//!
//! A connection carries many requests at once, each on a stream of its own. hyper has no time
//! limits for idle connections, and none for clients that leave their answers. So [`serve`] checks
//! both.

use std::convert::Infallible;
use std::error::Error;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Either;
use hyper::Request;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::CONNECTION;
use hyper::http::request::Parts;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use raftkv_net::Connection;
use tokio::time::{Instant, interval_at, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::reply::{ApiError, ResponseBuilder};
use super::{Api, Client, HEAD_BYTES_MAX, HEADERS_MAX, grpc, router};
use crate::api::etcd;
use crate::api::large_responses::ResponsePermit;

/// Requests in progress on one connection. Clients of etcd send all of theirs over one, with each
/// watch.
const STREAMS_MAX: u32 = 10_000;

/// Bytes of one request body that a client may send before they are read.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Bytes of all request bodies that a client may send before they are read. h2 counts a small piece as
/// 256 bytes, and ends the connection if such pieces fill half of this.
///
/// So this has room for a whole stream window of the smallest requests, which have 7 bytes. A client
/// that cancels thousands of watches at once then waits, and keeps its connection.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES / 7 * 256 * 2;

/// Requests that a client may give up before the server has seen them. After a pause, all that wait
/// may end at once. With more, the connection ends.
const GIVEN_UP_MAX: usize = 1000;

/// Bytes of an answer that are handed to hyper at once.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// HTTP/2 counts this much for each header, in addition to its name and its value.
const HEADER_OVERHEAD_BYTES: usize = 32;

/// A client that is gone is noticed after about twice this time, also if it only watches.
const PING_INTERVAL: Duration = Duration::from_secs(20);

pub fn builder() -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size((HEAD_BYTES_MAX + HEADERS_MAX * HEADER_OVERHEAD_BYTES) as u32)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .max_pending_accept_reset_streams(GIVEN_UP_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL);
    http
}

pub async fn serve(api: Arc<Api>, connection: Connection, stopping: CancellationToken) {
    let Ok(client) = Client::of(&connection, "HTTP/2") else { return };
    let activity = Arc::<Activity>::default();
    let service = service_fn(|request: Request<Incoming>| {
        let (api, client, stopping) = (api.clone(), client.clone(), stopping.clone());
        let stream = Stream::begin(&activity);
        async move {
            if etcd::is_grpc(&request) {
                let may_wait = grpc::may_wait(&request);
                let mut answer = grpc::answer(&api, client, stopping, request).await;
                let permit = answer.extensions_mut().remove::<ResponsePermit>();
                let pieces =
                    |body| Either::Left(Chunks { body, rest: Bytes::new(), stream, may_wait, _permit: permit });
                return Ok::<_, Infallible>(answer.map(pieces));
            }
            // Boxed, because otherwise the task of each gRPC call would be as large as this future.
            let (mut answer, _) = Box::pin(router::answer(&api, &client, &stopping, request)).await;
            // HTTP/2 forbids this header.
            answer.headers_mut().remove(CONNECTION);
            let pieces =
                |body| Either::Right(Chunks { body, rest: Bytes::new(), stream, may_wait: false, _permit: None });
            Ok(answer.map(pieces))
        }
    });
    let mut served = pin!(api.http2.serve_connection(TokioIo::new(connection), service));
    let every = |time| interval_at(Instant::now() + time, time);
    let (mut idle, mut stuck) = (every(api.limits.header_timeout), every(api.limits.net.write_timeout));
    let mut is_closing = false;
    loop {
        let should_close = tokio::select! {
            biased;
            outcome = &mut served => {
                if let Err(error) = outcome {
                    debug!(%error, "a client's connection ended");
                }
                return;
            }
            () = stopping.cancelled(), if !is_closing => true,
            _ = idle.tick() => activity.was_idle(),
            _ = stuck.tick() => {
                if activity.is_stuck() {
                    return debug!("a client does not take an answer; disconnecting");
                }
                false
            }
        };
        if !should_close {
            continue;
        }
        if is_closing {
            return debug!("an idle client does not hang up; disconnecting");
        }
        served.as_mut().graceful_shutdown();
        is_closing = true;
        // hyper waits until the client answers a ping, which some never do.
        idle = every(api.limits.net.linger_timeout);
        // Forgets the requests that ended before.
        activity.was_idle();
    }
}

/// Refuses all requests of a client above the limit of connections, then disconnects it.
pub async fn reject(api: Arc<Api>, connection: Connection) {
    let service = service_fn(|request: Request<Incoming>| {
        let api = api.clone();
        async move {
            let (Parts { method, headers, .. }, mut body) = request.into_parts();
            router::read_rest(&api, &method, &mut body).await;
            Ok::<_, Infallible>(ResponseBuilder::new(headers).rejection(&ApiError::too_many_connections()))
        }
    });
    let served = api.http2.serve_connection(TokioIo::new(connection), service);
    if let Ok(Err(error)) = timeout(api.limits.net.linger_timeout, served).await {
        debug!(%error, "a refused client's connection ended");
    }
}

/// Counts the requests and the unread answers of a connection, to find idle and stuck clients.
#[derive(Debug, Default)]
struct Activity {
    /// Requests in progress.
    streams: AtomicUsize,
    /// Whether a request has ended since the last call of [`Activity::was_idle`].
    has_ended: AtomicBool,
    /// The number of calls of [`Activity::is_stuck`].
    checks: AtomicUsize,
    /// Pieces of answers that wait for the client: those that began to wait after an even number of
    /// checks, and after an odd one.
    unread: [AtomicUsize; 2],
}

impl Activity {
    /// Returns whether there was no request since the last call.
    fn was_idle(&self) -> bool {
        !self.has_ended.swap(false, Ordering::Relaxed) && self.streams.load(Ordering::Relaxed) == 0
    }

    /// Returns whether a piece has waited since before the last call.
    ///
    /// For example, a piece that begins to wait after check 4 is counted in `unread[0]`. Check 5 looks
    /// at `unread[1]`, and check 6 finds the piece if it still waits.
    fn is_stuck(&self) -> bool {
        let checks = self.checks.fetch_add(1, Ordering::Relaxed) + 1;
        self.unread[checks % 2].load(Ordering::Relaxed) > 0
    }
}

/// A request in progress.
struct Stream {
    activity: Arc<Activity>,
    /// The place in [`Activity::unread`] that counts a piece of this answer.
    unread: Option<usize>,
}

impl Stream {
    fn begin(activity: &Arc<Activity>) -> Self {
        activity.streams.fetch_add(1, Ordering::Relaxed);
        Stream { activity: activity.clone(), unread: None }
    }

    /// Notes that a piece begins to wait for the client.
    fn offer(&mut self) {
        let place = self.activity.checks.load(Ordering::Relaxed) % 2;
        self.activity.unread[place].fetch_add(1, Ordering::Relaxed);
        self.unread = Some(place);
    }

    /// Notes that the client has taken the last piece, if there was one.
    fn taken(&mut self) {
        if let Some(place) = self.unread.take() {
            self.activity.unread[place].fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.taken();
        self.activity.has_ended.store(true, Ordering::Relaxed);
        self.activity.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The body of an answer in pieces. hyper asks for the next one when the client has room for the last.
struct Chunks<B> {
    body: B,
    rest: Bytes,
    stream: Stream,
    /// Whether the client may leave the answer unread without being disconnected.
    may_wait: bool,
    _permit: Option<ResponsePermit>,
}

impl<B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin> Body for Chunks<B> {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        this.stream.taken();
        if this.rest.is_empty() {
            match ready!(Pin::new(&mut this.body).poll_frame(cx)).map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => this.rest = data,
                // gRPC has its status there.
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                None => return Poll::Ready(None),
            }
        }
        if !this.may_wait {
            this.stream.offer();
        }
        let piece = this.rest.split_to(this.rest.len().min(CHUNK_BYTES_MAX));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
