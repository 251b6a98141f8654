//! Forwards writes to the leader, and sends calls to any peer.
//!
//! A request is sent at most once. The node decides whether to retry it. `listener` receives the
//! requests.
//!
//! A *call* is a request from one node to another, such as a membership change. The transport
//! treats the request and its response as opaque bytes.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use raftkv_channels::RequestId;
use tokio::time::timeout;

use crate::IO_TIMEOUT;
use crate::connections::exchange::{ForwardError, describe_failure, exchange};
use crate::protocol::handshake::{CALL, PROPOSE};
use crate::protocol::propose::{ProposalResult, decode_results, encode_proposals};
use crate::supervisor::Supervisor;

/// The size limit of a call and of its response.
pub const CALL_BYTES_MAX: usize = 64 << 10;

/// Sends proposals to the leader. Returns the result of each.
pub async fn propose(
    supervisor: &Supervisor,
    leader: u64,
    proposals: &[(RequestId, Bytes)],
) -> Result<Vec<ProposalResult>, ForwardError> {
    let body = forward(supervisor, leader, PROPOSE, encode_proposals(proposals)).await?;
    let results = decode_results(&body).ok_or_else(malformed)?;
    if results.len() != proposals.len() {
        return Err(malformed());
    }
    Ok(results)
}

/// Sends a call to a peer. Returns its response.
///
/// The nodes agree on the format of both.
pub async fn call(supervisor: &Supervisor, peer: u64, request: Bytes) -> Result<Bytes, ForwardError> {
    if request.len() > CALL_BYTES_MAX {
        let error = format!("the request has {} bytes, but the limit is {CALL_BYTES_MAX}", request.len());
        return Err(ForwardError::NotSent(error));
    }
    let body = forward(supervisor, peer, CALL, request).await?;
    if body.len() <= CALL_BYTES_MAX { Ok(body) } else { Err(malformed()) }
}

fn malformed() -> ForwardError {
    ForwardError::Unknown("the response is malformed".to_owned())
}

/// Posts `body` to member `to`, and returns the body of its response.
async fn forward(supervisor: &Supervisor, to: u64, path: &'static str, body: Bytes) -> Result<Bytes, ForwardError> {
    let shared = &supervisor.shared;
    let Some(peer) = supervisor.peer(to) else {
        return Err(ForwardError::NotSent(format!("member {to} has no known address")));
    };
    let permits = if path == PROPOSE { &peer.forwarding } else { &peer.calling };
    let permit = timeout(IO_TIMEOUT, permits.acquire()).await;
    let Ok(Ok(_permit)) = permit else {
        return Err(ForwardError::NotSent("too many requests are waiting for the leader".to_owned()));
    };

    let request = shared.identity.request(Method::POST, path, to, body);
    let Some(exchanged) = peer.stop.run_until_cancelled(exchange(shared, &peer, request)).await else {
        return Err(ForwardError::Unknown("the connection was closed".to_owned()));
    };
    let response = exchanged?.response;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        // The peer's transport returns these statuses before its node sees the request.
        status if status.is_client_error() || status == StatusCode::SERVICE_UNAVAILABLE => {
            Err(ForwardError::NotSent(describe_failure(&response)))
        }
        _ => Err(ForwardError::Unknown(describe_failure(&response))),
    }
}
