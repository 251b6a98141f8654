//! Runs one call of the etcd API, as gRPC or as JSON: decodes its requests, calls the handler, and
//! encodes the responses.
//!
//! [`GrpcCall`] has a method for each shape of a call, such as unary or bidirectional. The table in
//! `methods.rs` pairs each handler with one of them.

use std::future::pending;
use std::pin::pin;

use async_stream::{stream, try_stream};
use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt, TryStreamExt, empty};
use prost::Message as _;
use raftkv_etcd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use raftkv_front_end::http::body::BufferedBody;
use raftkv_front_end::http::json;
use raftkv_front_end::metrics::{Operation, RequestLabel};
use raftkv_front_end::until_leaderless;
use raftkv_memory_budget::{Account, Charge};
use raftkv_store::ListParts;
use tonic::Status;

use crate::encoding::{Encoding, Message, STREAMED_BYTES_MAX, grpc_prefix};
use crate::kv::RangeResult;
use crate::subject::subject;
use crate::{EtcdServices, Messages, Queued, convert, error};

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
            RangeResult { first, rest: Some(rest) } => match self.encoding {
                Encoding::Grpc => long_grpc_range(first, rest).await,
                Encoding::Json => long_json_range(first, rest, account).await,
            },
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

/// Returns the next keys of a range. Only the last part can have `more`, which says that the
/// request's limit has cut the range short.
async fn next_part(rest: &mut ListParts) -> Option<Result<RangeResponse, Status>> {
    let page = rest.next().await?.map_err(error::status);
    Some(page.map(|page| RangeResponse { more: page.more && rest.is_done(), ..convert::range_response(None, page) }))
}

/// Returns one gRPC message in parts. This works because concatenated protobuf messages decode as a
/// single message, with their repeated fields joined. The message starts with its length, so the
/// range is read twice: first to measure it, and then to send it.
async fn long_grpc_range(first: RangeResponse, mut rest: ListParts) -> Result<CallResponse, Status> {
    let mut length = first.encoded_len();
    let mut measured = rest.preview();
    while let Some(part) = next_part(&mut measured).await {
        length += part?.encoded_len();
    }
    let length =
        u32::try_from(length).map_err(|_| Status::resource_exhausted("the response exceeds 4 GiB; set a limit"))?;
    let prefix = grpc_prefix(length);
    let parts = Box::pin(try_stream! {
        yield [&prefix, &first.encode_to_vec()[..]].concat().into();
        while let Some(part) = next_part(&mut rest).await {
            let part = part?.encode_to_vec();
            yield part.into();
        }
    });
    Ok(CallResponse::Long { size_bytes: prefix.len() as u64 + u64::from(length), parts })
}

/// Returns one JSON object with its length. The range is read twice, first to compute that length.
/// Without a length, each part would be an HTTP chunk, and some clients mistake a chunk for a whole
/// message.
async fn long_json_range(first: RangeResponse, rest: ListParts, account: Account) -> Result<CallResponse, Status> {
    let measured = json_parts(first.clone(), rest.preview(), account.clone());
    let size_bytes = measured.try_fold(0, async |bytes, part| Ok(bytes + part.len() as u64)).await?;
    Ok(CallResponse::Long { size_bytes, parts: json_parts(first, rest, account).boxed() })
}

/// Returns one JSON object in parts: the header of `first`, a list `kvs` with all keys, `more`, and
/// the count of `first`. That is etcd's order.
fn json_parts(
    first: RangeResponse,
    mut rest: ListParts,
    account: Account,
) -> impl Stream<Item = Result<Bytes, Status>> {
    try_stream! {
        let header = serde_json::to_string(&first.header).expect("a message can be written as JSON");
        yield format!(r#"{{"header":{header},"kvs":["#).into();

        let mut separator = "";
        let mut more = false;
        while let Some(part) = next_part(&mut rest).await {
            let RangeResponse { kvs, more: is_cut_short, .. } = part?;
            more = is_cut_short;
            if !kvs.is_empty() {
                let list = json::encode_json(&account, "", &kvs, "").ok_or_else(error::evicted)?;
                let without_brackets = &list[1..list.len() - 1];
                let items = [separator.as_bytes(), without_brackets].concat();
                separator = ",";
                // Only `items` may stay in memory while the stream waits for the client.
                drop((kvs, list));
                yield items.into();
            }
        }
        let more = if more { r#","more":true"# } else { "" };
        yield format!(r#"]{more},"count":"{}"}}"#, first.count).into();
    }
}
