//! `SCAN`: lists all keys in small parts.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use super::glob;
use super::plan::{integer, is, names, syntax_error};
use super::resp::Frame;
use raftkv_kv::{Consistency, Error, KeyRange, Query, Session};

/// Scans that can go on. Each takes the memory of a key.
const CURSORS_MAX: usize = 10_000;

/// Keys that one `SCAN` looks at.
const COUNT_DEFAULT: u64 = 10;
const COUNT_MAX: u64 = 1000;

/// The last key that each part of a scan has looked at, by the number that the client has got.
///
/// Other members do not know these numbers.
#[derive(Debug, Default)]
pub struct Cursors(Mutex<Places>);

#[derive(Debug, Default)]
struct Places {
    keys: HashMap<u64, Place>,
    /// The oldest first. Some may be gone.
    order: VecDeque<u64>,
}

#[derive(Debug)]
struct Place {
    last: Bytes,
    /// The previous cursor. It stays valid for one more part, so that a client can try again.
    previous: u64,
}

impl Cursors {
    /// Returns a number for this place. It is random, so that one from before a restart is not
    /// taken for another.
    fn keep(&self, last: Bytes, previous: u64) -> u64 {
        // Clients in JavaScript know whole numbers up to 53 bits.
        let number = (getrandom::u64().expect("the system has random numbers") >> 11).max(1);
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Places { keys, order } = &mut *places;
        if let Some(Place { previous, .. }) = keys.get(&previous) {
            let done = *previous;
            keys.remove(&done);
        }
        while keys.len() >= CURSORS_MAX {
            order.pop_front().and_then(|oldest| keys.remove(&oldest));
        }
        if order.len() >= 2 * CURSORS_MAX {
            order.retain(|number| keys.contains_key(number));
        }
        order.push_back(number);
        keys.insert(number, Place { last, previous });
        number
    }

    fn find(&self, number: u64) -> Option<Bytes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).keys.get(&number).map(|place| place.last.clone())
    }
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub async fn scan(kv: &Session<'_>, cursors: &Cursors, arguments: &[Bytes]) -> Result<Frame, Error> {
    let (query, pattern, previous) = match plan(cursors, arguments) {
        Ok(planned) => planned,
        Err(rejection) => return Ok(rejection),
    };
    let page = kv.list(query, Consistency::Linearizable).await.map_err(|rejection| rejection.value)?.value.page;
    let next = match page.entries.last() {
        Some(last) if page.more => cursors.keep(last.key.clone(), previous),
        _ => 0,
    };
    Ok(match glob::filter(&pattern, page.entries.into_iter().map(|entry| entry.key)) {
        Ok(keys) => Frame::Array(vec![Frame::text(next.to_string()), keys]),
        Err(rejection) => rejection,
    })
}

fn plan(cursors: &Cursors, arguments: &[Bytes]) -> Result<(Query<'static>, Bytes, u64), Frame> {
    let (mut pattern, mut count, mut has_type) = (Bytes::from_static(b"*"), COUNT_DEFAULT, true);
    let (options, []) = arguments[2..].as_chunks::<2>() else { return Err(syntax_error()) };
    for [option, value] in options {
        if is(option, "MATCH") {
            pattern = value.clone();
        } else if is(option, "COUNT") {
            count = u64::try_from(integer(value)?).map_err(|_| syntax_error())?.clamp(1, COUNT_MAX);
        } else if is(option, "TYPE") {
            has_type = is(value, "string");
        } else {
            return Err(syntax_error());
        }
    }
    let keys = KeyRange::Prefix(glob::prefix(&pattern).to_vec().into());
    let previous = integer(&arguments[1])?.cast_unsigned();
    let keys = match previous {
        0 => keys,
        number => match cursors.find(number) {
            Some(last) => keys.after(&last),
            None => return Err(Frame::error("this member does not know the cursor; start the scan again with 0")),
        },
    };
    Ok((Query { limit: if has_type { count } else { 0 }, ..names(keys) }, pattern, previous))
}
