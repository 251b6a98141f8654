//! Checks each request on the client port, passes it to its front end, and counts it.

use std::sync::Arc;

use hyper::body::{Body, Incoming};
use hyper::header::{ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, EXPECT, HeaderValue, ORIGIN};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use raftkv_kv::KEY_BYTES_MAX;

use super::client::Client;
use super::error::ApiError;
use super::etcd::{grpc, v3};
use super::http::{self, Headers, SharedEvents};
use super::response::{HttpResponse, ResponseBuilder};
use super::{Api, Served, body};
use crate::metrics::{GrpcLabels, HttpLabels};

/// Maximum number of request headers. For HTTP/1, hyper enforces it.
pub const HEADERS_MAX: usize = 100;

/// Maximum total size of the request headers.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// Fits the longest key, fully escaped, and a host name.
const REQUEST_LINE_BYTES_MAX: usize = 3 * KEY_BYTES_MAX + 1024;

pub const HEAD_BYTES_MAX: usize = HEADER_BYTES_MAX + REQUEST_LINE_BYTES_MAX;

/// Serves an HTTP request. Also returns whether the client may still be sending the request body.
pub async fn http(client: &Client, events: &Arc<SharedEvents>, request: Request<Incoming>) -> (HttpResponse, bool) {
    let (Parts { method, uri, mut headers, version, .. }, mut body) = request.into_parts();
    let waits_for_continue = !body.is_end_stream() && headers.contains_key(EXPECT);
    let is_preflight = method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let admitted = admit(&client.api, &headers, &uri, client.is_local);
    let conditions = Headers::take(&method, &mut headers);
    let builder = ResponseBuilder::new(headers);
    let response = match admitted {
        Err(rejection) => builder.rejection(&rejection),
        Ok(Some(origin)) if is_preflight => builder.preflight(origin),
        Ok(origin) => {
            let builder = if let Some(origin) = origin { builder.readable_by(origin) } else { builder };
            match v3::call(&method, uri.path()) {
                // Boxed, because hyper moves each request's future, and this branch is large.
                Some(call) => Box::pin(v3::respond(client, call, &mut body, builder)).await,
                None => http::respond(client, events, &method, &uri, conditions, &mut body, builder).await,
            }
        }
    };
    client.api.count(Served::Http(HttpLabels { method: label(&method), status: response.status().as_u16() }));
    if version == Version::HTTP_2 {
        body::read_rest(&client.api, &method, &mut body).await;
    }
    let is_unread = response.headers().contains_key(CONNECTION)
        || !body.is_end_stream() && (waits_for_continue || !body::drain(&mut body).await);
    (response, is_unread)
}

/// Serves a gRPC call. A stream is counted when it opens.
pub async fn grpc(client: &Client, request: Request<Incoming>) -> Response<tonic::body::Body> {
    let method = grpc::method_label(request.uri().path());
    // gRPC clients put arbitrary names in `:authority`, so it is not checked. DNS rebinding still
    // fails, because a browser sends `Origin` with every request that has a body.
    let response = match admit(&client.api, request.headers(), request.uri(), false) {
        Ok(_) => grpc::respond(client, request).await,
        Err(rejection) => grpc::reject(client, request.into_body(), rejection).await,
    };
    client.api.count(Served::Grpc(GrpcLabels { method, code: grpc::code_label(response.headers()) }));
    response
}

/// Checks the header limits and the origin. Returns the origin if the response needs CORS headers.
fn admit(api: &Api, headers: &HeaderMap, uri: &Uri, check_host: bool) -> Result<Option<HeaderValue>, ApiError> {
    let size_bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if headers.len() > HEADERS_MAX || size_bytes > HEADER_BYTES_MAX {
        let reason = format!("more than {HEADERS_MAX} headers, or more than {HEADER_BYTES_MAX} bytes of headers");
        return Err(ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason));
    }
    Ok(api.origins.check(headers, uri, check_host)?.then(|| headers[ORIGIN].clone()))
}

/// Returns a label from a fixed set, so that clients cannot create time series.
fn label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::PUT => "PUT",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        _ => "other",
    }
}
