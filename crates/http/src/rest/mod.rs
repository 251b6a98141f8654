//! The HTTP API.
//!
//! ```text
//! raftexample.rs  PUT, GET /{key}          target.rs      the path: a key or an endpoint
//! v1/             everything under /v1     parameters.rs  the query string
//! ops.rs          /metrics, /readyz, …     headers.rs     preconditions and idempotency keys
//!                                          labels.rs      operation, key and outcome, for metrics
//! ```

pub(super) mod headers;
mod labels;
mod ops;
pub(crate) mod parameters;
mod raftexample;
pub(crate) mod target;
pub(crate) mod v1;

use std::borrow::Cow;
use std::sync::Arc;

use hyper::header::HeaderValue;
use hyper::http::uri::Authority;
use hyper::{Method, Uri};
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::http::response::{HttpResponse, ResponseBuilder};
use raftkv_store::{Error, Rejection, Requirement, duration};
use tokio::time::timeout;

pub(super) use self::headers::Headers;
use self::headers::is_read;
pub(super) use self::labels::{operation, outcome, subject};
pub(super) use self::ops::respond_at_metrics_port;
use self::target::Route;
pub(super) use self::v1::{PREFIX as V1_PREFIX, SharedEvents};

/// A request before it is routed.
pub struct HttpRequest<'a> {
    pub(super) client: &'a Arc<ConnectedClient>,
    pub(super) method: &'a Method,
    pub(super) uri: &'a Uri,
    pub(super) headers: Headers,
    pub(super) body: &'a mut RequestBody,
}

impl HttpRequest<'_> {
    /// Returns the URL by which the client knows this member, without a path.
    fn member_url(&self) -> String {
        let scheme = if self.client.is_tls { "https" } else { "http" };
        let host_header = self.headers.host.as_ref().and_then(|host| host.to_str().ok());
        let host = self.uri.authority().map(Authority::as_str).or(host_header);
        format!("{scheme}://{}", host.unwrap_or("HOST:PORT"))
    }
}

/// Returns whether a path reveals only the member's health or version.
pub(super) fn is_probe(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz" | "/health" | "/version")
}

/// The paths that need no credentials. All others need a user, and the store checks the rest.
fn is_public(method: &Method, path: &str) -> bool {
    match path {
        _ if is_probe(path) => is_read(method) || method == Method::OPTIONS,
        "/metrics" | "/v1/auth" => is_read(method),
        // A login has its password in the body. `DELETE` logs out, and needs the token.
        "/v1/auth/tokens" => method != Method::DELETE,
        _ => false,
    }
}

/// Waits for an election for as long as `X-Leader-Timeout` allows.
async fn has_leader_within(client: &ConnectedClient, header: &HeaderValue) -> Result<bool, ApiError> {
    let invalid = || ApiError::bad_request(format!("X-Leader-Timeout is {header:?}; use a duration such as 500ms"));
    let time = header.to_str().ok().and_then(duration::parse).ok_or_else(invalid)?;
    Ok(timeout(time, client.api.wait_for_leader()).await.unwrap_or(false))
}

/// Authorizes the client, and calls the handler for the request's path.
pub(super) async fn respond(
    request: HttpRequest<'_>,
    authorization: Option<Authorization>,
    events: &Arc<SharedEvents>,
    builder: ResponseBuilder,
) -> HttpResponse {
    let HttpRequest { client, method, uri, .. } = request;
    let failed = if is_read(method) { ApiError::read_failed } else { ApiError::write_failed };
    // This is the time of the request's head, so the upload counts toward the write's age.
    let received_at = if request.headers.is_idempotent() { client.account().received_at() } else { None };
    request.body.limit_age(received_at);
    let authorize = async {
        if let Some(leader_timeout) = &request.headers.leader_timeout
            // Boxed, so that this branch does not enlarge every request's future.
            && !Box::pin(has_leader_within(client, leader_timeout)).await?
        {
            return Err(failed(Error::NotApplied(Rejection::NoLeader)));
        }
        if is_public(method, uri.path()) {
            return Ok(Cow::Borrowed(&client.caller));
        }
        client.authorize(authorization, Requirement::User).await.map_err(failed)
    };
    // The session borrows the caller. An error is passed on, because each API has its own format.
    let caller;
    let kv = match authorize.await {
        Ok(authorized) => {
            caller = authorized;
            Ok(client.api.session(&caller).for_request_from(received_at))
        }
        Err(rejection) => Err(rejection.explain_denial(client.api.session(&client.caller))),
    };

    // Matched before decoding, so that escapes in a key cannot change the route.
    if uri.path().starts_with(V1_PREFIX) {
        return v1::respond(request, kv, events, builder).await;
    }
    let kv = match kv {
        Ok(kv) => kv,
        Err(rejection) => return raftexample::reject(&client.api, method, builder, rejection),
    };
    if uri.path() == "/" {
        return raftexample::reject(&client.api, method, builder, raftexample::usage(&request));
    }
    let key = match target::key(uri) {
        Ok(key) => key,
        Err(rejection) => return raftexample::reject(&client.api, method, builder, rejection),
    };
    match Route::of(&key) {
        Route::Key => raftexample::respond(request, kv, &key, builder).await,
        Route::Ops(endpoint) => ops::respond(&request, kv, Some(endpoint), builder).await,
        Route::Reserved => ops::respond(&request, kv, None, builder).await,
    }
}
