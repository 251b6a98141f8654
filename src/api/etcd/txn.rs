//! Translates transactions to blocks. A nested transaction is a block of its own, which [`Op::Txn`]
//! names by its place.

use std::collections::HashSet;

use raftkv_etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use raftkv_etcd_proto::etcdserverpb::request_op::Request;
use raftkv_etcd_proto::etcdserverpb::response_op::Response;
use raftkv_etcd_proto::etcdserverpb::{
    Compare as AskedCompare, DeleteRangeResponse, PutResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};
use tonic::Status;

use super::{error, kv};
use raftkv_kv::{Block, Compare, Entry, Header, KeyRange, Op, OpResult, Operand, Relation, TxnResult};

/// The largest size of a transaction, as in etcd (`--max-txn-ops`). The size is the length of the
/// longest list (compares, success or failure), and that of the largest transaction inside it.
const OPS_MAX: usize = 128;

/// Operations of all levels and branches together.
const ALL_OPS_MAX: usize = 4096;

/// Returns the blocks of a transaction.
pub fn blocks(txn: &TxnRequest) -> Result<Vec<Block<'_>>, Status> {
    check_size(txn, OPS_MAX)?;
    if count(txn) > ALL_OPS_MAX {
        return Err(error::invalid("too many operations in txn request"));
    }
    // Fails if two operations write the same key.
    written_by_txn(txn)?;
    let mut blocks = Vec::new();
    add_block(txn, &mut blocks)?;
    Ok(blocks)
}

/// Adds the block of a transaction and those inside it. Returns the place of the first.
fn add_block<'a>(txn: &'a TxnRequest, blocks: &mut Vec<Block<'a>>) -> Result<u32, Status> {
    let place = blocks.len();
    blocks.push(Block::default());
    let mut when = Vec::new();
    for asked in &txn.compare {
        when.extend(compare(asked)?);
    }
    let mut ops = |list: &'a [RequestOp]| list.iter().map(|op| self::op(op, blocks)).collect::<Result<Vec<_>, _>>();
    let (then, or_else) = (ops(&txn.success)?, ops(&txn.failure)?);
    blocks[place] = Block { when, then, or_else };
    Ok(place as u32)
}

fn op<'a>(op: &'a RequestOp, blocks: &mut Vec<Block<'a>>) -> Result<Op<'a>, Status> {
    match &op.request {
        Some(Request::RequestRange(range)) => kv::query(range).map(Op::Get),
        Some(Request::RequestPut(put)) => kv::put(put),
        Some(Request::RequestDeleteRange(delete)) => kv::delete(delete),
        Some(Request::RequestTxn(txn)) => add_block(txn, blocks).map(Op::Txn),
        None => Err(error::invalid("key not found")),
    }
}

/// Returns whether the answer to a transaction may have any number of keys.
pub fn reads_ranges(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestRange(range)) => !range.range_end.is_empty(),
        Some(Request::RequestDeleteRange(delete)) => delete.prev_kv && !delete.range_end.is_empty(),
        Some(Request::RequestTxn(inner)) => reads_ranges(inner),
        Some(Request::RequestPut(_)) | None => false,
    })
}

/// Returns whether a transaction only reads, and each read accepts stale data.
pub fn is_serializable(txn: &TxnRequest) -> bool {
    let is_so = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        Some(Request::RequestTxn(inner)) => is_serializable(inner),
        _ => false,
    };
    count(txn) > 0 && txn.success.iter().chain(&txn.failure).all(is_so)
}

fn compare(asked: &AskedCompare) -> Result<Vec<Compare<'_>>, Status> {
    if asked.key.is_empty() {
        return Err(error::invalid("key is not provided"));
    }
    let (Ok(result), Ok(target)) = (CompareResult::try_from(asked.result), CompareTarget::try_from(asked.target))
    else {
        return Err(error::invalid("invalid compare"));
    };
    let relation = match result {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    // The target says which field counts. An absent one is 0.
    let number = match (target, &asked.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };
    // Only leases can be negative. Any other number is greater than a negative one: `NotEqual
    // u64::MAX` always holds, and `Equal u64::MAX` never does.
    let (relation, number) = match (relation, target) {
        (_, CompareTarget::Lease) | (Relation::Equal | Relation::NotEqual, _) => (relation, number.cast_unsigned()),
        (Relation::Greater, _) if number < 0 => (Relation::NotEqual, u64::MAX),
        (Relation::Less, _) if number < 0 => (Relation::Equal, u64::MAX),
        _ => (relation, number.cast_unsigned()),
    };
    let operand = match target {
        CompareTarget::Version => Operand::Version(number),
        CompareTarget::Create => Operand::CreateRevision(number),
        CompareTarget::Mod => Operand::ModRevision(number),
        CompareTarget::Lease => Operand::Lease(number),
        CompareTarget::Value => Operand::Value(match &asked.target_union {
            Some(TargetUnion::Value(value)) => (&value[..]).into(),
            _ => (&[][..]).into(),
        }),
    };
    let keys = kv::keys(&asked.key, &asked.range_end);
    let exists = Compare { keys: keys.clone(), relation: Relation::Greater, operand: Operand::Version(0) };
    // No value compares with a missing key.
    let exists = (target == CompareTarget::Value).then_some(exists);
    Ok(exists.into_iter().chain([Compare { keys, relation, operand }]).collect())
}

fn check_size(txn: &TxnRequest, room: usize) -> Result<(), Status> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let room = room.checked_sub(longest).ok_or_else(|| error::invalid("too many operations in txn request"))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestTxn(inner)) => check_size(inner, room),
        _ => Ok(()),
    })
}

fn count(txn: &TxnRequest) -> usize {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(inner)) => 1 + count(inner),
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

/// Returns the keys that either branch writes. Only one branch runs, so both may write the same key.
fn written_by_txn(txn: &TxnRequest) -> Result<WrittenKeys<'_>, Status> {
    let mut written = written_by_ops(&txn.success)?;
    written.add(written_by_ops(&txn.failure)?);
    Ok(written)
}

/// Returns the keys that operations write. Refuses a put of a key that another one writes, as far
/// as etcd notices it: it looks at deletions first, then at inner transactions, then at puts.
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
            // etcd does not compare a range without an end. So clients can replace everything.
            Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0] => continue,
            Some(Request::RequestDeleteRange(delete)) => {
                WrittenKeys { puts: HashSet::new(), deletes: vec![kv::keys(&delete.key, &delete.range_end)] }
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

/// Returns what a transaction has done, without its header.
pub fn response(txn: &TxnRequest, answer: TxnResult, at: Header) -> TxnResponse {
    let ops = if answer.succeeded { &txn.success } else { &txn.failure };
    let done = ops.iter().zip(answer.results);
    let responses = done.map(|(op, result)| ResponseOp { response: response_op(op, result, at) });
    TxnResponse { header: Some(ResponseHeader::default()), succeeded: answer.succeeded, responses: responses.collect() }
}

fn response_op(op: &RequestOp, result: OpResult, at: Header) -> Option<Response> {
    let header = Some(ResponseHeader { revision: at.revision.cast_signed(), ..ResponseHeader::default() });
    Some(match (op.request.as_ref()?, result) {
        (_, OpResult::Got(page)) => Response::ResponseRange(kv::range_response(header, page)),
        (Request::RequestPut(put), OpResult::Put { prev }) => {
            let prev_kv = prev.map(|found| kv::key_value(Entry { key: put.key.clone(), found }));
            Response::ResponsePut(PutResponse { header, prev_kv })
        }
        (_, OpResult::Deleted { count, prev }) => Response::ResponseDeleteRange(DeleteRangeResponse {
            header,
            deleted: count.cast_signed(),
            prev_kvs: prev.into_iter().map(kv::key_value).collect(),
        }),
        (Request::RequestTxn(txn), OpResult::Txn(inner)) => Response::ResponseTxn(response(txn, inner, at)),
        (_, other) => unreachable!("the store answers another operation: {other:?}"),
    })
}
