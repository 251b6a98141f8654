//! Databases as key prefixes. Database 1 is `redis/db1/`, and database 0 has no prefix.
//!
//! Clients never see the prefix: [`Prefix`] adds it to the keys of each command, and strips it from
//! the keys in each reply.
//!
//! Database 0 shares its keys with HTTP and etcd clients. Its ranges are the gaps between the other
//! databases, so that `KEYS`, `SCAN` or `FLUSHDB` never reach the keys of another application.

use std::borrow::Cow;
use std::sync::LazyLock;

use bytes::Bytes;
use raftkv_store::{Block, KeyEntry, KeyRange, Op, OpResult, Page, Query};

use super::resp::Frame;
use super::step::{Step, ToReply, integer};

/// The prefix of each database. Stored keys depend on them, so they must never change.
pub const PREFIXES: [&str; 16] = [
    "",
    "redis/db1/",
    "redis/db2/",
    "redis/db3/",
    "redis/db4/",
    "redis/db5/",
    "redis/db6/",
    "redis/db7/",
    "redis/db8/",
    "redis/db9/",
    "redis/db10/",
    "redis/db11/",
    "redis/db12/",
    "redis/db13/",
    "redis/db14/",
    "redis/db15/",
];

/// The ranges of the databases from 1 on, in key order.
static PREFIXED_RANGES: LazyLock<Vec<KeyRange<'static>>> = LazyLock::new(|| {
    let mut prefixes = PREFIXES[1..].to_vec();
    prefixes.sort_unstable();
    prefixes.into_iter().map(|prefix| KeyRange::Prefix(prefix.as_bytes().into())).collect()
});

/// The part of the keyspace that a connection's commands work on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Database {
    /// `None` after a failed `SELECT`. Some clients ignore the error, and would then overwrite the
    /// keys of another database.
    number: Option<u8>,
    /// Whether a command may delete the whole keyspace: `--redis-allow-flush`.
    allows_flush: bool,
}

impl Database {
    /// Returns database 0.
    pub fn new(allows_flush: bool) -> Self {
        Database { number: Some(0), allows_flush }
    }

    pub fn number(self) -> Option<u8> {
        self.number
    }

    /// Returns the database that an argument of `SELECT` names.
    pub fn select(self, number: &[u8]) -> Result<Self, Frame> {
        match u8::try_from(integer(number)?) {
            Ok(number) if usize::from(number) < PREFIXES.len() => Ok(Database { number: Some(number), ..self }),
            Ok(_) | Err(_) => Err(Frame::error("DB index is out of range")),
        }
    }

    /// Rejects all access to keys until the next `SELECT`.
    pub fn deselect(&mut self) {
        self.number = None;
    }

    /// Returns database 0, with the same `allows_flush`.
    pub fn reset(self) -> Self {
        Database::new(self.allows_flush)
    }

    pub fn prefix(self) -> Result<Prefix, Frame> {
        let Some(number) = self.number else {
            return Err(Frame::unsupported(
                "no database is selected because SELECT failed or was not applied; select one from 0 to 15",
            ));
        };
        Ok(Prefix(PREFIXES[usize::from(number)].as_bytes()))
    }

    /// Checks that `FLUSHDB` may delete the keys of this database.
    pub fn check_flush(self) -> Result<(), Frame> {
        if self.number == Some(0) && !self.allows_flush {
            return Err(Frame::unsupported(
                "FLUSHALL, and FLUSHDB on database 0, would also delete the keys of etcd and HTTP clients; \
                 use FLUSHDB on another database (SELECT 1), or start the server with --redis-allow-flush",
            ));
        }
        Ok(())
    }
}

/// Converts between the keys that a client sees and the keys in the store.
#[derive(Debug, Clone, Copy)]
pub struct Prefix(&'static [u8]);

impl Prefix {
    /// Returns the prefixes of all databases, by their number.
    pub fn all() -> [Prefix; PREFIXES.len()] {
        PREFIXES.map(|prefix| Prefix(prefix.as_bytes()))
    }

    /// Returns the stored ranges that make up the database, in key order.
    pub fn ranges(self) -> Vec<KeyRange<'static>> {
        self.parts_of(&KeyRange::Prefix(self.0.into()))
    }

    /// Returns the parts of a stored range that belong to no other database, in key order.
    fn parts_of(self, keys: &KeyRange<'_>) -> Vec<KeyRange<'static>> {
        if !self.0.is_empty() {
            return vec![keys.to_static()];
        }
        let mut parts = Vec::new();
        let mut rest = keys.to_static();
        for other in PREFIXED_RANGES.iter() {
            if other.contains(rest.start()) || rest.contains(other.start()) {
                parts.push(rest.before(other.start()));
                rest =
                    KeyRange::Span { start: other.end().unwrap_or_default().into(), end: rest.end().map(Cow::Owned) };
            }
        }
        parts.push(rest);
        parts.retain(|part| part.reaches(part.start()));
        parts
    }

    /// Limits a step whose operation reads or deletes a stored range to the keys of this database.
    /// The reply function of a read still gets one page.
    pub fn confine(self, Step { mut block, reply }: Step<'_>) -> Step<'_> {
        match &block.then[..] {
            [Op::Delete { keys, prev }] if !matches!(keys, KeyRange::One(_)) => {
                block.then = self.parts_of(keys).into_iter().map(|keys| Op::Delete { keys, prev: *prev }).collect();
                Step { block, reply }
            }
            [Op::Get(query)] if !matches!(query.keys, KeyRange::One(_)) => {
                let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
                let read = |keys| Op::Get(Query { keys, ..query.clone() });
                block.then = self.parts_of(&query.keys).into_iter().map(read).collect();
                let reply: ToReply<'_> = Box::new(move |context, mut done| {
                    done.results = vec![OpResult::Got(join_pages(done.results, limit))];
                    reply(context, done)
                });
                Step { block, reply }
            }
            _ => Step { block, reply },
        }
    }

    /// Returns the stored name of a key.
    pub fn key(self, key: &[u8]) -> Vec<u8> {
        [self.0, key].concat()
    }

    /// Returns the client's name for a stored key of this database.
    pub fn strip(self, key: &Bytes) -> Bytes {
        key.slice(self.0.len()..)
    }

    pub fn strip_all(self, entries: &mut [KeyEntry]) {
        if !self.0.is_empty() {
            entries.iter_mut().for_each(|entry| entry.key = self.strip(&entry.key));
        }
    }

    /// Moves a step into the database. Its reply function still sees the client's names.
    pub fn step(self, step: Step<'_>) -> Step<'_> {
        if self.0.is_empty() {
            return self.confine(step);
        }
        let Step { mut block, reply } = step;
        self.add_to_block(&mut block);
        let reply: ToReply<'_> = Box::new(move |context, mut done| {
            for result in &mut done.results {
                if let OpResult::Got(page) = result {
                    self.strip_all(&mut page.entries);
                }
            }
            reply(context, done)
        });
        Step { block, reply }
    }

    fn add_to_block(self, block: &mut Block<'_>) {
        block.when.iter_mut().for_each(|compare| self.add_to_range(&mut compare.keys));
        for op in block.then.iter_mut().chain(&mut block.or_else) {
            match op {
                Op::Put { key, .. } | Op::Add { key, .. } | Op::Append { key, .. } => *key = Cow::Owned(self.key(key)),
                Op::Delete { keys, .. } => self.add_to_range(keys),
                Op::Get(query) => self.add_to_range(&mut query.keys),
                // These refer to other blocks, and have no keys of their own.
                Op::Txn(_) | Op::Step(_) => {}
            }
        }
    }

    fn add_to_range(self, keys: &mut KeyRange<'_>) {
        match keys {
            KeyRange::One(key) | KeyRange::Prefix(key) => *key = Cow::Owned(self.key(key)),
            KeyRange::Span { .. } => unreachable!("a command names keys or a prefix: {keys:?}"),
        }
    }
}

/// Joins the pages of consecutive ranges into one page with at most `limit` entries.
fn join_pages(results: Vec<OpResult>, limit: usize) -> Page {
    let mut joined = Page::default();
    for result in results {
        let OpResult::Got(mut page) = result else { unreachable!("the operation reads: {result:?}") };
        joined.entries.append(&mut page.entries);
        joined.more |= page.more;
        joined.count = page.count.map(|count| count + joined.count.unwrap_or(0));
    }
    joined.more |= joined.entries.len() > limit;
    joined.entries.truncate(limit);
    joined
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NAME: &str = "(a|z|redis/|redis/db[0129]{0,2}[./0]?a?)?";

    proptest! {
        #[test]
        fn database_0_has_the_keys_of_no_other(start in NAME, cursor in proptest::option::of(NAME), key in NAME) {
            let matching = KeyRange::Prefix(start.as_bytes().into());
            let keys = cursor.map_or(matching.clone(), |cursor| matching.after(cursor.as_bytes()));
            let parts = Prefix(b"").parts_of(&keys);
            let is_own = keys.contains(key.as_bytes()) && !PREFIXES[1..].iter().any(|other| key.starts_with(other));
            prop_assert_eq!(parts.iter().filter(|part| part.contains(key.as_bytes())).count(), usize::from(is_own));
            prop_assert!(parts.is_sorted_by_key(KeyRange::start));
        }
    }
}
