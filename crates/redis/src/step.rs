//! Translates a command into a [`Step`]: one block of a transaction, and its reply.
//!
//! A *block* has conditions, the operations to run if they hold, and those to run otherwise. For
//! example, `SETNX k v` has the condition that `k` is missing, and one put. This module also has
//! the functions with which the commands parse arguments and build operations and replies.

use bytes::Bytes;
use raftkv_store::{
    Block, Compare, KeyRange, KeyValue, LeaseOption, Op, OpResult, Operand, Page, Query, Relation, Session, StoreTime,
    TxnResult,
};

use super::resp::Frame;

/// The operations of a command, and the function that builds its reply.
pub struct Step<'a> {
    pub block: Block<'a>,
    pub reply: ToReply<'a>,
}

/// Converts a block's result to a reply.
pub type ToReply<'a> = Box<dyn FnOnce(ReplyContext<'_>, TxnResult) -> Frame + Send + 'a>;

/// What a reply may depend on besides its result.
#[derive(Clone, Copy)]
pub struct ReplyContext<'a> {
    pub kv: Session<'a>,
    /// The time, if the command runs in a script.
    pub script_time: Option<StoreTime>,
}

impl ReplyContext<'_> {
    pub fn now(&self) -> StoreTime {
        self.script_time.unwrap_or_else(|| self.kv.time())
    }
}

/// A step, or the error reply for invalid arguments.
pub type Parsed<'a> = Result<Step<'a>, Frame>;

impl<'a> Step<'a> {
    pub fn new(ops: Vec<Op<'a>>, reply: impl FnOnce(TxnResult) -> Frame + Send + 'a) -> Self {
        Step::with_context(ops, |_, result| reply(result))
    }

    /// Like [`Step::new`], for a reply that needs a context.
    pub fn with_context(
        ops: Vec<Op<'a>>,
        reply: impl FnOnce(ReplyContext<'_>, TxnResult) -> Frame + Send + 'a,
    ) -> Self {
        Step { block: Block { then: ops, ..Block::default() }, reply: Box::new(reply) }
    }

    /// Does nothing unless the key exists. A missing key has version 0.
    pub fn if_exists(self, key: &'a [u8]) -> Self {
        self.when(key, Relation::Greater, Operand::Version(0))
    }

    /// Does nothing if the key exists.
    pub fn if_missing(self, key: &'a [u8]) -> Self {
        self.when(key, Relation::Equal, Operand::Version(0))
    }

    /// Does nothing unless this holds for the key.
    pub fn when(mut self, key: &'a [u8], relation: Relation, operand: Operand<'a>) -> Self {
        self.block.when.push(Compare { keys: KeyRange::One(key.into()), relation, operand });
        self
    }
}

pub fn get(key: &[u8]) -> Op<'_> {
    Op::Get(Query::new(KeyRange::One(key.into())))
}

/// Returns a read of keys without their values.
pub fn keys_only(keys: KeyRange<'_>) -> Query<'_> {
    Query { keys_only: true, ..Query::new(keys) }
}

/// Returns a put. Without a `value`, the key keeps its value. With `prev`, the result includes the
/// previous value.
pub fn put<'a>(key: &'a [u8], value: Option<&'a [u8]>, lease: LeaseOption, prev: bool) -> Op<'a> {
    Op::Put { key: key.into(), value: value.map(Into::into), lease, prev }
}

pub fn delete(key: &[u8], prev: bool) -> Op<'_> {
    Op::Delete { keys: KeyRange::One(key.into()), prev }
}

/// Returns the value that each operation of a block has read or replaced.
pub fn found(result: TxnResult) -> impl Iterator<Item = Option<KeyValue>> {
    result.results.into_iter().map(|result| match result {
        OpResult::Got(page) => page.entries.into_iter().next().map(|entry| entry.found),
        OpResult::Put { prev } => prev,
        OpResult::Deleted { prev, .. } => prev.into_iter().next().map(|entry| entry.found),
        OpResult::Added { .. } | OpResult::Appended { .. } | OpResult::Txn(_) => None,
    })
}

/// Returns the result of a block's only read.
pub fn page(result: TxnResult) -> Page {
    let Some(OpResult::Got(page)) = result.results.into_iter().next() else { unreachable!("the operation reads") };
    page
}

pub fn value(found: Option<KeyValue>) -> Frame {
    found.map_or(Frame::Nil, |found| Frame::Bulk(found.value))
}

/// Returns 1 if the block ran an operation, and 0 otherwise.
pub fn one_if_done(result: TxnResult) -> Frame {
    Frame::Integer(i64::from(!result.results.is_empty()))
}

pub fn integer(text: &[u8]) -> Result<i64, Frame> {
    let invalid = || Frame::error("value is not an integer or out of range");
    let text = std::str::from_utf8(text).map_err(|_| invalid())?;
    // Rust accepts a plus sign, but Redis does not.
    if text.starts_with('+') {
        return Err(invalid());
    }
    text.parse().map_err(|_| invalid())
}

/// Returns whether an argument is this word, in any case.
pub fn is(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

pub fn wrong_number(name: &str) -> Frame {
    Frame::error(format!("wrong number of arguments for '{}' command", name.to_lowercase()))
}

pub fn syntax_error() -> Frame {
    Frame::error("syntax error")
}

pub fn invalid_expire_time() -> Frame {
    Frame::error("invalid expire time")
}

/// Returns the error for a subcommand that is unknown or has the wrong arguments.
pub fn unknown_subcommand(arguments: &[Bytes], command: &str, supported: &[&str]) -> Frame {
    let subcommand = &arguments[1];
    match supported.iter().find(|name| is(subcommand, name)) {
        Some(name) => wrong_number(&format!("{command}|{name}")),
        None => {
            let supported = supported.join(", ");
            Frame::unsupported(format!("unknown subcommand {}; {command} supports only {supported}", quote(subcommand)))
        }
    }
}

/// Returns the start of an argument, for an error message.
pub fn quote(argument: &[u8]) -> String {
    format!("'{}'", argument[..argument.len().min(64)].escape_ascii())
}

/// The longest TTL. As in Redis, the current Unix time plus a TTL must fit into an `i64`. The
/// margin of 2^42 ms leaves room for any Unix time until the year 2109.
const TTL_MILLIS_MAX: i64 = i64::MAX - (1 << 42);

/// The unit of a time argument in milliseconds, and whether it is a Unix time.
#[derive(Debug, Clone, Copy)]
pub struct TimeUnit {
    millis: i64,
    is_timestamp: bool,
}

impl TimeUnit {
    pub const SECONDS: TimeUnit = TimeUnit { millis: 1000, is_timestamp: false };
    pub const MILLIS: TimeUnit = TimeUnit { millis: 1, is_timestamp: false };
    pub const UNIX_SECONDS: TimeUnit = TimeUnit { millis: 1000, is_timestamp: true };
    pub const UNIX_MILLIS: TimeUnit = TimeUnit { millis: 1, is_timestamp: true };

    /// Returns the unit of an option of `SET` or `GETEX`.
    pub fn of_option(argument: &Bytes) -> Option<Self> {
        let units =
            [("EX", Self::SECONDS), ("PX", Self::MILLIS), ("EXAT", Self::UNIX_SECONDS), ("PXAT", Self::UNIX_MILLIS)];
        units.into_iter().find(|(word, _)| is(argument, word)).map(|(_, unit)| unit)
    }

    /// Returns the time that is left at `now`, in milliseconds. The result is zero or negative if
    /// the time has passed.
    pub fn millis_left(self, text: &[u8], now: StoreTime) -> Result<i64, Frame> {
        Ok(self.millis(text)?.saturating_sub_unsigned(if self.is_timestamp { now.unix_millis } else { 0 }))
    }

    /// Returns the lease of a key, or `None` if the number is not positive.
    pub fn lease(self, text: &[u8]) -> Result<Option<LeaseOption>, Frame> {
        let millis = self.millis(text)?;
        if millis <= 0 {
            return Ok(None);
        }
        let millis = millis.cast_unsigned();
        Ok(Some(if self.is_timestamp { LeaseOption::UnixMillis(millis) } else { LeaseOption::TtlMillis(millis) }))
    }

    /// Like [`TimeUnit::lease`], but the number must be positive.
    pub fn positive_lease(self, text: &[u8]) -> Result<LeaseOption, Frame> {
        self.lease(text)?.ok_or_else(invalid_expire_time)
    }

    fn millis(self, text: &[u8]) -> Result<i64, Frame> {
        let millis = integer(text)?.checked_mul(self.millis).ok_or_else(invalid_expire_time)?;
        if !self.is_timestamp && millis > TTL_MILLIS_MAX {
            return Err(invalid_expire_time());
        }
        Ok(millis)
    }
}
