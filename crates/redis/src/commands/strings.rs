//! Commands on string values.
//!
//! Each function translates a command into a [`Step`]: its operations on the store, and a closure
//! that builds the reply. `arguments[0]` is the command's name, and the command table has already
//! checked the number of arguments.
//!
//! The last argument of `put` and `delete` says whether to return the previous value. A `put` of
//! `None` keeps the value. The store implements a TTL as a lease.

use bytes::Bytes;
use raftkv_store::{LeaseOption, Op, OpResult, Operand, Relation, TxnResult};

use crate::resp::Frame;
use crate::step::{
    Parsed, Step, TimeUnit, delete, found, get as read, integer, is, one_if_done, put, syntax_error, value,
    wrong_number,
};

fn first_value(result: TxnResult) -> Frame {
    value(found(result).next().flatten())
}

pub fn get(arguments: &[Bytes]) -> Parsed<'_> {
    Ok(Step::new(vec![read(&arguments[1])], first_value))
}

/// `SET key value [NX | XX] [GET] [EX seconds | PX milliseconds | EXAT … | PXAT … | KEEPTTL]`
pub fn set(arguments: &[Bytes]) -> Parsed<'_> {
    let key = &arguments[1];
    let new = &arguments[2];
    let mut must_exist = None;
    let mut lease = None;
    let mut returns_previous = false;
    let mut ttl_option = None;
    let mut options = arguments[3..].iter();
    while let Some(option) = options.next() {
        // As in Redis, an option may be repeated, and its last value counts.
        let mut is_only_ttl_option = || ttl_option.get_or_insert(option).eq_ignore_ascii_case(option);
        match TimeUnit::of_option(option) {
            Some(unit) if is_only_ttl_option() => {
                lease = Some(unit.positive_lease(options.next().ok_or_else(syntax_error)?)?)
            }
            None if is(option, "KEEPTTL") && is_only_ttl_option() => {
                lease = Some(LeaseOption::Keep { must_exist: false })
            }
            None if is(option, "GET") => returns_previous = true,
            None if is(option, "NX") && must_exist != Some(true) => must_exist = Some(false),
            None if is(option, "XX") && must_exist != Some(false) => must_exist = Some(true),
            _ => return Err(syntax_error()),
        }
    }

    let write = put(key, Some(new), lease.unwrap_or(LeaseOption::None), returns_previous);
    let mut step = if returns_previous {
        Step::new(vec![write], first_value)
    } else {
        Step::new(vec![write], |result| if result.succeeded { Frame::OK } else { Frame::Nil })
    };
    if returns_previous && must_exist.is_some() {
        // `GET` returns the value even if `NX` or `XX` prevents the write.
        step.block.or_else.push(read(key));
    }
    Ok(match must_exist {
        None => step,
        Some(true) => step.if_exists(key),
        Some(false) => step.if_missing(key),
    })
}

pub fn setnx(arguments: &[Bytes]) -> Parsed<'_> {
    let write = put(&arguments[1], Some(&arguments[2]), LeaseOption::None, false);
    Ok(Step::new(vec![write], one_if_done).if_missing(&arguments[1]))
}

pub fn setex(arguments: &[Bytes], unit: TimeUnit) -> Parsed<'_> {
    let write = put(&arguments[1], Some(&arguments[3]), unit.positive_lease(&arguments[2])?, false);
    Ok(Step::new(vec![write], |_| Frame::OK))
}

pub fn getset(arguments: &[Bytes]) -> Parsed<'_> {
    let write = put(&arguments[1], Some(&arguments[2]), LeaseOption::None, true);
    Ok(Step::new(vec![write], first_value))
}

pub fn getdel(arguments: &[Bytes]) -> Parsed<'_> {
    Ok(Step::new(vec![delete(&arguments[1], true)], first_value))
}

/// `GETEX key [EX seconds | PX milliseconds | EXAT … | PXAT … | PERSIST]`
pub fn getex(arguments: &[Bytes]) -> Parsed<'_> {
    let key = &arguments[1];
    let lease = match &arguments[2..] {
        [] => return get(arguments),
        [option] if is(option, "PERSIST") => {
            // A key without a TTL is only read, so that a `WATCH` of it holds.
            let mut step = Step::new(vec![put(key, None, LeaseOption::None, true)], first_value);
            step.block.or_else.push(read(key));
            return Ok(step.when(key, Relation::Greater, Operand::Lease(0)));
        }
        [option, time] => TimeUnit::of_option(option).ok_or_else(syntax_error)?.positive_lease(time)?,
        _ => return Err(syntax_error()),
    };
    let write = put(key, None, lease, true);
    Ok(Step::new(vec![write], first_value).if_exists(key))
}

pub fn mget(arguments: &[Bytes]) -> Parsed<'_> {
    let reads = arguments[1..].iter().map(|key| read(key)).collect();
    Ok(Step::new(reads, |result| Frame::Array(found(result).map(value).collect())))
}

fn set_many(arguments: &[Bytes], reply: fn(TxnResult) -> Frame) -> Parsed<'_> {
    let (pairs, []) = arguments[1..].as_chunks::<2>() else {
        return Err(wrong_number(&String::from_utf8_lossy(&arguments[0])));
    };
    Ok(Step::new(pairs.iter().map(|[key, new]| put(key, Some(new), LeaseOption::None, false)).collect(), reply))
}

pub fn mset(arguments: &[Bytes]) -> Parsed<'_> {
    set_many(arguments, |_| Frame::OK)
}

pub fn msetnx(arguments: &[Bytes]) -> Parsed<'_> {
    let mut step = set_many(arguments, one_if_done)?;
    for key in arguments[1..].iter().step_by(2) {
        step = step.if_missing(key);
    }
    Ok(step)
}

pub fn append(arguments: &[Bytes]) -> Parsed<'_> {
    let append = Op::Append { key: (&arguments[1][..]).into(), value: (&arguments[2][..]).into() };
    Ok(Step::new(vec![append], |result| match result.results[..] {
        [OpResult::Appended { length }] => Frame::Integer(length as i64),
        _ => unreachable!("the operation appends"),
    }))
}

pub fn strlen(arguments: &[Bytes]) -> Parsed<'_> {
    Ok(Step::new(vec![read(&arguments[1])], |result| {
        Frame::Integer(found(result).next().flatten().map_or(0, |found| found.value.len() as i64))
    }))
}

/// `GETRANGE key start end`, both included. Negative numbers count from the end.
pub fn getrange(arguments: &[Bytes]) -> Parsed<'_> {
    let start = integer(&arguments[2])?;
    let end = integer(&arguments[3])?;
    Ok(Step::new(vec![read(&arguments[1])], move |result| {
        let whole = found(result).next().flatten().map(|found| found.value).unwrap_or_default();
        let len = whole.len() as i64;
        // Check this first: below, both ends of a reversed range could be clamped to byte 0.
        if start < 0 && end < start {
            return Frame::Bulk(Bytes::new());
        }
        // As in Redis, an index before the start means the first byte, also for `end`.
        let offset = |index: i64| if index < 0 { (len + index).max(0) } else { index };
        let start = offset(start);
        let end = offset(end).saturating_add(1).min(len);
        let part = if start < end { whole.slice(start as usize..end as usize) } else { Bytes::new() };
        Frame::Bulk(part)
    }))
}

/// `INCR`, `DECR` and their variants.
pub fn add(key: &Bytes, by: i64) -> Parsed<'_> {
    Ok(Step::new(vec![Op::Add { key: (&key[..]).into(), by }], |result| match result.results[..] {
        [OpResult::Added { number }] => Frame::Integer(number),
        _ => unreachable!("the operation adds"),
    }))
}

pub fn incrby(arguments: &[Bytes]) -> Parsed<'_> {
    add(&arguments[1], integer(&arguments[2])?)
}

pub fn decrby(arguments: &[Bytes]) -> Parsed<'_> {
    let by = integer(&arguments[2])?.checked_neg();
    add(&arguments[1], by.ok_or_else(|| Frame::error("decrement would overflow"))?)
}
