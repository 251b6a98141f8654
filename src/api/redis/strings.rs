//! Commands on the values of keys.

use bytes::Bytes;

use super::plan::{
    Planned, Step, TimeUnit, delete, found, get as read, integer, is, one_if_done, put, put_until, syntax_error, value,
};
use super::resp::Frame;
use raftkv_kv::{Attach, Op, OpResult, TxnResult};

pub fn get(arguments: &[Bytes]) -> Planned<'_> {
    Ok(Step::new(vec![read(&arguments[1])], |answer| value(found(answer).next().flatten())))
}

/// `SET key value [NX | XX] [GET] [EX seconds | PX milliseconds | EXAT … | PXAT … | KEEPTTL]`
pub fn set(arguments: &[Bytes]) -> Planned<'_> {
    let (key, new) = (&arguments[1], &arguments[2]);
    let (mut must_exist, mut lease, mut returns) = (None, None, false);
    let mut options = arguments[3..].iter();
    while let Some(option) = options.next() {
        match TimeUnit::of_option(option) {
            Some(unit) if lease.is_none() => lease = Some(unit.lease(options.next().ok_or_else(syntax_error)?)?),
            None if is(option, "KEEPTTL") && lease.is_none() => lease = Some(Some(Attach::Keep { must_exist: false })),
            None if is(option, "GET") => returns = true,
            None if is(option, "NX") && must_exist.is_none() => must_exist = Some(false),
            None if is(option, "XX") && must_exist.is_none() => must_exist = Some(true),
            _ => return Err(syntax_error()),
        }
    }
    let write = put_until(key, Some(new), lease.unwrap_or(Some(Attach::None)), returns);
    let mut step = match returns {
        true => Step::new(vec![write], |answer| value(found(answer).next().flatten())),
        false => Step::new(vec![write], |answer| if answer.succeeded { Frame::OK } else { Frame::Nil }),
    };
    if returns && must_exist.is_some() {
        step.block.or_else.push(read(key));
    }
    Ok(match must_exist {
        None => step,
        Some(true) => step.if_exists(key),
        Some(false) => step.if_missing(key),
    })
}

pub fn setnx(arguments: &[Bytes]) -> Planned<'_> {
    let write = put(&arguments[1], Some(&arguments[2]), Attach::None, false);
    Ok(Step::new(vec![write], one_if_done).if_missing(&arguments[1]))
}

fn set_with_time(arguments: &[Bytes], unit: TimeUnit) -> Planned<'_> {
    let write = put_until(&arguments[1], Some(&arguments[3]), unit.lease(&arguments[2])?, false);
    Ok(Step::new(vec![write], |_| Frame::OK))
}

pub fn setex(arguments: &[Bytes]) -> Planned<'_> {
    set_with_time(arguments, TimeUnit::SECONDS)
}

pub fn psetex(arguments: &[Bytes]) -> Planned<'_> {
    set_with_time(arguments, TimeUnit::MILLIS)
}

pub fn getset(arguments: &[Bytes]) -> Planned<'_> {
    let write = put(&arguments[1], Some(&arguments[2]), Attach::None, true);
    Ok(Step::new(vec![write], |answer| value(found(answer).next().flatten())))
}

pub fn getdel(arguments: &[Bytes]) -> Planned<'_> {
    Ok(Step::new(vec![delete(&arguments[1], true)], |answer| value(found(answer).next().flatten())))
}

/// `GETEX key [EX seconds | PX milliseconds | EXAT … | PXAT … | PERSIST]`
pub fn getex(arguments: &[Bytes]) -> Planned<'_> {
    let key = &arguments[1];
    let lease = match &arguments[2..] {
        [] => return get(arguments),
        [option] if is(option, "PERSIST") => Some(Attach::None),
        [option, time] => TimeUnit::of_option(option).ok_or_else(syntax_error)?.lease(time)?,
        _ => return Err(syntax_error()),
    };
    let write = put_until(key, None, lease, true);
    Ok(Step::new(vec![write], |answer| value(found(answer).next().flatten())).if_exists(key))
}

pub fn mget(arguments: &[Bytes]) -> Planned<'_> {
    let reads = arguments[1..].iter().map(|key| read(key)).collect();
    Ok(Step::new(reads, |answer| Frame::Array(found(answer).map(value).collect())))
}

fn set_many(arguments: &[Bytes], answer: fn(TxnResult) -> Frame) -> Planned<'_> {
    let (pairs, []) = arguments[1..].as_chunks::<2>() else {
        return Err(Frame::error("wrong number of arguments: each key needs a value"));
    };
    Ok(Step::new(pairs.iter().map(|[key, new]| put(key, Some(new), Attach::None, false)).collect(), answer))
}

pub fn mset(arguments: &[Bytes]) -> Planned<'_> {
    set_many(arguments, |_| Frame::OK)
}

pub fn msetnx(arguments: &[Bytes]) -> Planned<'_> {
    let step = set_many(arguments, one_if_done)?;
    Ok(arguments[1..].iter().step_by(2).fold(step, |step, key| step.if_missing(key)))
}

pub fn append(arguments: &[Bytes]) -> Planned<'_> {
    let append = Op::Append { key: (&arguments[1][..]).into(), value: (&arguments[2][..]).into() };
    Ok(Step::new(vec![append], |answer| match answer.results[..] {
        [OpResult::Appended { length }] => Frame::Integer(length as i64),
        _ => unreachable!("the operation appends"),
    }))
}

pub fn strlen(arguments: &[Bytes]) -> Planned<'_> {
    Ok(Step::new(vec![read(&arguments[1])], |answer| {
        Frame::Integer(found(answer).next().flatten().map_or(0, |found| found.value.len() as i64))
    }))
}

/// `GETRANGE key start end`, both included. Negative numbers count from the end.
pub fn getrange(arguments: &[Bytes]) -> Planned<'_> {
    let (start, end) = (integer(&arguments[2])?, integer(&arguments[3])?);
    Ok(Step::new(vec![read(&arguments[1])], move |answer| {
        let whole = found(answer).next().flatten().map(|found| found.value).unwrap_or_default();
        let len = whole.len() as i64;
        if start < 0 && end < start {
            return Frame::Bulk(Bytes::new());
        }
        let place = |index: i64| if index < 0 { (len + index).max(0) } else { index };
        let (start, end) = (place(start), place(end).saturating_add(1).min(len));
        // -100 is before the first byte, and an end there selects nothing but that byte.
        let part = if start < end { whole.slice(start as usize..end as usize) } else { Bytes::new() };
        Frame::Bulk(part)
    }))
}

fn add(key: &Bytes, by: i64) -> Planned<'_> {
    Ok(Step::new(vec![Op::Add { key: (&key[..]).into(), by }], |answer| match answer.results[..] {
        [OpResult::Added { number }] => Frame::Integer(number),
        _ => unreachable!("the operation adds"),
    }))
}

pub fn incr(arguments: &[Bytes]) -> Planned<'_> {
    add(&arguments[1], 1)
}

pub fn decr(arguments: &[Bytes]) -> Planned<'_> {
    add(&arguments[1], -1)
}

pub fn incrby(arguments: &[Bytes]) -> Planned<'_> {
    add(&arguments[1], integer(&arguments[2])?)
}

pub fn decrby(arguments: &[Bytes]) -> Planned<'_> {
    let by = integer(&arguments[2])?.checked_neg();
    add(&arguments[1], by.ok_or_else(|| Frame::error("decrement would overflow"))?)
}
