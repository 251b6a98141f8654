//! Builds transactions from arbitrary bytes.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};

use super::{Compare, Keys, Op, OpAdd, OpAppend, OpPut, Relation, Txn};

impl Txn {
    /// Returns a transaction without conditions or operations.
    pub fn new() -> Self {
        Txn::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, condition: Compare) -> Self {
        self.when.push(condition);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    #[must_use]
    pub fn then(mut self, op: Op) -> Self {
        self.then.push(op);
        self
    }

    /// Adds an operation that runs if a condition does not hold.
    #[must_use]
    pub fn or_else(mut self, op: Op) -> Self {
        self.or_else.push(op);
        self
    }
}

impl Compare {
    /// Holds if the key has this value.
    pub fn value(keys: impl Into<Keys>, value: impl AsRef<[u8]>) -> Self {
        Compare { value_base64: base64(value), ..Compare::of(keys.into()) }
    }

    /// Holds if the key exists.
    pub fn exists(keys: impl Into<Keys>) -> Self {
        Compare { exists: Some(true), ..Compare::of(keys.into()) }
    }

    /// Holds if the key does not exist.
    pub fn absent(keys: impl Into<Keys>) -> Self {
        Compare { exists: Some(false), ..Compare::of(keys.into()) }
    }

    /// Holds if this revision has created the key. A missing key has revision 0.
    pub fn create_revision(keys: impl Into<Keys>, revision: u64) -> Self {
        Compare { create_revision: Some(revision), ..Compare::of(keys.into()) }
    }

    /// Holds if the last write of the key had this revision. A missing key has revision 0.
    pub fn mod_revision(keys: impl Into<Keys>, revision: u64) -> Self {
        Compare { mod_revision: Some(revision), ..Compare::of(keys.into()) }
    }

    /// Holds if the key was written this many times since it was created.
    pub fn version(keys: impl Into<Keys>, version: u64) -> Self {
        Compare { version: Some(version), ..Compare::of(keys.into()) }
    }

    /// Holds if the key has this lease.
    pub fn lease(keys: impl Into<Keys>, lease: u64) -> Self {
        Compare { lease: Some(lease), ..Compare::of(keys.into()) }
    }

    /// Compares with another relation than equality. For example,
    /// `Compare::version("a", 3).is(Relation::Less)` holds if the version of `a` is less than 3.
    #[must_use]
    pub fn is(self, relation: Relation) -> Self {
        Compare { is: relation, ..self }
    }

    fn of(Keys { key, key_base64, prefix, start, end, .. }: Keys) -> Self {
        Compare { key, key_base64, prefix, start, end, ..Compare::default() }
    }
}

impl Op {
    /// Sets a key. For a lease or a TTL, use [`Op::Put`] with [`OpPut::new`].
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Op::Put(OpPut::new(key, value))
    }

    /// Deletes a key, or a range such as [`Keys::prefix`].
    pub fn delete(keys: impl Into<Keys>) -> Self {
        Op::Delete(keys.into())
    }

    /// Reads a key, or a range such as [`Keys::prefix`].
    pub fn get(keys: impl Into<Keys>) -> Self {
        Op::Get(keys.into())
    }

    /// Adds to a number. A missing key counts as 0.
    pub fn add(key: impl AsRef<[u8]>, by: i64) -> Self {
        Op::Add(OpAdd { key: None, key_base64: base64(key), by })
    }

    /// Appends to a value. A missing key counts as empty.
    pub fn append(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Op::Append(OpAppend { key_base64: base64(key), value_base64: base64(value), ..OpAppend::default() })
    }
}

impl OpPut {
    /// Returns a put without options.
    pub fn new(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        OpPut { key_base64: base64(key), value_base64: base64(value), ..OpPut::default() }
    }

    /// Deletes the key after this time, unless it is written again.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        OpPut { ttl: Some(format!("{}ms", ttl.as_millis())), ..self }
    }

    /// Attaches the key to a lease.
    #[must_use]
    pub fn lease(self, lease: u64) -> Self {
        OpPut { lease: Some(lease), ..self }
    }
}

impl Keys {
    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Keys { prefix: Some(prefix.into()), ..Keys::default() }
    }

    /// Selects the keys from `start` (inclusive) to `end` (exclusive).
    pub fn between(start: impl Into<String>, end: impl Into<String>) -> Self {
        Keys { start: Some(start.into()), end: Some(end.into()), ..Keys::default() }
    }
}

/// Selects one key.
impl<K: AsRef<[u8]>> From<K> for Keys {
    fn from(key: K) -> Self {
        Keys { key_base64: base64(key), ..Keys::default() }
    }
}

/// Encodes a field. JSON escapes can make text six times longer, whereas base64 always fits into a
/// request.
fn base64(bytes: impl AsRef<[u8]>) -> Option<String> {
    Some(BASE64_STANDARD.encode(bytes))
}
