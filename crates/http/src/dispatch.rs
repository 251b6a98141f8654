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
use raftkv_etcd::gateway::{self, GatewayRequest};
use raftkv_etcd::grpc;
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
use super::rest::{self, Endpoint, Format, Headers, HttpRequest, Rule, SharedEvents};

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

/// The part of the server that an HTTP request is for.
pub enum Route {
    Api(&'static Endpoint),
    /// etcd's JSON gateway.
    Gateway(GatewayRequest),
    Console(console::Resource),
}

impl Route {
    pub fn find(request: &Request<RequestBody>) -> Self {
        let (method, path, headers) = (request.method(), request.uri().path(), request.headers());
        if let Some(call) = gateway::recognize(method, path, headers) {
            Route::Gateway(call)
        } else if let Some(resource) = console::Resource::find(method, path, headers) {
            Route::Console(resource)
        } else {
            Route::Api(Endpoint::find(method, path))
        }
    }

    /// Returns whether the client may leave the response unread without being disconnected.
    pub fn may_stay_unread(&self) -> bool {
        matches!(self, Route::Gateway(call) if call.may_stay_unread())
    }

    /// Returns how the metrics count the request.
    fn labels<'a>(&self, uri: &'a Uri) -> (ProtocolLabel, RequestLabel<'a>) {
        match self {
            Route::Api(Endpoint { operation, .. }) => (
                ProtocolLabel::Http,
                RequestLabel { operation: *operation, subject: Subject::Target(uri, rest::subject) },
            ),
            Route::Gateway(call) => (ProtocolLabel::Etcd, call.operation().into()),
            Route::Console(_) => (ProtocolLabel::Http, Operation::Status.into()),
        }
    }

    /// Applies the connection limit, the header limits and the rules for web pages. Returns the
    /// origin if the response needs CORS headers.
    fn admit(&self, client: &ConnectedClient, head: &Parts) -> Result<Option<HeaderValue>, ApiError> {
        let (operation, accepts_any_host) = match self {
            Route::Api(endpoint) => (endpoint.operation, endpoint.rule == Rule::Probe),
            // A browser sends `Origin` with every POST, so this call cannot come from a web page.
            Route::Gateway(call) => {
                (call.operation(), head.method == Method::POST && !head.headers.contains_key(ORIGIN))
            }
            // The console's files contain no data.
            Route::Console(_) => return Ok(None),
        };
        if client.is_over_limit && !operation.is_administrative() {
            return Err(ApiError::connection_rejected(ConnectionRejection::TooManyConnections));
        }
        // The `Host` check stops DNS rebinding, by which a web page reaches a member on the user's
        // machine. It applies to loopback connections, and to browsers on any address: through a
        // published container port, a local browser arrives at an address that is not loopback.
        let check_host = !accepts_any_host && (client.is_local || is_from_browser(&head.headers));
        check_head(client, &head.headers, &head.uri, check_host)
    }

    fn take_credentials(&self, headers: &mut HeaderMap) -> Option<Authorization> {
        match self {
            Route::Gateway(_) => Authorization::of_gateway(headers),
            Route::Api(_) | Route::Console(_) => Authorization::of_http(headers),
        }
    }

    fn format(&self) -> Format {
        match self {
            Route::Api(endpoint) => endpoint.format,
            Route::Gateway(_) | Route::Console(_) => Format::Plain,
        }
    }
}

/// Serves an HTTP request. Also returns whether the client may still be sending the request body.
pub async fn http(
    client: &Arc<ConnectedClient>,
    events: &Arc<SharedEvents>,
    route: Route,
    request: Request<RequestBody>,
) -> (HttpResponse, bool) {
    let (mut head, mut body) = request.into_parts();
    let (protocol, label) = route.labels(&head.uri);
    let mut measurement = client.api.measure(client.account(), protocol, label);
    let admitted = route.admit(client, &head);

    // The response reuses the header map, so take what the later steps need.
    let (method, uri) = (&head.method, &head.uri);
    let authorization = route.take_credentials(&mut head.headers);
    let headers = Headers::take(method, &mut head.headers);
    let waits_for_continue = !body.is_end_stream() && head.headers.contains_key(EXPECT);
    let is_preflight = method == Method::OPTIONS && head.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let is_from_javascript = head.headers.contains_key(&X_REQUESTED_WITH);
    let builder = ResponseBuilder::new(head.headers);

    let mut response = match admitted {
        Err(error) => route.format().failure(&client.api, &error, method, &headers, builder),
        Ok(Some(origin)) if is_preflight => builder.preflight(origin),
        Ok(origin) => {
            let builder = if let Some(origin) = origin { builder.readable_by(origin) } else { builder };
            let upload = Upload { body: &mut body, measurement: &mut measurement };
            match route {
                Route::Api(endpoint) => {
                    let request = HttpRequest { client, events, method, uri, headers: &headers, body: upload.body };
                    rest::respond(endpoint, request, authorization, builder).await
                }
                // Boxed, because hyper moves each request's future, and this branch is large.
                Route::Gateway(call) => {
                    Box::pin(call_gateway(client, call, &headers, authorization, upload, builder)).await
                }
                Route::Console(resource) => resource.respond(builder),
            }
        }
    };

    adapt_to_client(&mut response, is_from_javascript, headers.idempotency_key().is_some());
    measurement.conclude(rest::outcome(measurement.label.operation, &response));
    drop(measurement);
    let free_bytes = if client.is_http2 { 0 } else { FREE_RESPONSE_BYTES_MAX };
    let response = response.map(|body| body.charged(client.account(), free_bytes));

    let closes_connection = response.headers().contains_key(CONNECTION);
    let may_be_sending = finish_body(client, method, &mut body, closes_connection, waits_for_continue).await;
    (response, may_be_sending)
}

async fn call_gateway(
    client: &Arc<ConnectedClient>,
    call: GatewayRequest,
    headers: &Headers,
    authorization: Option<Authorization>,
    upload: Upload<'_, '_>,
    builder: ResponseBuilder,
) -> HttpResponse {
    // The gateway supports no conditions such as `If-Match`, and must not silently ignore them.
    match headers.check_conditions(&[]) {
        Ok(()) => gateway::respond(client, call, authorization, upload.body, builder, upload.measurement).await,
        Err(error) => builder.rejection(&error),
    }
}

/// Changes the headers of an error for the kinds of client that need it.
fn adapt_to_client(response: &mut HttpResponse, is_from_javascript: bool, is_idempotent: bool) {
    match response.status() {
        // A browser responds to a Basic challenge with its own prompt, and the script never sees
        // the response.
        StatusCode::UNAUTHORIZED if is_from_javascript => {
            response.headers_mut().insert(WWW_AUTHENTICATE, BEARER_CHALLENGE);
        }
        // The client may now retry this write at another member, along with the writes that it has
        // pipelined behind it. A member cannot tell how long those have waited in the socket, so
        // they could outlive the stored results of their retries. Closing the connection discards
        // them.
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT if is_idempotent => {
            response.headers_mut().insert(CONNECTION, CLOSE);
        }
        _ => {}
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
        return Err(ApiError::rejected(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason));
    }
    match client.options.origins.check(headers, uri, check_host && !client.is_tls) {
        // DNS rebinding fails with TLS, because the certificate does not have the page's name.
        Err(OriginError::UnknownHost(_)) if client.is_tls => Ok(None),
        Err(error) => Err(error.into()),
        Ok(true) => Ok(Some(headers[ORIGIN].clone())),
        Ok(false) => Ok(None),
    }
}
