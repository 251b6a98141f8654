//! Databases as key prefixes. Database 0 is the whole keyspace, and database 1 is `redis/db1/`.
//!
//! Clients never see the prefix: [`Prefix`] adds it to the keys of each command, and strips it from
//! the keys in each reply.

use std::borrow::Cow;

use bytes::Bytes;
use raftkv_store::{Block, KeyEntry, KeyRange, Op, OpResult};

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
            return step;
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
