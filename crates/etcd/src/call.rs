//! Runs one call of the etcd API, as gRPC or as JSON: decodes its requests, calls the handler, and
//! encodes the responses.
//!
//! [`GrpcCall`] has a method for each shape of a call, such as unary or bidirectional. The table in
//! `methods.rs` pairs each handler with one of them.

use std::future::pending;
use std::pin::pin;

use async_stream::stream;
use bytes::Bytes;
use futures_util::stream::{StreamExt, empty};
use raftkv_etcd_proto::etcdserverpb::RangeRequest;
use raftkv_front_end::http::body::BufferedBody;
use raftkv_front_end::metrics::{Operation, RequestLabel};
use raftkv_front_end::until_leaderless;
use raftkv_memory_budget::Charge;
use tonic::Status;

use crate::encoding::{Encoding, Message, STREAMED_BYTES_MAX};
use crate::kv::RangeResult;
use crate::long_range::{self, LongResponse};
use crate::subject::subject;
use crate::{EtcdServices, Messages, Queued, error};

/// A call before its requests are decoded.
pub struct GrpcCall<'a> {
    pub etcd: EtcdServices,
    pub encoding: Encoding,
    pub input: CallInput<'a>,
    /// The limit for a request after its decompression.
    pub request_bytes_max: usize,
    /// Whether the request is a `TxnRequest`, whose nested operations need memory too.
    pub is_txn: bool,
    /// Whether the client wants to fail fast without a leader, to try another member.
    pub needs_leader: bool,
    /// Whether the call renews leases, which a member can do even if it lags behind its leader.
    pub is_keep_alive: bool,
}

pub enum CallInput<'a> {
    /// A single request. The body is borrowed, so its memory stays charged until the call has its
    /// reply.
    Request(&'a mut BufferedBody),
    Stream(Messages<Queued<Bytes>>),
}

/// The encoded result of a call.
pub enum CallResponse {
    Response(Bytes),
    /// One response of `size_bytes`, whose parts are encoded as the client reads them.
    Long {
        size_bytes: u64,
        parts: Messages<Bytes>,
    },
    Stream(Messages<Bytes>),
}

impl GrpcCall<'_> {
    /// Runs a call with one request and one response.
    pub async fn unary<Req: Message, Resp: Message, F>(
        mut self,
        handler: impl FnOnce(EtcdServices, Req) -> F,
        label: &mut RequestLabel<'_>,
    ) -> Result<CallResponse, Status>
    where
        F: Future<Output = Result<Resp, Status>>,
    {
        let request = self.request(label).await?;
        let account = self.etcd.caller.account.clone();
        let response = handler(self.etcd, request).await?;
        self.encoding.encode(&account, &response, false).map(CallResponse::Response)
    }

    /// Like [`GrpcCall::unary`], but streams the response for a long range while the range is being
    /// read. Changes the operation in the metrics to `List` if the request is for more than one
    /// key.
    pub async fn range<F>(
        mut self,
        handler: impl FnOnce(EtcdServices, RangeRequest) -> F,
        label: &mut RequestLabel<'_>,
    ) -> Result<CallResponse, Status>
    where
        F: Future<Output = Result<RangeResult, Status>>,
    {
        let request = self.request::<RangeRequest>(label).await?;
        if !request.range_end.is_empty() {
            label.operation = Operation::List;
        }
        let account = self.etcd.caller.account.clone();
        match handler(self.etcd, request).await? {
            RangeResult { first, rest: None } => {
                self.encoding.encode(&account, &first, false).map(CallResponse::Response)
            }
            RangeResult { first, rest: Some(rest) } => {
                let LongResponse { size_bytes, parts } = long_range::encode(self.encoding, first, rest).await?;
                Ok(CallResponse::Long { size_bytes, parts })
            }
        }
    }

    /// Runs a call with one request and a stream of responses.
    pub async fn server_streaming<Req: Message, Resp: Message, F>(
        mut self,
        handler: impl FnOnce(EtcdServices, Req) -> F,
        label: &mut RequestLabel<'_>,
    ) -> Result<CallResponse, Status>
    where
        F: Future<Output = Result<Messages<Resp>, Status>>,
    {
        let request = self.request(label).await?;
        let responses = handler(self.etcd.clone(), request).await?;
        let CallInput::Request(body) = &mut self.input else { unreachable!("the method has one request") };
        let charge = std::mem::replace(&mut body.charge, self.etcd.caller.account.charge(0));
        Ok(self.stream(responses, charge))
    }

    /// Runs a call with a stream of requests and a stream of responses.
    pub async fn bidirectional<Req: Message, Resp: Message>(
        mut self,
        handler: impl FnOnce(EtcdServices, Messages<Queued<Req>>, Encoding) -> Messages<Resp>,
    ) -> Result<CallResponse, Status> {
        self.check_leader().await?;
        let CallInput::Stream(requests) = &mut self.input else { unreachable!("the method is client-streaming") };
        let requests = std::mem::replace(requests, empty().boxed());
        let encoding = self.encoding;
        let account = self.etcd.caller.account.clone();
        let charge = account.charge(0);
        let requests = requests.then(move |queued| {
            let mut charge = account.charge_request();
            async move {
                let Queued { request, revision } = queued?;
                let request = encoding.decompress(&mut charge, request, STREAMED_BYTES_MAX).await?;
                Ok(Queued { request: encoding.decode(request)?, revision })
            }
        });
        let responses = handler(self.etcd.clone(), requests.boxed(), encoding);
        Ok(self.stream(responses, charge))
    }

    /// Decodes the call's single request, and adds its key to `label`. The request's memory is
    /// charged to the body.
    async fn request<Req: Message>(&mut self, label: &mut RequestLabel<'_>) -> Result<Req, Status> {
        self.check_leader().await?;
        let CallInput::Request(body) = &mut self.input else { unreachable!("the method has one request") };
        let request = std::mem::take(&mut body.bytes);
        let request = self.encoding.decompress(&mut body.charge, request, self.request_bytes_max).await?;
        self.encoding.reserve(&mut body.charge, &request, self.is_txn).await?;
        let request: Req = self.encoding.decode(request)?;
        label.subject = subject(&request);
        Ok(request)
    }

    /// Fails if the client requires a leader and there is none. Clients do not retry this error, so
    /// the check first waits for an election in progress.
    async fn check_leader(&mut self) -> Result<(), Status> {
        if self.needs_leader && !self.etcd.api.wait_for_leader().await {
            return Err(error::no_leader());
        }
        Ok(())
    }

    /// Encodes responses until they end, the server stops, or a required leader is missing.
    fn stream<Resp: Message>(self, mut responses: Messages<Resp>, request_charge: Charge) -> CallResponse {
        let GrpcCall { etcd, encoding, needs_leader, is_keep_alive, .. } = self;
        let period = etcd.api.availability.period();
        CallResponse::Stream(Box::pin(stream! {
            // The request's memory stays charged until the stream ends.
            let _request_charge = request_charge;
            let mut closing = pin!(etcd.client.closing.cancelled());
            let mut leaderless = pin!(async {
                match (needs_leader, is_keep_alive) {
                    (true, true) => until_leaderless(&etcd.api.service).await,
                    (true, false) => period.until_unavailable().await,
                    (false, _) => pending().await,
                }
            });
            loop {
                let next = tokio::select! {
                    biased;
                    () = &mut closing => Some(Err(error::stopped())),
                    () = &mut leaderless => Some(Err(error::no_leader())),
                    next = responses.next() => next,
                };
                let Some(response) = next else { return };
                match response.and_then(|response| encoding.encode(&etcd.caller.account, &response, true)) {
                    Ok(encoded) => yield Ok(encoded),
                    Err(error) => {
                        yield Err(error);
                        return;
                    }
                }
            }
        }))
    }
}
