//! Checks each request on the client port, passes it to the console, the HTTP API or the etcd API,
//! and counts it in the metrics.

use std::sync::Arc;

use hyper::body::Body;
use hyper::header::{
    ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, EXPECT, HeaderName, HeaderValue, ORIGIN, WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use raftkv_etcd as etcd;
use raftkv_etcd::{gateway, grpc};
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::origin::{OriginError, is_from_browser};
use raftkv_front_end::http::request_body::{RequestBody, Upload};
use raftkv_front_end::http::response::{BEARER_CHALLENGE, CLOSE, HttpResponse, ResponseBuilder};
use raftkv_front_end::metrics::{Operation, ProtocolLabel, RequestLabel, Subject};
use raftkv_net::ConnectionRejection;
use raftkv_store::KEY_BYTES_MAX;

use super::console;
use super::rest::{self, Headers, HttpRequest, SharedEvents};

/// Maximum number of request headers. For HTTP/1, hyper enforces it.
pub const HEADERS_MAX: usize = 100;

/// Maximum total size of the request headers.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// Fits the longest key, with each byte escaped as `%XX`, and a host name.
const REQUEST_LINE_BYTES_MAX: usize = 3 * KEY_BYTES_MAX + 1024;

/// Maximum size of the *head* of a request: its request line and its headers.
pub const HEAD_BYTES_MAX: usize = HEADER_BYTES_MAX + REQUEST_LINE_BYTES_MAX;

/// HTTP/1 responses up to this size are not charged to the memory budget. hyper buffers only a few
/// of them, and the connection's fixed charge covers those.
const FREE_RESPONSE_BYTES_MAX: usize = 1 << 10;

static X_REQUESTED_WITH: HeaderName = HeaderName::from_static("x-requested-with");

/// Serves an HTTP request. Also returns whether the client may still be sending the request body.
pub async fn http(
    client: &Arc<ConnectedClient>,
    events: &Arc<SharedEvents>,
    request: Request<RequestBody>,
) -> (HttpResponse, bool) {
    let (Parts { method, mut uri, mut headers, .. }, mut body) = request.into_parts();
    // This is HAProxy's default health check.
    if method == Method::OPTIONS && uri.path() == "/" {
        uri = Uri::from_static("/readyz");
    }
    let waits_for_continue = !body.is_end_stream() && headers.contains_key(EXPECT);
    let is_preflight = method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let gateway_call = gateway::recognize(&method, uri.path(), &headers);
    // A browser sends `Origin` with every POST, so this call cannot come from a web page.
    let is_library_call = gateway_call.is_some() && method == Method::POST && !headers.contains_key(ORIGIN);
    let accepts_any_host = is_library_call || rest::is_probe(uri.path());
    // The `Host` check stops DNS rebinding, by which a web page reaches a member on the user's
    // machine. It applies to loopback connections, and to browsers on any address: through a
    // published container port, a local browser arrives at an address that is not loopback.
    let check_host = !accepts_any_host && (client.is_local || is_from_browser(&headers));
    let mut checked = check_head(client, &headers, &uri, check_host);

    let (protocol, operation, subject) = match &gateway_call {
        Some(call) => (ProtocolLabel::Etcd, call.operation(), Subject::None),
        None => (ProtocolLabel::Http, rest::operation(&method, uri.path()), Subject::Target(&uri, rest::subject)),
    };
    let mut measurement = client.api.measure(client.account(), protocol, RequestLabel { operation, subject });
    if client.is_over_limit && !operation.is_administrative() {
        checked = Err(ApiError::connection_rejected(ConnectionRejection::TooManyConnections));
    }
    let request_headers = Headers::take(&method, &mut headers);
    // etcd's JSON gateway supports no conditional headers such as `If-Match`. Reject them, so that
    // they are not silently ignored.
    if gateway_call.is_some()
        && checked.is_ok()
        && let Err(rejection) = request_headers.reject_unused()
    {
        checked = Err(rejection);
    }

    let is_idempotent = request_headers.is_idempotent();
    let is_from_javascript = headers.contains_key(&X_REQUESTED_WITH);
    let authorization = match gateway_call {
        Some(_) => Authorization::of_gateway(&mut headers),
        None => Authorization::of_http(&mut headers),
    };
    let builder = ResponseBuilder::new(headers);
    // The console's files contain no data, so they are served even if the checks have failed.
    let mut response = match (console::Resource::find(&method, uri.path(), &request_headers), checked) {
        (Some(resource), _) => {
            measurement.label.operation = Operation::Status;
            resource.respond(builder)
        }
        (None, Err(rejection)) => reject(builder, &rejection, &method, &uri),
        (None, Ok(Some(origin))) if is_preflight => builder.preflight(origin),
        (None, Ok(origin)) => {
            let builder = if let Some(origin) = origin { builder.readable_by(origin) } else { builder };
            let upload = Upload { body: &mut body, measurement: &mut measurement };
            match gateway_call {
                None => {
                    let body = &mut *upload.body;
                    let request = HttpRequest { client, method: &method, uri: &uri, headers: request_headers, body };
                    rest::respond(request, authorization, events, builder).await
                }
                // Boxed, because hyper moves each request's future, and this branch is large.
                Some(call) => {
                    Box::pin(gateway::respond(client, call, authorization, upload.body, builder, upload.measurement))
                        .await
                }
            }
        }
    };

    if is_from_javascript {
        avoid_login_prompt(&mut response);
    }
    // The client may now retry this write at another member, along with the writes that it has
    // pipelined behind it. A member cannot tell how long those have waited in the socket, so they
    // could outlive the stored results of their retries. Closing the connection discards them.
    if is_idempotent && matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
        response.headers_mut().insert(CONNECTION, CLOSE);
    }
    measurement.conclude(rest::outcome(measurement.label.operation, response.status()));
    drop(measurement);
    let free_bytes = if client.is_http2 { 0 } else { FREE_RESPONSE_BYTES_MAX };
    let response = response.map(|body| body.charged(client.account(), free_bytes));

    let closes_connection = response.headers().contains_key(CONNECTION);
    let may_be_sending = finish_body(client, &method, &mut body, closes_connection, waits_for_continue).await;
    (response, may_be_sending)
}

/// Returns the response to a request that has failed a check, in the error format of its path.
fn reject(builder: ResponseBuilder, rejection: &ApiError, method: &Method, uri: &Uri) -> HttpResponse {
    if !uri.path().starts_with(rest::V1_PREFIX) {
        return builder.rejection(rejection);
    }
    let writes = !rest::headers::is_read(method);
    // An idempotency key matters only for an unknown outcome, which these checks never have.
    let is_idempotent = false;
    builder.problem(rejection, writes, is_idempotent)
}

/// Replaces the challenge of a 401. A browser responds to a Basic challenge with its own prompt,
/// and the script never sees the response.
fn avoid_login_prompt(response: &mut HttpResponse) {
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, BEARER_CHALLENGE);
    }
}

/// Tries to discard the rest of the body. Returns whether the client may still be sending.
async fn finish_body(
    client: &ConnectedClient,
    method: &Method,
    body: &mut RequestBody,
    closes_connection: bool,
    waits_for_continue: bool,
) -> bool {
    if client.is_http2 {
        body::read_rest(&client.api, method, body).await;
    }
    if closes_connection {
        // The body is malformed, or pipelined requests may follow it.
        return true;
    }
    if body.is_end_stream() {
        return false;
    }
    if waits_for_continue {
        // Polling the body would send `100 Continue`, and so ask the client for the upload.
        return true;
    }
    let is_drained = body::drain(body).await;
    !is_drained
}

/// Serves a gRPC call. A stream is counted when it opens.
pub async fn grpc(
    client: &Arc<ConnectedClient>,
    method: Option<&'static etcd::Method>,
    request: Request<RequestBody>,
) -> HttpResponse {
    let operation = method.map_or(Operation::Other, |method| method.operation);
    let mut measurement = client.api.measure(client.account(), ProtocolLabel::Etcd, operation.into());
    // gRPC clients put arbitrary names in `:authority`, so it is not checked. DNS rebinding still
    // fails, because a browser sends `Origin` with every request that has a body.
    let check_host = false;
    let response = match check_head(client, request.headers(), request.uri(), check_host) {
        Ok(_) => grpc::respond(client, method, request, &mut measurement).await,
        Err(rejection) => grpc::reject(client, request.into_body(), grpc::status(rejection), &mut measurement).await,
    };
    response.map(|body| body.charged(client.account(), 0))
}

/// Returns the size of these headers on the wire.
pub fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len()).sum()
}

/// Checks the header limits and the origin. Returns the origin if the response needs CORS headers.
fn check_head(
    client: &ConnectedClient,
    headers: &HeaderMap,
    uri: &Uri,
    check_host: bool,
) -> Result<Option<HeaderValue>, ApiError> {
    if headers.len() > HEADERS_MAX || header_bytes(headers) > HEADER_BYTES_MAX {
        let reason = format!(
            "the request has more than {HEADERS_MAX} headers, or more than {HEADER_BYTES_MAX} bytes of headers"
        );
        return Err(ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason));
    }
    match client.options.origins.check(headers, uri, check_host && !client.is_tls) {
        // DNS rebinding fails with TLS, because the certificate does not have the page's name.
        Err(OriginError::UnknownHost(_)) if client.is_tls => Ok(None),
        Err(error) => Err(error.into()),
        Ok(true) => Ok(Some(headers[ORIGIN].clone())),
        Ok(false) => Ok(None),
    }
}
