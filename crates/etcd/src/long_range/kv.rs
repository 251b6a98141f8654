//! Measures and encodes a key of a range without copying it first, as the generated `KeyValue`
//! would require.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len, uint64};
use raftkv_store::{EntryRef, Revisions};

use crate::encoding::Encoding;

/// The number of the field `kvs` in a `RangeResponse`.
const KVS_TAG: u32 = 2;

/// etcd's `KeyValue` as an element of `kvs`. In JSON, a comma precedes it.
pub struct Kv<'s> {
    key: &'s [u8],
    value: &'s [u8],
    revisions: Revisions,
}

/// The content of a field.
enum Field<'s> {
    Number(u64),
    Bytes(&'s [u8]),
}

impl<'s> Kv<'s> {
    pub fn of(EntryRef { key, value, revisions, .. }: EntryRef<'s>) -> Self {
        Kv { key, value, revisions }
    }

    /// Returns the number of bytes that [`Kv::encode`] appends.
    pub fn len(&self, encoding: Encoding) -> usize {
        match encoding {
            Encoding::Grpc => delimited_len(KVS_TAG, self.protobuf_len()),
            Encoding::Json => self.json_len(),
        }
    }

    pub fn encode(&self, encoding: Encoding, out: &mut Vec<u8>) {
        // Otherwise the bytes after a large value would double the buffer.
        if self.value.len() > out.capacity() {
            out.reserve(self.len(encoding));
        }
        match encoding {
            Encoding::Grpc => self.encode_protobuf(out),
            Encoding::Json => self.encode_json(out),
        }
    }

    /// Passes each field that is set to `visit`, with its protobuf tag and the JSON before its
    /// content.
    fn for_each_field(&self, mut visit: impl FnMut(u32, &'static str, Field<'s>)) {
        let Revisions { create, modify, version, lease } = self.revisions;
        visit(1, r#",{"key":""#, Field::Bytes(self.key));
        visit(2, r#"","create_revision":""#, Field::Number(create));
        visit(3, r#"","mod_revision":""#, Field::Number(modify));
        visit(4, r#"","version":""#, Field::Number(version));
        if !self.value.is_empty() {
            visit(5, r#"","value":""#, Field::Bytes(self.value));
        }
        if lease != 0 {
            visit(6, r#"","lease":""#, Field::Number(lease));
        }
    }

    fn protobuf_len(&self) -> usize {
        let mut len = 0;
        self.for_each_field(|tag, _, field| match field {
            Field::Number(number) => len += uint64::encoded_len(tag, &number),
            Field::Bytes(bytes) => len += delimited_len(tag, bytes.len()),
        });
        len
    }

    fn encode_protobuf(&self, out: &mut Vec<u8>) {
        begin_delimited(KVS_TAG, self.protobuf_len(), out);
        self.for_each_field(|tag, _, field| match field {
            Field::Number(number) => uint64::encode(tag, &number, out),
            Field::Bytes(bytes) => {
                begin_delimited(tag, bytes.len(), out);
                out.extend_from_slice(bytes);
            }
        });
    }

    fn json_len(&self) -> usize {
        let mut len = JSON_END.len();
        self.for_each_field(|_, before, field| {
            len += before.len();
            len += match field {
                Field::Number(number) => itoa::Buffer::new().format(number.cast_signed()).len(),
                Field::Bytes(bytes) => base64_len(bytes),
            };
        });
        len
    }

    fn encode_json(&self, out: &mut Vec<u8>) {
        self.for_each_field(|_, before, field| {
            out.extend_from_slice(before.as_bytes());
            match field {
                Field::Number(number) => out.extend(itoa::Buffer::new().format(number.cast_signed()).as_bytes()),
                Field::Bytes(bytes) => {
                    let start = out.len();
                    out.resize(start + base64_len(bytes), 0);
                    STANDARD.encode_slice(bytes, &mut out[start..]).expect("the buffer is large enough");
                }
            }
        });
        out.extend_from_slice(JSON_END.as_bytes());
    }
}

/// Ends the last field and the object.
const JSON_END: &str = r#""}"#;

fn base64_len(bytes: &[u8]) -> usize {
    base64::encoded_len(bytes.len(), true).expect("a value has a few megabytes at most")
}

fn delimited_len(tag: u32, len: usize) -> usize {
    key_len(tag) + encoded_len_varint(len as u64) + len
}

fn begin_delimited(tag: u32, len: usize, out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use prost::Message;
    use raftkv_etcd_proto::etcdserverpb::RangeResponse;
    use raftkv_store::{KeyEntry, KeyValue};

    use super::*;
    use crate::convert;

    #[test]
    fn kv_is_encoded_like_the_generated_type() {
        let mut rng = Rng::with_seed(1);
        for _ in 0..1000 {
            let mut number = || rng.u64(..) >> rng.u32(..64);
            let revisions = Revisions {
                create: number().max(1),
                modify: number().max(1),
                version: number().max(1),
                lease: number() * (number() % 2),
            };
            let key = Vec::from_iter((0..rng.usize(1..200)).map(|_| rng.u8(..)));
            let value = vec![rng.u8(..); rng.usize(..40_000) >> rng.u32(..17)];
            let found = KeyValue { value: value.clone().into(), revisions };
            let generated = convert::key_value(KeyEntry { key: key.clone().into(), found });
            let json = format!(",{}", serde_json::to_string(&generated).unwrap()).into_bytes();
            let protobuf = RangeResponse { kvs: vec![generated], ..RangeResponse::default() }.encode_to_vec();

            let kv = Kv { key: &key, value: &value, revisions };
            for (encoding, expected) in [(Encoding::Grpc, protobuf), (Encoding::Json, json)] {
                let mut encoded = Vec::new();
                kv.encode(encoding, &mut encoded);
                assert!(encoded == expected, "{revisions:?}: {}", encoded.escape_ascii());
                assert_eq!(kv.len(encoding), expected.len());
            }
        }
    }
}
