//! What a command does in the store: a [`Step`], which translates to one block of a transaction.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;

use super::resp::Frame;
use raftkv_kv::{
    Attach, Block, Compare, Consistency, Error, KeyRange, KeyValue, Op, OpResult, Operand, Query, Relation, Session,
    TxnResult, Write,
};

/// Longest time to live: 3660 days.
const TTL_MILLIS_MAX: i64 = 3660 * 24 * 3_600_000;

/// The operations of a command, and the function that makes its answer.
pub struct Step<'a> {
    pub block: Block<'a>,
    pub answer: Answer<'a>,
}

/// Makes an answer from what a block did. `TTL` also needs the time that leases have left.
pub type Answer<'a> = Box<dyn FnOnce(&Leases<'_>, TxnResult) -> Frame + Send + 'a>;

/// Looks up the time that leases have left.
pub struct Leases<'a> {
    kv: Session<'a>,
    /// The milliseconds that some leases had left before the block ran. It may have ended them.
    before: Vec<(u64, u64)>,
}

impl<'a> Leases<'a> {
    pub fn now(kv: Session<'a>) -> Self {
        Leases { kv, before: Vec::new() }
    }

    /// Notes how long the lease of a key goes on.
    pub async fn note(&mut self, key: &[u8]) -> Result<(), Error> {
        let found = self.kv.get(key, None, Consistency::Stale).await.map_err(|rejection| rejection.value)?.value;
        let lease = found.map_or(0, |found| found.revisions.lease);
        self.before.extend(self.kv.time_left(lease).map(|left_millis| (lease, left_millis)));
        Ok(())
    }

    pub fn left_millis(&self, lease: u64) -> u64 {
        let before = || self.before.iter().find(|(known, _)| *known == lease).map(|(_, left_millis)| *left_millis);
        self.kv.time_left(lease).or_else(before).unwrap_or(0)
    }
}

/// A step, or what the client has typed wrong.
pub type Planned<'a> = Result<Step<'a>, Frame>;

impl<'a> Step<'a> {
    pub fn new(ops: Vec<Op<'a>>, answer: impl FnOnce(TxnResult) -> Frame + Send + 'a) -> Self {
        Step { block: Block { then: ops, ..Block::default() }, answer: Box::new(|_, done| answer(done)) }
    }

    /// Does nothing unless the key exists.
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

    /// Returns the key if the step only reads one.
    pub fn read_key(&self) -> Option<&[u8]> {
        match (&self.block.when[..], &self.block.then[..]) {
            ([], [Op::Get(Query { keys: KeyRange::One(key), .. })]) => Some(key),
            _ => None,
        }
    }

    pub fn is_read(&self) -> bool {
        self.block.ops().all(|op| matches!(op, Op::Get(_)))
    }

    /// Returns whether the answer may have values in it, so that many answers together would take
    /// much memory.
    pub fn returns_values(&self) -> bool {
        let has_value =
            |op: &Op<'_>| matches!(op, Op::Get(_) | Op::Put { prev: true, .. } | Op::Delete { prev: true, .. });
        self.block.ops().any(has_value)
    }
}

/// Returns the write of a block. Most only set one key, which the log stores shorter.
pub fn write(block: Block<'_>) -> Write<'_> {
    match (&block.when[..], &block.then[..]) {
        (
            [],
            &[
                Op::Put {
                    key: Cow::Borrowed(key),
                    value: Some(Cow::Borrowed(value)),
                    lease: Attach::None,
                    prev: false,
                },
            ],
        ) => Write::Put { key, value },
        _ => Write::Txn(vec![block]),
    }
}

pub fn get(key: &[u8]) -> Op<'_> {
    Op::Get(Query::new(KeyRange::One(key.into())))
}

/// Returns a read of keys without their values.
pub fn names(keys: KeyRange<'_>) -> Query<'_> {
    Query { keys_only: true, ..Query::new(keys) }
}

pub fn put<'a>(key: &'a [u8], value: Option<&'a [u8]>, lease: Attach, prev: bool) -> Op<'a> {
    Op::Put { key: key.into(), value: value.map(Into::into), lease, prev }
}

pub fn delete(key: &[u8], prev: bool) -> Op<'_> {
    Op::Delete { keys: KeyRange::One(key.into()), prev }
}

/// Writes a key, or deletes it if the time of its lease has passed.
pub fn put_until<'a>(key: &'a [u8], value: Option<&'a [u8]>, lease: Option<Attach>, prev: bool) -> Op<'a> {
    match lease {
        Some(lease) => put(key, value, lease, prev),
        None => delete(key, prev),
    }
}

/// Returns the keys that each read of a block has found, one after the other.
pub fn found(answer: TxnResult) -> impl Iterator<Item = Option<KeyValue>> {
    answer.results.into_iter().map(|result| match result {
        OpResult::Got(page) => page.entries.into_iter().next().map(|entry| entry.found),
        OpResult::Put { prev } => prev,
        OpResult::Deleted { prev, .. } => prev.into_iter().next().map(|entry| entry.found),
        _ => None,
    })
}

pub fn value(found: Option<KeyValue>) -> Frame {
    found.map_or(Frame::Nil, |found| Frame::Bulk(found.value))
}

/// Answers 1 if the block has done something, and otherwise 0.
pub fn one_if_done(answer: TxnResult) -> Frame {
    Frame::Integer(i64::from(!answer.results.is_empty()))
}

pub fn integer(text: &[u8]) -> Result<i64, Frame> {
    let number =
        std::str::from_utf8(text).ok().filter(|text| !text.starts_with('+')).and_then(|text| text.parse().ok());
    number.ok_or_else(|| Frame::error("value is not an integer or out of range"))
}

/// Returns whether an argument is this word, in any case.
pub fn is(argument: &Bytes, word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

pub fn syntax_error() -> Frame {
    Frame::error("syntax error")
}

/// A time as a client gives it: its unit in milliseconds, and whether it is a Unix time.
#[derive(Clone, Copy)]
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

    /// Returns the time that is left, in milliseconds. It is not positive if the time has passed.
    ///
    /// A Unix time is compared with the clock of this member.
    pub fn millis_left(self, text: &[u8]) -> Result<i64, Frame> {
        let invalid = || Frame::error("invalid expire time");
        let millis = integer(text)?.checked_mul(self.millis).ok_or_else(invalid)?;
        let start = match self.is_timestamp {
            true => SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64),
            false => 0,
        };
        let left = millis.checked_sub(start).ok_or_else(invalid)?;
        if left > TTL_MILLIS_MAX { Err(Frame::error("invalid expire time: at most 3660 days")) } else { Ok(left) }
    }

    /// Returns the lease of a key that is written now, or `None` for a Unix time that has passed.
    /// The number must be positive.
    pub fn lease(self, text: &[u8]) -> Result<Option<Attach>, Frame> {
        match self.millis_left(text)? {
            left @ 1.. => Ok(Some(Attach::TtlMillis(left as u64))),
            _ if self.is_timestamp && integer(text)? > 0 => Ok(None),
            _ => Err(Frame::error("invalid expire time")),
        }
    }
}
