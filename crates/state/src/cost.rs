//! Limits the work and the memory of a command or a read.
//!
//! A request of a few bytes can visit every key, or copy a large value a thousand times. So the
//! store counts keys and bytes while it works, and stops at a limit. It never measures time,
//! because all members must stop at the same step. See `docs/design/limits.md`.
//!
//! A command first runs with a small, *ordinary* limit. If the command exceeds that limit, the
//! store rolls it back. The member that proposed it then proposes it again in a *long* envelope,
//! which has the limit [`Cost::LONG`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use raftkv_base::rare_paths::ReplicatedThreshold;

use super::result::ApplyError;
use crate::command::Envelope;

/// Comparing or parsing this many bytes of a value counts as visiting one key.
const SCANNED_BYTES_PER_KEY: usize = 256;

/// The keys that any ordinary command may visit, besides those that it names.
const ORDINARY_KEYS: ReplicatedThreshold = ReplicatedThreshold { normal: 128, tiny: 0 };

/// The bytes that any ordinary command may copy.
const ORDINARY_BYTES: usize = 64 << 10;

/// What each condition or operation adds to the limit of an ordinary command.
const KEYS_PER_OPERATION: usize = 4;
const BYTES_PER_OPERATION: usize = 2 << 10;

/// An amount of work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// Keys and past versions that were visited. This stands for time.
    pub keys: usize,
    /// Bytes of stored data that were copied or returned. This stands for memory.
    pub bytes: usize,
}

impl Cost {
    /// The limit of a [long envelope](Envelope::is_long).
    pub const LONG: Cost = Cost { keys: 100_000, bytes: 32 << 20 };

    /// Returns the limit of an ordinary command with this many conditions and operations.
    pub fn ordinary(operations: usize) -> Cost {
        Cost {
            keys: ORDINARY_KEYS.get() + KEYS_PER_OPERATION * operations,
            bytes: Cost::LONG.bytes.min(ORDINARY_BYTES + BYTES_PER_OPERATION * operations),
        }
    }

    /// Returns the limit that the commands of an envelope share.
    #[inline]
    pub fn limit_of(envelope: &Envelope<'_>) -> Cost {
        if envelope.is_long { Cost::LONG } else { Cost::ordinary(envelope.operations()) }
    }
}

/// The work that a command or a read may do, and has done so far.
#[derive(Debug)]
pub struct WorkLimit {
    max: Cost,
    /// The work so far. These are cells, because nested iterators share one limit.
    keys: Cell<usize>,
    bytes: Cell<usize>,
    /// The IDs that [`WorkLimit::visit_once`] has counted.
    visited: RefCell<BTreeSet<u64>>,
}

impl WorkLimit {
    /// Returns an unused limit.
    pub fn new(max: Cost) -> Self {
        WorkLimit { max, keys: Cell::new(0), bytes: Cell::new(0), visited: RefCell::default() }
    }

    /// Returns the work so far. After a failure, it exceeds the limit.
    pub fn spent(&self) -> Cost {
        Cost { keys: self.keys.get(), bytes: self.bytes.get() }
    }

    /// Returns whether this is the work limit of a long command.
    pub(super) fn is_long(&self) -> bool {
        self.max == Cost::LONG
    }

    pub(super) fn bytes_left(&self) -> usize {
        self.max.bytes.saturating_sub(self.bytes.get())
    }

    /// Counts visited keys. After one call has exceeded the limit, all later calls fail, too.
    pub fn visit(&self, keys: usize) -> Result<(), ApplyError> {
        self.keys.set(self.keys.get() + keys);
        if self.keys.get() > self.max.keys {
            return Err(ApplyError::TooManyKeys { max: self.max.keys as u64 });
        }
        Ok(())
    }

    /// Counts one key, plus `keys` for the first call with this `id`. For example, only the first
    /// search in a chunk of the history has to build the chunk's index.
    pub(super) fn visit_once(&self, id: u64, keys: usize) -> Result<(), ApplyError> {
        let is_first = self.visited.borrow_mut().insert(id);
        self.visit(if is_first { 1 + keys } else { 1 })
    }

    /// Counts bytes of a value that are examined in place.
    pub(super) fn scan(&self, bytes: usize) -> Result<(), ApplyError> {
        self.visit(bytes / SCANNED_BYTES_PER_KEY)
    }

    /// Counts bytes that are about to be copied or returned.
    pub fn copy(&self, bytes: usize) -> Result<(), ApplyError> {
        self.bytes.set(self.bytes.get() + bytes);
        if self.bytes.get() > self.max.bytes {
            return Err(ApplyError::TooManyBytes { max: self.max.bytes as u64 });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
