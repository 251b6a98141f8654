//! The requests of a joining member: `POST /raft/join` for an ID, and `GET /raft/cluster` for the
//! cluster and its members.
//!
//! The joining member cannot verify the responses, because it does not know the cluster yet. It
//! trusts the URL that the operator gave it.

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

/// The size limit of an introduction.
const INTRODUCTION_BYTES_MAX: usize = 1 << 20;
/// The maximum length of a rejection reason shown to the operator.
const REASON_CHARS_MAX: usize = 500;

/// Why a joining member did not receive the cluster and its members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IntroduceError {
    /// No usable response arrived. Try another member.
    #[error("{0}")]
    Unreachable(String),
    /// The log does not list this ID with these URLs. The text is the responder's reason.
    #[error("{0}")]
    NotAMember(String),
    /// The ID belongs to a removed member and cannot be reused.
    #[error("this ID was removed from the cluster")]
    Removed,
}

/// Asks the member at `url` for the cluster and its members. Times out after 5 s.
///
/// The joining member has ID `own_id`, will listen on `own_urls`, and can apply commands up to
/// `command_format`.
///
/// # Errors
///
/// Fails if no usable response arrives, or if the cluster does not list the joining member.
pub async fn introduce(
    own_id: u64,
    own_urls: &[PeerUrl],
    command_format: u32,
    url: &PeerUrl,
) -> Result<Bytes, IntroduceError> {
    let exchanged = timeout(IO_TIMEOUT, exchange(introduction_request(own_id, own_urls, command_format), url)).await;
    let response = exchanged.unwrap_or_else(|_| Err(format!("request to {url}: timed out")));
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
        _ => Err(IntroduceError::Unreachable(format!("request to {url}: {}", describe_failure(&response)))),
    }
}

/// Asks the member at `url` to add this member to its cluster. Returns the assigned ID.
///
/// The outer error means that no usable response arrived. The change may still have been made.
pub async fn join(request: &JoinRequest, url: &PeerUrl) -> Result<Result<u64, ChangeFailure>, String> {
    let body = serde_json::to_vec(request).expect("a join request is plain data");
    // The responder times out after `IO_TIMEOUT`. Wait long enough to receive its error.
    let exchanged = timeout(2 * IO_TIMEOUT, exchange(join_request(body.into()), url)).await;
    let response = exchanged.unwrap_or_else(|_| Err(format!("request to {url}: timed out")))?;
    match serde_json::from_slice(response.body()) {
        Ok(result) if response.status() == StatusCode::OK => Ok(result),
        _ => Err(format!("request to {url}: {}", describe_failure(&response))),
    }
}

async fn exchange(request: Request<Full<Bytes>>, url: &PeerUrl) -> Result<Response<Bytes>, String> {
    let (mut sender, connection): Connected<_> = connect_to(url).await.map_err(|error| error.to_string())?;
    let exchanged = drive(connection, async {
        let response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        read_response(response, INTRODUCTION_BYTES_MAX).await
    });
    exchanged.await.map_err(|error| format!("request to {url}: {error}"))
}

/// Serves `GET /raft/cluster` by asking the node.
pub async fn respond<B>(shared: &Shared, request: &Request<B>) -> Result<Response<Full<Bytes>>, RequestError> {
    let (member, command_format) = check_introduction(request)?;
    // `Busy` makes the sender retry, which is safe because the request is read-only.
    let introduction = shared.events.ask(|reply| Event::Introduce { member, command_format, reply }).await;
    match introduction.ok_or(RequestError::Busy)? {
        Introduction::Member { body } => {
            let mut response = Response::new(Full::new(body));
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            Ok(response)
        }
        Introduction::NotAMember(reason) => Err(RequestError::UnlistedMember(reason)),
        Introduction::Removed => Err(PeerRejection::Removed.into()),
    }
}
