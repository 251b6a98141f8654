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
use raftkv_base::text::decode_body;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::{body, json};
use raftkv_json_types::{Borrowed, Compare, Keys, Op, OpPut, OpResult, PrevValue, Relation, Txn, TxnResult};
use raftkv_store::{self as store, Block, KeyRange, LeaseOption, Operand, Query, Revisioned};

use super::fields::{self, bytes};
use super::keys::{keys_to_delete, lease_option};
use super::{ApiRequest, HandlerResult, Success};
use crate::rest::parameters::{parse_millis, range};

/// Maximum JSON size. Keys and values are limited to half of this, so base64 always fits.
const TEXT_BYTES_MAX: usize = 8 << 20;

pub async fn post(request: &mut ApiRequest<'_>) -> HandlerResult {
    let idempotency_key = request.headers.idempotency_key();
    let too_large =
        || ApiError::too_large("a transaction is limited to 8 MiB of JSON; base64 is more compact than escapes");
    let mut text = body::read(request.client, request.body, TEXT_BYTES_MAX, too_large).await?;
    json::reserve_json(&mut text.charge, &text.bytes).await?;
    let txn =
        offload(text.bytes.len() > raftkv_memory_budget::SMALL_BYTES_MAX, || Txn::from_json(&decode_body(&text.bytes)))
            .map_err(|why| ApiError::bad_request(why).not_applied())?;

    let mut blocks = Vec::new();
    add_block(&mut blocks, txn)?;

    let Revisioned { header, value: result } = request.kv.transact(blocks, idempotency_key).await?;
    let response = TxnResult { revision: Some(header.revision), ..describe(&result) };
    Success::large_json(header, &response, request.client)
}

/// Adds a transaction to the flat list of blocks that the store takes, followed by its nested
/// transactions. Returns the index of its block.
fn add_block(blocks: &mut Vec<Block<'static>>, txn: Txn) -> Result<u32, ApiError> {
    let index = blocks.len();
    // Reserve the index first, because converting the operations appends the nested blocks.
    blocks.push(Block::default());
    let when = txn.when.into_iter().map(convert_compare).collect::<Result<_, _>>()?;
    let then = txn.then.into_iter().map(|op| convert_op(op, blocks)).collect::<Result<_, _>>()?;
    let or_else = txn.or_else.into_iter().map(|op| convert_op(op, blocks)).collect::<Result<_, _>>()?;
    blocks[index] = Block { when, then, or_else };
    Ok(index as u32)
}

fn key(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    bytes("key", text, base64)?.ok_or_else(|| ApiError::bad_request("key is missing"))
}

fn value(text: Option<String>, base64: Option<String>) -> Result<Vec<u8>, ApiError> {
    bytes("value", text, base64)?.ok_or_else(|| ApiError::bad_request("value is missing"))
}

fn convert_compare(compare: Compare) -> Result<store::Compare<'static>, ApiError> {
    let mut relation = match compare.is {
        Relation::Equal => store::Relation::Equal,
        Relation::NotEqual => store::Relation::NotEqual,
        Relation::Less => store::Relation::Less,
        Relation::Greater => store::Relation::Greater,
    };
    let value = bytes("value", compare.value, compare.value_base64)?;
    let mut operands = vec![
        value.map(|value| Operand::Value(value.into())),
        compare.create_revision.map(Operand::CreateRevision),
        compare.mod_revision.map(Operand::ModRevision),
        compare.version.map(Operand::Version),
        compare.lease.map(Operand::Lease),
    ];
    if let Some(exists) = compare.exists {
        if compare.is != Relation::Equal {
            return Err(ApiError::bad_request("an exists condition supports only the relation ="));
        }
        // A missing key has version 0.
        relation = if exists { store::Relation::NotEqual } else { store::Relation::Equal };
        operands.push(Some(Operand::Version(0)));
    }

    let mut operands = operands.into_iter().flatten();
    let (Some(operand), None) = (operands.next(), operands.next()) else {
        return Err(ApiError::bad_request(
            "a condition must have exactly one of value, exists, create_revision, mod_revision, version and lease",
        ));
    };
    let Compare { key, key_base64, prefix, start, end, .. } = compare;
    let keys = required_range(Keys { key, key_base64, prefix, start, end, ..Keys::default() })?;
    Ok(store::Compare { keys, relation, operand })
}

/// Converts the operation. A nested transaction becomes another block.
fn convert_op(op: Op, blocks: &mut Vec<Block<'static>>) -> Result<store::Op<'static>, ApiError> {
    match op {
        Op::Put(put) => convert_put(put),
        Op::Delete(Keys { limit: Some(_), .. }) => Err(ApiError::bad_request("delete does not accept limit")),
        Op::Delete(range @ Keys { all, prev, .. }) => {
            Ok(store::Op::Delete { keys: keys_to_delete(optional_range(range)?, all)?, prev })
        }
        Op::Get(Keys { prev: true, .. }) => Err(ApiError::bad_request("get does not accept prev")),
        Op::Get(Keys { all: true, .. }) => Err(ApiError::bad_request("get does not accept all; use an empty prefix")),
        Op::Get(range) => {
            let limit = range.limit.unwrap_or(u64::MAX);
            Ok(store::Op::Get(Query { limit, ..Query::new(required_range(range)?) }))
        }
        Op::Add(add) => Ok(store::Op::Add { key: key(add.key, add.key_base64)?.into(), by: add.by }),
        Op::Append(append) => Ok(store::Op::Append {
            key: key(append.key, append.key_base64)?.into(),
            value: value(append.value, append.value_base64)?.into(),
        }),
        Op::Txn(txn) => Ok(store::Op::Txn(add_block(blocks, txn)?)),
    }
}

fn convert_put(put: OpPut) -> Result<store::Op<'static>, ApiError> {
    let invalid_ttl = || ApiError::bad_request("ttl must be a duration like 30s, 5m or 2h, up to 3660d");
    let ttl_millis = match put.ttl {
        Some(ttl) => Some(parse_millis(&ttl).ok_or_else(invalid_ttl)?),
        None => None,
    };
    let mut lease = lease_option(ttl_millis, put.lease)?;
    if put.keep_ttl {
        if lease != LeaseOption::None {
            return Err(ApiError::bad_request("keep_ttl cannot be combined with ttl or lease"));
        }
        lease = LeaseOption::Keep { must_exist: false };
    }

    let value = value(put.value, put.value_base64)?.into();
    Ok(store::Op::Put { key: key(put.key, put.key_base64)?.into(), value: Some(value), lease, prev: put.prev })
}

/// Returns the keys that the object names, if any.
fn optional_range(keys: Keys) -> Result<Option<KeyRange<'static>>, ApiError> {
    let key = bytes("key", keys.key, keys.key_base64)?;
    let [prefix, start, end] = [keys.prefix, keys.start, keys.end].map(|text| text.map(String::into_bytes));
    range([key, prefix, start, end]).map_err(|_| invalid_range())
}

fn required_range(keys: Keys) -> Result<KeyRange<'static>, ApiError> {
    optional_range(keys)?.ok_or_else(invalid_range)
}

fn invalid_range() -> ApiError {
    ApiError::bad_request("use either key, or prefix, or start and end")
}

fn describe<'a>(txn: &'a store::TxnResult) -> TxnResult<Borrowed<'a>> {
    let value = |prev: &'a store::KeyValue| PrevValue {
        value: fields::borrow(&prev.value),
        mod_revision: prev.revisions.modify,
    };
    let results = txn.results.iter().map(|result| match result {
        store::OpResult::Put { prev } => OpResult::Put { prev: prev.as_ref().map(value) },
        store::OpResult::Deleted { count, prev } => {
            OpResult::Delete { deleted: *count, prev: fields::entries(prev, true) }
        }
        store::OpResult::Got(page) => OpResult::Get { kvs: fields::entries(&page.entries, true), more: page.more },
        store::OpResult::Added { number } => OpResult::Add { value: *number },
        store::OpResult::Appended { length } => OpResult::Append { length: *length },
        store::OpResult::Txn(nested) => OpResult::Txn(describe(nested)),
    });
    TxnResult { revision: None, succeeded: txn.succeeded, results: results.collect() }
}
