//! Forwards writes and membership changes from a follower to the leader.
//!
//! A request is sent at most once. The node decides whether to retry it. `listener` receives the
//! requests at the leader.

use bytes::Bytes;
use hyper::{Method, StatusCode};
use tokio::time::timeout;

use super::IO_TIMEOUT;
use super::exchange::{ForwardError, describe_failure, exchange};
use super::handshake::{PROPOSE, RECONFIGURE};
use super::propose::{ProposalResult, decode_results, encode_proposals};
use super::supervisor::Supervisor;
use crate::channel::RequestId;

/// The size limit of a membership change and of its response.
pub const RECONFIGURE_BYTES_MAX: usize = 64 << 10;

/// Sends proposals to the leader. Returns the result of each.
pub async fn propose(
    supervisor: &Supervisor,
    leader: u64,
    proposals: &[(RequestId, Bytes)],
) -> Result<Vec<ProposalResult>, ForwardError> {
    let decode = |body: Bytes| decode_results(&body).filter(|results| results.len() == proposals.len());
    forward(supervisor, leader, PROPOSE, encode_proposals(proposals), decode).await
}

/// Sends a membership change to the leader. Returns its response.
///
/// The nodes agree on the format of both.
pub async fn reconfigure(supervisor: &Supervisor, leader: u64, change: Bytes) -> Result<Bytes, ForwardError> {
    if change.len() > RECONFIGURE_BYTES_MAX {
        let error = format!("the change has {} bytes, but the limit is {RECONFIGURE_BYTES_MAX}", change.len());
        return Err(ForwardError::NotSent(error));
    }
    let decode = |body: Bytes| (body.len() <= RECONFIGURE_BYTES_MAX).then_some(body);
    forward(supervisor, leader, RECONFIGURE, change, decode).await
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
    let permit = timeout(IO_TIMEOUT, peer.forwarding.acquire()).await;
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
