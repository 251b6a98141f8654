//! The write that brings one key into a wanted state, and how such writes fill transactions.
//! `revert` and `import` use this, too.

use std::borrow::Cow;

use raftkv_base::rare_paths::Threshold;
use raftkv_json_types::ListEntry;

use crate::command::KEY_BYTES_MAX;
use crate::state::{HISTORY_DIVISOR, KEY_OVERHEAD_BYTES, KeyValue, change_history_bytes};

/// The most keys that one transaction changes. The store accepts more, but all other writes wait
/// while a member applies a transaction.
pub const TXN_KEYS_MAX: Threshold = Threshold { normal: 2000, tiny: 3 };

/// The encoded size of a transaction, just below the limit of a log entry. A single write may exceed
/// it, and still fits.
const TXN_BYTES_MAX: Threshold = Threshold { normal: 4_200_000, tiny: 1000 };

/// The encoded size of a condition and an operation, besides their keys and their value.
const WRITE_BYTES: usize = 64;

/// The encoded size of a nested transaction, besides its condition and its operation.
const NESTING_BYTES: usize = 32;

/// `append` can grow a value beyond the size limit of a put, so a former value of the store is
/// restored by a put and appends. This many pieces cover every value under the default limit.
pub const VALUE_PIECES_MAX: usize = 4;

/// A key as it should be, and as it is in the cluster. At least one side has it.
#[derive(Debug, Clone)]
pub struct Difference<'s> {
    /// The key in the source.
    pub wanted: Option<&'s ListEntry>,
    /// The key in the cluster.
    pub found: Option<Cow<'s, ListEntry>>,
}

impl Difference<'_> {
    /// Returns the name of the key.
    pub fn key(&self) -> &[u8] {
        let entry = self.wanted.or(self.found.as_deref());
        &entry.expect("one side has the key").key
    }

    /// Returns what removes the difference: `create`, `update` or `delete`.
    pub fn action(&self) -> &'static str {
        match (self.wanted, &self.found) {
            (Some(_), None) => "create",
            (Some(_), Some(_)) => "update",
            (None, _) => "delete",
        }
    }

    /// Returns whether the key should not exist.
    pub fn is_deletion(&self) -> bool {
        self.wanted.is_none()
    }

    /// Returns whether the sides differ in their value or their lease. Each TTL has its own lease.
    pub fn is_write(&self) -> bool {
        match (self.wanted, &self.found) {
            (Some(wanted), Some(found)) => wanted.value != found.value || wanted.lease != found.lease,
            (None, _) | (_, None) => true,
        }
    }

    /// Returns whether the key has a lease or a TTL on either side.
    pub fn has_lease(&self) -> bool {
        let is_leased = |entry: &ListEntry| entry.lease != 0;
        self.wanted.is_some_and(is_leased) || self.found.as_deref().is_some_and(is_leased)
    }

    /// Returns the lease that the key should have, unless it has that lease already.
    pub fn lease_to_attach(&self) -> Option<u64> {
        let lease = self.wanted?.lease;
        let is_attached = self.found.as_ref().is_some_and(|found| found.lease == lease);
        if lease == 0 || is_attached { None } else { Some(lease) }
    }

    /// Returns the revision of the key in the cluster, or 0 if it is missing there.
    pub fn found_revision(&self) -> u64 {
        self.found.as_deref().map_or(0, |found| found.mod_revision)
    }

    /// Returns whether the cluster accepts the sizes of the key and the value.
    pub fn fits(&self, value_bytes_max: usize) -> bool {
        let value_fits = self.wanted.is_none_or(|wanted| wanted.value.len() <= value_bytes_max);
        value_fits && (1..=KEY_BYTES_MAX).contains(&self.key().len())
    }
}

/// Splits a value into the part that a put writes, and the parts that are appended to it.
pub fn pieces(value: &[u8], value_bytes_max: usize) -> (&[u8], impl Iterator<Item = &[u8]>) {
    let (first, rest) = value.split_at(value.len().min(value_bytes_max));
    (first, rest.chunks(value_bytes_max.max(1)))
}

/// Converts a key of the store.
pub fn entry(key: &[u8], KeyValue { value, revisions }: &KeyValue) -> ListEntry {
    ListEntry {
        key: key.to_vec(),
        value: value.to_vec(),
        create_revision: revisions.create,
        mod_revision: revisions.modify,
        version: revisions.version,
        lease: revisions.lease,
    }
}

/// How many keys some writes create, update and delete, and how much space they take.
#[derive(Debug, Default, Clone, Copy)]
#[allow(missing_docs, reason = "the type's comment covers its fields")]
pub struct Counts {
    pub created: usize,
    pub updated: usize,
    pub deleted: usize,
    /// An upper bound on the room that the writes need in the history.
    pub history_bytes: u64,
    growth_bytes: i64,
}

impl Counts {
    /// Returns the counts of these writes.
    pub fn of(writes: &[Difference<'_>]) -> Self {
        let mut counts = Counts::default();
        writes.iter().for_each(|write| counts.add(write));
        counts
    }

    /// Counts one write.
    pub fn add(&mut self, write: &Difference<'_>) {
        let key_bytes = write.key().len();
        let [wanted, found] = [write.wanted, write.found.as_deref()].map(|side| side.map(|entry| entry.value.len()));
        match (wanted, found) {
            (Some(_), None) => self.created += 1,
            (Some(_), Some(_)) => self.updated += 1,
            (None, _) => self.deleted += 1,
        }
        self.history_bytes += change_history_bytes(key_bytes, found, wanted);
        let size = |value_bytes: usize| (key_bytes + value_bytes) as i64 + KEY_OVERHEAD_BYTES.cast_signed();
        let growth_bytes = wanted.map_or(0, size) - found.map_or(0, size);
        self.growth_bytes += growth_bytes;
        // The history's limit in a large store is a share of the live data, and shrinks with it.
        self.history_bytes += growth_bytes.min(0).unsigned_abs() / HISTORY_DIVISOR;
    }

    /// Returns the number of writes.
    pub fn total(self) -> usize {
        self.created + self.updated + self.deleted
    }

    /// Returns how much of the quota the writes need.
    pub fn quota_bytes(self) -> u64 {
        self.growth_bytes.max(0).unsigned_abs()
    }
}

/// The size of a transaction that has a condition and an operation for each of its keys.
#[derive(Debug, Default, Clone, Copy)]
pub struct TxnSize {
    keys: usize,
    bytes: usize,
}

impl TxnSize {
    /// Returns the size with one more write.
    #[must_use]
    pub fn with(self, write: &Difference<'_>) -> Self {
        self.with_bytes(write.key().len(), write.wanted.map_or(0, |wanted| wanted.value.len()))
    }

    /// Like [`TxnSize::with`], from the sizes of the key and the value.
    #[must_use]
    pub fn with_bytes(self, key_bytes: usize, value_bytes: usize) -> Self {
        // Both the condition and the operation contain the key.
        TxnSize { keys: self.keys + 1, bytes: self.bytes + WRITE_BYTES + 2 * key_bytes + value_bytes }
    }

    /// Returns whether the cluster accepts the transaction.
    pub fn fits(self, keys_max: usize) -> bool {
        self.keys <= 1 || (self.keys <= keys_max && self.bytes <= TXN_BYTES_MAX.get())
    }
}

/// Divides items into the fewest transactions. `grow` adds the write of an item to a size.
pub fn batches<T>(items: &[T], keys_max: usize, grow: impl Fn(TxnSize, &T) -> TxnSize) -> Vec<&[T]> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut size = TxnSize::default();
    for (position, item) in items.iter().enumerate() {
        size = grow(size, item);
        if !size.fits(keys_max) {
            batches.push(&items[start..position]);
            start = position;
            size = grow(TxnSize::default(), item);
        }
    }
    if start < items.len() {
        batches.push(&items[start..]);
    }
    batches
}

/// Returns the requests for a batch in which each key has its own nested transaction, so that a
/// changed key does not stop the others. That form is larger, so a full batch takes two requests.
pub fn nested_requests<'b, 's>(batch: &'b [Difference<'s>], ops_max: usize) -> Vec<&'b [Difference<'s>]> {
    let flat = batch.iter().fold(TxnSize::default(), TxnSize::with);
    let nested = TxnSize { bytes: flat.bytes + flat.keys * NESTING_BYTES, ..flat };
    if nested.fits(ops_max / 2) { vec![batch] } else { batch.chunks(batch.len().div_ceil(2)).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_fill_a_transaction_exactly() {
        let lengths = |count, size_bytes: usize| {
            let values = vec![size_bytes - WRITE_BYTES - 6; count];
            let batches = batches(&values, TXN_KEYS_MAX.normal, |size, value| size.with_bytes(3, *value));
            Vec::from_iter(batches.iter().map(|batch| batch.len()))
        };
        assert_eq!(lengths(TXN_KEYS_MAX.normal + 1, 100), [TXN_KEYS_MAX.normal, 1]);
        assert_eq!(lengths(3, TXN_BYTES_MAX.normal / 2), [2, 1]);
        assert_eq!(lengths(2, TXN_BYTES_MAX.normal / 2 + 1), [1, 1]);
        assert_eq!(lengths(2, TXN_BYTES_MAX.normal + 1), [1, 1]);
    }
}
