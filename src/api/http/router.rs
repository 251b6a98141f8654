//! Answers one request: makes the checks that concern every request, then calls the handler for its
//! path.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::header::{ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, EXPECT, ORIGIN};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri, Version};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::headers::{Headers, is_read};
use super::reply::{ApiError, HttpResponse, ResponseBuilder};
use super::target::{self, Route};
use super::{Api, Client, Context, HEADER_BYTES_MAX, HEADERS_MAX, ops, raftexample, v1, v3};
use crate::metrics;

/// Returns the answer, and whether the client may still be sending a part of its request.
pub async fn answer(
    api: &Api,
    client: &Client,
    stopping: &CancellationToken,
    request: Request<Incoming>,
) -> (HttpResponse, bool) {
    let context = Context { api, client, kv: api.service.by(&client.caller), stopping };
    let (Parts { method, uri, mut headers, version, .. }, mut body) = request.into_parts();
    let waits_for_continue = !body.is_end_stream() && headers.contains_key(EXPECT);
    let oversized = headers.len() > HEADERS_MAX || size_bytes(&headers) > HEADER_BYTES_MAX;
    let page =
        api.origins.check(&headers, &uri, client.is_local).map(|allowed| allowed.then(|| headers[ORIGIN].clone()));
    let preflight = method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    // Matched as it is, so that no escape in a key matters.
    let v1 = uri.path().strip_prefix("/v1/");
    let conditions = Headers::take(&method, &mut headers);
    let reply = ResponseBuilder::new(headers);
    let serve = async |body: &mut Incoming, reply| match v1 {
        Some(path) => v1::answer(context, &method, path, uri.query(), conditions, body, reply).await,
        None => match v3::call(uri.path()).filter(|_| method == Method::POST) {
            // Boxed, because hyper moves the future of each request, and this part is large.
            Some(call) => Box::pin(v3::answer(context, call, body, reply)).await,
            None => route(context, &method, &uri, conditions, body, reply).await,
        },
    };
    let answer = match page {
        _ if oversized => reply.rejection(&ApiError::large_headers()),
        Err(refused) => reply.rejection(&ApiError::page(&refused)),
        Ok(None) => serve(&mut body, reply).await,
        Ok(Some(origin)) if preflight => reply.preflight(origin),
        Ok(Some(origin)) => serve(&mut body, reply.readable_by(origin)).await,
    };
    count(api, label(&method), answer.status());
    if version == Version::HTTP_2 {
        read_rest(api, &method, &mut body).await;
    }
    let unread = answer.headers().contains_key(CONNECTION)
        || !body.is_end_stream() && (waits_for_continue || !drain(&mut body).await);
    (answer, unread)
}

/// Lets an HTTP/2 client send the rest of its request, because curl 7 loses an answer that ends the
/// stream earlier.
///
/// Reads have no body, but some clients end their stream late. They get their answer at once.
pub async fn read_rest(api: &Api, method: &Method, body: &mut Incoming) {
    if !is_read(method) && !body.is_end_stream() {
        let rest = async { while let Some(Ok(_)) = body.frame().await {} };
        timeout(api.limits.net.linger_timeout, rest).await.ok();
    }
}

fn count(api: &Api, method: &'static str, status: StatusCode) {
    api.metrics.http_requests.get_or_create(&metrics::Request { method, status: status.as_u16() }).inc();
}

async fn route(
    context: Context<'_>,
    method: &Method,
    uri: &Uri,
    headers: Headers,
    body: &mut Incoming,
    reply: ResponseBuilder,
) -> HttpResponse {
    let api = context.api;
    let key = match target::key(uri) {
        Ok(key) => key,
        Err(rejection) => return raftexample::reject(api, method, reply, rejection),
    };
    match Route::of(&key) {
        Route::Key => raftexample::answer(context, method, &key, uri.query(), headers, body, reply).await,
        Route::Service(service) => ops::answer(api, method, Some(service), uri.query(), &headers, reply).await,
        Route::Reserved => ops::answer(api, method, None, None, &headers, reply).await,
    }
}

/// Returns the size of the headers as they were sent.
fn size_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum()
}

/// Drops the rest of a body that has already arrived, so that the connection can be used again.
/// Returns false if more is to come.
async fn drain(body: &mut Incoming) -> bool {
    poll_fn(|cx| {
        while !body.is_end_stream() {
            match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(None) => return Poll::Ready(true),
                Poll::Ready(Some(Err(_))) | Poll::Pending => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    })
    .await
}

/// Returns the method as a label for the metrics. Clients cannot add labels.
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
