//! Reads and writes etcd's messages as protobuf or JSON. Limits apply before anything is decoded.

use std::io::Read;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures_util::stream::{StreamExt, poll_fn};
use http_body_util::BodyExt;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use raftkv_base::blocking::offload;
use raftkv_base::text::decode_body;
use raftkv_front_end::Api;
use raftkv_front_end::http::body::BODY_COPIES;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::json;
use raftkv_front_end::http::json::ITEMS_MAX;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_memory_budget::{Account, Charge, SMALL_BYTES_MAX};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::{Messages, Queued, error};

/// Maximum size of an encoded request, in protobuf or JSON. The store's own limits are lower, and
/// exceeding them produces the error that etcd returns.
pub const REQUEST_BYTES_MAX: usize = 8 << 20;

/// Maximum size of a request in a stream. The largest valid one has two keys in base64.
pub const STREAMED_BYTES_MAX: usize = 16 << 10;

/// Memory for a request that waits in a stream, besides its bytes.
const QUEUED_BYTES: usize = 192;

/// Memory for the task and the queue of a request stream.
const STREAM_BYTES: usize = 3 << 10;

/// A gRPC message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;
const UNCOMPRESSED: u8 = 0;
const COMPRESSED: u8 = 1;

/// A request or a response of the etcd API.
pub trait Message: prost::Message + Default + Serialize + DeserializeOwned + 'static {}

impl<T: prost::Message + Default + Serialize + DeserializeOwned + 'static> Message for T {}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Length-prefixed protobuf messages.
    Grpc,
    Json,
}

impl Encoding {
    /// Decompresses a gRPC request to at most `bytes_max`. Other requests are returned unchanged.
    pub async fn decompress(self, charge: &mut Charge, request: Bytes, bytes_max: usize) -> Result<Bytes, Status> {
        if self != Encoding::Grpc || request.first() != Some(&COMPRESSED) {
            return Ok(request);
        }
        check_grpc_length(&request)?;
        // gzip starts with two magic bytes. The data ends with the uncompressed length, so the
        // memory can be reserved before decompression.
        let compressed @ &[0x1f, 0x8b, .., a, b, c, d] = &request[PREFIX_BYTES..] else {
            return Err(Status::unimplemented("the request is not compressed with gzip; use gzip or no compression"));
        };
        let length = u32::from_le_bytes([a, b, c, d]);
        let total = PREFIX_BYTES.saturating_add(length as usize);
        if total > bytes_max {
            return Err(error::too_large());
        }
        charge.grow(charge.bytes() + BODY_COPIES * total).await.map_err(|error| error::status(error.into()))?;

        let mut plain = vec![0; total];
        plain[..PREFIX_BYTES].copy_from_slice(&grpc_prefix(length));
        let is_valid = offload(total.max(request.len()) > SMALL_BYTES_MAX, || {
            let mut decoder = GzDecoder::new(compressed);
            // The read at the end verifies the checksum.
            decoder.read_exact(&mut plain[PREFIX_BYTES..]).is_ok()
                && matches!(decoder.read(&mut [0]), Ok(0))
                && decoder.into_inner().is_empty()
        });
        if is_valid { Ok(plain.into()) } else { Err(Status::internal("the gzip request is corrupt")) }
    }

    /// Reserves the memory to decode a request. Two bytes on the wire can become a hundred.
    pub async fn reserve(self, charge: &mut Charge, request: &[u8], is_txn: bool) -> Result<(), Status> {
        let reserved = match self {
            Encoding::Grpc => {
                let mut fields = 0;
                let message = request.get(PREFIX_BYTES..).unwrap_or_default();
                let kind = if is_txn { MessageKind::TxnRequest } else { MessageKind::Other };
                // If the message is malformed, decoding reports that later.
                count_fields(message, kind, 0, &mut fields);
                json::reserve_items(charge, fields, 0).await
            }
            Encoding::Json => json::reserve_json(charge, request).await,
        };
        reserved.map_err(error::status)
    }

    pub fn decode<T: Message>(self, request: Bytes) -> Result<T, Status> {
        let invalid = |error: serde_json::Error| {
            Status::invalid_argument(format!("invalid request: {error}; send JSON with keys and values in base64"))
        };
        match self {
            Encoding::Grpc => {
                check_grpc_length(&request)?;
                T::decode(request.slice(PREFIX_BYTES..)).map_err(|error| Status::internal(error.to_string()))
            }
            Encoding::Json if request.is_empty() => Ok(T::default()),
            Encoding::Json => offload(request.len() > SMALL_BYTES_MAX, || {
                let json = serde_json::from_slice(&decode_body(&request)).map_err(invalid)?;
                serde_json::from_value(normalized(json)).map_err(invalid)
            }),
        }
    }

    /// Encodes a response. In a JSON stream, each response is a line of the form `{"result":…}`.
    pub fn encode(self, account: &Account, response: &impl Message, is_in_stream: bool) -> Result<Bytes, Status> {
        let encoded = match self {
            Encoding::Grpc => {
                let length = response.encoded_len();
                // This charge may exceed the memory budget, which may then evict (close) this same
                // connection.
                let _charge = (length > SMALL_BYTES_MAX).then(|| json::charge_encoding(account, length));
                if account.is_evicted() {
                    return Err(error::evicted());
                }
                let mut encoded = Vec::with_capacity(PREFIX_BYTES + length);
                encoded.put_slice(&grpc_prefix(length as u32));
                response.encode(&mut encoded).expect("the buffer is large enough");
                Some(encoded.into())
            }
            Encoding::Json if is_in_stream => json::encode_json(account, r#"{"result":"#, response, "}\n"),
            Encoding::Json => json::encode_json(account, "", response, ""),
        };
        encoded.ok_or_else(error::evicted)
    }

    /// Splits a request stream into its messages.
    ///
    /// A separate task reads the body even while the call is busy. Unread requests would wait as
    /// small frames in h2's buffers, where they take far more memory. The queue has no length
    /// limit: each request in it is charged to the memory budget instead.
    pub fn split(self, client: &ConnectedClient, mut body: RequestBody) -> Messages<Queued<Bytes>> {
        let api = client.api.clone();
        let account = client.account().clone();
        let (queue, mut requests) = mpsc::unbounded_channel();
        let reading = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = self.read_requests(&api, &account, &mut body, &queue).await {
                // The call may have ended.
                queue.send(Err(error)).ok();
            }
        }));
        poll_fn(move |cx| {
            // The closure owns the handle, so dropping the stream aborts the task.
            let _reading = &reading;
            requests.poll_recv(cx)
        })
        .boxed()
    }

    /// Queues each request in `body`, until the body ends or the connection is evicted.
    async fn read_requests(
        self,
        api: &Api,
        account: &Account,
        body: &mut RequestBody,
        queue: &mpsc::UnboundedSender<Result<Queued<Bytes>, Status>>,
    ) -> Result<(), Status> {
        let mut buffer = BytesMut::new();
        let mut charge = account.charge(STREAM_BYTES);
        let mut splitter = Splitter::default();
        while let Some(frame) = body.frame().await {
            if account.is_evicted() {
                break;
            }
            let frame = frame.map_err(|error| Status::cancelled(error.to_string()))?;
            if let Some(data) = frame.data_ref() {
                buffer.extend_from_slice(data);
            }
            let received_bytes = buffer.len();

            let revision = if api.availability.is_starting() { None } else { Some(api.service.position().revision) };
            while let Some(request) = splitter.take_request(self, &mut buffer)? {
                let request = account.charge(request.len() + QUEUED_BYTES).attach(request);
                queue.send(Ok(Queued { request, revision })).ok();
            }

            // Shrinks the buffer, or an idle stream would keep the memory of its largest chunk.
            if buffer.len() < received_bytes {
                buffer = BytesMut::from(&buffer[..]);
            }
            charge.resize(STREAM_BYTES + buffer.capacity());
        }

        let rest = match self {
            Encoding::Grpc => &buffer[..],
            Encoding::Json => buffer.trim_ascii(),
        };
        if !rest.is_empty() {
            return Err(Status::invalid_argument("the stream ended with an incomplete request"));
        }
        Ok(())
    }
}

/// Finds the requests in a stream. It examines each byte once, however the bytes arrive.
#[derive(Debug, Default)]
pub struct Splitter {
    /// How many bytes of the current JSON request have been examined.
    scanned: usize,
    /// The number of JSON objects that are open after those bytes.
    depth: usize,
    lexer: json::StringTracker,
}

impl Splitter {
    /// Takes the first request from `buffer`, if it is complete.
    pub fn take_request(&mut self, encoding: Encoding, buffer: &mut BytesMut) -> Result<Option<Bytes>, Status> {
        let length = match encoding {
            Encoding::Grpc => grpc_length(buffer),
            Encoding::Json => self.json_length(buffer)?,
        };
        if length.unwrap_or(buffer.len()) > STREAMED_BYTES_MAX {
            return Err(error::too_large());
        }
        let Some(length) = length else { return Ok(None) };
        let Some(request) = buffer.get(..length) else { return Ok(None) };
        let request = Bytes::copy_from_slice(request);
        buffer.advance(length);
        Ok(Some(request))
    }

    /// Returns the length of the first object once it is complete. Decoding checks its content.
    fn json_length(&mut self, buffer: &[u8]) -> Result<Option<usize>, Status> {
        for &byte in &buffer[self.scanned..] {
            self.scanned += 1;
            let is_outside_strings = self.lexer.is_outside_strings(byte);
            if self.depth == 0 && byte != b'{' && !byte.is_ascii_whitespace() {
                return Err(Status::invalid_argument("expected a JSON object"));
            }
            if is_outside_strings && byte == b'{' {
                self.depth += 1;
            } else if is_outside_strings && byte == b'}' {
                self.depth -= 1;
                if self.depth == 0 {
                    let length = self.scanned;
                    *self = Splitter::default();
                    return Ok(Some(length));
                }
            }
        }
        Ok(None)
    }
}

/// Returns the length that a gRPC message claims, including its prefix.
pub fn grpc_length(start: &[u8]) -> Option<usize> {
    let [_, length @ ..] = start.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES.saturating_add(u32::from_be_bytes(*length) as usize))
}

fn check_grpc_length(request: &[u8]) -> Result<(), Status> {
    if grpc_length(request) != Some(request.len()) {
        return Err(Status::internal("the size of the gRPC message does not match its length prefix"));
    }
    Ok(())
}

pub fn grpc_prefix(length: u32) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = length.to_be_bytes();
    [UNCOMPRESSED, a, b, c, d]
}

/// The protobuf messages that [`count_fields`] tells apart. Only transactions have nested lists.
#[derive(Clone, Copy)]
enum MessageKind {
    TxnRequest,
    RequestOp,
    Other,
}

impl MessageKind {
    /// Returns the kind of the message in field `tag`, if that message can contain further lists.
    fn nested(self, tag: u32) -> Option<MessageKind> {
        // Field numbers from etcd's rpc.proto.
        const SUCCESS: u32 = 2;
        const FAILURE: u32 = 3;
        const REQUEST_TXN: u32 = 4;
        match self {
            MessageKind::TxnRequest if tag == SUCCESS || tag == FAILURE => Some(MessageKind::RequestOp),
            MessageKind::RequestOp if tag == REQUEST_TXN => Some(MessageKind::TxnRequest),
            MessageKind::TxnRequest | MessageKind::RequestOp | MessageKind::Other => None,
        }
    }
}

/// Adds the number of fields in a protobuf message to `count`, without decoding them. Stops and
/// returns `None` if the message is malformed, or once `count` exceeds [`ITEMS_MAX`].
fn count_fields(mut message: &[u8], kind: MessageKind, depth: u32, count: &mut usize) -> Option<()> {
    /// prost rejects deeper messages.
    const DEPTH_MAX: u32 = 100;
    while !message.is_empty() {
        if *count > ITEMS_MAX {
            return None;
        }
        *count += 1;

        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if let Some(nested_kind) = kind.nested(tag)
            && wire_type == WireType::LengthDelimited
            && depth < DEPTH_MAX
        {
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let nested = message.split_off(..length)?;
            count_fields(nested, nested_kind, depth + 1, count)?;
        } else {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    Some(())
}

/// Removes the fields that are null, which count as absent, and writes `1.0` as `1`.
fn normalized(value: Value) -> Value {
    match value {
        Value::Number(number) => match number.as_f64() {
            Some(float) if number.is_f64() && float.fract() == 0.0 && float.abs() < 2f64.powi(63) => {
                (float as i64).into()
            }
            _ => number.into(),
        },
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            Value::Object(fields.map(|(name, value)| (name, normalized(value))).collect())
        }
        Value::Array(values) => values.into_iter().map(normalized).collect(),
        Value::Null | Value::Bool(_) | Value::String(_) => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_stream_is_split_byte_by_byte() {
        let requests = [r#"{"a":{"b":"}\"{\\"}}"#, "\n {}"];
        let mut splitter = Splitter::default();
        let mut buffer = BytesMut::new();
        let mut taken = Vec::new();
        for byte in requests.concat().bytes() {
            buffer.put_u8(byte);
            taken.extend(splitter.take_request(Encoding::Json, &mut buffer).unwrap());
            assert_eq!(splitter.scanned, buffer.len(), "no byte is left to be examined again");
        }
        assert_eq!(taken, requests);
        assert!(splitter.take_request(Encoding::Json, &mut BytesMut::from("[")).is_err());
    }
}
