//! Serves the etcd methods over gRPC. Requests have the same limits as HTTP bodies.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Request, Response, StatusCode};
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::credentials::Authorization;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::{RequestBody, Upload};
use raftkv_front_end::http::response::{HttpResponse, ResponseBody, StreamAborted};
use raftkv_front_end::metrics::{OutcomeLabel, RequestMeasurement};
use raftkv_memory_budget::Account;
use tonic::Status;

use crate::call::{CallInput, CallResponse, GrpcCall};
use crate::encoding::{Encoding, grpc_length};
use crate::methods::Method;
use crate::metrics::CallCounter;
use crate::{Messages, error};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Small responses that are ready together share a frame, up to about this size.
const FRAME_BYTES: usize = 16 << 10;

/// Serves a call: authorizes the client, reads the request, and runs the method. `method` is `None`
/// for an unknown path.
pub async fn respond(
    client: &Arc<ConnectedClient>,
    method: Option<&'static Method>,
    request: Request<RequestBody>,
    measurement: &mut RequestMeasurement<'_>,
) -> HttpResponse {
    let (head, mut body) = request.into_parts();
    let Some(method) = method else {
        let status = Status::unimplemented(format!("unknown method {}", head.uri.path()));
        return reject(client, body, status, measurement).await;
    };
    let mut headers = head.headers;
    let needs_leader = headers.get("hasleader").is_some_and(|value| value == "true");
    let counter = CallCounter::start(client, method);
    let etcd = match method.authorize(client, Authorization::of_grpc(&mut headers)).await {
        Ok(etcd) => etcd,
        Err(status) => return reject(client, body, counter.reject(status), measurement).await,
    };

    let request_bytes_max = method.request_bytes_max();
    // Owns the body that `input` borrows, so its memory stays charged during the call.
    let mut buffered = None;
    let input = if method.is_client_streaming {
        CallInput::Stream(Encoding::Grpc.split(client, body))
    } else {
        let upload = Upload { body: &mut body, measurement };
        let read = body::read_framed(client, upload.body, request_bytes_max, error::body_too_large, grpc_length).await;
        drop(upload);
        match read {
            Ok(whole) => CallInput::Request(buffered.insert(whole)),
            Err(rejection) => {
                // gRPC has no code for a slow or broken request, so the client sees an overload.
                // The metrics must still count a client error.
                if rejection.status.is_client_error() {
                    measurement.conclude(OutcomeLabel::ClientError);
                }
                return reject(client, body, counter.reject(status(rejection)), measurement).await;
            }
        }
    };
    let input = counter.receive(input);

    let call = GrpcCall {
        etcd,
        encoding: Encoding::Grpc,
        input,
        request_bytes_max,
        is_txn: method.is_txn(),
        is_keep_alive: method.is_keep_alive(),
        needs_leader,
    };
    let body = match counter.reply(method.start(call, measurement).await) {
        Ok(CallResponse::Response(first)) => {
            ResponseBody { first, rest: Some(stream::iter([Ok(trailers(None))]).boxed()) }
        }
        Ok(CallResponse::Stream(responses) | CallResponse::Long { parts: responses, .. }) => {
            let frames = Frames { responses, account: client.account().clone(), state: BodyState::Open };
            ResponseBody { first: Bytes::new(), rest: Some(frames.boxed()) }
        }
        Err(error) => {
            measurement.conclude(error::outcome(&error));
            return error.into_http();
        }
    };
    measurement.conclude(OutcomeLabel::Ok);

    // Reusing the request's header map saves an allocation.
    let mut response = Response::new(body);
    headers.clear();
    headers.insert(CONTENT_TYPE, GRPC);
    *response.headers_mut() = headers;
    response
}

/// Turns a stream of responses into HTTP/2 frames. The last frame has the gRPC status.
///
/// Small responses that are ready together are batched. For example, two small responses and a
/// large one become a frame with the two small responses, followed by a frame with the large
/// response.
struct Frames {
    responses: Messages<Bytes>,
    account: Account,
    state: BodyState,
}

enum BodyState {
    /// More responses may follow.
    Open,
    /// This large response has ended a batch, and is the next frame.
    Large(Bytes),
    /// The responses have ended, with or without an error. The trailers are the next frame.
    Trailers(Option<Status>),
    Done,
}

impl Frames {
    /// Concatenates the small responses that are ready. A large response or the end of the stream
    /// stops the batch, and becomes the new state.
    fn take_batch(&mut self, cx: &mut Context<'_>) -> Vec<u8> {
        let mut batch = Vec::new();
        while matches!(self.state, BodyState::Open) && batch.len() < FRAME_BYTES {
            let Poll::Ready(next) = self.responses.poll_next_unpin(cx) else { break };
            match next {
                Some(Ok(small)) if small.len() < FRAME_BYTES => batch.extend_from_slice(&small),
                Some(Ok(mut large)) => {
                    if !batch.is_empty() {
                        // Charge the large response to the memory budget, because it stays in
                        // memory until the client has read the batch.
                        large = self.account.charge(large.len()).attach(large);
                    }
                    self.state = BodyState::Large(large);
                }
                Some(Err(error)) => self.state = BodyState::Trailers(Some(error)),
                None => self.state = BodyState::Trailers(None),
            }
        }
        batch
    }
}

impl Stream for Frames {
    type Item = Result<Frame<Bytes>, StreamAborted>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let batch = self.take_batch(cx);
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(batch.into()))));
        }

        match &mut self.state {
            BodyState::Open => Poll::Pending,
            BodyState::Large(response) => {
                let frame = Frame::data(std::mem::take(response));
                self.state = BodyState::Open;
                Poll::Ready(Some(Ok(frame)))
            }
            BodyState::Trailers(error) => {
                let frame = trailers(error.take());
                self.state = BodyState::Done;
                Poll::Ready(Some(Ok(frame)))
            }
            BodyState::Done => Poll::Ready(None),
        }
    }
}

/// Returns the frame that ends a call, with the status of `error`, or else with OK.
fn trailers(error: Option<Status>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::with_capacity(1);
    match error {
        None => {
            trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
        }
        Some(error) => error.add_header(&mut trailers).expect("the message is percent-encoded"),
    }
    Frame::trailers(trailers)
}

/// Rejects a call before it reaches its handler.
pub async fn reject(
    client: &ConnectedClient,
    mut body: RequestBody,
    status: Status,
    measurement: &mut RequestMeasurement<'_>,
) -> HttpResponse {
    measurement.conclude(error::outcome(&status));
    body::read_rest(&client.api, &hyper::Method::POST, &mut body).await;
    status.into_http()
}

/// Converts an HTTP error about the head or the body of a request into a gRPC status.
pub fn status(rejection: ApiError) -> Status {
    match rejection.status {
        StatusCode::FORBIDDEN | StatusCode::MISDIRECTED_REQUEST => Status::permission_denied(rejection.message()),
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => error::too_large(),
        _ => error::busy(),
    }
}

pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()))
}
