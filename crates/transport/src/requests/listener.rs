//! Serves the peer port: accepts connections and handles requests from other members.
//!
//! Pings, discovery and join requests need no membership. For all other requests, the listener
//! first checks the headers that identify the sender, and that the node accepts this peer.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Full, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use raftkv_cluster::discovery::{ClusterView, Report};
use raftkv_net::{Connection, ConnectionRejection, Listener, PortLimits, Protocol};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::call::CALL_BYTES_MAX;
use super::join::{check_permission, reconfigure};
use super::receive_snapshot::receive_snapshot;
use crate::connections::discover::{discover, verify_joiner};
use crate::connections::ping::PingResponse;
use crate::connections::reverse;
use crate::connections::stream::send::MessageStream;
use crate::events::PeerEvent;
use crate::protocol::handshake::{
    CALL, DISCOVERY, ENTRY_STREAM, JOIN, PING, REVERSE, Requester, SNAPSHOT, STREAM, check_host_and_version,
    has_omitted_profile, omit_profile,
};
use crate::protocol::rejection::{NEEDS_TLS_RESPONSE, PeerRejection, REJECTION, RequestError};
use crate::protocol::stream_kind::StreamKind;
use crate::protocol::versioned_report::VersionedReport;
use crate::state::peer::Peer;
use crate::state::shared::Shared;
use crate::supervisor::PeerSupervisor;

/// The header timeout of a connection's first request. Silent connections would otherwise exhaust
/// the connection limit and lock out members.
const FIRST_HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The header timeout of later requests, which also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The size of a connection's read and write buffers. The buffers are small, because the outbox can
/// no longer drop entries once they are in a buffer.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The maximum number of inbound peer connections.
const CONNECTIONS_MAX: usize = 256;

/// Serves peers until the transport closes.
pub async fn serve(supervisor: Arc<PeerSupervisor>, listeners: Vec<Listener>) {
    let limits = PortLimits::for_peers(CONNECTIONS_MAX, supervisor.shared.tls.timeout_scale);
    let open = supervisor.shared.connections.clone();
    let stop = supervisor.shared.tasks.stop.clone();
    supervisor.shared.tasks.spawn(serve_reversed(supervisor.clone()));
    raftkv_net::serve(listeners, supervisor.shared.tls.clone(), PeerProtocol(supervisor), limits, open, stop).await;
}

/// Serves the connections that this member has opened for its peers' requests.
async fn serve_reversed(supervisor: Arc<PeerSupervisor>) {
    let shared = &supervisor.shared;
    let mut reversed = shared.reversed_receiver.lock().await;
    while let Some(connection) = reversed.recv().await {
        shared.tasks.spawn(PeerProtocol(supervisor.clone()).serve(connection, shared.tasks.stop.child_token()));
    }
}

/// The protocol of the peer port.
#[derive(Clone)]
struct PeerProtocol(Arc<PeerSupervisor>);

impl Protocol for PeerProtocol {
    const PORT: raftkv_net::Port = raftkv_net::Port::Peer;

    /// Returns immediately if the transport closes, or if the peer is no longer a member.
    async fn serve(self, connection: Connection, stop: CancellationToken) {
        // Exempt the connection from the memory limit that applies to clients before login.
        connection.account().set_user("");
        stop.run_until_cancelled(serve_connection(&self.0, connection, stop.clone())).await;
    }

    async fn reject(self, connection: Connection, why: ConnectionRejection) {
        match why {
            ConnectionRejection::TooManyConnections => {
                tracing::warn!(
                    "rejected a connection to the peer port: the limit of {CONNECTIONS_MAX} connections is \
                     reached; check what else connects to this port"
                )
            }
            ConnectionRejection::NeedsTls if connection.is_tls() => {
                let shared = &self.0.shared;
                shared.tasks.stop.run_until_cancelled(reject_non_member(shared, connection)).await;
            }
            ConnectionRejection::NeedsTls => connection.finish(NEEDS_TLS_RESPONSE).await,
        }
    }
}

/// Rejects one request of a process whose certificate is from the peer CA, but is not a member's.
///
/// A removed member has such a certificate, and still needs to learn that it was removed.
async fn reject_non_member(shared: &Shared, connection: Connection) {
    let service = service_fn(|request: Request<Incoming>| async move {
        let Some(rejection) = removal(shared, request.headers()).await else {
            return Ok::<_, Infallible>(error_response(&RequestError::NeedsTls));
        };
        let mut response = error_response(&rejection.into());
        // The removed member trusts this rejection only if the responder identifies itself.
        shared.identity.insert_response_headers(response.headers_mut(), None);
        Ok(response)
    });
    let served = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(connection), service);
    if let Ok(Err(error)) = timeout(shared.io_timeout(), served).await {
        tracing::debug!(%error, "a rejected connection ended");
    }
}

/// Returns the node's rejection if the headers name a removed member of this cluster as the sender.
async fn removal(shared: &Shared, headers: &HeaderMap) -> Option<PeerRejection> {
    let Requester { id, sender, .. } = shared.identity.check_request(headers).ok()?;
    shared.events.ask(|reply| PeerEvent::CheckRemoved { peer: id, log: sender.log, reply }).await?.err()
}

/// The remote end of a connection.
#[derive(Clone, Copy)]
struct Origin {
    address: SocketAddr,
    /// Whether it has presented a member's certificate, which every TLS handshake requires.
    has_certificate: bool,
}

async fn serve_connection(supervisor: &Arc<PeerSupervisor>, connection: Connection, stop: CancellationToken) {
    // This fails if the peer has already disconnected.
    let Ok(from) = connection.peer_addr() else { return };
    let origin = Origin { address: from, has_certificate: connection.is_tls() };
    let has_request = AtomicBool::new(false);
    let service = service_fn(|request| {
        has_request.store(true, Ordering::Relaxed);
        let supervisor = supervisor.clone();
        let stop = stop.clone();
        async move { Ok::<_, Infallible>(respond(&supervisor, stop, origin, request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(supervisor.shared.tls.timeout_scale.apply(HEADER_TIMEOUT))
        .max_buf_size(BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(connection), service)
        .with_upgrades();

    let mut served = pin!(served);
    let result = tokio::select! {
        biased;
        result = &mut served => result,
        () = sleep(supervisor.shared.tls.timeout_scale.apply(FIRST_HEADER_TIMEOUT)) => {
            if !has_request.load(Ordering::Relaxed) {
                tracing::debug!("closed a peer connection that sent no request");
                return;
            }
            served.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection from a peer ended");
    }
}

/// Handles one request. Cancelling `connection` closes the connection on which it has arrived.
async fn respond(
    supervisor: &Arc<PeerSupervisor>,
    connection: CancellationToken,
    origin: Origin,
    request: Request<Incoming>,
) -> Response<PeerResponseBody> {
    let shared = &supervisor.shared;
    let knows_profile = has_omitted_profile(request.headers());
    let mut response = match route(supervisor, connection, origin, request).await {
        Ok(response) => response,
        Err(error) => {
            shared.count_rejected(error.code());
            tracing::debug!(%error, "rejected a peer's request");
            error_response(&error)
        }
    };
    shared.identity.insert_response_headers(response.headers_mut(), shared.leader());
    if knows_profile && response.status().is_success() {
        omit_profile(response.headers_mut());
    }
    response
}

async fn route(
    supervisor: &Arc<PeerSupervisor>,
    connection: CancellationToken,
    origin: Origin,
    request: Request<Incoming>,
) -> Result<Response<PeerResponseBody>, RequestError> {
    let shared = &supervisor.shared;
    let path = request.uri().path();
    let allowed = match path {
        SNAPSHOT | CALL | JOIN => Method::POST,
        STREAM | ENTRY_STREAM | REVERSE | PING | DISCOVERY => Method::GET,
        _ => return Err(RequestError::NotFound { client_url: shared.client_url.clone() }),
    };
    if *request.method() != allowed {
        return Err(RequestError::Method(allowed));
    }

    match path {
        // A ping needs no headers, so that an operator can send one with curl. The IDs in the
        // response are no secret: every error response has them, too.
        PING => return Ok(json(&PingResponse::new(shared))),
        // A joining member does not know the cluster yet, so it cannot send the handshake headers.
        DISCOVERY => return Ok(json(&VersionedReport::from(Report::Member(view(shared).await?)))),
        JOIN => {
            check_host_and_version(request.headers())?;
            return join(shared, origin, request.into_body()).await;
        }
        // Record the sender before any check, so that discovery also learns of a member that is
        // rejected below.
        STREAM => shared.inbound_peers.record(request.headers()),
        _ => {}
    }

    let requester = shared.identity.check_request(request.headers())?;
    let incarnation = requester.sender.incarnation;
    let peer = supervisor.accept_peer(requester).await?;
    // Record the address before responding. If two peers connect at the same time, at least one of
    // them then finds the other's address in its response.
    shared.address_hints.record_source(peer.id, origin.address.ip(), incarnation);
    match path {
        STREAM => Ok(open_stream(shared, peer, connection).await),
        ENTRY_STREAM => {
            let stream = MessageStream::attach(shared.clone(), peer, StreamKind::Entries, connection);
            Ok(Response::new(Either::Right(stream)))
        }
        CALL => call(shared, request.into_body()).await,
        SNAPSHOT => {
            receive_snapshot(shared, &peer, request).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        REVERSE => {
            reverse::accept(shared, peer, request);
            let mut response = empty(StatusCode::SWITCHING_PROTOCOLS);
            reverse::insert_upgrade_headers(response.headers_mut());
            Ok(response)
        }
        _ => Err(RequestError::NotFound { client_url: shared.client_url.clone() }),
    }
}

/// Returns the endless response that is this member's control stream to the peer.
async fn open_stream(
    shared: &Arc<Shared>,
    peer: Arc<Peer>,
    connection: CancellationToken,
) -> Response<PeerResponseBody> {
    peer.wake();
    let id = peer.id;
    let stream = MessageStream::attach(shared.clone(), peer, StreamKind::Control, connection);
    shared.events.send(PeerEvent::StreamOpened { peer: id }).await;
    let mut response = Response::new(Either::Right(stream));
    shared.address_hints.insert_header(response.headers_mut());
    response
}

/// Adds a joining member, or moves a running one. A retry after a timeout gets the same ID.
async fn join(
    shared: &Arc<Shared>,
    origin: Origin,
    body: Incoming,
) -> Result<Response<PeerResponseBody>, RequestError> {
    let body = read_body(shared, body, CALL_BYTES_MAX).await?;
    let join_request = serde_json::from_slice(&body).map_err(|_| RequestError::Malformed("the join request"))?;
    let view = view(shared).await?;
    let discover = |url| async move { discover(&shared.tls, &url).await };
    let response = match verify_joiner(join_request, &view, discover).await {
        Ok(change) => match check_permission(shared, &change, &view, origin.address, origin.has_certificate).await {
            Ok(()) => reconfigure(shared, change, origin.address).await.ok_or(RequestError::Timeout)?,
            Err(failure) => Err(failure),
        },
        Err(conflict) => Err(conflict.into()),
    };
    Ok(json(&response))
}

async fn view(shared: &Shared) -> Result<ClusterView, RequestError> {
    shared.events.ask(|reply| PeerEvent::Describe { reply }).await.ok_or(RequestError::Busy)
}

async fn call(shared: &Shared, body: Incoming) -> Result<Response<PeerResponseBody>, RequestError> {
    let body = read_body(shared, body, CALL_BYTES_MAX).await?;
    let response = shared.events.ask(|reply| PeerEvent::Call { body, reply }).await;
    Ok(encoded_json(response.ok_or(RequestError::Timeout)?))
}

/// Reads a body of at most `bytes_max` bytes. All bodies that are being read share one memory
/// limit.
async fn read_body(shared: &Shared, body: Incoming, bytes_max: usize) -> Result<Bytes, RequestError> {
    // A body of unknown length counts as `bytes_max`.
    let length = body.size_hint().upper().unwrap_or(bytes_max as u64);
    if length > bytes_max as u64 {
        return Err(RequestError::TooLarge);
    }
    let _permits = shared.body_bytes.try_acquire_many(length as u32).map_err(|_| RequestError::Busy)?;
    let body = timeout(shared.io_timeout(), Limited::new(body, bytes_max).collect()).await;
    match body {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(RequestError::TooLarge),
        Ok(Err(_)) => Err(RequestError::Malformed("the body is incomplete")),
        Err(_) => Err(RequestError::Malformed("timed out reading the body")),
    }
}

fn empty(status: StatusCode) -> Response<PeerResponseBody> {
    let mut response = Response::new(Either::Left(Full::default()));
    *response.status_mut() = status;
    response
}

fn json(value: &impl serde::Serialize) -> Response<PeerResponseBody> {
    encoded_json(serde_json::to_vec(value).expect("a response is plain data").into())
}

fn encoded_json(body: Bytes) -> Response<PeerResponseBody> {
    let mut response = Response::new(Either::Left(Full::new(body)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn error_response(error: &RequestError) -> Response<PeerResponseBody> {
    let mut response = Response::new(Either::Left(Full::new(format!("{error}\n").into())));
    *response.status_mut() = error.status();
    let headers = response.headers_mut();
    headers.insert(REJECTION, HeaderValue::from_static(error.code()));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    match error {
        RequestError::Method(allowed) => {
            let allowed = HeaderValue::try_from(allowed.as_str()).expect("a method is ASCII");
            headers.insert(ALLOW, allowed);
        }
        // Close the connection, because the rest of the request body may still be unread, or the
        // sender is faulty.
        RequestError::Frame(_)
        | RequestError::NeedsTls
        | RequestError::Malformed(_)
        | RequestError::TooLarge
        | RequestError::SnapshotCorrupt
        | RequestError::SnapshotMismatch
        | RequestError::SnapshotNotStored => {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        RequestError::NotFound { .. } | RequestError::Rejected(_) | RequestError::Busy | RequestError::Timeout => {}
    }
    response
}

/// A complete body, or the stream of raft messages.
type PeerResponseBody = Either<Full<Bytes>, MessageStream>;
