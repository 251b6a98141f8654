//! The requests that need no membership: `GET /v1/discovery` for a [`Report`], and `POST
//! /raft/join` for a member ID.
//!
//! The requester does not know the cluster yet, so it cannot check the identity headers of a
//! response. Only TLS authenticates the responder.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response, StatusCode};
use raftkv_channels::{ChangeFailure, ClusterChange, Conflict, JoinRequest};
use raftkv_cluster::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_cluster::{Member, MemberId, PeerUrl};
use raftkv_net::{DialError, Port, Tls, explain, is_other_protocol};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::dial::{dial_url, drive, handshake};
use super::exchange::{describe_failure, read_response};
use crate::IO_TIMEOUT;
use crate::protocol::handshake::{discovery_request, invitation, join_request, set_host};
use crate::protocol::rejection::{CERTIFICATE_REJECTED, needs_tls};
use crate::protocol::versioned_report::parse_report;

const REPORT_BYTES_MAX: usize = 1 << 20;
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests the report of the process at `url`.
///
/// # Errors
///
/// Fails if the connection fails, or if no valid report arrives in time, by default 2 s.
pub async fn discover(tls: &Tls, url: &PeerUrl) -> Result<Report, DiscoveryError> {
    let response = exchange(tls, discovery_request(url), url, REPORT_TIMEOUT).await?;
    parse_report(url, parse_response(tls, url, &response)?)
}

/// Sends this member's cluster ID and URLs to a process that is starting at `url`. That process
/// then finds this member among its inbound peers.
pub async fn invite(tls: &Tls, url: &PeerUrl, own: &ClusterView) {
    let Some(cluster_id) = own.cluster_id else { return };
    if let Err(error) = exchange_as_member(tls, invitation(url, cluster_id, &own.urls), url, REPORT_TIMEOUT).await {
        tracing::debug!(%error, "an invited machine is not up yet");
    }
}

/// Asks the member at `url` to register this process in the membership, with the URLs in the
/// request. Returns this process' member ID.
///
/// After a [`DiscoveryError`], the change may still have been made.
pub async fn join(
    tls: &Tls,
    url: &PeerUrl,
    request: &JoinRequest,
) -> Result<Result<MemberId, ChangeFailure>, DiscoveryError> {
    let body = serde_json::to_vec(request).expect("a join request is plain data");
    // The responder times out after `IO_TIMEOUT`. Wait long enough to receive its error.
    let response = exchange_as_member(tls, join_request(body.into()), url, 2 * IO_TIMEOUT).await?;
    parse_response(tls, url, &response)
}

/// Connects back to the sender of a join request, and checks that it reports the request's
/// directory ID. Returns the membership change: a join for an empty directory, or a move for a
/// running member.
///
/// If one of the URLs belongs to an existing member, the sender must respond at that URL, because
/// the leader may replace that member.
pub async fn verify_joiner<F: Future<Output = Result<Report, DiscoveryError>>>(
    request: JoinRequest,
    view: &ClusterView,
    discover: impl Fn(PeerUrl) -> F,
) -> Result<ClusterChange, Conflict> {
    let listed = view.member_at(&request.urls);
    let directory_id = request.directory.map(|own| own.directory_id);
    let mut why = "it has no URL".to_owned();
    for url in &request.urls {
        if listed.is_some_and(|member| !member.urls.contains(url)) {
            continue;
        }
        why = match discover(url.clone()).await {
            Ok(Report::Empty(empty)) if directory_id == Some(empty.directory_id) => {
                return Ok(ClusterChange::Join(request));
            }
            Ok(Report::Member(found)) if directory_id == Some(found.directory_id()) && found.is_same_cluster(view) => {
                return Ok(ClusterChange::Move(Member { id: found.id, urls: found.urls }));
            }
            Ok(_) => format!("another process listens at {url}"),
            Err(error) => error.to_string(),
        };
    }
    Err(Conflict::JoinerUnreachable(why))
}

/// Returns every URL at which member `id` may run: the `dialed` ones, and then those in the log.
///
/// The two lists differ if discovery has found the member at another URL. Either list may be stale,
/// so the search for a duplicate process tries both.
pub fn possible_urls(id: MemberId, dialed: Vec<PeerUrl>, logged: &[Member]) -> Vec<PeerUrl> {
    let mut urls = dialed;
    if let Some(member) = logged.iter().find(|member| member.id == id) {
        for url in &member.urls {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
    }
    urls
}

/// Returns the first of `urls` at which a process reports this directory ID with a different boot
/// number. Such a report means that two processes run on copies of one data directory.
pub async fn find_duplicate<F: Future<Output = Result<Report, DiscoveryError>>>(
    urls: &[PeerUrl],
    directory_id: u64,
    boot: u64,
    discover: impl Fn(PeerUrl) -> F,
) -> Option<PeerUrl> {
    for url in urls {
        let (found_directory_id, found_boot) = match discover(url.clone()).await {
            Ok(Report::Loading { directory_id, boot }) => (directory_id, boot),
            Ok(Report::Member(view)) => (view.directory_id(), view.boot),
            Ok(Report::Empty(_)) | Err(_) => continue,
        };
        if found_directory_id == directory_id && found_boot != boot {
            return Some(url.clone());
        }
    }
    None
}

/// Sends a request with the URL's host in its `Host` header, so that a proxy can route it.
async fn exchange_as_member(
    tls: &Tls,
    mut request: Request<Full<Bytes>>,
    url: &PeerUrl,
    limit: Duration,
) -> Result<Response<Bytes>, DiscoveryError> {
    set_host(request.headers_mut(), url);
    exchange(tls, request, url, limit).await
}

/// Sends a request on a new connection, and reads the response.
async fn exchange(
    tls: &Tls,
    request: Request<Full<Bytes>>,
    url: &PeerUrl,
    limit: Duration,
) -> Result<Response<Bytes>, DiscoveryError> {
    // Only a failure to connect counts as unreachable. Otherwise a member with the wrong secret
    // would consider its peers absent, and bootstrap a new cluster without them.
    let connection = dial_url(tls, url).await.map_err(|error| match &error.cause {
        DialError::Handshake(cause) if is_other_protocol(cause) => DiscoveryError::OtherProgram(url.clone()),
        DialError::Handshake(cause) if explain(cause).is_some() => DiscoveryError::Untrusted(error.to_string()),
        DialError::Handshake(_) => DiscoveryError::Unusable(error.to_string()),
        DialError::Connect(_) => DiscoveryError::Unreachable(error.to_string()),
    })?;

    let unusable = |why: String| DiscoveryError::Unusable(format!("request to {url}: {why}"));
    let (mut sender, connection) = handshake(connection).await.map_err(|error| unusable(error.to_string()))?;
    let exchanged = drive(connection, async {
        // In TLS 1.3, the peer's rejection of this member's certificate arrives after the request.
        let response = sender.send_request(request).await.map_err(|error| match explain(&error) {
            Some(why) => DiscoveryError::Untrusted(format!("request to {url}: {why}")),
            None => unusable(error.to_string()),
        })?;
        read_response(response, REPORT_BYTES_MAX).await.map_err(unusable)
    });
    let response = timeout(tls.timeout_scale.apply(limit), exchanged).await;
    response.unwrap_or_else(|_| Err(unusable("timed out".to_owned())))
}

/// Parses the JSON in a successful response.
fn parse_response<T: DeserializeOwned>(
    tls: &Tls,
    url: &PeerUrl,
    response: &Response<Bytes>,
) -> Result<T, DiscoveryError> {
    if response.status() == StatusCode::OK
        && let Ok(body) = serde_json::from_slice(response.body())
    {
        Ok(body)
    } else if needs_tls(response.headers()) && tls.secures(Port::Peer) {
        Err(DiscoveryError::Untrusted(format!("request to {url}: {CERTIFICATE_REJECTED}")))
    } else if needs_tls(response.headers()) {
        Err(DiscoveryError::NeedsTls(url.clone()))
    } else if response.status() == StatusCode::NOT_FOUND {
        Err(DiscoveryError::OtherProgram(url.clone()))
    } else {
        Err(DiscoveryError::Unusable(format!("request to {url}: {}", describe_failure(response))))
    }
}
