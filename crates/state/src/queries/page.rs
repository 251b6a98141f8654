//! Cuts a page from the keys that a read has found.

use bytes::Bytes;

use crate::command::Query;
use crate::cost::WorkLimit;
use crate::history::Version;
use crate::map::value::{KeyValue, Revisions};
use crate::result::{ApplyError, KeyEntry};

/// A key and one of its versions.
pub(super) type Found<'s> = (&'s [u8], Version<'s>);

/// A [`KeyEntry`] that borrows from the state, so that a reader can encode it without a copy.
#[derive(Debug, Clone, Copy)]
pub struct EntryRef<'s> {
    /// The key.
    pub key: &'s [u8],
    /// The value, which is empty if the query asks only for keys.
    pub value: &'s [u8],
    /// When the key was written, and its lease.
    pub revisions: Revisions,
    version: Version<'s>,
}

impl From<EntryRef<'_>> for KeyEntry {
    fn from(EntryRef { key, value, revisions, version }: EntryRef<'_>) -> Self {
        let found = if value.is_empty() {
            KeyValue { value: Bytes::new(), revisions }
        } else {
            // This shares a large value.
            version.read().expect("the key exists")
        };
        KeyEntry { key: Bytes::copy_from_slice(key), found }
    }
}

/// Passes entries to `add`, up to the query's limit and `bytes_max`. The first entry may be larger.
/// Returns whether more keys follow.
pub(super) fn take_page<'s>(
    found: impl Iterator<Item = Result<Found<'s>, ApplyError>>,
    query: &Query<'_>,
    bytes_max: usize,
    work_limit: &WorkLimit,
    mut add: impl FnMut(EntryRef<'s>),
) -> Result<bool, ApplyError> {
    let mut page_bytes = 0;
    for (taken, found) in (0..).zip(found) {
        let (key, version) = found?;
        let (revisions, value) = version.parts().expect("a range has only keys that exist");
        let value = if query.keys_only { &[] } else { value };
        let entry_bytes = KeyEntry::OVERHEAD_BYTES + key.len() + value.len();
        page_bytes += entry_bytes;
        if taken >= query.limit || (page_bytes > bytes_max && taken > 0) {
            return Ok(true);
        }
        work_limit.copy(entry_bytes)?;
        add(EntryRef { key, value, revisions, version });
    }
    Ok(false)
}
