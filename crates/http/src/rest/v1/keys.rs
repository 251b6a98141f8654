//! `/v1/kv/{key}`: one key, as raw bytes.

use hyper::StatusCode;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::response::BYTES;
use raftkv_json_types::{DeleteResult, ErrorCode};
use raftkv_store::{Block, Consistency, Header, KeyRange, LeaseOption, Op, OpResult, Revisioned, Session};

use super::{ApiRequest, HandlerResult, ResponseContent, Success};
use crate::rest::body_rule::BodyRule;
use crate::rest::headers::Preconditions;

pub async fn get(request: &mut ApiRequest<'_>) -> HandlerResult {
    let key = &*request.key()?;
    let consistency = request.parameters.consistency()?;
    let revision = request.revision(&KeyRange::One(key.into())).await?;
    let Revisioned { header, value } = request.kv.get(key, revision, consistency).await?;
    let found = value.ok_or_else(|| missing(header))?;
    Ok(Success::value(header, found, BYTES, request.method, request.headers))
}

pub async fn put(request: &mut ApiRequest<'_>) -> HandlerResult {
    let key = &*request.key()?;
    let ttl_millis = request.parameters.millis("ttl")?;
    let lease = request.parameters.number("lease")?;
    let preconditions = request.headers.preconditions(key)?;
    let lease_option = lease_option(ttl_millis, lease)?;
    let value = body::value(request.client, request.body).await?;
    write(request.kv, key, &value.bytes, lease_option, preconditions).await
}

/// Returns the error for `/v1/kv/`.
pub fn empty(_: &ApiRequest<'_>) -> ApiError {
    ApiError::bad_request("the key is empty; to select several keys, use /v1/kv?prefix=PREFIX")
}

/// Combines the mutually exclusive `ttl` and `lease` options of a put.
pub fn lease_option(ttl_millis: Option<u64>, lease: Option<u64>) -> Result<LeaseOption, ApiError> {
    match (ttl_millis, lease) {
        // As in etcd, lease 0 means no lease.
        (None, None | Some(0)) => Ok(LeaseOption::None),
        (Some(ttl_millis), None) => Ok(LeaseOption::TtlMillis(ttl_millis)),
        (None, Some(lease)) => Ok(LeaseOption::Lease(lease)),
        (Some(_), Some(_)) => Err(ApiError::bad_request("use either ttl or lease")),
    }
}

/// Writes a key if the conditions hold.
pub async fn write(
    kv: Session<'_>,
    key: &[u8],
    value: &[u8],
    lease: LeaseOption,
    preconditions: Preconditions<'_>,
) -> HandlerResult {
    let put = Op::Put { key: key.into(), value: Some(value.into()), lease, prev: false };
    Ok(Success::written(transact(kv, key, preconditions, put).await?.header))
}

pub async fn delete(request: &ApiRequest<'_>) -> HandlerResult {
    let key = &*request.key()?;
    let preconditions = request.headers.preconditions(key)?;
    let delete = Op::Delete { keys: KeyRange::One(key.into()), prev: false };
    let Revisioned { header, value } = transact(request.kv, key, preconditions, delete).await?;
    if let OpResult::Deleted { count: 0, .. } = value {
        return Err(missing(header));
    }
    Ok(Success::done(header))
}

fn missing(header: Header) -> ApiError {
    ApiError::new(ErrorCode::NotFound, "the key does not exist").header(header)
}

pub async fn add(request: &mut ApiRequest<'_>) -> HandlerResult {
    let key = &*request.key()?;
    let by = request.parameters.signed("add")?;
    let preconditions = request.headers.preconditions(key)?;
    let by = by.ok_or_else(|| {
        ApiError::bad_request("to write a key, use PUT (curl -XPUT); POST adds to a number, and needs ?add=1")
    })?;
    // This comes second, because a body without `add` is most likely meant as a value.
    BodyRule::Unused.check(request).await?;
    let Revisioned { header, value } =
        transact(request.kv, key, preconditions, Op::Add { key: key.into(), by }).await?;
    let OpResult::Added { number } = value else { unreachable!("the operation adds") };
    let content = ResponseContent::Whole(BYTES, number.to_string().into());
    Ok(Success { etag: Some(header.revision), ..Success::new(StatusCode::OK, header, content) })
}

const IRREVERSIBLE: &str = "this deletion might not be reversible, because the deleted data exceeds half \
                            of the history limit (--history-bytes), and the cluster has no working scheduled backups";

/// `DELETE /v1/kv?prefix=`
pub async fn delete_range(request: &mut ApiRequest<'_>) -> HandlerResult {
    let range = request.parameters.range()?;
    // Unlike other flags, `all=` with an empty value is an error, because the value may come from
    // an unset shell variable.
    let all = match request.parameters.bytes("all").map(|text| text.to_ascii_lowercase()).as_deref() {
        None | Some(b"false") => false,
        Some(b"true") => true,
        Some(_) => return Err(ApiError::bad_request("all= must be true or false")),
    };
    let preconditions =
        Preconditions { idempotency_key: request.headers.idempotency_key(), ..Preconditions::default() };
    let must_be_reversible = request.parameters.flag("if_reversible")?;
    let keys = keys_to_delete(range, all)?;
    let reversible_from = if must_be_reversible { Some(undo_source(request, &keys).await?.to_owned()) } else { None };
    let delete = Op::Delete { keys, prev: false };
    // `transact` needs a key only to report a failed condition, and this request has none.
    let Revisioned { header, value } = transact(request.kv, b"", preconditions, delete).await?;
    let OpResult::Deleted { count, .. } = value else { unreachable!("the operation deletes") };
    Ok(Success::json(header, &DeleteResult { deleted: count, revision: header.revision, reversible_from }))
}

/// Returns where an undo would find these keys after their deletion. Fails if it would not.
async fn undo_source(request: &ApiRequest<'_>, keys: &KeyRange<'static>) -> Result<&'static str, ApiError> {
    let holds = request.kv.history_holds_deletion(keys.clone()).await?;
    if holds.value {
        Ok("history")
    } else if (request.client.options.has_backups)() {
        Ok("backups")
    } else {
        Err(ApiError::new(ErrorCode::ConditionFailed, IRREVERSIBLE).not_applied().header(holds.header))
    }
}

/// Returns the keys that a delete names. Only `all` selects the whole store: an empty prefix is
/// rejected, because `?prefix=$UNSET` in a script would delete everything.
pub fn keys_to_delete(range: Option<KeyRange<'static>>, all: bool) -> Result<KeyRange<'static>, ApiError> {
    match (range, all) {
        (None, true) => Ok(KeyRange::ALL),
        (Some(range), false) if !range.start().is_empty() => Ok(range),
        _ => {
            Err(ApiError::bad_request("specify a non-empty key, prefix or start; all=true deletes every key")
                .not_applied())
        }
    }
}

/// Runs one operation if the preconditions hold. Otherwise the error has the key's current
/// revision.
async fn transact(
    kv: Session<'_>,
    key: &[u8],
    preconditions: Preconditions<'_>,
    op: Op<'_>,
) -> Result<Revisioned<OpResult>, ApiError> {
    let Preconditions { compares, mismatches, idempotency_key } = preconditions;
    let outer = |op| Block { when: compares, then: vec![op], or_else: Vec::new() };
    let txn = if mismatches.is_empty() {
        vec![outer(op)]
    } else {
        vec![outer(Op::Txn(1)), Block { when: mismatches, then: Vec::new(), or_else: vec![op] }]
    };
    let Revisioned { header, value: mut result } = kv.transact(txn, idempotency_key).await?;
    // The other branches are empty, so there is a result only if the preconditions held.
    let outcome = match result.results.pop() {
        Some(OpResult::Txn(mut nested)) => nested.results.pop(),
        outcome => outcome,
    };
    if let Some(value) = outcome {
        return Ok(Revisioned { header, value });
    }

    // A precondition has failed. This member has applied the transaction, so a stale read is new
    // enough to find the revision of the key.
    let read = match kv.get(key, Some(header.revision), Consistency::Stale).await {
        Ok(read) => read,
        // That revision may have been compacted.
        Err(_) => kv.get(key, None, Consistency::Stale).await.map_err(|failed| ApiError::read_failed(failed.error))?,
    };
    let revision = read.value.map(|found| found.revisions.modify);
    Err(ApiError::condition(revision).header(header))
}
