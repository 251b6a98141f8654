//! Compares the keys of a source, such as an export or a backup, with those of the cluster.

use raftkv_client::{Client, Compare, Error, ListEntry, Op, OpPut, Range};
use raftkv_store::KEY_BYTES_MAX;
use raftkv_store::state::KEY_OVERHEAD_BYTES;

use crate::source;

/// An estimate of what the history stores for a change, besides its key and its values.
const CHANGE_BYTES: usize = 128;

/// A key that differs between the source and the cluster. At least one of them has it.
#[derive(Debug, Clone)]
pub struct Difference<'s> {
    /// The key in the source.
    pub wanted: Option<&'s ListEntry>,
    /// The key in the cluster.
    pub found: Option<Box<ListEntry>>,
}

/// Returns the differences in key order, and the cluster's revision. `wanted` is in key order, too.
pub async fn compare<'s>(
    client: &Client,
    ranges: &[Range],
    wanted: &'s [ListEntry],
) -> Result<(Vec<Difference<'s>>, u64), Error> {
    let mut wanted = wanted.iter().peekable();
    let mut differences = Vec::new();
    let missing = |entry| Difference { wanted: Some(entry), found: None };
    let compare_page = |page: Vec<ListEntry>| {
        for found in page {
            while let Some(entry) = wanted.next_if(|entry| entry.key < found.key) {
                differences.push(missing(entry));
            }
            let same_key = wanted.next_if(|entry| entry.key == found.key);
            if !same_key.is_some_and(|entry| is_equal(entry, &found)) {
                differences.push(Difference { wanted: same_key, found: Some(Box::new(found)) });
            }
        }
        Ok::<_, Error>(())
    };
    let revision = source::list(client, None, ranges, compare_page).await?;
    differences.extend(wanted.map(missing));
    Ok((differences, revision))
}

/// Returns whether a key needs no write. A write can remove a lease, but it cannot copy one, so a
/// lease that only the source has is no difference.
fn is_equal(wanted: &ListEntry, found: &ListEntry) -> bool {
    let has_unwanted_lease = wanted.lease == 0 && found.lease != 0;
    wanted.value == found.value && !has_unwanted_lease
}

impl Difference<'_> {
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

    pub fn is_deletion(&self) -> bool {
        self.wanted.is_none()
    }

    /// Whether the key has a lease or a TTL on either side.
    pub fn has_lease(&self) -> bool {
        let is_leased = |entry: &ListEntry| entry.lease != 0;
        self.wanted.is_some_and(is_leased) || self.found.as_deref().is_some_and(is_leased)
    }

    /// Returns the revision of the key in the cluster, or 0 if it is missing there.
    pub fn found_revision(&self) -> u64 {
        self.found.as_deref().map_or(0, |found| found.mod_revision)
    }

    /// Returns how much the condition and the operation add to a transaction.
    pub fn size_bytes(&self) -> usize {
        // Both the condition and the operation contain the key.
        2 * self.key().len() + self.wanted.map_or(0, |wanted| wanted.value.len())
    }

    /// Returns about how much the write adds to the history, which keeps both values.
    pub fn history_bytes(&self) -> u64 {
        (CHANGE_BYTES + self.size_bytes() + self.found.as_deref().map_or(0, |found| found.value.len())) as u64
    }

    /// Returns by how much the write makes the keys and values of the store grow.
    pub fn growth_bytes(&self) -> i64 {
        let size = |entry: &ListEntry| (entry.key.len() + entry.value.len()) as i64 + KEY_OVERHEAD_BYTES.cast_signed();
        self.wanted.map_or(0, size) - self.found.as_deref().map_or(0, size)
    }

    /// Whether the cluster accepts the sizes of the key and the value.
    pub fn fits(&self, value_bytes_max: usize) -> bool {
        let value_fits = self.wanted.is_none_or(|wanted| wanted.value.len() <= value_bytes_max);
        value_fits && (1..=KEY_BYTES_MAX).contains(&self.key().len())
    }

    /// Returns a transaction condition that holds if the key is unchanged since the comparison.
    pub fn condition(&self) -> Compare {
        Compare::mod_revision(self.key(), self.found_revision())
    }

    /// Returns the operation that deletes the key.
    pub fn deletion(&self) -> Op {
        Op::delete(self.key())
    }

    /// Returns the operation that removes the difference. A put attaches the key to `lease`, if
    /// there is one.
    pub fn operation(&self, lease: Option<u64>) -> Op {
        let Some(wanted) = self.wanted else { return self.deletion() };
        // A lease cannot be copied from the source. If the key has a lease in the source, it keeps
        // its current lease in the cluster. Otherwise the put removes the current lease.
        let keep_ttl = lease.is_none() && wanted.lease != 0;
        Op::Put(OpPut { lease, keep_ttl, ..OpPut::new(self.key(), &wanted.value) })
    }
}
