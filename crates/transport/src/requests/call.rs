//! Sends a *call*: a request from one node to another, such as a membership change.
//!
//! The transport treats the request and its response as opaque bytes. It sends a call at most once,
//! and the node decides whether to retry it. `listener` receives the calls.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use raftkv_cluster::MemberId;
use tokio::time::timeout;

use crate::connections::exchange::{ForwardError, describe_failure, exchange};
use crate::protocol::handshake::CALL;
use crate::supervisor::PeerSupervisor;

/// The size limit of a call and of its response.
pub const CALL_BYTES_MAX: usize = 64 << 10;

/// Sends a call to member `to`. Returns its response.
pub async fn call(supervisor: &PeerSupervisor, to: MemberId, body: Bytes) -> Result<Bytes, ForwardError> {
    if body.len() > CALL_BYTES_MAX {
        let error = format!("the request has {} bytes, but the limit is {CALL_BYTES_MAX}", body.len());
        return Err(ForwardError::NotSent(error));
    }
    let shared = &supervisor.shared;
    let Some(peer) = supervisor.peer(to) else {
        return Err(ForwardError::NotSent(format!("member {to} has no known address")));
    };
    let Ok(Ok(_permit)) = timeout(shared.io_timeout(), peer.calling.acquire()).await else {
        return Err(ForwardError::NotSent("too many requests are waiting for the peer".to_owned()));
    };

    let request = shared.identity.request(Method::POST, CALL, to, body);
    let Some(exchanged) = peer.stop.run_until_cancelled(exchange(shared, &peer, request)).await else {
        return Err(ForwardError::Unknown("the connection was closed".to_owned()));
    };
    let response = exchanged?.response;
    match response.status() {
        StatusCode::OK if response.body().len() <= CALL_BYTES_MAX => Ok(response.into_body()),
        StatusCode::OK => Err(ForwardError::Unknown("the response is too large".to_owned())),
        // The peer's transport returns these statuses before its node sees the request.
        status if status.is_client_error() || status == StatusCode::SERVICE_UNAVAILABLE => {
            Err(ForwardError::NotSent(describe_failure(&response)))
        }
        _ => Err(ForwardError::Unknown(describe_failure(&response))),
    }
}
