//! Serves the etcd methods over gRPC. Requests have the same limits as HTTP bodies.

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Request, Response, StatusCode};
use raftkv_api::metrics::{Measurement, Outcome};
use raftkv_budget::Account;
use tonic::Status;

use super::call::{Call, Input, Reply};
use super::encoding::{Encoding, grpc_length};
use super::methods::Method;
use super::metrics::CallCounter;
use super::{Messages, error};
use crate::body;
use crate::client::Client;
use crate::credentials::Authorization;
use crate::error::ApiError;
use crate::request_body::RequestBody;
use crate::response::{HttpResponse, ResponseBody, StreamAborted};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Small responses that are ready together share a frame, up to about this size.
const FRAME_BYTES: usize = 16 << 10;

pub async fn respond(
    client: &Arc<Client>,
    method: Option<&'static Method>,
    request: Request<RequestBody>,
    measurement: &mut Measurement<'_>,
) -> HttpResponse {
    let (head, mut body) = request.into_parts();
    let Some(method) = method else {
        return reject(client, body, Status::unimplemented(format!("unknown method {}", head.uri.path())), measurement)
            .await;
    };
    let mut headers = head.headers;
    let needs_leader = headers.get("hasleader").is_some_and(|value| value == "true");
    let counter = CallCounter::start(client, method);
    let etcd = match method.authorize(client, Authorization::of_grpc(&mut headers)).await {
        Ok(etcd) => etcd,
        Err(status) => return reject(client, body, counter.reject(status), measurement).await,
    };
    let request_bytes_max = method.request_bytes_max();
    let mut buffered = None;
    let input = if method.is_client_streaming {
        Input::Stream(Encoding::Grpc.split(client, body))
    } else {
        match body::read_framed(client, &mut body, request_bytes_max, error::body_too_large, grpc_length).await {
            Ok(whole) => Input::Request(buffered.insert(whole)),
            Err(rejection) => {
                // gRPC has no code for a slow or broken request, which `status` reports as overload.
                if rejection.status.is_client_error() {
                    measurement.conclude(Outcome::ClientError);
                }
                return reject(client, body, counter.reject(status(rejection)), measurement).await;
            }
        }
    };
    let input = counter.receive(input);
    let call = Call { etcd, encoding: Encoding::Grpc, input, request_bytes_max, is_txn: method.is_txn(), needs_leader };
    let body = match counter.reply(method.start(call, measurement).await) {
        Ok(Reply::Response(first)) => ResponseBody { first, rest: Some(stream::iter([Ok(trailers(None))]).boxed()) },
        Ok(Reply::Stream(responses)) => {
            ResponseBody { first: Bytes::new(), rest: Some(frames(responses, client.account().clone())) }
        }
        Err(error) => {
            measurement.conclude(error::outcome(&error));
            return error.into_http();
        }
    };
    measurement.conclude(Outcome::Ok);
    let mut response = Response::new(body);
    headers.clear();
    headers.insert(CONTENT_TYPE, GRPC);
    *response.headers_mut() = headers;
    response
}

/// Returns the frames of a response stream. The last one has the status.
fn frames(mut responses: Messages<Bytes>, account: Account) -> BoxStream<'static, Result<Frame<Bytes>, StreamAborted>> {
    let mut next = None;
    let mut has_ended = false;
    Box::pin(stream::poll_fn(move |cx| {
        let mut small = Vec::new();
        while next.is_none() && !has_ended && small.len() < FRAME_BYTES {
            match responses.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(response))) if response.len() < FRAME_BYTES => small.extend_from_slice(&response),
                Poll::Ready(Some(Ok(response))) if small.is_empty() => next = Some(Frame::data(response)),
                // This large response stays in memory until the client has read the small ones.
                Poll::Ready(Some(Ok(response))) => {
                    next = Some(Frame::data(account.charge(response.len()).attach(response)))
                }
                Poll::Ready(end) => (next, has_ended) = (Some(trailers(end.and_then(Result::err))), true),
                Poll::Pending if small.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        Poll::Ready(if small.is_empty() { next.take() } else { Some(Frame::data(small.into())) }.map(Ok))
    }))
}

fn trailers(error: Option<Status>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    match error {
        None => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
        Some(error) => error.add_header(&mut trailers).expect("the message is percent-encoded"),
    }
    Frame::trailers(trailers)
}

/// Rejects a call before it reaches its handler.
pub async fn reject(
    client: &Client,
    mut body: RequestBody,
    status: Status,
    measurement: &mut Measurement<'_>,
) -> HttpResponse {
    measurement.conclude(error::outcome(&status));
    body::read_rest(&client.api, &hyper::Method::POST, &mut body).await;
    status.into_http()
}

pub fn status(rejection: ApiError) -> Status {
    match rejection.status {
        StatusCode::FORBIDDEN | StatusCode::MISDIRECTED_REQUEST => Status::permission_denied(rejection.reason),
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => error::too_large(),
        _ => error::busy(),
    }
}

pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()))
}
