//! A joiner asks a member for an ID, with `POST /raft/join`, and for the cluster and its members, with
//! `GET /raft/bootstrap_hash`.
//!
//! The joiner cannot verify the answers, because it does not know the cluster yet. It trusts the URL
//! that the operator gave it.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::CONTENT_TYPE;
use hyper::header::HeaderValue;
use hyper::{Request, Response, StatusCode};
use tokio::time::timeout;

use super::IO_TIMEOUT;
use super::dial::{Connected, connect_to, drive};
use super::events::{Event, Introduction};
use super::exchange::{describe_failure, read_response};
use super::handshake::{check_introduction, introduction_request, join_request};
use super::rejection::{PeerRejection, RequestError};
use super::shared::Shared;
use crate::channel::{ChangeFailure, JoinRequest};
use crate::cluster::PeerUrl;

/// The largest description of a cluster.
const INTRODUCTION_BYTES_MAX: usize = 1 << 20;
/// The part of a member's reason that the joiner shows.
const REASON_CHARS_MAX: usize = 500;

/// Why a joiner did not receive the cluster and its members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IntroduceError {
    /// No usable answer. Another member may have one.
    #[error("{0}")]
    Unreachable(String),
    /// The reason that the member gave.
    #[error("{0}")]
    NotAMember(String),
    #[error("this ID was removed from the cluster")]
    Removed,
}

/// Asks the member at URL `ask` for the cluster and its members. Gives up after 5 s.
///
/// The joiner has ID `own_id` and will listen at `own_urls`. Its version can apply commands up to this
/// format.
pub async fn introduce(
    own_id: u64,
    own_urls: &[PeerUrl],
    command_format: u32,
    ask: &PeerUrl,
) -> Result<Bytes, IntroduceError> {
    let exchanged = timeout(IO_TIMEOUT, exchange(introduction_request(own_id, own_urls, command_format), ask)).await;
    let response = exchanged.unwrap_or_else(|_| Err(format!("ask {ask}: no answer in time")));
    let response = response.map_err(IntroduceError::Unreachable)?;
    // The status alone proves nothing: the server at this URL may not be a member.
    match PeerRejection::from_headers(response.headers()) {
        None if response.status() == StatusCode::OK => Ok(response.into_body()),
        Some(PeerRejection::NotAMember) => {
            let text = String::from_utf8_lossy(response.body());
            let reason = text.lines().next().unwrap_or_default();
            Err(IntroduceError::NotAMember(reason.chars().take(REASON_CHARS_MAX).collect()))
        }
        Some(PeerRejection::Removed) => Err(IntroduceError::Removed),
        _ => Err(IntroduceError::Unreachable(format!("ask {ask}: {}", describe_failure(&response)))),
    }
}

/// Asks the member at URL `ask` to take a newcomer into its cluster. Returns the newcomer's ID.
///
/// The error is text if the member gave no answer. Then it may have made the change.
pub async fn join(request: &JoinRequest, ask: &PeerUrl) -> Result<Result<u64, ChangeFailure>, String> {
    let body = serde_json::to_vec(request).expect("a newcomer is plain data");
    // The member itself gives up after half of this time, and says so.
    let exchanged = timeout(2 * IO_TIMEOUT, exchange(join_request(body.into()), ask)).await;
    let response = exchanged.unwrap_or_else(|_| Err(format!("ask {ask}: no answer in time")))?;
    match serde_json::from_slice(response.body()) {
        Ok(answer) if response.status() == StatusCode::OK => Ok(answer),
        _ => Err(format!("ask {ask}: {}", describe_failure(&response))),
    }
}

async fn exchange(request: Request<Full<Bytes>>, ask: &PeerUrl) -> Result<Response<Bytes>, String> {
    let (mut sender, connection): Connected<_> = connect_to(ask).await.map_err(|error| error.to_string())?;
    let exchanged = drive(connection, async {
        let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        read_response(response, INTRODUCTION_BYTES_MAX).await
    });
    exchanged.await.map_err(|error| format!("ask {ask}: {error}"))
}

/// Answers a joiner. The node decides the answer.
pub async fn respond<B>(shared: &Shared, request: &Request<B>) -> Result<Response<Full<Bytes>>, RequestError> {
    let (join_request, command_format) = check_introduction(request)?;
    // `Busy` makes the joiner ask again, which is safe because the question changes nothing.
    let introduction = shared.events.ask(|reply| Event::Introduce { join_request, command_format, reply }).await;
    match introduction.ok_or(RequestError::Busy)? {
        Introduction::Member { body } => {
            let mut response = Response::new(Full::new(body));
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            Ok(response)
        }
        Introduction::NotAMember(reason) => Err(RequestError::UnknownJoiner(reason)),
        Introduction::Removed => Err(PeerRejection::Removed.into()),
    }
}
