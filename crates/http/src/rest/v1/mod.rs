//! The native API under `/v1`, described by `docs/http-api.md` and `openapi.json`.
//!
//! Handlers only translate between HTTP and [`Session`]. Errors are RFC 9457 problem details.

mod auth;
mod backup;
mod browse;
mod clients;
mod cursor;
mod events;
mod fields;
mod history;
mod keys;
mod leases;
mod list;
mod lock_list;
mod locks;
mod members;
mod roles;
mod routes;
mod txn;
mod undo;
mod users;
mod watch;
mod whoami;

use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::http::response::{BYTES, EVENTS, HttpResponse, JSON, RECONNECT, ResponseBody, ResponseBuilder};
use raftkv_front_end::http::{body, json};
use raftkv_store::{Header, Session};
use serde::Serialize;

pub use self::events::SharedEvents;
pub use self::keys::write;
#[cfg(any(debug_assertions, feature = "testing"))]
pub use self::members::addresses;
pub use self::members::{member_id, read_urls};
pub use self::routes::operation;
use super::HttpRequest;
use super::headers::{Headers, is_read};
use super::parameters::Parameters;

pub const PREFIX: &str = "/v1/";

/// Describes this API. A test compares it with the handlers.
const OPENAPI: &str = include_str!("openapi.json");

/// The longest body that a lock or lease request may have.
const IGNORED_BODY_BYTES_MAX: usize = 1024;

/// A request under `/v1`.
struct ApiRequest<'a> {
    api: &'a Api,
    client: &'a Arc<ConnectedClient>,
    kv: Session<'a>,
    events: &'a Arc<SharedEvents>,
    method: &'a Method,
    headers: Headers,
    parameters: Parameters<'a>,
    body: &'a mut RequestBody,
}

/// A successful result, before it becomes an HTTP response.
struct Success {
    status: StatusCode,
    /// The log position and the revision that the result reflects. It is not an HTTP header.
    header: Header,
    /// The revision of the key.
    etag: Option<u64>,
    /// The estimated size of a stream, if known.
    estimated_bytes: Option<u64>,
    content: ResponseContent,
}

enum ResponseContent {
    None,
    Json(Bytes),
    /// The value of a key.
    Value(Bytes),
    /// The length of a value, for HEAD.
    Length(usize),
    /// A content type and a streamed body.
    Stream(HeaderValue, ResponseBody),
}

impl Success {
    fn new(status: StatusCode, header: Header, content: ResponseContent) -> Self {
        Success { status, header, etag: None, estimated_bytes: None, content }
    }

    fn done(header: Header) -> Self {
        Success::new(StatusCode::NO_CONTENT, header, ResponseContent::None)
    }

    fn json(header: Header, value: &impl Serialize) -> Self {
        Success::new(StatusCode::OK, header, ResponseContent::Json(fields::line(value).into()))
    }

    /// Like [`Success::json`], for a value that may be large. The encoding is charged to the memory
    /// budget.
    fn large_json(header: Header, value: &impl Serialize, client: &ConnectedClient) -> HandlerResult {
        let json = json::encode_json(client.account(), "", value, "\n").ok_or_else(ApiError::evicted)?;
        Ok(Success::new(StatusCode::OK, header, ResponseContent::Json(json)))
    }

    fn stream(header: Header, kind: HeaderValue, body: ResponseBody) -> Self {
        Success::new(StatusCode::OK, header, ResponseContent::Stream(kind, body))
    }
}

type HandlerResult = Result<Success, ApiError>;

/// Responds to a request whose path starts with [`PREFIX`]. `kv` is an error if the request has
/// already been rejected, for example for wrong credentials.
pub async fn respond(
    request: HttpRequest<'_>,
    kv: Result<Session<'_>, ApiError>,
    events: &Arc<SharedEvents>,
    builder: ResponseBuilder,
) -> HttpResponse {
    let HttpRequest { client, method, uri, headers, body } = request;
    let api = &*client.api;
    let path = &uri.path()[PREFIX.len()..];
    let is_idempotent = headers.is_idempotent();
    let is_event_source =
        path == "watch" && headers.accept.as_ref().is_some_and(|accept| accept == "text/event-stream");
    let result = match kv {
        Ok(kv) => match Parameters::parse(uri.query()) {
            Ok(parameters) => {
                let request = ApiRequest { api, client, kv, events, method, headers, parameters, body };
                routes::respond(request, path).await.map_err(|error| error.explain_denial(kv))
            }
            Err(rejection) => Err(rejection),
        },
        Err(rejection) => Err(rejection),
    };

    let builder_at =
        |header: Header| builder.raft(header, api.service.leadership().leader).store_revision(header.revision);
    let Success { status, header, etag, estimated_bytes, content } = match result {
        Ok(success) => success,
        // A browser's `EventSource` would never reconnect after a 503.
        Err(rejection) if is_event_source && rejection.status == StatusCode::SERVICE_UNAVAILABLE => {
            return builder_at(api.service.position()).content(StatusCode::OK, EVENTS, RECONNECT);
        }
        Err(rejection) => {
            let header = rejection.header.unwrap_or_else(|| api.service.position());
            return builder_at(header).problem(&rejection, !is_read(method), is_idempotent);
        }
    };

    let mut builder = builder_at(header);
    if let Some(revision) = etag {
        builder = builder.revision(revision);
    }
    if let Some(bytes) = estimated_bytes {
        builder = builder.estimated_length(bytes);
    }
    match content {
        ResponseContent::None => builder.empty(status),
        ResponseContent::Json(json) => builder.content(status, JSON, json),
        ResponseContent::Value(value) => builder.content(status, BYTES, value),
        ResponseContent::Length(length) => builder.value_length(BYTES, length),
        ResponseContent::Stream(kind, body) => builder.stream(status, kind, body),
    }
}

async fn openapi(request: ApiRequest<'_>) -> HandlerResult {
    if !is_read(request.method) {
        return Err(ApiError::method("GET, HEAD"));
    }
    Ok(Success::new(StatusCode::OK, request.api.service.position(), ResponseContent::Json(OPENAPI.into())))
}

/// `POST /v1/compact`: discards the history before a revision.
async fn compact(mut request: ApiRequest<'_>) -> HandlerResult {
    let revision = request.parameters.number("revision")?;
    let idempotency_key = request.headers.idempotency_key()?;
    request.reject_unused()?;
    let revision = revision.ok_or_else(|| ApiError::bad_request("revision= is missing"))?;
    let compacted = request.kv.compact(revision, idempotency_key.as_deref()).await;
    Ok(Success::done(compacted.map_err(ApiError::write)?.header))
}

impl ApiRequest<'_> {
    /// Rejects the parameters and conditions that the handler did not consume.
    fn reject_unused(&self) -> Result<(), ApiError> {
        self.parameters.reject_unused()?;
        self.headers.reject_unused()
    }

    /// Rejects a body with a parameter that the URL lacks, because it would have no effect.
    /// `path_lease` is the lease ID in the URL's path.
    async fn reject_body(&mut self, path_lease: Option<&str>) -> Result<(), ApiError> {
        if self.body.is_end_stream() {
            return Ok(());
        }
        let unused = || ApiError::bad_request("this request takes no body; put its parameters into the URL's query");
        let body = body::read(self.client, self.body, IGNORED_BODY_BYTES_MAX, unused).await?;
        for (name, value) in crate::rest::parameters::in_body(&body.bytes) {
            let is_in_path =
                matches!(&name[..], b"lease" | b"id") && path_lease.is_some_and(|id| id.as_bytes() == value);
            if !is_in_path && !self.parameters.contains(&name, &value) {
                return Err(unused());
            }
        }
        Ok(())
    }
}
