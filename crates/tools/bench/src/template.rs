//! Request templates. The generator encodes a request once, and copies it for each operation with
//! the key filled in. For HTTP a template is a whole request, for gRPC it is the body.

use bytes::Bytes;
use prost::Message;
use raftkv_cli::load_generator::KEYS_MAX;
use raftkv_etcd_proto::etcdserverpb::{PutRequest, RangeRequest};

use super::source::{Operation, OperationKind};
use super::{Consistency, Protocol};

/// All keys of a load start with this.
pub const KEY_PREFIX: &str = "_bench/";

/// The length of the prefix and the digits.
const KEY_BYTES: usize = 18;
const PREFIX: &[u8] = KEY_PREFIX.as_bytes();
const DIGITS: usize = KEY_BYTES - PREFIX.len();

const _: () = assert!(KEYS_MAX == 10_u64.pow(DIGITS as u32), "each key must fit into the digits");

/// A gRPC message follows a compression flag of one byte and a length of four.
pub const GRPC_PREFIX_BYTES: usize = 5;

/// The templates for one server.
#[derive(Debug, Clone)]
pub struct Templates {
    write: Template,
    read: Template,
}

#[derive(Debug, Clone)]
struct Template {
    bytes: Vec<u8>,
    key_start: usize,
}

impl Templates {
    /// `headers` are the lines that every HTTP/1.1 request has.
    pub fn new(protocol: Protocol, consistency: Consistency, headers: &str, value: &[u8]) -> Self {
        match protocol {
            Protocol::Http | Protocol::Plain => {
                let query = match consistency {
                    Consistency::Linearizable => "",
                    Consistency::Stale => "?consistency=stale",
                };
                let head = format!(" HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n", value.len());
                let tail = format!("{query} HTTP/1.1\r\n{headers}\r\n");
                Templates {
                    write: Template::new(b"PUT /", &[head.as_bytes(), value].concat()),
                    read: Template::new(b"GET /", tail.as_bytes()),
                }
            }
            Protocol::Etcd => {
                let key = Bytes::from_static(&[b'.'; KEY_BYTES]);
                let serializable = consistency == Consistency::Stale;
                let write = PutRequest { key: key.clone(), value: value.to_vec().into(), ..PutRequest::default() };
                Templates { write: grpc(&write), read: grpc(&RangeRequest { key, serializable, ..Default::default() }) }
            }
        }
    }

    /// Appends the request for `operation`.
    pub fn append(&self, operation: &Operation, out: &mut Vec<u8>) {
        let template = match operation.kind {
            OperationKind::Write => &self.write,
            OperationKind::Read => &self.read,
        };
        let start = out.len() + template.key_start;
        out.extend_from_slice(&template.bytes);

        // The number 42 becomes `_bench/00000000042`.
        let mut key = [b'0'; KEY_BYTES];
        key[..PREFIX.len()].copy_from_slice(PREFIX);
        let mut number = operation.key;
        for digit in key[PREFIX.len()..].iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        out[start..start + KEY_BYTES].copy_from_slice(&key);
    }
}

impl Template {
    /// Returns a template with a slot for the key between `head` and `tail`.
    fn new(head: &[u8], tail: &[u8]) -> Self {
        Template { bytes: [head, &[b'.'; KEY_BYTES], tail].concat(), key_start: head.len() }
    }
}

/// Returns a gRPC body: the prefix (not compressed, length), and a message that begins with the
/// key.
fn grpc(message: &impl Message) -> Template {
    let length = u32::try_from(message.encoded_len()).expect("a value has at most 4 MiB");
    let bytes = [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()].concat();
    // In protobuf, one byte of tag and one byte of length precede the key.
    Template { bytes, key_start: GRPC_PREFIX_BYTES + 2 }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn request(protocol: Protocol, consistency: Consistency, kind: OperationKind, value: &[u8]) -> Vec<u8> {
        let templates = Templates::new(protocol, consistency, "Host: h:1\r\n", value);
        let mut out = b"before".to_vec();
        templates.append(&Operation { kind, key: 1234, due: Instant::now() }, &mut out);
        out.split_off(6)
    }

    #[test]
    fn http_requests_have_path_head_and_value() {
        let write = request(Protocol::Http, Consistency::Stale, OperationKind::Write, b"abc");
        assert_eq!(write, b"PUT /_bench/00000001234 HTTP/1.1\r\nHost: h:1\r\nContent-Length: 3\r\n\r\nabc");
        let read = request(Protocol::Http, Consistency::Stale, OperationKind::Read, b"abc");
        assert_eq!(read, b"GET /_bench/00000001234?consistency=stale HTTP/1.1\r\nHost: h:1\r\n\r\n");
        let read = request(Protocol::Plain, Consistency::Linearizable, OperationKind::Read, b"abc");
        assert_eq!(read, b"GET /_bench/00000001234 HTTP/1.1\r\nHost: h:1\r\n\r\n");
    }

    #[test]
    fn grpc_messages_follow_the_proto() {
        let write = request(Protocol::Etcd, Consistency::Linearizable, OperationKind::Write, &[b'v'; 300]);
        // The key field has 20 bytes. Then come the tag, two bytes of length, and the value.
        assert_eq!(write[..7], [0, 0, 0, 1, 67, 0x0a, 18]);
        assert_eq!(&write[7..25], b"_bench/00000001234");
        assert_eq!((&write[25..28], write.len()), (&[0x12, 0xac, 0x02][..], 5 + 323));
        let read = request(Protocol::Etcd, Consistency::Stale, OperationKind::Read, b"");
        assert_eq!((&read[..7], &read[25..]), (&[0, 0, 0, 0, 22, 0x0a, 18][..], &[0x38, 1][..]));
    }
}
