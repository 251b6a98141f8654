//! `POST /v1/txn`: runs several operations atomically, depending on conditions.
//!
//! ```json
//! {
//!   "if":   [{"key": "stock", "value": "1"}, {"key": "order/7", "exists": false}],
//!   "then": [{"delete": {"key": "stock"}}, {"put": {"key": "order/7", "value": "sold"}}],
//!   "else": [{"get": {"key": "stock"}}]
//! }
//! ```

use raftkv_base::blocking::offload;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::{body, json};
use raftkv_store::{
    self as store, Block, KeyRange, LeaseOption, OpResult, Operand, Query, Relation, Revisioned, TxnResult,
};
use serde::{Deserialize, Serialize};

use super::fields::{self, Field, JsonEntry, bytes};
use super::keys::{keys_to_delete, lease_option};
use super::{HandlerResult, Request, Success};
use crate::rest::parameters::{parse_millis, range};

/// Maximum JSON size. Keys and values are limited to half of this, so base64 always fits.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// Maximum number of conditions, including nested transactions. The same limit applies to all
/// `then` operations, and to all `else` operations.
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
    is: Relation,
    value: Option<String>,
    value_base64: Option<String>,
    exists: Option<bool>,
    create_revision: Option<u64>,
    mod_revision: Option<u64>,
    version: Option<u64>,
    lease: Option<u64>,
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
    keep_ttl: bool,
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
    all: bool,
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

pub async fn post(mut request: Request<'_>) -> HandlerResult {
    let idempotency_key = request.headers.idempotency_key()?;
    request.reject_unused()?;

    let too_large =
        || ApiError::too_large("a transaction is limited to 8 MiB of JSON; base64 is more compact than escapes");
    let mut text = body::read(request.client, request.body, TEXT_BYTES_MAX, too_large).await?;
    json::reserve_json(&mut text.charge, &text.bytes).await.map_err(ApiError::write_failed)?;
    let txn: Txn =
        offload(text.bytes.len() > raftkv_memory_budget::SMALL_BYTES_MAX, || serde_json::from_slice(&text.bytes))
            .map_err(|error| ApiError::bad_request(format!("not applied: invalid transaction: {error}")))?;

    let mut blocks = Vec::new();
    add_block(&mut blocks, txn)?;
    check_size(&blocks)?;

    let Revisioned { header, value: result } =
        request.kv.transact(blocks, idempotency_key.as_deref()).await.map_err(ApiError::write)?;
    let response = TxnResponse { revision: Some(header.revision), ..TxnResponse::new(&result) };
    Success::large_json(header, &response, request.client)
}

fn check_size(blocks: &[Block<'_>]) -> Result<(), ApiError> {
    let conditions: usize = blocks.iter().map(|block| block.when.len()).sum();
    let then_ops: usize = blocks.iter().map(|block| block.then.len()).sum();
    let else_ops: usize = blocks.iter().map(|block| block.or_else.len()).sum();
    if conditions > ITEMS_MAX || then_ops > ITEMS_MAX || else_ops > ITEMS_MAX {
        let reason = format!("a transaction is limited to {ITEMS_MAX} conditions and {ITEMS_MAX} operations");
        return Err(ApiError::too_large(&reason));
    }
    Ok(())
}

/// Adds a transaction to the flat list of blocks that the store takes, followed by its nested
/// transactions. Returns the index of its block.
fn add_block(blocks: &mut Vec<Block<'static>>, txn: Txn) -> Result<u32, ApiError> {
    let index = blocks.len();
    // Reserve the index first, because converting the operations appends the nested blocks.
    blocks.push(Block::default());
    let when = txn.when.into_iter().map(Compare::convert).collect::<Result<_, _>>()?;
    let then = txn.then.into_iter().map(|op| op.convert(blocks)).collect::<Result<_, _>>()?;
    let or_else = txn.or_else.into_iter().map(|op| op.convert(blocks)).collect::<Result<_, _>>()?;
    blocks[index] = Block { when, then, or_else };
    Ok(index as u32)
}

fn key(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    bytes("key", text, base64)?.ok_or_else(|| ApiError::bad_request("key is missing"))
}

fn value(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    bytes("value", text, base64)?.ok_or_else(|| ApiError::bad_request("value is missing"))
}

impl Compare {
    fn convert(self) -> Result<store::Compare<'static>, ApiError> {
        let mut relation = self.is;
        let value = bytes("value", self.value, self.value_base64)?;
        let mut operands = vec![
            value.map(|value| Operand::Value(value.into())),
            self.create_revision.map(Operand::CreateRevision),
            self.mod_revision.map(Operand::ModRevision),
            self.version.map(Operand::Version),
            self.lease.map(Operand::Lease),
        ];
        if let Some(exists) = self.exists {
            if self.is != Relation::Equal {
                return Err(ApiError::bad_request("exists supports only the relation ="));
            }
            // A missing key has version 0.
            relation = if exists { Relation::NotEqual } else { Relation::Equal };
            operands.push(Some(Operand::Version(0)));
        }

        let mut operands = operands.into_iter().flatten();
        let (Some(operand), None) = (operands.next(), operands.next()) else {
            return Err(ApiError::bad_request(
                "a compare has exactly one of value, exists, create_revision, mod_revision, version and lease",
            ));
        };
        let Compare { key, key_base64, prefix, start, end, .. } = self;
        let keys = Range { key, key_base64, prefix, start, end, limit: None, all: false, prev: false }.convert()?;
        Ok(store::Compare { keys, relation, operand })
    }
}

impl Op {
    /// Converts the operation. A nested transaction becomes another block.
    fn convert(self, blocks: &mut Vec<Block<'static>>) -> Result<store::Op<'static>, ApiError> {
        match self {
            Op::Put(put) => put.convert(),
            Op::Delete(Range { limit: Some(_), .. }) => Err(ApiError::bad_request("delete does not accept limit")),
            Op::Delete(range @ Range { all, prev, .. }) => {
                Ok(store::Op::Delete { keys: keys_to_delete(range.keys()?, all)?, prev })
            }
            Op::Get(Range { prev: true, .. }) => Err(ApiError::bad_request("get does not accept prev")),
            Op::Get(Range { all: true, .. }) => {
                Err(ApiError::bad_request("get does not accept all; use an empty prefix"))
            }
            Op::Get(range) => {
                let limit = range.limit.unwrap_or(u64::MAX);
                Ok(store::Op::Get(Query { limit, ..Query::new(range.convert()?) }))
            }
            Op::Add(add) => Ok(store::Op::Add { key: key(add.key, add.key_base64)?.into(), by: add.by }),
            Op::Append(append) => Ok(store::Op::Append {
                key: key(append.key, append.key_base64)?.into(),
                value: value(append.value, append.value_base64)?.into(),
            }),
            Op::Txn(txn) => Ok(store::Op::Txn(add_block(blocks, txn)?)),
        }
    }
}

impl Put {
    fn convert(self) -> Result<store::Op<'static>, ApiError> {
        let invalid_ttl = || ApiError::bad_request("ttl must be a duration like 30s, 5m or 2h, up to 3660d");
        let ttl_millis = match self.ttl {
            Some(ttl) => Some(parse_millis(&ttl).ok_or_else(invalid_ttl)?),
            None => None,
        };
        let mut lease = lease_option(ttl_millis, self.lease)?;
        if self.keep_ttl {
            if lease != LeaseOption::None {
                return Err(ApiError::bad_request("use either keep_ttl, or ttl or lease"));
            }
            lease = LeaseOption::Keep { must_exist: false };
        }

        let value = value(self.value, self.value_base64)?.into();
        Ok(store::Op::Put { key: key(self.key, self.key_base64)?.into(), value: Some(value), lease, prev: self.prev })
    }
}

impl Range {
    /// Returns the keys that the object names, if any.
    fn keys(self) -> Result<Option<KeyRange<'static>>, ApiError> {
        let key = bytes("key", self.key, self.key_base64)?;
        let [prefix, start, end] = [self.prefix, self.start, self.end].map(|text| text.map(String::into_bytes));
        range([key, prefix, start, end]).map_err(|_| invalid_range())
    }

    fn convert(self) -> Result<KeyRange<'static>, ApiError> {
        self.keys()?.ok_or_else(invalid_range)
    }
}

fn invalid_range() -> ApiError {
    ApiError::bad_request("use either key, or prefix, or start and end")
}

#[derive(Serialize)]
struct TxnResponse<'a> {
    /// Absent in a nested transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    succeeded: bool,
    results: Vec<OpResponse<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum OpResponse<'a> {
    Put(PutResponse<'a>),
    Delete { deleted: u64, prev: Vec<JsonEntry<'a>> },
    Get { kvs: Vec<JsonEntry<'a>>, more: bool },
    Add { value: i64 },
    Append { length: u64 },
    Txn(TxnResponse<'a>),
}

#[derive(Serialize)]
struct PutResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    prev: Option<PrevValue<'a>>,
}

#[derive(Serialize)]
struct PrevValue<'a> {
    #[serde(flatten)]
    value: Field<'a>,
    mod_revision: u64,
}

impl<'a> TxnResponse<'a> {
    fn new(txn: &'a TxnResult) -> Self {
        let value = |prev: &'a store::KeyValue| PrevValue {
            value: fields::value(&prev.value),
            mod_revision: prev.revisions.modify,
        };
        let results = txn.results.iter().map(|result| match result {
            OpResult::Put { prev } => OpResponse::Put(PutResponse { prev: prev.as_ref().map(value) }),
            OpResult::Deleted { count, prev } => {
                OpResponse::Delete { deleted: *count, prev: fields::entries(prev, true) }
            }
            OpResult::Got(page) => OpResponse::Get { kvs: fields::entries(&page.entries, true), more: page.more },
            OpResult::Added { number } => OpResponse::Add { value: *number },
            OpResult::Appended { length } => OpResponse::Append { length: *length },
            OpResult::Txn(nested) => OpResponse::Txn(TxnResponse::new(nested)),
        });
        TxnResponse { revision: None, succeeded: txn.succeeded, results: results.collect() }
    }
}
