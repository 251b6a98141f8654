//! Commands whose write depends on what they read.
//!
//! They are scripts written in Rust: each calls plain commands on a [`CommandContext`], and the
//! service commits their writes atomically.

use bytes::Bytes;
use raftkv_store::{Block, Expiry, KeyRange, Op};

use super::CommandContext;
use crate::errors::error_reply;
use crate::resp::Frame;
use crate::step::{TimeUnit, is, keys_only, page, quote};

/// `RENAME key newkey`
pub fn rename(context: &mut CommandContext<'_, '_>, arguments: &[Bytes]) -> Result<Frame, Frame> {
    move_key(context, arguments, &[]).map(|_| Frame::OK)
}

/// `RENAMENX key newkey`
pub fn renamenx(context: &mut CommandContext<'_, '_>, arguments: &[Bytes]) -> Result<Frame, Frame> {
    move_key(context, arguments, &[b"NX"]).map(|is_moved| Frame::Integer(is_moved.into()))
}

/// Moves a value and its expiry, with these options of `SET`. Returns whether it did.
fn move_key(context: &mut CommandContext<'_, '_>, arguments: &[Bytes], options: &[&[u8]]) -> Result<bool, Frame> {
    let from = &arguments[1];
    let to = &arguments[2];
    let Frame::Bulk(value) = context.call(&[b"GET", from])? else { return Err(Frame::error("no such key")) };
    if from == to {
        return Ok(false);
    }

    let expiry = expiry_option(context, from)?;
    let mut set = [&[b"SET", &to[..], &value], options].concat();
    if let Some((option, millis)) = &expiry {
        set.extend([option.as_bytes(), millis.as_bytes()]);
    }
    let is_set = context.call(&set)? == Frame::OK;
    if is_set {
        context.call(&[b"DEL", from])?;
    }
    Ok(is_set)
}

/// Returns the option of `SET`, with its argument, that gives another key the expiry of this one.
///
/// An absolute deadline must stay absolute, because an outage would extend a relative TTL.
fn expiry_option(context: &mut CommandContext<'_, '_>, key: &[u8]) -> Result<Option<(&'static str, String)>, Frame> {
    let stored_key = KeyRange::One(context.database.prefix()?.key(key).into());
    let read = Block { then: vec![Op::Get(keys_only(stored_key))], ..Block::default() };
    let result = context.txn.run(read).map_err(|error| error_reply(error.into()))?;
    if let Some(Expiry::Absolute { deadline }) = page(result).expiry {
        return Ok(Some(("PXAT", deadline.0.to_string())));
    }
    Ok(ttl_millis(context, key)?.map(|left| ("PX", left.to_string())))
}

/// `INCRBYFLOAT key increment`
pub fn incrbyfloat(context: &mut CommandContext<'_, '_>, arguments: &[Bytes]) -> Result<Frame, Frame> {
    let key = &arguments[1];
    let increment = &arguments[2];
    let old = if let Frame::Bulk(value) = context.call(&[b"GET", key])? { value } else { Bytes::from_static(b"0") };
    let sum = add_floats(&old, increment)?;
    context.call(&[b"SET", key, sum.as_bytes(), b"KEEPTTL"])?;
    Ok(Frame::text(sum))
}

fn add_floats(one: &[u8], other: &[u8]) -> Result<String, Frame> {
    let float = |text| {
        let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
        number.filter(|number| !number.is_nan()).ok_or_else(|| Frame::error("value is not a valid float"))
    };
    let one = float(one)?;
    let other = float(other)?;
    let sum = one + other;
    if !sum.is_finite() {
        return Err(Frame::error("increment would produce NaN or Infinity"));
    }
    // Redis computes with more bits than it prints, so 0.1 + 0.2 is 0.3. A decimal sum has no more
    // decimal places than its operands, so rounding to those removes the binary error, too.
    let places = |number: f64| number.to_string().split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let rounded: f64 = format!("{sum:.*}", places(one).max(places(other))).parse().expect("it was a float");
    // Adding zero turns -0 into 0.
    Ok((rounded + 0.0).to_string())
}

/// `EXPIRE key time [XX] GT | LT`, and its variants. A key without a TTL counts as living forever.
pub fn expire_if(context: &mut CommandContext<'_, '_>, arguments: &[Bytes], unit: TimeUnit) -> Result<Frame, Frame> {
    // `plain` is the command without its options. These always include `GT` or `LT`.
    let (plain, options) = arguments.split_at(3);
    let known = ["NX", "XX", "GT", "LT"];
    if let Some(unknown) = options.iter().find(|option| !known.iter().any(|word| is(option, word))) {
        return Err(Frame::error(format!("Unsupported option {}", quote(unknown).trim_matches('\''))));
    }
    let [nx, xx, gt, lt] = known.map(|word| options.iter().any(|option| is(option, word)));
    if nx {
        return Err(Frame::error("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(Frame::error("GT and LT options at the same time are not compatible"));
    }

    let new = unit.millis_left(&plain[2], context.txn.time())?;
    let applies = match ttl_millis(context, &plain[1])? {
        Some(old) if gt => new > old,
        Some(old) => new < old,
        None => lt && !xx,
    };
    let may_write = true;
    if applies { context.dispatch(plain, may_write) } else { Ok(Frame::Integer(0)) }
}

/// Returns the remaining TTL of a key, or `None` if it has none or is missing.
fn ttl_millis(context: &mut CommandContext<'_, '_>, key: &[u8]) -> Result<Option<i64>, Frame> {
    let Frame::Integer(left @ 0..) = context.call(&[b"PTTL", key])? else { return Ok(None) };
    Ok(Some(left))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn float_sum_has_no_binary_error() {
        for (one, other, sum) in [
            ("0.1", "0.2", "0.3"),
            ("10.50", "0.1", "10.6"),
            ("5.0e3", "2.0e2", "5200"),
            ("1000.1", "-1000", "0.1"),
            ("-0", "-0", "0"),
            ("1e20", "0", "100000000000000000000"),
        ] {
            assert_eq!(add_floats(one.as_bytes(), other.as_bytes()), Ok(sum.to_owned()));
        }
        for invalid in ["", " 1", "one", "nan", "inf"] {
            assert!(add_floats(b"1", invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}
