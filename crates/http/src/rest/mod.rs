//! The HTTP API. [`endpoints`] has a row for each request, and [`respond`] applies it.
//!
//! ```text
//! Handlers                                 What they share
//! raftexample.rs  PUT, GET /{key}          request.rs     a handler's argument
//! v1/             everything under /v1     response.rs    a handler's result
//! ops.rs          /metrics, /readyz, …     target.rs      the key in a path
//!                                          parameters.rs  the query string
//!                                          headers.rs     preconditions and idempotency keys
//!                                          body_rule.rs   a body that would be ignored
//! ```

mod body_rule;
mod endpoints;
mod events;
mod fields;
pub(super) mod headers;
mod labels;
mod ops;
pub(crate) mod parameters;
mod pattern;
mod raftexample;
mod request;
mod response;
pub(crate) mod target;
pub(crate) mod v1;

use std::borrow::Cow;
use std::sync::Arc;

use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode, Uri};
use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::http::response::{EVENTS, HttpResponse, RECONNECT, ResponseBuilder};
use raftkv_front_end::metrics::Operation;
use raftkv_json_types::ErrorCode;
use raftkv_store::{Caller, Error, Rejection, Requirement, duration};
use tokio::time::timeout;

pub(super) use self::endpoints::{Endpoint, Rule};
use self::endpoints::{Handler, Input, KeyHandler};
pub(super) use self::events::SharedEvents;
pub(super) use self::headers::Headers;
use self::headers::is_read;
pub(super) use self::labels::{outcome, subject};
use self::parameters::Parameters;
use self::request::ApiRequest;
pub(super) use self::response::Format;
use self::response::{HandlerResult, ResponseContent, Success};
use self::v1::keys;

/// A request before it is authorized.
pub struct HttpRequest<'a> {
    pub client: &'a Arc<ConnectedClient>,
    pub events: &'a Arc<SharedEvents>,
    pub method: &'a Method,
    pub uri: &'a Uri,
    pub headers: &'a Headers,
    pub body: &'a mut RequestBody,
}

/// Applies an endpoint's row: authorizes the client, checks the input, calls the handler, and
/// formats its result.
pub(super) async fn respond(
    endpoint: &'static Endpoint,
    request: HttpRequest<'_>,
    authorization: Option<Authorization>,
    builder: ResponseBuilder,
) -> HttpResponse {
    let HttpRequest { client, events, method, uri, headers, body } = request;
    let api = &*client.api;
    // This is the time of the request's head, so the upload counts toward the write's age.
    let received_at = headers.idempotency_key().and_then(|_| client.account().received_at());
    body.limit_age(received_at);

    let error = match authorize(client, endpoint.rule, headers, authorization).await {
        Ok(caller) => {
            let kv = api.session(&caller).for_request_from(received_at);
            let (pattern, parameters) = (&endpoint.path, Parameters::default());
            let mut request = ApiRequest { api, client, kv, events, method, uri, pattern, headers, parameters, body };
            match serve(endpoint, &mut request).await {
                Ok(success) => return endpoint.format.success(api, success, builder),
                Err(error) => error.for_method(is_read(method)).explain_denial(kv),
            }
        }
        Err(error) => {
            let error = error.header(api.service.position());
            error.for_method(is_read(method)).explain_denial(api.session(&client.caller))
        }
    };
    reject(api, endpoint, error, method, headers, builder)
}

/// Returns the caller of a request that meets `rule`.
async fn authorize<'c>(
    client: &'c ConnectedClient,
    rule: Rule,
    headers: &Headers,
    authorization: Option<Authorization>,
) -> Result<Cow<'c, Caller>, ApiError> {
    if let Some(leader_timeout) = &headers.leader_timeout {
        // Boxed, so that this branch does not enlarge every request's future.
        Box::pin(wait_for_leader(client, leader_timeout)).await?;
    }
    match rule {
        Rule::Anyone | Rule::Probe => Ok(Cow::Borrowed(&client.caller)),
        Rule::Joiner if client.api.service.is_discovery_open() => Ok(Cow::Borrowed(&client.caller)),
        Rule::User | Rule::Joiner => Ok(client.authorize(authorization, Requirement::User).await?),
    }
}

/// Waits for an election for as long as `X-Leader-Timeout` allows.
async fn wait_for_leader(client: &ConnectedClient, header: &HeaderValue) -> Result<(), ApiError> {
    let invalid = || ApiError::bad_request(format!("X-Leader-Timeout is {header:?}; use a duration such as 500ms"));
    let time = header.to_str().ok().and_then(duration::parse).ok_or_else(invalid)?;
    let has_leader = timeout(time, client.api.wait_for_leader()).await.unwrap_or(false);
    if has_leader { Ok(()) } else { Err(Error::NotApplied(Rejection::NoLeader).into()) }
}

/// Checks the input, and calls the handler.
async fn serve(endpoint: &Endpoint, request: &mut ApiRequest<'_>) -> HandlerResult {
    if endpoint.is_served() {
        check_input(&endpoint.input, request)?;
        endpoint.input.body.check(request).await?;
    }
    let result = match endpoint.handler {
        Handler::Inline(KeyHandler::ShortGet) => raftexample::get(request).await,
        Handler::Inline(KeyHandler::ShortPut) => raftexample::put(request).await,
        Handler::Inline(KeyHandler::Get) => keys::get(request).await,
        Handler::Inline(KeyHandler::Put) => keys::put(request).await,
        Handler::Inline(KeyHandler::Add) => keys::add(request).await,
        Handler::Inline(KeyHandler::Delete) => keys::delete(request).await,
        Handler::Boxed(handler) => handler(request).await,
        Handler::Public(endpoint) => endpoint.serve(request.api, request.uri).await,
        Handler::Reject(explain) => Err(explain(request)),
    };
    debug_assert!(result.is_err() || request.parameters.is_empty(), "the handler ignores {:?}", request.parameters);
    result
}

/// Parses the query, and rejects the parameters and conditions that the endpoint does not accept.
fn check_input(input: &Input, request: &mut ApiRequest<'_>) -> Result<(), ApiError> {
    if let Some(query) = request.uri.query()
        && !input.ignores_query
    {
        let advise = |error| if input.suggests_v1 { raftexample::suggest_v1(request.uri, error) } else { error };
        request.parameters = Parameters::parse_only(query, input.parameters).map_err(advise)?;
    }
    request.headers.check_conditions(input.conditions)
}

/// Returns the response to a request that has failed.
fn reject(
    api: &Api,
    endpoint: &Endpoint,
    mut error: ApiError,
    method: &Method,
    headers: &Headers,
    builder: ResponseBuilder,
) -> HttpResponse {
    if endpoint.format != Format::Plain {
        error.header.get_or_insert_with(|| Box::new(api.service.position()));
    }
    // A browser's `EventSource` would never reconnect after a 503.
    let is_event_source = endpoint.operation == Operation::Watch
        && headers.accept.as_ref().is_some_and(|accept| accept == "text/event-stream");
    if is_event_source && error.code == ErrorCode::Unavailable {
        let content = ResponseContent::Whole(EVENTS, RECONNECT.into());
        return endpoint.format.success(api, Success::new(StatusCode::OK, api.service.position(), content), builder);
    }
    endpoint.format.failure(api, &error, method, headers, builder)
}

/// Responds to a request at the metrics port, which has only the endpoints that need no session.
pub(super) async fn respond_at_metrics_port(api: &Api, request: Parts) -> HttpResponse {
    let path = format!("/{}", request.uri.path().trim_start_matches('/'));
    let result = match (Endpoint::find(&Method::GET, &path).handler, request.method) {
        (Handler::Public(endpoint), Method::GET | Method::HEAD | Method::OPTIONS) => {
            endpoint.serve(api, &request.uri).await
        }
        (Handler::Public(_), _) => Err(ApiError::method(ops::ALLOW)),
        _ => {
            let reason = "this port serves only /metrics, /health, /livez, /readyz and /version; use the client port";
            Err(ApiError::new(ErrorCode::NotFound, reason))
        }
    };
    let builder = ResponseBuilder::new(request.headers);
    match result {
        Ok(success) => Format::Plain.success(api, success, builder),
        Err(error) => builder.rejection(&error),
    }
}
