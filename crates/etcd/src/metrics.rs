//! Counts calls for etcd's gRPC metrics. As in etcd, they include the calls of the JSON gateway.

use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures_util::stream::{StreamExt, TryStreamExt, poll_fn};
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::metrics::{GrpcMethod, Operation};
use tonic::{Code, Status};

use crate::Messages;
use crate::call::{CallInput, CallResponse};
use crate::methods::{METHODS, Method};

/// Returns new metrics for each method of the etcd API.
pub fn grpc_methods() -> impl Iterator<Item = GrpcMethod> {
    METHODS.iter().map(|method| {
        let kind = match (method.is_client_streaming, method.is_server_streaming) {
            (true, _) => "bidi_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        // Streams and locks wait by design, so they are not timed. A contended lock would otherwise
        // raise etcd's alert for slow calls.
        let is_timed = !method.is_server_streaming && method.operation != Operation::Lock;
        GrpcMethod::new(method.grpc_path, kind, is_timed)
    })
}

/// Counts one call, if the member exports etcd's metrics. A dropped call counts as canceled.
pub struct CallCounter(Option<OpenCall>);

impl CallCounter {
    pub fn start(client: &Arc<ConnectedClient>, method: &Method) -> Self {
        let metrics = client.api.metrics.grpc.as_ref().and_then(|grpc| grpc.method(method.grpc_path));
        CallCounter(metrics.map(|metrics| {
            metrics.started.inc();
            OpenCall { client: client.clone(), metrics: metrics.clone(), started: Instant::now(), code: None }
        }))
    }

    /// Counts the requests.
    pub fn receive<'a>(&self, input: CallInput<'a>) -> CallInput<'a> {
        let Some(call) = &self.0 else { return input };
        let metrics = call.metrics.clone();
        let count = move |request: &Bytes| {
            metrics.received.inc();
            metrics.received_bytes.inc_by(request.len() as u64);
        };
        match input {
            CallInput::Request(body) => {
                count(&body.bytes);
                CallInput::Request(body)
            }
            CallInput::Stream(requests) => {
                CallInput::Stream(requests.inspect_ok(move |queued| count(&queued.request)).boxed())
            }
        }
    }

    /// Ends a call that has not reached its handler, and returns its error.
    pub fn reject(self, error: Status) -> Status {
        if let Some(mut call) = self.0 {
            call.fail(&error);
        }
        error
    }

    /// Counts the responses, and ends the call after the last one.
    pub fn reply(self, reply: Result<CallResponse, Status>) -> Result<CallResponse, Status> {
        let Some(mut call) = self.0 else { return reply };
        if let Err(error) = &reply {
            call.fail(error);
        }
        match reply? {
            CallResponse::Response(response) => {
                call.metrics.sent.inc();
                call.metrics.sent_bytes.inc_by(response.len() as u64);
                call.code = Some(Code::Ok);
                Ok(CallResponse::Response(response))
            }
            CallResponse::Long { size_bytes, parts } => {
                call.metrics.sent.inc();
                Ok(CallResponse::Long { size_bytes, parts: call.stream(parts, Some(size_bytes)) })
            }
            CallResponse::Stream(responses) => Ok(CallResponse::Stream(call.stream(responses, None))),
        }
    }
}

/// A call in progress. Dropping it records its status code and its duration.
struct OpenCall {
    client: Arc<ConnectedClient>,
    metrics: Arc<GrpcMethod>,
    started: Instant,
    code: Option<Code>,
}

impl OpenCall {
    fn fail(&mut self, error: &Status) {
        // If an HTTP/1 client disconnects, its call ends with `Unavailable`. Count that as
        // canceled, because nothing has failed.
        self.code = Some(if self.client.closing.is_cancelled() { Code::Cancelled } else { error.code() });
    }

    /// Counts a stream of responses, or the parts of one response of `size_bytes`.
    fn stream(mut self, mut responses: Messages<Bytes>, size_bytes: Option<u64>) -> Messages<Bytes> {
        let mut sent_bytes = 0;
        Box::pin(poll_fn(move |cx| {
            let next = ready!(responses.poll_next_unpin(cx));
            match &next {
                Some(Ok(response)) => {
                    if size_bytes.is_none() {
                        self.metrics.sent.inc();
                    }
                    self.metrics.sent_bytes.inc_by(response.len() as u64);
                    sent_bytes += response.len() as u64;
                    // Record the success now. hyper drops a body that has reached its
                    // `Content-Length`, so it never polls for the end of this stream.
                    if size_bytes == Some(sent_bytes) {
                        self.code = Some(Code::Ok);
                    }
                }
                Some(Err(error)) => self.fail(error),
                None => {
                    self.code.get_or_insert(Code::Ok);
                }
            }
            Poll::Ready(next)
        }))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.metrics.record_end(self.code.unwrap_or(Code::Cancelled) as usize, self.started.elapsed());
    }
}
