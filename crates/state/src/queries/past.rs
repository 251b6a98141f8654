//! Answers queries about the history: which revision the store had at a time, and who changed a key
//! when. `raftkv history` is built on these queries.

use std::sync::Arc;

use bytes::Bytes;
use raftkv_base::rare_paths::Threshold;

use crate::State;
use crate::command::KeyRange;
use crate::cost::WorkLimit;
use crate::history::{Author, Chunk, RevisionOrigin};
use crate::map::value::KeyValue;
use crate::result::ApplyError;

/// A page ends with the change that brings its keys and values to this size.
const PAGE_BYTES: Threshold = Threshold { normal: 1 << 20, tiny: 4 };

/// A point in the store's past.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// Right after this revision was written.
    Revision(u64),
    /// A time of the cluster, in milliseconds since 1970.
    UnixMillis(u64),
}

/// The oldest moment that the history has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OldestMoment {
    /// The oldest readable revision.
    pub revision: u64,
    /// Its time, or 0 before the cluster's first write.
    pub unix_millis: u64,
}

/// A position between two changes: after `skip` changes of `revision`.
///
/// For example, revision 7 changes `a`, `b` and `c`. Pages run backward, so a page may end after
/// `c`. Its cursor is `{ revision: 7, skip: 2 }`, and the next page returns `b`, `a`, and then the
/// changes of revision 6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the type's comment covers its fields")]
pub struct HistoryCursor {
    pub revision: u64,
    pub skip: usize,
}

/// Selects changes, from the newest to the oldest.
#[derive(Debug, Clone)]
pub struct HistoryQuery {
    /// The keys whose changes are returned.
    pub keys: KeyRange<'static>,
    /// Only changes after this revision are returned.
    pub after: u64,
    /// Only changes before this position are returned.
    pub before: HistoryCursor,
    /// The largest number of changes in a page.
    pub limit: usize,
}

/// The result of a [`HistoryQuery`].
#[derive(Debug, Clone, Default)]
pub struct HistoryPage {
    /// From the newest to the oldest.
    pub changes: Vec<PastChange>,
    /// Where the next page starts, or `None` if this is the last one.
    pub next: Option<HistoryCursor>,
}

/// A change of one key, with its time and its author.
#[derive(Debug, Clone)]
pub struct PastChange {
    /// The revision of the change.
    pub revision: u64,
    /// When it was made, and by which user.
    pub origin: RevisionOrigin,
    /// The key that has changed.
    pub key: Bytes,
    /// The key before the change. It is `None` if the key did not exist, or if a client has
    /// compacted the history to this revision.
    pub before: Option<KeyValue>,
    /// The key after the change, or `None` if it was deleted.
    pub after: Option<KeyValue>,
}

impl PastChange {
    /// Returns `put`, `delete` or `expire`.
    pub fn kind(&self) -> &'static str {
        match self.origin.author {
            Author::Expiry => "expire",
            Author::Client(_) if self.after.is_some() => "put",
            Author::Client(_) => "delete",
        }
    }

    /// Returns the user, or `None` for an expiry and while authentication is off.
    pub fn user(&self) -> Option<&str> {
        match &self.origin.author {
            Author::Client(user) if !user.is_empty() => Some(&**user),
            Author::Client(_) | Author::Expiry => None,
        }
    }
}

impl State {
    /// Returns the oldest readable revision with its time.
    pub fn oldest_moment(&self) -> OldestMoment {
        OldestMoment { revision: self.compacted, unix_millis: self.unix_millis_of(self.compacted) }
    }

    /// Returns the time of a readable revision.
    pub fn unix_millis_of(&self, revision: u64) -> u64 {
        let chunk = self.history.chunks_from(revision).next().filter(|chunk| chunk.first <= revision);
        chunk.map_or(self.history_start_millis, |chunk| chunk.origin(revision).unix_millis)
    }

    /// Returns the revision that the store had at a time, or `None` if the history begins later.
    pub fn revision_at(&self, unix_millis: u64) -> Option<u64> {
        for chunk in self.history.chunks_back_from(self.revision) {
            if let Some(revision) = chunk.revision_at(unix_millis) {
                return Some(revision);
            }
        }
        // The oldest readable revision may have no changes in the history, as in a new store.
        let oldest = self.oldest_moment();
        if oldest.unix_millis <= unix_millis { Some(oldest.revision) } else { None }
    }

    /// Returns whether the history has all changes after `revision`, with the values that they have
    /// replaced. The oldest readable revision has those values, too, unless a client has compacted
    /// the history to it.
    pub fn has_changes_after(&self, revision: u64) -> bool {
        revision + 1 >= self.compacted && revision >= self.explicitly_compacted()
    }

    /// Returns the chunk with the changes of a revision. The caller may keep it after the history
    /// has dropped it.
    pub fn share_changes(&self, revision: u64) -> Option<Arc<Chunk>> {
        self.history.chunk_from(revision).cloned()
    }

    /// Returns a page of changes, which ends early after 1 MiB.
    pub fn read_history(&self, query: &HistoryQuery, work_limit: &WorkLimit) -> Result<HistoryPage, ApplyError> {
        let HistoryQuery { keys, after, before, limit } = query;
        let mut changes = Vec::new();
        let mut page_bytes = 0;
        for chunk in self.history.chunks_back_from(before.revision).take_while(|chunk| chunk.last() > *after) {
            chunk.count_search(work_limit)?;
            if !chunk.has_any(keys) {
                continue;
            }
            // If revision 7 is at positions 10 to 12 of the chunk, `skip: 2` is position 12, and
            // the loop begins at 11. A larger `skip` never reaches into revision 8.
            let cursor = chunk.position(before.revision).saturating_add(before.skip);
            let revision_end = chunk.position(before.revision + 1);
            let start = chunk.position(after + 1);
            let end = cursor.min(revision_end);
            for nth in (start..end).rev() {
                work_limit.visit(1)?;
                if !keys.contains(chunk.key(nth)) {
                    continue;
                }
                let change = chunk.nth(nth);
                let revision = change.revision;
                if changes.len() == *limit || page_bytes >= PAGE_BYTES.get() {
                    // The next page must begin with this change. Pages run backward from their
                    // cursor, so place the cursor right after this change.
                    let next = HistoryCursor { revision, skip: nth + 1 - chunk.position(revision) };
                    return Ok(HistoryPage { changes, next: Some(next) });
                }

                let bytes = change.key.len() + change.before.packed_len() + change.after.packed_len();
                work_limit.copy(bytes)?;
                page_bytes += bytes;
                changes.push(PastChange {
                    revision,
                    origin: chunk.origin(revision).clone(),
                    key: Bytes::copy_from_slice(change.key),
                    before: change.before.read(),
                    after: change.after.read(),
                });
            }
        }
        Ok(HistoryPage { changes, next: None })
    }
}
