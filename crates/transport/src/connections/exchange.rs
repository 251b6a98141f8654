//! Sends single requests to a peer and checks that the response comes from that peer.
//!
//! A [`ForwardError`] says whether the peer may have received the request. If the peer has not
//! received it, a forwarded membership change has had no effect. Otherwise the outcome of the
//! change is unknown.

use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{HeaderMap, Request, Response};
use tokio::time::timeout;

use super::dial::{connect, handshake};
use crate::protocol::handshake::Responder;
use crate::protocol::rejection::{PeerRejection, RequestError};
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// The maximum number of idle connections per peer.
const IDLE_MAX: usize = 4;
/// The response size limit.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The maximum length of response text quoted in an error message.
const ERROR_TEXT_BYTES_MAX: usize = 200;

type RequestSender = SendRequest<Full<Bytes>>;

/// A response from the verified peer, with any status.
pub struct PeerResponse {
    pub response: Response<Bytes>,
    /// Time from the start of the request to the end of the response.
    pub round_trip: Duration,
    /// This member's Unix time at the end of the response. The clock is read within the measured
    /// round trip, so that a pause of this process is not mistaken for clock drift.
    pub local_micros: u64,
}

/// Why a request to a peer has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The peer has not accepted the request.
    #[error("{0}")]
    NotSent(String),
    /// The peer may have accepted the request.
    #[error("{0}")]
    Unknown(String),
}

/// Sends a request over an idle connection or a new one, and reads the whole response.
pub async fn exchange(
    shared: &Shared,
    peer: &Peer,
    mut request: Request<Full<Bytes>>,
) -> Result<PeerResponse, ForwardError> {
    loop {
        let idle = peer.idle.lock().pop();
        let is_new = idle.is_none();
        let mut sender = match idle {
            Some(sender) => sender,
            None => open_connection(shared, peer).await?,
        };

        peer.adapt_request(request.headers_mut());
        let start = Instant::now();
        let Ok(attempt) = timeout(shared.io_timeout(), peer.unless_restarted(send(&mut sender, request))).await else {
            return Err(ForwardError::Unknown("timed out".to_owned()));
        };
        match attempt.flatten().map_err(ForwardError::Unknown)? {
            ExchangeAttempt::Response(response) => {
                let local_micros = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64;
                let round_trip = start.elapsed();
                keep_idle(peer, sender);
                return match verify_response(shared, peer, &response).await {
                    Ok(_) => Ok(PeerResponse { response, round_trip, local_micros }),
                    // A 4xx status means that the request had no effect, even if the responder is
                    // not the expected peer.
                    Err(error) if response.status().is_client_error() => Err(ForwardError::NotSent(error.to_string())),
                    Err(error) => Err(ForwardError::Unknown(error.to_string())),
                };
            }
            // The peer closed the connection while it was idle. Try the next one.
            ExchangeAttempt::Unsent(unsent) if !is_new => request = unsent,
            ExchangeAttempt::Unsent(_) => {
                return Err(ForwardError::NotSent("the peer closed the connection immediately".to_owned()));
            }
        }
    }
}

/// How an attempt on one connection has ended.
enum ExchangeAttempt {
    Response(Response<Bytes>),
    /// The connection handed the request back without writing a byte, so a retry is safe.
    Unsent(Request<Full<Bytes>>),
}

async fn send(sender: &mut RequestSender, request: Request<Full<Bytes>>) -> Result<ExchangeAttempt, String> {
    if sender.ready().await.is_err() {
        return Ok(ExchangeAttempt::Unsent(request));
    }
    match sender.try_send_request(request).await {
        Ok(response) => read_response(response, RESPONSE_BYTES_MAX).await.map(ExchangeAttempt::Response),
        Err(mut error) => match error.take_message() {
            Some(request) => Ok(ExchangeAttempt::Unsent(request)),
            None => Err(error.into_error().to_string()),
        },
    }
}

async fn open_connection(shared: &Shared, peer: &Peer) -> Result<RequestSender, ForwardError> {
    if !peer.may_connect() {
        return Err(ForwardError::NotSent("the peer was unreachable a moment ago".to_owned()));
    }

    let connections = peer.connections();
    let connecting = async { handshake(connect(&shared.tls, peer).await?).await };
    let Some(connected) = connections.run_until_cancelled(connecting).await else {
        return Err(ForwardError::NotSent(peer.why_cancelled().to_owned()));
    };
    let (sender, connection) = connected.map_err(|error| ForwardError::NotSent(error.to_string()))?;

    shared.tasks.spawn_until(&connections, async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "a connection to a peer ended");
        }
    });
    Ok(sender)
}

fn keep_idle(peer: &Peer, sender: RequestSender) {
    let mut idle = peer.idle.lock();
    idle.retain(|sender| !sender.is_closed());
    if idle.len() < IDLE_MAX && !sender.is_closed() {
        idle.push(sender);
    }
}

/// Reads the whole body of a response, up to `bytes_max`.
pub async fn read_response(response: Response<Incoming>, bytes_max: usize) -> Result<Response<Bytes>, String> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, bytes_max).collect().await.map_err(|error| error.to_string())?;
    Ok(Response::from_parts(parts, body.to_bytes()))
}

/// Describes an unsuccessful response, for logs and errors.
pub fn describe_failure(response: &Response<Bytes>) -> String {
    // A member sends plain text. A proxy's error page adds nothing to its status.
    if response.body().trim_ascii_start().starts_with(b"<") {
        return format!("a proxy or another program returned {}", response.status());
    }
    let text = &response.body()[..response.body().len().min(ERROR_TEXT_BYTES_MAX)];
    format!("the peer returned {}: {}", response.status(), String::from_utf8_lossy(text).trim_end())
}

/// Checks that a response comes from this peer: cluster, ID, data directory and boot number.
pub async fn verify_response<T>(
    shared: &Shared,
    peer: &Peer,
    response: &Response<T>,
) -> Result<Responder, RequestError> {
    let verified = check_responder(shared, peer, response.headers()).await;
    if let Err(error) = &verified {
        shared.count_rejected(error.code());
        // The members connected before they knew their cluster IDs, which turn out to differ. Close
        // the connections; the handshake rejects any new ones.
        if *error == RequestError::Rejected(PeerRejection::AnotherCluster) {
            peer.disconnect();
        }
    }
    verified
}

async fn check_responder(shared: &Shared, peer: &Peer, headers: &HeaderMap) -> Result<Responder, RequestError> {
    let responder = shared.identity.check_response(headers, peer.id)?;
    shared.known_peers.check(&shared.events, peer.id, &responder.sender).await?;
    peer.record_cluster_id(responder.cluster_id);
    peer.check_incarnation(responder.sender.incarnation)?;
    Ok(responder)
}

/// Returns the rejection in a response, if it can be trusted.
///
/// Some rejections make this process stop. They are trusted only if they come from the verified
/// peer, because another process may have taken over the peer's address.
pub async fn trusted_rejection<T>(shared: &Shared, peer: &Peer, response: &Response<T>) -> Option<PeerRejection> {
    let rejection = PeerRejection::from_headers(response.headers())?;
    let is_trusted = if rejection == PeerRejection::ClusterReplaced {
        // After a disaster recovery, the responder has another cluster ID, so `verify_response`
        // would fail. Instead, the responder must list this member's cluster ID among the clusters
        // that it has replaced.
        shared.identity.is_replaced_by(response.headers())
    } else if rejection.is_from_peer() {
        verify_response(shared, peer, response).await.is_ok()
    } else {
        // The rejection does not claim to come from the peer, so there is nothing to verify.
        true
    };
    is_trusted.then_some(rejection)
}
