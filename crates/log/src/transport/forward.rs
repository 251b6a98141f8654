//! Forwards writes to the leader, and sends calls to any peer.
//!
//! A request is sent at most once. The node decides whether to retry it. `listener` receives the
//! requests.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use tokio::time::timeout;

use super::IO_TIMEOUT;
use super::exchange::{ForwardError, describe_failure, exchange};
use super::handshake::{CALL, PROPOSE};
use super::propose::{ProposalResult, decode_results, encode_proposals};
use super::supervisor::Supervisor;
use crate::channel::RequestId;

/// The size limit of a call and of its response.
pub const CALL_BYTES_MAX: usize = 64 << 10;

/// Sends proposals to the leader. Returns the result of each.
pub async fn propose(
    supervisor: &Supervisor,
    leader: u64,
    proposals: &[(RequestId, Bytes)],
) -> Result<Vec<ProposalResult>, ForwardError> {
    let decode = |body: Bytes| decode_results(&body).filter(|results| results.len() == proposals.len());
    forward(supervisor, leader, PROPOSE, encode_proposals(proposals), decode).await
}

/// Sends a call to a peer. Returns its response.
///
/// The nodes agree on the format of both.
pub async fn call(supervisor: &Supervisor, peer: u64, request: Bytes) -> Result<Bytes, ForwardError> {
    if request.len() > CALL_BYTES_MAX {
        let error = format!("the request has {} bytes, but the limit is {CALL_BYTES_MAX}", request.len());
        return Err(ForwardError::NotSent(error));
    }
    let decode = |body: Bytes| (body.len() <= CALL_BYTES_MAX).then_some(body);
    forward(supervisor, peer, CALL, request, decode).await
}

/// Posts `body` to the leader. `decode` returns `None` if the response is malformed.
async fn forward<T>(
    supervisor: &Supervisor,
    leader: u64,
    path: &'static str,
    body: Bytes,
    decode: impl FnOnce(Bytes) -> Option<T>,
) -> Result<T, ForwardError> {
    let shared = &supervisor.shared;
    let Some(peer) = supervisor.peer(leader) else {
        return Err(ForwardError::NotSent(format!("member {leader} has no known address")));
    };
    let permits = if path == PROPOSE { &peer.forwarding } else { &peer.calling };
    let permit = timeout(IO_TIMEOUT, permits.acquire()).await;
    let Ok(Ok(_permit)) = permit else {
        return Err(ForwardError::NotSent("too many requests are waiting for the leader".to_owned()));
    };
    let request = shared.identity.request(Method::POST, path, leader, body);
    let exchanged = peer.stop.run_until_cancelled(exchange(shared, &peer, request)).await;
    let response = exchanged.ok_or_else(|| ForwardError::Unknown("the connection was closed".to_owned()))??.response;
    match response.status() {
        StatusCode::OK => {
            decode(response.into_body()).ok_or(ForwardError::Unknown("the response is malformed".to_owned()))
        }
        // The leader's transport returns these statuses before its node sees the request.
        status if status.is_client_error() || status == StatusCode::SERVICE_UNAVAILABLE => {
            Err(ForwardError::NotSent(describe_failure(&response)))
        }
        _ => Err(ForwardError::Unknown(describe_failure(&response))),
    }
}
