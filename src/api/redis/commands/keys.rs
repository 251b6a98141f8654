//! Commands on keys and their expiry.

use bytes::Bytes;

use crate::api::redis::glob;
use crate::api::redis::resp::Frame;
use crate::api::redis::step::{
    Parsed, Step, TimeUnit, delete, found, is, names, one_if_done, put, syntax_error, unix_time,
};
use raftkv_kv::{KeyRange, LeaseOption, Op, OpResult, Operand, Page, Query, Relation, TxnResult};

fn one(key: &Bytes) -> KeyRange<'_> {
    KeyRange::One((&key[..]).into())
}

pub fn del(arguments: &[Bytes]) -> Parsed<'_> {
    let deleted = |result: &OpResult| if let OpResult::Deleted { count, .. } = result { *count as i64 } else { 0 };
    let count = move |result: TxnResult| Frame::Integer(result.results.iter().map(deleted).sum());
    Ok(Step::new(arguments[1..].iter().map(|key| delete(key, false)).collect(), count))
}

/// A key that is named twice counts twice.
pub fn exists(arguments: &[Bytes]) -> Parsed<'_> {
    let reads = arguments[1..].iter().map(|key| Op::Get(names(one(key)))).collect();
    Ok(Step::new(reads, |result| Frame::Integer(found(result).flatten().count() as i64)))
}

pub fn kind(arguments: &[Bytes]) -> Parsed<'_> {
    Ok(Step::new(vec![Op::Get(names(one(&arguments[1])))], |result| match found(result).next().flatten() {
        Some(_) => Frame::Simple("string"),
        None => Frame::Simple("none"),
    }))
}

/// `EXPIRE key time [NX | XX]`
pub fn expire(arguments: &[Bytes], unit: TimeUnit) -> Parsed<'_> {
    let (key, left) = (&arguments[1], unit.millis_left(&arguments[2])?);
    // A time that has passed deletes the key.
    let change = if left > 0 { put(key, None, LeaseOption::TtlMillis(left as u64), false) } else { delete(key, false) };
    let step = Step::new(vec![change], one_if_done).if_exists(key);
    Ok(match &arguments[3..] {
        [] => step,
        [option] if is(option, "NX") => step.when(key, Relation::Equal, Operand::Lease(0)),
        [option] if is(option, "XX") => step.when(key, Relation::Greater, Operand::Lease(0)),
        _ => return Err(syntax_error()),
    })
}

pub fn persist(arguments: &[Bytes]) -> Parsed<'_> {
    let key = &arguments[1];
    let step = Step::new(vec![put(key, None, LeaseOption::None, false)], one_if_done);
    Ok(step.when(key, Relation::Greater, Operand::Lease(0)))
}

pub fn ttl(arguments: &[Bytes], unit_millis: u64) -> Parsed<'_> {
    expiry(arguments, unit_millis, || 0)
}

/// The store keeps a TTL, so the Unix time comes from the clock of this member.
pub fn expire_time(arguments: &[Bytes], unit_millis: u64) -> Parsed<'_> {
    expiry(arguments, unit_millis, || unix_time().as_millis() as u64)
}

/// Replies with the sum of a key's TTL and `start_millis`.
fn expiry(arguments: &[Bytes], unit_millis: u64, start_millis: fn() -> u64) -> Parsed<'_> {
    let mut step = Step::new(vec![Op::Get(names(one(&arguments[1])))], |_| Frame::Nil);
    step.reply = Box::new(move |kv, result| {
        let page = page(result);
        Frame::Integer(match page.expiry {
            Some(expiry) => {
                let millis = kv.millis_until(expiry).saturating_add(start_millis() + unit_millis / 2);
                i64::try_from(millis / unit_millis).unwrap_or(i64::MAX)
            }
            None if page.entries.is_empty() => -2,
            None => -1,
        })
    });
    Ok(step)
}

pub fn keys(arguments: &[Bytes]) -> Parsed<'_> {
    let pattern = &arguments[1];
    let query = names(KeyRange::Prefix(glob::prefix(pattern).into()));
    let mut step = Step::new(vec![Op::Get(query)], |_| Frame::Nil);
    step.reply = Box::new(move |kv, result| {
        glob::filter(pattern, page(result).entries, kv.account()).unwrap_or_else(|error| error)
    });
    Ok(step)
}

/// Returns the result of a block's only read.
fn page(result: TxnResult) -> Page {
    match result.results.into_iter().next() {
        Some(OpResult::Got(page)) => page,
        _ => unreachable!("the operation reads"),
    }
}

pub fn dbsize(_: &[Bytes]) -> Parsed<'_> {
    let query = Query { count: true, limit: 0, ..names(KeyRange::ALL) };
    Ok(Step::new(vec![Op::Get(query)], |result| Frame::Integer(page(result).count.unwrap_or(0) as i64)))
}

pub fn flush(arguments: &[Bytes]) -> Parsed<'_> {
    if arguments.len() > 2 || !arguments[1..].iter().all(|option| is(option, "ASYNC") || is(option, "SYNC")) {
        return Err(syntax_error());
    }
    Ok(Step::new(vec![Op::Delete { keys: KeyRange::ALL, prev: false }], |_| Frame::OK))
}
