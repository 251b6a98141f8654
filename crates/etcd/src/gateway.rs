//! etcd's JSON gateway: gRPC calls as JSON over HTTP, for example `POST /v3/kv/range`.
//!
//! The gateway runs the same handlers as gRPC. A streaming call returns one line of JSON per
//! response.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use hyper::header::{CONTENT_LENGTH, UPGRADE, WWW_AUTHENTICATE};
use hyper::{HeaderMap, StatusCode};
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_front_end::http::response::{
    BEARER_CHALLENGE, HttpResponse, JSON, ResponseBody, ResponseBuilder, StreamAborted,
};
use raftkv_front_end::metrics::{Operation, RequestMeasurement};
use serde_json::json;
use tonic::{Code, Status};

use crate::call::{CallInput, CallResponse, GrpcCall};
use crate::encoding::Encoding;
use crate::methods::Method;
use crate::metrics::CallCounter;
use crate::{Messages, error, grpc};

/// The size limit of a response with `Content-Length`. Like Go's HTTP server, and so like etcd, the
/// gateway sends a longer response as a single HTTP chunk.
const UNCHUNKED_BYTES_MAX: usize = 2048;

/// A gateway request before its body is read.
pub struct GatewayRequest {
    /// The method, or the error for a request that names none.
    method: Result<&'static Method, Status>,
    /// Whether the client wants to fail fast without a leader.
    needs_leader: bool,
}

impl GatewayRequest {
    pub fn operation(&self) -> Operation {
        self.method.as_ref().map_or(Operation::Other, |method| method.operation)
    }

    /// Returns whether the client may leave the responses unread.
    pub fn may_stay_unread(&self) -> bool {
        self.method.as_ref().is_ok_and(|method| method.may_stay_unread())
    }
}

/// Returns `None` unless the request is for the gateway. Older clients use `v3beta`.
pub fn recognize(method: &hyper::Method, path: &str, headers: &HeaderMap) -> Option<GatewayRequest> {
    let path = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?;
    let is_websocket = headers.get(UPGRADE).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let method = match (method, Method::of_gateway(path)) {
        (&hyper::Method::POST, found) => found.ok_or_else(|| Status::not_found("Not Found")),
        (&hyper::Method::GET, Some(_)) if is_websocket => Err(Status::unimplemented(
            "raftkv does not support WebSocket; send the requests in a POST and read its streamed response, or use gRPC",
        )),
        (&hyper::Method::GET, Some(_)) => Err(Status::unimplemented("Method Not Allowed")),
        _ => return None,
    };
    let needs_leader = headers.get("grpc-metadata-hasleader").is_some_and(|value| value == "true");
    Some(GatewayRequest { method, needs_leader })
}

/// Serves a call.
///
/// A client-streaming call, such as a watch, goes on reading requests after this function returns.
/// So it takes `body`, and leaves an empty one in its place.
pub async fn respond(
    client: &Arc<ConnectedClient>,
    request: GatewayRequest,
    authorization: Option<Authorization>,
    body: &mut RequestBody,
    builder: ResponseBuilder,
    measurement: &mut RequestMeasurement<'_>,
) -> HttpResponse {
    let GatewayRequest { method, needs_leader } = request;
    let method = match method {
        Ok(method) => method,
        Err(error) => return failure(&error, false, builder, measurement),
    };
    let counter = CallCounter::start(client, method);
    let etcd = match method.authorize(client, authorization).await {
        Ok(etcd) => etcd,
        Err(error) => return failure(&counter.reject(error), method.is_server_streaming, builder, measurement),
    };

    let request_bytes_max = method.request_bytes_max();
    // Declared here, so that its memory stays charged during the call.
    let mut whole_body;
    let input = if method.is_client_streaming {
        CallInput::Stream(Encoding::Json.split(client, mem::take(body)))
    } else {
        whole_body = match body::read(client, body, request_bytes_max, error::body_too_large).await {
            Ok(whole_body) => whole_body,
            Err(rejection) => {
                let response = builder.rejection(&rejection);
                counter.reject(grpc::status(rejection));
                return response;
            }
        };
        CallInput::Request(&mut whole_body)
    };
    let input = counter.receive(input);

    let call = GrpcCall {
        etcd,
        encoding: Encoding::Json,
        input,
        request_bytes_max,
        is_txn: method.is_txn(),
        is_keep_alive: method.is_keep_alive(),
        needs_leader,
    };
    let reply = match counter.reply(method.start(call, measurement).await) {
        Ok(CallResponse::Stream(lines)) if method.is_client_streaming => wait_for_first_line(lines).await,
        reply => reply,
    };
    match reply {
        Ok(reply) => success(reply, builder),
        Err(error) => failure(&error, method.is_server_streaming, builder, measurement),
    }
}

/// Returns the response with status 200. A stream can still fail after that status is sent.
fn success(reply: CallResponse, builder: ResponseBuilder) -> HttpResponse {
    match reply {
        // Older versions of Perl's Net::Etcd read an HTTP chunk to its end, but truncate a body
        // with `Content-Length` after the first read from the socket.
        CallResponse::Response(json) if json.len() > UNCHUNKED_BYTES_MAX => {
            builder.stream(StatusCode::OK, JSON, ResponseBody::stream(stream::iter([Ok(json)])))
        }
        CallResponse::Response(json) => builder.content(StatusCode::OK, JSON, json),
        // A stream of responses reports an error in its last line.
        CallResponse::Stream(lines) => {
            let lines = lines.map(|line| Ok(line.unwrap_or_else(|error| error_line(&error))));
            builder.stream(StatusCode::OK, JSON, ResponseBody::stream(lines))
        }
        // One long response has no place for an error once it has begun, so an error aborts it.
        CallResponse::Long { size_bytes, parts } => {
            let parts = parts.map_err(|error| StreamAborted(error.to_string()));
            builder.with(CONTENT_LENGTH, size_bytes.into()).stream(StatusCode::OK, JSON, ResponseBody::stream(parts))
        }
    }
}

/// Returns the response to a call that has failed before it sent anything.
fn failure(
    error: &Status,
    is_stream: bool,
    builder: ResponseBuilder,
    measurement: &mut RequestMeasurement<'_>,
) -> HttpResponse {
    measurement.conclude(error::outcome(error));
    let json = if is_stream {
        error_line(error)
    } else {
        let json = json!({ "error": error.message(), "code": error.code() as i32, "message": error.message() });
        json.to_string().into()
    };
    // HTTP requires a challenge with status 401, and some libraries fail without one.
    let builder =
        if error.code() == Code::Unauthenticated { builder.with(WWW_AUTHENTICATE, BEARER_CHALLENGE) } else { builder };
    builder.content(http_status(error.code()), JSON, json)
}

/// Waits for the first line of a stream, so that an immediate error can still set the HTTP status.
async fn wait_for_first_line(mut lines: Messages<Bytes>) -> Result<CallResponse, Status> {
    let Some(first) = lines.try_next().await? else { return Ok(CallResponse::Response(Bytes::new())) };
    Ok(CallResponse::Stream(stream::iter([Ok(first)]).chain(lines).boxed()))
}

/// Returns the last line of a stream that has failed.
fn error_line(error: &Status) -> Bytes {
    let status = http_status(error.code());
    let code = error.code() as i32;
    let line = json!({ "error": {
        "grpc_code": code, "http_code": status.as_u16(), "http_status": status.canonical_reason(),
        "code": code, "message": error.message(),
    } });
    format!("{line}\n").into()
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
