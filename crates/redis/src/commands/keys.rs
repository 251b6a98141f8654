//! Commands on keys and their expiry.
//!
//! Each function translates a command into a [`Step`]: its operations on the store, and a closure
//! that builds the reply. `arguments[0]` is the command's name, and the command table has already
//! checked the number of arguments. The store implements a TTL as a lease, so a key has a TTL if
//! its lease is not 0.
//!
//! The last argument of `put` and `delete` says whether to return the previous value. A `put` of
//! `None` keeps the value, and `keys_only` reads keys without their values.

use bytes::Bytes;
use raftkv_store::{KeyRange, LeaseOption, Op, OpResult, Operand, Query, Relation, StoreInstant, StoreTime, TxnResult};

use crate::glob;
use crate::resp::Frame;
use crate::step::{Parsed, Step, TimeUnit, delete, found, is, keys_only, one_if_done, page, put, syntax_error};

fn single_key(key: &Bytes) -> KeyRange<'_> {
    KeyRange::One((&key[..]).into())
}

pub fn del(arguments: &[Bytes]) -> Parsed<'_> {
    let deletions = arguments[1..].iter().map(|key| delete(key, false)).collect();
    Ok(Step::new(deletions, |result| Frame::Integer(deleted_count(&result))))
}

pub fn deleted_count(result: &TxnResult) -> i64 {
    let deleted = |result: &OpResult| if let OpResult::Deleted { count, .. } = result { *count as i64 } else { 0 };
    result.results.iter().map(deleted).sum()
}

/// A key that is named twice counts twice.
pub fn exists(arguments: &[Bytes]) -> Parsed<'_> {
    let reads = arguments[1..].iter().map(|key| Op::Get(keys_only(single_key(key)))).collect();
    Ok(Step::new(reads, |result| Frame::Integer(found(result).flatten().count() as i64)))
}

/// `TYPE key`
pub fn kind(arguments: &[Bytes]) -> Parsed<'_> {
    Ok(Step::new(vec![Op::Get(keys_only(single_key(&arguments[1])))], |result| match found(result).next().flatten() {
        Some(_) => Frame::Simple("string"),
        None => Frame::Simple("none"),
    }))
}

/// `EXPIRE key time [NX | XX]`
pub fn expire(arguments: &[Bytes], unit: TimeUnit) -> Parsed<'_> {
    let key = &arguments[1];
    let change = match unit.lease(&arguments[2])? {
        Some(lease) => put(key, None, lease, false),
        // As in Redis, a time that is not positive deletes the key.
        None => delete(key, false),
    };
    let step = Step::new(vec![change], one_if_done).if_exists(key);
    Ok(match &arguments[3..] {
        [] => step,
        options if options.iter().all(|option| is(option, "NX")) => step.when(key, Relation::Equal, Operand::Lease(0)),
        options if options.iter().all(|option| is(option, "XX")) => {
            step.when(key, Relation::Greater, Operand::Lease(0))
        }
        _ => return Err(syntax_error()),
    })
}

pub fn persist(arguments: &[Bytes]) -> Parsed<'_> {
    let key = &arguments[1];
    let step = Step::new(vec![put(key, None, LeaseOption::None, false)], one_if_done);
    Ok(step.when(key, Relation::Greater, Operand::Lease(0)))
}

/// `TTL` and `PTTL`. `unit_millis` is the unit of the reply: 1000 or 1.
pub fn ttl(arguments: &[Bytes], unit_millis: u64) -> Parsed<'_> {
    // The minimum is 1 ms. An overdue key exists until its expiry is committed, and clients would
    // read 0 as "no TTL".
    expiry(arguments, unit_millis, |deadline, now| deadline.millis_since(now.clock).max(1))
}

/// `EXPIRETIME` and `PEXPIRETIME`.
pub fn expire_time(arguments: &[Bytes], unit_millis: u64) -> Parsed<'_> {
    expiry(arguments, unit_millis, |deadline, now| now.unix_millis_at(deadline))
}

/// Replies with the milliseconds that `convert` returns for a key's deadline, rounded to the unit.
fn expiry(arguments: &[Bytes], unit_millis: u64, convert: fn(StoreInstant, StoreTime) -> u64) -> Parsed<'_> {
    Ok(Step::with_context(vec![Op::Get(keys_only(single_key(&arguments[1])))], move |context, result| {
        let page = page(result);
        Frame::Integer(match page.expiry {
            Some(expiry) => {
                let now = context.now();
                let millis = convert(expiry.deadline(now), now).saturating_add(unit_millis / 2);
                i64::try_from(millis / unit_millis).unwrap_or(i64::MAX)
            }
            // Redis replies -2 for a missing key, and -1 for a key without a TTL.
            None if page.entries.is_empty() => -2,
            None => -1,
        })
    }))
}

/// Like any read, `TIME` waits at a read barrier. So it does not run backwards between members.
pub fn time(_: &[Bytes]) -> Parsed<'_> {
    Ok(Step::with_context(Vec::new(), |context, _| {
        let millis = context.now().unix_millis;
        let seconds = millis / 1000;
        let micros = millis % 1000 * 1000;
        Frame::Array(vec![Frame::text(seconds.to_string()), Frame::text(micros.to_string())])
    }))
}

pub fn keys(arguments: &[Bytes]) -> Parsed<'_> {
    let pattern = &arguments[1];
    let query = keys_only(KeyRange::Prefix(glob::prefix(pattern).into()));
    Ok(Step::with_context(vec![Op::Get(query)], move |context, result| {
        glob::filter(pattern, page(result).entries, context.kv.account()).unwrap_or_else(|error| error)
    }))
}

pub fn dbsize(_: &[Bytes]) -> Parsed<'_> {
    let query = Query { count: true, limit: 0, ..keys_only(KeyRange::ALL) };
    Ok(Step::new(vec![Op::Get(query)], |result| Frame::Integer(page(result).count.unwrap_or(0) as i64)))
}

/// `FLUSHDB` and `FLUSHALL`. The caller restricts the range to the database.
pub fn flush(arguments: &[Bytes]) -> Parsed<'_> {
    if arguments.len() > 2 || !arguments[1..].iter().all(|option| is(option, "ASYNC") || is(option, "SYNC")) {
        return Err(syntax_error());
    }
    Ok(Step::new(vec![Op::Delete { keys: KeyRange::ALL, prev: false }], |_| Frame::OK))
}
