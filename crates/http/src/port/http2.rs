//! Serves HTTP/2 on one client connection.
//!
//! A connection multiplexes many requests. hyper has no timeouts for idle connections or unread
//! responses, so [`serve`] enforces both. h2 is the HTTP/2 library inside hyper.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use raftkv_etcd as etcd;
use raftkv_etcd::grpc;
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::{ApiError, X_ERROR_CODE};
use raftkv_front_end::http::request_body::{Consumption, RequestBody};
use raftkv_front_end::http::response::{HttpResponse, ResponseBody, ResponseBuilder};
use raftkv_front_end::{Api, Limits};
use raftkv_memory_budget::{Account, Charge};
use raftkv_net::{Connection, ConnectionRejection};
use tokio::time::{Instant, interval_at, timeout};
use tonic::Status;
use tracing::debug;

use super::http2_socket::Http2Socket;
use super::receive_buffer::stream_bytes;
use crate::dispatch::{self, HEAD_BYTES_MAX, HEADERS_MAX, Route};
use crate::rest::SharedEvents;

/// The lower bound of [`streams_max`]. Also the number of streams that a client may cancel at once.
const STREAMS_MIN: usize = 10_000;

/// Memory for a connection: its task, and h2's buffers and header tables.
pub const CONNECTION_BYTES: usize = 30 << 10;

/// The flow-control window of a stream is the memory budget divided by this. h2 buffers one window
/// for each request body that waits for memory, and over 200 uploads should be able to wait at
/// once.
const STREAM_WINDOW_DIVISOR: usize = 384;
const STREAM_WINDOW_BYTES_MIN: usize = 64 << 10;
const STREAM_WINDOW_BYTES_MAX: usize = 256 << 10;

/// The connection's flow-control window is the largest that HTTP/2 allows, so that paused bodies
/// cannot use it up and block the other bodies. The memory budget limits them instead.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// Maximum size of a response chunk passed to hyper.
const CHUNK_BYTES_MAX: usize = 64 << 10;

/// HTTP/2 counts this much for each header, in addition to its name and its value.
const HEADER_OVERHEAD_BYTES: usize = 32;

/// Returns the limit on concurrent streams. It is so high that the memory budget runs out first.
///
/// At the limit, a gRPC client would silently queue all further calls behind its watches. The limit
/// only bounds the finished streams that h2 keeps for a client that does not read.
fn streams_max(limits: &Limits) -> u32 {
    (limits.net.budget.bytes_max() / stream_bytes(0)).clamp(STREAMS_MIN, i32::MAX as usize) as u32
}

fn builder(limits: &Limits) -> Builder<TokioExecutor> {
    let window_bytes = limits.net.budget.bytes_max() / STREAM_WINDOW_DIVISOR;
    let mut http = Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .max_concurrent_streams(streams_max(limits))
        .max_header_list_size((HEAD_BYTES_MAX + HEADERS_MAX * HEADER_OVERHEAD_BYTES) as u32)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(window_bytes.clamp(STREAM_WINDOW_BYTES_MIN, STREAM_WINDOW_BYTES_MAX) as u32)
        // After a stall, a client may cancel all its calls at once. `receive_buffer.rs` bounds the
        // memory of those streams.
        .max_pending_accept_reset_streams(STREAMS_MIN)
        // Pings detect a process that hangs. TCP keepalive detects a dead machine sooner, but not
        // while a ping is in flight, so pings are rare.
        .keep_alive_interval(limits.pause_timeout)
        .keep_alive_timeout(limits.pause_timeout);
    http
}

/// Serves requests until the connection ends. Closes it if it is idle, if the client leaves a
/// response unread, or if the server stops.
pub async fn serve(client: Arc<ConnectedClient>, events: Arc<SharedEvents>, mut connection: Connection) {
    let limits = &client.api.limits;
    // The events for a paused watcher may fill the socket, so writes get the long `pause_timeout`.
    // `ConnectionActivity` enforces the short `write_timeout` for all other responses.
    connection.set_write_timeout(limits.pause_timeout);
    let connection = Http2Connection::new(connection);
    let service = service_fn(|request: Request<Incoming>| {
        let (request, stream) = connection.begin_request(request);
        respond(client.clone(), events.clone(), request, stream)
    });
    let served = pin!(builder(limits).serve_connection(connection.socket.io(), service));
    drive_until_closed(&client, &connection, served, |served| served.graceful_shutdown()).await;
}

/// Passes a request to the gRPC or the HTTP handler.
fn respond(
    client: Arc<ConnectedClient>,
    events: Arc<SharedEvents>,
    request: Request<RequestBody>,
    stream: ActiveStream,
) -> impl Future<Output = Result<Response<ChunkedBody<ResponseBody>>, Infallible>> {
    let is_grpc = grpc::is_grpc(request.headers());
    // Boxed, because hyper and tokio move this large future several times.
    Box::pin(async move {
        let (may_stay_unread, response) = if request.method() == Method::CONNECT {
            // hyper buffers the body of a CONNECT outside the memory budget, so the request is
            // rejected before anything can make it wait.
            let rejection = ApiError::rejected(StatusCode::NOT_IMPLEMENTED, "this server is not a proxy");
            (false, ResponseBuilder::new(request.into_parts().0.headers).rejection(&rejection))
        } else if is_grpc {
            let method = etcd::Method::of_grpc(request.uri().path());
            (method.is_some_and(etcd::Method::may_stay_unread), dispatch::grpc(&client, method, request).await)
        } else {
            let route = Route::find(&request);
            let may_stay_unread = route.may_stay_unread();
            // Boxed, or the task of every gRPC call would be as large as this future.
            // An unread request body needs no action here: it affects only its own stream.
            let (mut response, _) = Box::pin(dispatch::http(&client, &events, route, request)).await;
            // HTTP/2 forbids this header.
            response.headers_mut().remove(CONNECTION);
            (may_stay_unread, response)
        };
        Ok(response.map(|body| ChunkedBody { body, rest: Bytes::new(), stream, may_stay_unread }))
    })
}

/// Drives a connection, and enforces the timeouts. An idle connection or a stopping server starts a
/// graceful shutdown. A client that does not read is disconnected at once.
async fn drive_until_closed<S>(
    client: &ConnectedClient,
    connection: &Http2Connection,
    mut served: Pin<&mut S>,
    shut_down: impl Fn(Pin<&mut S>),
) where
    S: Future<Output = hyper::Result<()>>,
{
    let limits = &client.api.limits;
    let Http2Connection { socket, activity, .. } = connection;
    let every = |time| interval_at(Instant::now() + time, time);
    let mut idle_check = every(limits.header_timeout);
    let mut stuck_check = every(limits.net.write_timeout);
    let mut is_closing = false;
    loop {
        let should_close = tokio::select! {
            biased;
            outcome = connection.drive(served.as_mut()) => {
                if let Err(error) = outcome {
                    handle_failure(socket, error);
                }
                return;
            }
            () = client.closing.cancelled(), if !is_closing => true,
            _ = idle_check.tick() => activity.was_idle(),
            _ = stuck_check.tick() => {
                if activity.is_stuck() {
                    socket.discard_unsent();
                    debug!("client is not reading its response; disconnecting");
                    return;
                }
                false
            }
        };
        if !should_close {
            continue;
        }

        if is_closing {
            debug!("idle client did not close its connection; disconnecting");
            return;
        }
        shut_down(served.as_mut());
        is_closing = true;
        // hyper waits for a ping acknowledgement, which some clients never send.
        idle_check = every(limits.net.linger_timeout);
        // Requests that ended before the shutdown must not prolong the wait.
        activity.has_ended.store(false, Ordering::Relaxed);
    }
}

/// Logs why a connection has failed. After a timeout, discards its unsent data.
fn handle_failure(socket: &Http2Socket, error: io::Error) {
    debug!(%error, "client connection failed");
    if error.downcast::<hyper::Error>().is_ok_and(|error| error.is_timeout()) {
        socket.discard_unsent();
    }
}

/// Rejects all requests on a connection, then closes it.
pub async fn reject(api: Arc<Api>, connection: Connection, why: ConnectionRejection) {
    let connection = Http2Connection::new(connection);
    let service = service_fn(|request: Request<Incoming>| {
        let api = api.clone();
        let (request, stream) = connection.begin_request(request);
        async move {
            let (Parts { method, headers, .. }, mut body) = request.into_parts();
            body::read_rest(&api, &method, &mut body).await;
            let response = rejection_response(why, headers);
            Ok::<_, Infallible>(response.map(|body| ChunkedBody {
                body,
                rest: Bytes::new(),
                stream,
                may_stay_unread: false,
            }))
        }
    });

    let _charge = connection.account.charge(CONNECTION_BYTES);
    let served = pin!(builder(&api.limits).serve_connection(connection.socket.io(), service));
    if let Ok(Err(error)) = timeout(api.limits.net.linger_timeout, connection.drive(served)).await {
        debug!(%error, "cannot send the error response to a rejected client");
    }
}

/// Returns the response to a request with these headers on a rejected connection.
fn rejection_response(why: ConnectionRejection, headers: HeaderMap) -> HttpResponse {
    let rejection = ApiError::connection_rejected(why);
    // A gRPC client does not show the body of an HTTP error.
    if why == ConnectionRejection::NeedsTls && grpc::is_grpc(&headers) {
        let code = HeaderValue::from_static(rejection.code.as_str());
        let mut response = Status::failed_precondition(rejection.message()).into_http();
        response.headers_mut().insert(&X_ERROR_CODE, code);
        return response;
    }
    ResponseBuilder::new(headers).rejection(&rejection)
}

/// The socket of a connection and the accounting of its requests, for [`serve`] and [`reject`].
struct Http2Connection {
    socket: Http2Socket,
    account: Account,
    activity: Arc<ConnectionActivity>,
    consumption: Arc<Consumption>,
}

impl Http2Connection {
    fn new(connection: Connection) -> Self {
        let account = connection.account().clone();
        let socket = Http2Socket::new(connection);
        let consumption = socket.consumption();
        Http2Connection { socket, account, activity: Arc::default(), consumption }
    }

    /// Charges a new request to the memory budget. The request counts as in progress until the
    /// [`ActiveStream`] is dropped.
    fn begin_request(&self, request: Request<Incoming>) -> (Request<RequestBody>, ActiveStream) {
        let request = request.map(|body| RequestBody::new(body, Some(self.consumption.clone())));
        let stream = ActiveStream::begin(&self.activity, &self.account, &request);
        (request, stream)
    }

    /// Polls hyper's future until the connection ends, and flushes the socket after each poll.
    ///
    /// One commit may complete many requests of a connection. The first response wakes this task,
    /// and tokio would run it next, with one system call per response. So the task first yields to
    /// the other requests, and then writes all their responses together.
    async fn drive(&self, mut served: Pin<&mut impl Future<Output = hyper::Result<()>>>) -> io::Result<()> {
        let mut has_yielded = false;
        poll_fn(|cx| {
            if !has_yielded && self.activity.streams.load(Ordering::Relaxed) > 1 {
                has_yielded = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            has_yielded = false;

            if let Poll::Ready(outcome) = served.as_mut().poll(cx) {
                return Poll::Ready(outcome.map_err(io::Error::other));
            }
            ready!(self.socket.poll_drain(cx))?;
            Poll::Pending
        })
        .await
    }
}

/// Counts a connection's requests and unread responses, to detect idle and stuck clients.
#[derive(Debug, Default)]
struct ConnectionActivity {
    /// Requests in progress.
    streams: AtomicUsize,
    /// Whether a request has ended since the last call of [`ConnectionActivity::was_idle`].
    has_ended: AtomicBool,
    /// The number of calls of [`ConnectionActivity::is_stuck`].
    checks: AtomicUsize,
    /// Unread response chunks, indexed by the parity of `checks` when they began to wait.
    unread: [AtomicUsize; 2],
}

impl ConnectionActivity {
    /// Returns whether there was no request since the last call.
    fn was_idle(&self) -> bool {
        let has_ended = self.has_ended.swap(false, Ordering::Relaxed);
        !has_ended && self.streams.load(Ordering::Relaxed) == 0
    }

    /// Returns whether a chunk has waited since before the last call.
    ///
    /// For example, a chunk that begins to wait after check 4 is counted in `unread[0]`. Check 5
    /// looks at `unread[1]`, and check 6 finds the chunk if it is still unread.
    fn is_stuck(&self) -> bool {
        let checks = self.checks.fetch_add(1, Ordering::Relaxed) + 1;
        self.unread[checks % 2].load(Ordering::Relaxed) > 0
    }
}

/// A request in progress.
struct ActiveStream {
    activity: Arc<ConnectionActivity>,
    /// The index in [`ConnectionActivity::unread`] that counts this response's pending chunk.
    unread: Option<usize>,
    _charge: Charge,
}

impl ActiveStream {
    fn begin(activity: &Arc<ConnectionActivity>, account: &Account, request: &Request<RequestBody>) -> Self {
        let headers = request.headers();
        let target_bytes = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
        let _charge = account.charge(stream_bytes(headers.len()) + dispatch::header_bytes(headers) + target_bytes);
        activity.streams.fetch_add(1, Ordering::Relaxed);
        ActiveStream { activity: activity.clone(), unread: None, _charge }
    }

    /// Records that a chunk is waiting for the client.
    fn record_unread(&mut self) {
        let index = self.activity.checks.load(Ordering::Relaxed) % 2;
        self.activity.unread[index].fetch_add(1, Ordering::Relaxed);
        self.unread = Some(index);
    }

    /// Records that the client has read the pending chunk, if any.
    fn record_read(&mut self) {
        if let Some(index) = self.unread.take() {
            self.activity.unread[index].fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Drop for ActiveStream {
    fn drop(&mut self) {
        self.record_read();
        self.activity.has_ended.store(true, Ordering::Relaxed);
        self.activity.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Splits a response body into chunks, to notice a client that has stopped reading. hyper polls for
/// the next chunk only when flow control has let the previous chunk through.
struct ChunkedBody<B> {
    body: B,
    /// The part of the body's current frame that hyper has not received yet.
    rest: Bytes,
    stream: ActiveStream,
    /// Whether the client may leave the response unread without being disconnected.
    may_stay_unread: bool,
}

impl<B: Body<Data = Bytes> + Unpin> Body for ChunkedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        this.stream.record_read();
        if this.rest.is_empty() {
            let frame = match ready!(Pin::new(&mut this.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            match frame.into_data() {
                Ok(data) => this.rest = data,
                // Trailers carry the gRPC status.
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        if !this.may_stay_unread {
            this.stream.record_unread();
        }
        let chunk = this.rest.split_to(this.rest.len().min(CHUNK_BYTES_MAX));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
