//! Encodes the response to a long range part by part, as the client reads it.
//!
//! A response starts with its length, so the range is read twice: first to measure it, and then to
//! send it. Keeping the encoded parts instead would need memory for the whole range.

mod kv;

use async_stream::try_stream;
use bytes::Bytes;
use prost::Message as _;
use raftkv_etcd_proto::etcdserverpb::RangeResponse;
use raftkv_store::ListParts;
use tonic::Status;

use self::kv::Kv;
use crate::encoding::{Encoding, grpc_prefix};
use crate::{Messages, error};

/// One response of `size_bytes`.
pub struct LongResponse {
    pub size_bytes: u64,
    pub parts: Messages<Bytes>,
}

/// Returns the response that has the header and the count of `first`, and the keys of `rest`.
///
/// JSON has a length, too. Without one, each part would be an HTTP chunk, and some clients mistake
/// a chunk for a whole message.
pub async fn encode(encoding: Encoding, mut first: RangeResponse, mut rest: ListParts) -> Result<LongResponse, Status> {
    let mut kvs_bytes = 0;
    let mut measured = rest.preview();
    while let Some(part) = measured.next_as(move |bytes: &mut usize, entry| *bytes += Kv::of(entry).len(encoding)).await
    {
        let part = part.map_err(error::status)?;
        kvs_bytes += part.entries;
        // After the last part, this says whether the request's limit has cut the range short.
        first.more = part.more;
    }
    let Surroundings { start, mut skipped_bytes, end } = match encoding {
        Encoding::Grpc => Surroundings::grpc(&first, kvs_bytes)?,
        Encoding::Json => Surroundings::json(&first),
    };

    let size_bytes = (start.len() + kvs_bytes - skipped_bytes + end.len()) as u64;
    let parts = Box::pin(try_stream! {
        yield start.into();
        while let Some(part) = rest.next_as(move |kvs, entry| Kv::of(entry).encode(encoding, kvs)).await {
            // Only the length of a part is charged while it waits for the client.
            let kvs = Bytes::from(part.map_err(error::status)?.entries.into_boxed_slice());
            yield kvs.slice(std::mem::take(&mut skipped_bytes)..);
        }
        if !end.is_empty() {
            yield end.into();
        }
    });
    Ok(LongResponse { size_bytes, parts })
}

/// What a response has besides its keys, of which there is at least one.
struct Surroundings {
    start: Vec<u8>,
    /// The length of the separator, which the first key does not need.
    skipped_bytes: usize,
    end: String,
}

impl Surroundings {
    /// The keys can follow the other fields, because protobuf accepts fields in any order.
    fn grpc(first: &RangeResponse, kvs_bytes: usize) -> Result<Self, Status> {
        let length = u32::try_from(first.encoded_len() + kvs_bytes)
            .map_err(|_| Status::resource_exhausted("the response exceeds 4 GiB; set a limit"))?;
        let start = [&grpc_prefix(length), &first.encode_to_vec()[..]].concat();
        Ok(Surroundings { start, skipped_bytes: 0, end: String::new() })
    }

    /// The fields are in etcd's order.
    fn json(first: &RangeResponse) -> Self {
        let header = serde_json::to_string(&first.header).expect("a message can be written as JSON");
        let more = if first.more { r#","more":true"# } else { "" };
        Surroundings {
            start: format!(r#"{{"header":{header},"kvs":["#).into(),
            skipped_bytes: ",".len(),
            end: format!(r#"]{more},"count":"{}"}}"#, first.count),
        }
    }
}
