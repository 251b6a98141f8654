//! `POST /v1/txn`: several operations at once, if some conditions hold.
//!
//! ```json
//! {
//!   "if":   [{"key": "stock", "value": "1"}, {"key": "order/7", "exists": false}],
//!   "then": [{"delete": {"key": "stock"}}, {"put": {"key": "order/7", "value": "sold"}}],
//!   "else": [{"get": {"key": "stock"}}]
//! }
//! ```

use hyper::StatusCode;
use serde::Deserialize;

use super::json::{from_base64, write_array, write_bytes, write_entry};
use super::parameters::parse_millis;
use super::{Content, Outcome, Request, Success};
use crate::api::http::body;
use crate::api::http::reply::ApiError;
use crate::api::large_responses;
use raftkv_kv::{
    self as kv, Attach, Block, Entry, KeyRange, OpResult, Operand, Query, Relation, Revisioned, TxnResult,
};

/// Bytes of a transaction as JSON. Its keys and values can have half of that, so base64 always fits.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// Conditions of a transaction, with those of the transactions inside it. The same number of operations
/// can stand in all its `then`, and in all its `else`.
const ITEMS_MAX: usize = 128;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Txn {
    #[serde(default, rename = "if")]
    when: Vec<Compare>,
    #[serde(default)]
    then: Vec<Op>,
    #[serde(default, rename = "else")]
    or_else: Vec<Op>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Compare {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    start: Option<String>,
    end: Option<String>,
    #[serde(default)]
    is: Is,
    value: Option<String>,
    value_base64: Option<String>,
    exists: Option<bool>,
    create_revision: Option<u64>,
    mod_revision: Option<u64>,
    version: Option<u64>,
    lease: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
enum Is {
    #[default]
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = ">")]
    Greater,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Op {
    Put(Put),
    Delete(Range),
    Get(Range),
    Add(Add),
    Append(Append),
    Txn(Txn),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<String>,
    lease: Option<u64>,
    #[serde(default)]
    prev: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Range {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    start: Option<String>,
    end: Option<String>,
    limit: Option<u64>,
    #[serde(default)]
    prev: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Add {
    key: Option<String>,
    key_base64: Option<String>,
    by: i64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Append {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

pub async fn post(mut request: Request<'_>) -> Outcome {
    let once = request.headers.once()?;
    request.end()?;
    let too_large = || {
        let reason = "not applied: the JSON text of a transaction has up to 8 MiB; base64 takes less room than escapes";
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason)
    };
    let text = body::read(request.api, request.body, TEXT_BYTES_MAX, too_large).await?;
    let txn: Txn = serde_json::from_slice(&text.bytes)
        .map_err(|error| ApiError::bad_request(format!("not applied: this is no transaction: {error}")))?;
    let mut blocks = Vec::new();
    add_block(&mut blocks, txn)?;
    let lists: [fn(&Block<'_>) -> usize; 3] =
        [|block| block.when.len(), |block| block.then.len(), |block| block.or_else.len()];
    if lists.iter().any(|len| blocks.iter().map(len).sum::<usize>() > ITEMS_MAX) {
        let reason = format!("not applied: a transaction has up to {ITEMS_MAX} conditions and {ITEMS_MAX} operations");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
    }
    // Other answers are small.
    let reads = |op: &kv::Op<'_>| {
        matches!(op, kv::Op::Get(_) | kv::Op::Put { prev: true, .. } | kv::Op::Delete { prev: true, .. })
    };
    let has_reads = blocks.iter().any(|block| block.then.iter().chain(&block.or_else).any(reads));
    let permit = if has_reads { Some(request.client.permits.acquire().await) } else { None };
    let Revisioned { header, value: answer } =
        request.kv.transact(blocks, once.as_deref()).await.map_err(ApiError::write)?;
    let mut json = format!("{{\"revision\":{},", header.revision).into_bytes();
    write_answer(&mut json, &answer);
    json.extend_from_slice(b"}\n");
    Ok(Success::new(StatusCode::OK, header, Content::Json(large_responses::body(permit, json))))
}

/// Adds a transaction, followed by those inside it. Returns its place.
fn add_block(blocks: &mut Vec<Block<'static>>, txn: Txn) -> Result<u32, ApiError> {
    let place = blocks.len();
    blocks.push(Block::default());
    let when = txn.when.into_iter().map(Compare::read).collect::<Result<_, _>>()?;
    let then = txn.then.into_iter().map(|op| op.read(blocks)).collect::<Result<_, _>>()?;
    let or_else = txn.or_else.into_iter().map(|op| op.read(blocks)).collect::<Result<_, _>>()?;
    blocks[place] = Block { when, then, or_else };
    Ok(place as u32)
}

fn write_answer(json: &mut Vec<u8>, answer: &TxnResult) {
    json.extend_from_slice(format!("\"succeeded\":{},\"results\":", answer.succeeded).as_bytes());
    write_array(json, &answer.results, write_result);
}

fn write_result(json: &mut Vec<u8>, result: &OpResult) {
    let write = |json: &mut Vec<u8>, entry: &Entry| write_entry(json, &entry.key, &entry.found, true);
    match result {
        OpResult::Put { prev: None } => json.extend_from_slice(b"\"put\":{}"),
        OpResult::Put { prev: Some(prev) } => {
            json.extend_from_slice(b"\"put\":{\"prev\":{");
            write_bytes(json, "value", &prev.value);
            json.extend_from_slice(format!(",\"mod_revision\":{}}}}}", prev.revisions.modify).as_bytes());
        }
        OpResult::Deleted { count, prev } => {
            json.extend_from_slice(format!("\"delete\":{{\"deleted\":{count},\"prev\":").as_bytes());
            write_array(json, prev, write);
            json.push(b'}');
        }
        OpResult::Got(page) => {
            json.extend_from_slice(b"\"get\":{\"kvs\":");
            write_array(json, &page.entries, write);
            json.extend_from_slice(format!(",\"more\":{}}}", page.more).as_bytes());
        }
        OpResult::Added { number } => json.extend_from_slice(format!("\"add\":{{\"value\":{number}}}").as_bytes()),
        OpResult::Appended { length } => {
            json.extend_from_slice(format!("\"append\":{{\"length\":{length}}}").as_bytes());
        }
        OpResult::Txn(answer) => {
            json.extend_from_slice(b"\"txn\":{");
            write_answer(json, answer);
            json.push(b'}');
        }
    }
}

/// Returns the bytes of a field that is given as text or as base64.
fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, ApiError> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(text.into_bytes())),
        (None, Some(base64)) => match from_base64(&base64) {
            Some(bytes) => Ok(Some(bytes)),
            None => Err(ApiError::bad_request(format!("{name}_base64 is no base64"))),
        },
        (Some(_), Some(_)) => Err(ApiError::bad_request(format!("use either {name} or {name}_base64"))),
    }
}

fn key(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    bytes("key", text, base64)?.ok_or_else(|| ApiError::bad_request("key is missing"))
}

fn value(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    bytes("value", text, base64)?.ok_or_else(|| ApiError::bad_request("value is missing"))
}

/// Returns the keys that an object names.
fn range(
    key: Option<Vec<u8>>,
    prefix: Option<String>,
    start: Option<String>,
    end: Option<String>,
) -> Result<KeyRange<'static>, ApiError> {
    match (key, prefix, start, end) {
        (Some(key), None, None, None) => Ok(KeyRange::One(key.into())),
        (None, Some(prefix), None, None) => Ok(KeyRange::Prefix(prefix.into_bytes().into())),
        (None, None, start, end) if start.is_some() || end.is_some() => {
            let end = end.map(|end| end.into_bytes().into());
            Ok(KeyRange::Span { start: start.unwrap_or_default().into_bytes().into(), end })
        }
        _ => Err(ApiError::bad_request("use either key, or prefix, or start and end")),
    }
}

impl Compare {
    fn read(self) -> Result<kv::Compare<'static>, ApiError> {
        let mut relation = match self.is {
            Is::Equal => Relation::Equal,
            Is::NotEqual => Relation::NotEqual,
            Is::Less => Relation::Less,
            Is::Greater => Relation::Greater,
        };
        let value = bytes("value", self.value, self.value_base64)?;
        let mut operands = vec![
            value.map(|value| Operand::Value(value.into())),
            self.create_revision.map(Operand::CreateRevision),
            self.mod_revision.map(Operand::ModRevision),
            self.version.map(Operand::Version),
            self.lease.map(Operand::Lease),
        ];
        if let Some(exists) = self.exists {
            if !matches!(self.is, Is::Equal) {
                return Err(ApiError::bad_request("exists takes no other relation than ="));
            }
            relation = if exists { Relation::NotEqual } else { Relation::Equal };
            operands.push(Some(Operand::Version(0)));
        }
        let mut operands = operands.into_iter().flatten();
        let (Some(operand), None) = (operands.next(), operands.next()) else {
            return Err(ApiError::bad_request(
                "a compare has exactly one of value, exists, create_revision, mod_revision, version and lease",
            ));
        };
        let keys = range(bytes("key", self.key, self.key_base64)?, self.prefix, self.start, self.end)?;
        Ok(kv::Compare { keys, relation, operand })
    }
}

impl Op {
    /// Returns the operation. A transaction inside becomes a further block.
    fn read(self, blocks: &mut Vec<Block<'static>>) -> Result<kv::Op<'static>, ApiError> {
        match self {
            Op::Put(put) => put.read(),
            Op::Delete(Range { limit: Some(_), .. }) => Err(ApiError::bad_request("delete takes no limit")),
            Op::Delete(range) => Ok(kv::Op::Delete { prev: range.prev, keys: range.read()? }),
            Op::Get(Range { prev: true, .. }) => Err(ApiError::bad_request("get takes no prev")),
            Op::Get(range) => {
                let limit = range.limit.unwrap_or(u64::MAX);
                Ok(kv::Op::Get(Query { limit, ..Query::new(range.read()?) }))
            }
            Op::Add(add) => Ok(kv::Op::Add { key: key(add.key, add.key_base64)?.into(), by: add.by }),
            Op::Append(append) => Ok(kv::Op::Append {
                key: key(append.key, append.key_base64)?.into(),
                value: value(append.value, append.value_base64)?.into(),
            }),
            Op::Txn(txn) => Ok(kv::Op::Txn(add_block(blocks, txn)?)),
        }
    }
}

impl Put {
    fn read(self) -> Result<kv::Op<'static>, ApiError> {
        let ttl = self.ttl.map(|ttl| {
            parse_millis(&ttl).ok_or_else(|| ApiError::bad_request("ttl takes a time like 30s, 5m or 2h, up to 3660d"))
        });
        let lease = match (ttl.transpose()?, self.lease) {
            (None, None | Some(0)) => Attach::None,
            (Some(ttl_millis), None) => Attach::TtlMillis(ttl_millis),
            (None, Some(lease)) => Attach::Lease(lease),
            (Some(_), Some(_)) => return Err(ApiError::bad_request("use either ttl or lease")),
        };
        let value = value(self.value, self.value_base64)?.into();
        Ok(kv::Op::Put { key: key(self.key, self.key_base64)?.into(), value: Some(value), lease, prev: self.prev })
    }
}

impl Range {
    fn read(self) -> Result<KeyRange<'static>, ApiError> {
        range(bytes("key", self.key, self.key_base64)?, self.prefix, self.start, self.end)
    }
}
