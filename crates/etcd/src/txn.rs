//! Translates etcd's transactions into the store's, and their results back.
//!
//! The store takes a flat list of *blocks*, each with its conditions and two branches. A nested
//! transaction is a separate block, which [`Op::Txn`] refers to by index.

use std::collections::HashSet;

use raftkv_base::blocking::offload;
use raftkv_etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use raftkv_etcd_proto::etcdserverpb::request_op::Request;
use raftkv_etcd_proto::etcdserverpb::response_op::Response;
use raftkv_etcd_proto::etcdserverpb::{
    Compare as EtcdCompare, DeleteRangeResponse, PutResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};
use raftkv_store::{Block, Compare, Header, KeyEntry, KeyRange, OPS_MAX, Op, OpResult, Operand, Relation, TxnResult};
use tonic::Status;

use crate::{convert, error};

/// The total number of operations in a transaction, over all branches and nested transactions, is
/// limited to `--max-txn-ops` times this factor.
const ALL_OPS_FACTOR: usize = 32;

/// Above this number of operations, the search for duplicate keys runs in `block_in_place`, so that
/// it does not delay the other tasks of its thread.
const INLINE_OPS_MAX: usize = 256;

/// Returns the blocks of a transaction.
///
/// `ops_max` limits its size as in etcd: the length of the longest list (compare, success or
/// failure) plus the size of the largest nested transaction.
pub fn blocks(txn: &TxnRequest, ops_max: usize) -> Result<Vec<Block<'_>>, Status> {
    check_size(txn, ops_max)?;
    let count = count_ops(txn);
    if count > OPS_MAX.min(ALL_OPS_FACTOR * ops_max) {
        return Err(error::invalid("too many operations in txn request"));
    }
    // Fails if two operations write the same key. The check compares each put with each deletion,
    // so it can be slow.
    offload(count > INLINE_OPS_MAX, || written_by_txn(txn))?;
    let mut blocks = Vec::new();
    add_block(txn, &mut blocks)?;
    Ok(blocks)
}

/// Adds a transaction's block, followed by its nested blocks. Returns the index of the first.
fn add_block<'a>(txn: &'a TxnRequest, blocks: &mut Vec<Block<'a>>) -> Result<u32, Status> {
    let index = blocks.len();
    // A placeholder keeps this index, while the operations append their nested blocks.
    blocks.push(Block::default());
    let mut when = Vec::new();
    for compare in &txn.compare {
        when.extend(convert_compare(compare)?);
    }
    let mut ops = |list: &'a [RequestOp]| list.iter().map(|op| self::op(op, blocks)).collect::<Result<Vec<_>, _>>();
    let then = ops(&txn.success)?;
    let or_else = ops(&txn.failure)?;
    blocks[index] = Block { when, then, or_else };
    Ok(index as u32)
}

fn op<'a>(op: &'a RequestOp, blocks: &mut Vec<Block<'a>>) -> Result<Op<'a>, Status> {
    match &op.request {
        Some(Request::RequestRange(range)) => convert::query(range).map(Op::Get),
        Some(Request::RequestPut(put)) => convert::put(put),
        Some(Request::RequestDeleteRange(delete)) => convert::delete(delete),
        Some(Request::RequestTxn(txn)) => add_block(txn, blocks).map(Op::Txn),
        // etcd gives this message for an empty operation.
        None => Err(error::invalid("key not found")),
    }
}

/// Returns whether a transaction only reads, and each read accepts stale data.
pub fn is_serializable(txn: &TxnRequest) -> bool {
    let holds = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        Some(Request::RequestTxn(inner)) => is_serializable(inner),
        _ => false,
    };
    count_ops(txn) > 0 && txn.success.iter().chain(&txn.failure).all(holds)
}

fn convert_compare(compare: &EtcdCompare) -> Result<Vec<Compare<'_>>, Status> {
    if compare.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    let (Ok(result), Ok(target)) = (CompareResult::try_from(compare.result), CompareTarget::try_from(compare.target))
    else {
        return Err(error::invalid("invalid compare"));
    };
    let relation = match result {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };

    // The target selects the field. A missing field is 0.
    let number = match (target, &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    // The store compares unsigned numbers, but a client may compare a version or a revision with a
    // negative number. `> -1` must always hold, so it becomes `!= u64::MAX`. `< -1` must never
    // hold, so it becomes `= u64::MAX`. A negative lease ID is valid, and is only cast.
    let is_below_all = number < 0 && target != CompareTarget::Lease;
    let (relation, number) = match relation {
        Relation::Greater if is_below_all => (Relation::NotEqual, u64::MAX),
        Relation::Less if is_below_all => (Relation::Equal, u64::MAX),
        Relation::Equal | Relation::NotEqual | Relation::Greater | Relation::Less => (relation, number.cast_unsigned()),
    };
    let operand = match target {
        CompareTarget::Version => Operand::Version(number),
        CompareTarget::Create => Operand::CreateRevision(number),
        CompareTarget::Mod => Operand::ModRevision(number),
        CompareTarget::Lease => Operand::Lease(number),
        CompareTarget::Value => Operand::Value(match &compare.target_union {
            Some(TargetUnion::Value(value)) => (&value[..]).into(),
            _ => (&[][..]).into(),
        }),
    };

    let keys = convert::keys(&compare.key, &compare.range_end);
    let converted = Compare { keys, relation, operand };
    if target != CompareTarget::Value {
        return Ok(vec![converted]);
    }
    // In etcd, a value comparison always fails for a missing key.
    let exists = Compare { keys: converted.keys.clone(), relation: Relation::Greater, operand: Operand::Version(0) };
    Ok(vec![exists, converted])
}

fn check_size(txn: &TxnRequest, capacity: usize) -> Result<(), Status> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let capacity = capacity.checked_sub(longest).ok_or_else(|| error::invalid("too many operations in txn request"))?;
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(inner)) = &op.request {
            check_size(inner, capacity)?;
        }
    }
    Ok(())
}

fn count_ops(txn: &TxnRequest) -> usize {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(inner)) => 1 + count_ops(inner),
        _ => 1,
    };
    txn.success.iter().chain(&txn.failure).map(of_op).sum()
}

/// The keys that operations write.
#[derive(Default)]
struct WrittenKeys<'a> {
    puts: HashSet<&'a [u8]>,
    deletes: Vec<KeyRange<'static>>,
}

impl<'a> WrittenKeys<'a> {
    fn has(&self, key: &[u8]) -> bool {
        self.puts.contains(key) || self.deletes.iter().any(|keys| keys.contains(key))
    }

    fn add(&mut self, other: WrittenKeys<'a>) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

/// Returns the keys that either branch writes. Only one branch runs, so both may write the same
/// key.
fn written_by_txn(txn: &TxnRequest) -> Result<WrittenKeys<'_>, Status> {
    let mut written = written_by_ops(&txn.success)?;
    written.add(written_by_ops(&txn.failure)?);
    Ok(written)
}

/// Returns the keys that operations write. Rejects the same duplicate keys as etcd, which checks
/// deletes first, then nested transactions, then puts.
fn written_by_ops(ops: &[RequestOp]) -> Result<WrittenKeys<'_>, Status> {
    let mut all = WrittenKeys::default();
    let mut ops: Vec<_> = ops.iter().collect();
    ops.sort_by_key(|op| match &op.request {
        Some(Request::RequestDeleteRange(_)) => 0,
        Some(Request::RequestTxn(_)) => 1,
        _ => 2,
    });
    for op in ops {
        let written = match &op.request {
            Some(Request::RequestPut(put)) => WrittenKeys { puts: [&put.key[..]].into(), deletes: Vec::new() },
            // etcd exempts a deletion with an open-ended range from this check. A client can
            // therefore delete all keys and put new ones in one transaction.
            Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0] => continue,
            Some(Request::RequestDeleteRange(delete)) => {
                WrittenKeys { puts: HashSet::new(), deletes: vec![convert::keys(&delete.key, &delete.range_end)] }
            }
            Some(Request::RequestTxn(inner)) => written_by_txn(inner)?,
            Some(Request::RequestRange(_)) | None => continue,
        };
        if written.puts.iter().any(|key| all.has(key)) {
            return Err(error::invalid("duplicate key given in txn request"));
        }
        all.add(written);
    }
    Ok(all)
}

/// Converts a transaction's result. The caller fills in the outermost `ResponseHeader`.
///
/// Each operation reports the revision that it saw. For example, if a get and then a put create
/// revision 8, the get reports 7 and the put 8. If the get reported 8, a client that watches from
/// the next revision would miss the put.
pub fn response(txn: &TxnRequest, result: TxnResult, at: Header) -> TxnResponse {
    let has_changes = result.results.iter().any(is_change);
    let mut seen_revision = if has_changes { at.revision - 1 } else { at.revision };
    block_response(txn, result, at, &mut seen_revision)
}

fn is_change(result: &OpResult) -> bool {
    match result {
        OpResult::Got(_) => false,
        OpResult::Deleted { count, .. } => *count > 0,
        OpResult::Txn(inner) => inner.results.iter().any(is_change),
        OpResult::Put { .. } | OpResult::Added { .. } | OpResult::Appended { .. } => true,
    }
}

fn block_response(txn: &TxnRequest, result: TxnResult, at: Header, seen_revision: &mut u64) -> TxnResponse {
    let ops = if result.succeeded { &txn.success } else { &txn.failure };
    let done = ops.iter().zip(result.results);
    let responses = done.map(|(op, result)| ResponseOp { response: response_op(op, result, at, seen_revision) });
    TxnResponse { header: Some(ResponseHeader::default()), succeeded: result.succeeded, responses: responses.collect() }
}

fn response_op(op: &RequestOp, result: OpResult, at: Header, seen_revision: &mut u64) -> Option<Response> {
    // A nested transaction may read before its first change.
    if !matches!(result, OpResult::Txn(_)) && is_change(&result) {
        *seen_revision = at.revision;
    }
    let header = Some(ResponseHeader { revision: seen_revision.cast_signed(), ..ResponseHeader::default() });
    Some(match (op.request.as_ref()?, result) {
        (_, OpResult::Got(page)) => Response::ResponseRange(convert::range_response(header, page)),
        (Request::RequestPut(put), OpResult::Put { prev }) => {
            let prev_kv = prev.map(|found| convert::key_value(KeyEntry { key: put.key.clone(), found }));
            Response::ResponsePut(PutResponse { header, prev_kv })
        }
        (_, OpResult::Deleted { count, prev }) => Response::ResponseDeleteRange(DeleteRangeResponse {
            header,
            deleted: count.cast_signed(),
            prev_kvs: prev.into_iter().map(convert::key_value).collect(),
        }),
        (Request::RequestTxn(txn), OpResult::Txn(inner)) => {
            Response::ResponseTxn(block_response(txn, inner, at, seen_revision))
        }
        (_, other) => unreachable!("the result does not match its operation: {other:?}"),
    })
}
