//! Encodes the response to a long range part by part, as the client reads it.
//!
//! A response starts with its length, so the range is read twice: first to measure it, and then to
//! send it. Keeping the encoded parts instead would need memory for the whole range.

use async_stream::try_stream;
use bytes::Bytes;
use futures_util::stream::{Stream, StreamExt, TryStreamExt};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use raftkv_etcd_proto::etcdserverpb::RangeResponse;
use raftkv_front_end::http::json;
use raftkv_memory_budget::Account;
use raftkv_store::{EntryRef, ListParts, Revisions};
use tonic::Status;

use crate::encoding::grpc_prefix;
use crate::{Messages, convert, error};

/// The number of the field `kvs` in a `RangeResponse`.
const KVS_FIELD: u32 = 2;

/// One response of `size_bytes`.
pub struct LongResponse {
    pub size_bytes: u64,
    pub parts: Messages<Bytes>,
}

/// Returns one gRPC message in parts. This works because concatenated protobuf messages decode as a
/// single message, with their repeated fields joined.
pub async fn grpc(mut first: RangeResponse, mut rest: ListParts) -> Result<LongResponse, Status> {
    let mut kvs_bytes = 0;
    let mut measured = rest.preview();
    while let Some(part) = measured.next_as(|bytes: &mut usize, entry| *bytes += Kv::of(entry).field_len()).await {
        let part = part.map_err(error::status)?;
        kvs_bytes += part.entries;
        // After the last part, this says whether the request's limit has cut the range short.
        first.more = part.more;
    }
    let length = u32::try_from(first.encoded_len() + kvs_bytes)
        .map_err(|_| Status::resource_exhausted("the response exceeds 4 GiB; set a limit"))?;
    let prefix = grpc_prefix(length);
    let parts = Box::pin(try_stream! {
        yield [&prefix, &first.encode_to_vec()[..]].concat().into();
        while let Some(part) = rest.next_as(|encoded, entry| Kv::of(entry).encode_field(encoded)).await {
            yield part.map_err(error::status)?.entries.into();
        }
    });
    Ok(LongResponse { size_bytes: prefix.len() as u64 + u64::from(length), parts })
}

/// etcd's `KeyValue` with borrowed bytes. The generated type would need a copy of each key and value.
struct Kv<'s> {
    key: &'s [u8],
    value: &'s [u8],
    revisions: Revisions,
}

/// The value of a protobuf field. An encoder omits a field that is zero or empty.
enum Field<'s> {
    Number(u64),
    Bytes(&'s [u8]),
}

impl<'s> Kv<'s> {
    fn of(EntryRef { key, value, revisions, .. }: EntryRef<'s>) -> Self {
        Kv { key, value, revisions }
    }

    /// Passes each field that is set to `visit`, with its number.
    fn for_each_field(&self, mut visit: impl FnMut(u32, Field<'s>)) {
        let Revisions { create, modify, version, lease } = self.revisions;
        visit(1, Field::Bytes(self.key));
        visit(2, Field::Number(create));
        visit(3, Field::Number(modify));
        visit(4, Field::Number(version));
        if !self.value.is_empty() {
            visit(5, Field::Bytes(self.value));
        }
        if lease != 0 {
            visit(6, Field::Number(lease));
        }
    }

    fn message_len(&self) -> usize {
        let mut len = 0;
        self.for_each_field(|field, value| match value {
            Field::Number(number) => len += key_len(field) + encoded_len_varint(number),
            Field::Bytes(bytes) => len += delimited_len(field, bytes.len()),
        });
        len
    }

    /// Returns the length of this entry as an element of `kvs`.
    fn field_len(&self) -> usize {
        delimited_len(KVS_FIELD, self.message_len())
    }

    /// Appends this entry as an element of `kvs`.
    fn encode_field(&self, encoded: &mut Vec<u8>) {
        encode_key(KVS_FIELD, WireType::LengthDelimited, encoded);
        encode_varint(self.message_len() as u64, encoded);
        self.for_each_field(|field, value| match value {
            Field::Number(number) => prost::encoding::uint64::encode(field, &number, encoded),
            Field::Bytes(bytes) => {
                encode_key(field, WireType::LengthDelimited, encoded);
                encode_varint(bytes.len() as u64, encoded);
                encoded.extend_from_slice(bytes);
            }
        });
    }
}

fn delimited_len(field: u32, len: usize) -> usize {
    key_len(field) + encoded_len_varint(len as u64) + len
}

/// Returns one JSON object with its length. Without a length, each part would be an HTTP chunk, and
/// some clients mistake a chunk for a whole message.
pub async fn json(first: RangeResponse, rest: ListParts, account: Account) -> Result<LongResponse, Status> {
    let measured = json_parts(first.clone(), rest.preview(), account.clone());
    let size_bytes = measured.try_fold(0, async |bytes, part| Ok(bytes + part.len() as u64)).await?;
    Ok(LongResponse { size_bytes, parts: json_parts(first, rest, account).boxed() })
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
        while let Some(page) = rest.next().await {
            let RangeResponse { kvs, more: is_cut_short, .. } = convert::range_response(None, page.map_err(error::status)?);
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

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use raftkv_store::{KeyEntry, KeyValue};

    use super::*;

    #[test]
    fn borrowed_entry_is_encoded_like_the_generated_type() {
        let mut rng = Rng::with_seed(1);
        for _ in 0..2000 {
            let mut number = || rng.u64(..) >> rng.u32(..64);
            let revisions = Revisions {
                create: number().max(1),
                modify: number().max(1),
                version: number().max(1),
                lease: number() * (number() % 2),
            };
            let key = vec![b'k'; rng.usize(1..200)];
            let value = vec![b'v'; rng.usize(..40_000) >> rng.u32(..17)];
            let kv = Kv { key: &key, value: &value, revisions };
            let mut encoded = Vec::new();
            kv.encode_field(&mut encoded);
            assert_eq!(kv.field_len(), encoded.len());

            let entry = KeyEntry { key: key.into(), found: KeyValue { value: value.into(), revisions } };
            let response = RangeResponse { kvs: vec![convert::key_value(entry)], ..RangeResponse::default() };
            assert!(encoded == response.encode_to_vec(), "{revisions:?}");
        }
    }
}
