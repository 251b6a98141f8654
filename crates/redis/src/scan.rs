//! `SCAN`, which iterates over the keys with a cursor, and `RANDOMKEY`.
//!
//! A Redis cursor is a number, but a scan must continue after a key. So the member stores the last
//! key of each page under a random number, and returns that number as the cursor.
//!
//! A member that does not know a cursor, for example after a failover, restarts the scan. That is
//! allowed, because Redis may also return a key twice. An error would be worse: phpredis treats it
//! as the end of the scan.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_memory_budget::{Account, Budget, Cache};
use raftkv_store::{Consistency, Error, KeyRange, Op, Query, Session};

use super::database::{Database, Prefix};
use super::glob;
use super::resp::Frame;
use super::step::{Parsed, Step, integer, is, keys_only, page, syntax_error};

/// The default and the maximum number of keys that one `SCAN` examines.
const COUNT_DEFAULT: u64 = 10;
const COUNT_MAX: u64 = 1000;

/// How often a scan may restart from the first key. The low bits of its cursor hold the count.
/// Without this limit, a scan that changes members at each page would never end.
const RESTARTS_MAX: u64 = 0b111;

/// Maps each cursor to the last key that its scan visited. Cursors are local to this member.
#[derive(Debug)]
pub struct Cursors(Mutex<Cache<u64, CursorPosition>>);

#[derive(Debug)]
struct CursorPosition {
    last: Bytes,
    /// The previous cursor. It stays valid for one more call, so that a client can retry.
    previous: u64,
}

impl Cursors {
    pub fn new(budget: Arc<Budget>) -> Self {
        Cursors(Mutex::new(Cache::new(budget)))
    }

    /// Creates the cursor that follows `previous`, and forgets the one before `previous`. A cursor
    /// is random, so that it differs from the cursors of this member's earlier processes.
    fn create(&self, account: &Account, last: &[u8], previous: u64, restarts: u64) -> u64 {
        // JavaScript clients have 53-bit integers. Cursor 0 means the start or the end of a scan.
        let random = (getrandom::u64().expect("the system has random numbers") >> 11).max(RESTARTS_MAX + 1);
        let number = (random & !RESTARTS_MAX) | restarts;
        let mut positions = self.0.lock();
        if let Some(done) = positions.get(&previous).map(|position| position.previous) {
            positions.remove(&done);
        }
        let user = account.user().unwrap_or_default();
        positions.insert(user, number, CursorPosition { last: Bytes::copy_from_slice(last), previous }, last.len());
        number
    }

    fn find(&self, number: u64) -> Option<Bytes> {
        self.0.lock().get(&number).map(|position| position.last.clone())
    }
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub fn scan<'a>(cursors: &'a Cursors, database: Database, arguments: &[Bytes]) -> Parsed<'a> {
    let prefix = database.prefix()?;
    let ScanRequest { query, pattern, cursor, restarts } = parse(cursors, prefix, arguments)?;
    let step = Step::with_context(vec![Op::Get(query)], move |context, result| {
        let mut page = page(result);
        let account = context.kv.account();
        prefix.strip_all(&mut page.entries);
        let next = match page.entries.last() {
            Some(last) if page.more => cursors.create(account, &last.key, cursor, restarts),
            Some(_) | None => 0,
        };
        match glob::filter(&pattern, page.entries, account) {
            Ok(keys) => Frame::Array(vec![Frame::text(next.to_string()), keys]),
            Err(error) => error,
        }
    });
    Ok(prefix.confine(step))
}

/// `RANDOMKEY`. The member must have passed a read barrier, so that the stale read here sees every
/// acknowledged write.
pub async fn random_key(kv: &Session<'_>, database: Database) -> Result<Frame, Error> {
    let prefix = match database.prefix() {
        Ok(prefix) => prefix,
        Err(error) => return Ok(error),
    };
    let key = kv.random_key(&prefix.ranges(), Consistency::Stale).await?.value;
    Ok(key.map_or(Frame::Nil, |key| Frame::Bulk(prefix.strip(&key))))
}

/// The arguments of `SCAN`.
struct ScanRequest {
    query: Query<'static>,
    pattern: Bytes,
    cursor: u64,
    restarts: u64,
}

fn parse(cursors: &Cursors, prefix: Prefix, arguments: &[Bytes]) -> Result<ScanRequest, Frame> {
    let mut pattern = Bytes::from_static(b"*");
    let mut count = COUNT_DEFAULT;
    let mut wants_strings = true;
    let (options, []) = arguments[2..].as_chunks::<2>() else { return Err(syntax_error()) };
    for [option, value] in options {
        if is(option, "MATCH") {
            pattern = value.clone();
        } else if is(option, "COUNT") {
            let requested = integer(value)?;
            if requested <= 0 {
                return Err(syntax_error());
            }
            count = requested.cast_unsigned().min(COUNT_MAX);
        } else if is(option, "TYPE") {
            wants_strings = is(value, "string");
        } else {
            return Err(syntax_error());
        }
    }

    let keys = KeyRange::Prefix(prefix.key(glob::prefix(&pattern)).into());
    let cursor = integer(&arguments[1]).map_err(|_| Frame::error("invalid cursor"))?.cast_unsigned();
    let restarts = cursor & RESTARTS_MAX;
    let (keys, restarts) = match cursors.find(cursor) {
        Some(last) => (keys.after(&prefix.key(&last)), restarts),
        None if cursor == 0 => (keys, 0),
        None if restarts < RESTARTS_MAX => (keys, restarts + 1),
        None => {
            return Err(Frame::unsupported(
                "this member does not know the cursor; start the scan again and send all of its commands to the same \
                 member",
            ));
        }
    };
    // All values are strings, so another type matches no key.
    let limit = if wants_strings { count } else { 0 };
    Ok(ScanRequest { query: Query { limit, ..keys_only(keys) }, pattern, cursor, restarts })
}
