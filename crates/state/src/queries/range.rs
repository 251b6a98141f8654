//! Range reads and historical reads. `docs/design/store.md` lists what each of them
//! costs.
//!
//! The key map has only the newest version of each key. A read at an older revision starts there,
//! or at the key's deletion, and follows the key's changes back through the history.

use bytes::Bytes;
use raftkv_base::rare_paths::{ReplicatedThreshold, count_reached};

use super::page::{Found, take_page};
use super::sorted::first_sorted;
use crate::State;
use crate::command::{KeyRange, OrderBy, Query};
use crate::cost::{Cost, WorkLimit};
use crate::history::Version;
use crate::map::tree::{Count, Max, Seek};
use crate::map::value::{KeyValue, Value};
use crate::result::{ApplyError, KeyCount, KeyEntry, Page};

/// Selects the newest versions, including those of a transaction in progress.
const NEWEST: u64 = u64::MAX;

/// Searching the history for a version, or sorting a key, counts as visiting this many keys.
const SEARCH_KEYS: usize = 4;

/// After this many versions of a key, a read also searches forward from its revision.
const BACKWARD_STEPS: ReplicatedThreshold = ReplicatedThreshold { normal: 16, tiny: 1 };

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ascending,
    Descending,
}

/// The current state of a key.
#[derive(Clone, Copy)]
enum Newest<'s> {
    Value(&'s Value),
    /// The key does not exist. Holds the revision of its last deletion, or 0.
    DeletedAt(u64),
}

impl State {
    /// Checks that this revision is readable.
    pub fn check_revision(&self, revision: u64) -> Result<(), ApplyError> {
        if revision > self.revision {
            return Err(ApplyError::FutureRevision { revision, newest: self.revision });
        }
        if revision < self.compacted {
            return Err(ApplyError::Compacted { revision, oldest: self.compacted });
        }
        Ok(())
    }

    /// Returns the value of a key at a revision that [`State::check_revision`] accepts.
    pub fn get_at(&self, key: &[u8], revision: u64, work_limit: &WorkLimit) -> Result<Option<KeyValue>, ApplyError> {
        let newest = match self.keys.get(key) {
            Some(value) => Newest::Value(value),
            None if revision >= self.revision => Newest::DeletedAt(0),
            None => Newest::DeletedAt(self.tombstones.get(key).copied().unwrap_or(0)),
        };
        Ok(self.version_at(key, newest, revision, work_limit)?.read())
    }

    /// Returns the version that a key had at a revision.
    ///
    /// The search walks backward from the newest version, but a busy key may have a million
    /// versions in between. The key's first change after `revision` also holds the wanted version,
    /// and for a busy key that change is usually near. So after [`BACKWARD_STEPS`] steps, each
    /// further step also searches one chunk forward from `revision`.
    fn version_at<'s>(
        &'s self,
        key: &[u8],
        newest: Newest<'s>,
        revision: u64,
        work_limit: &WorkLimit,
    ) -> Result<Version<'s>, ApplyError> {
        work_limit.visit(1)?;
        // `since` is the revision of the change that produced `version`, or 0 if unknown.
        let (mut version, mut since) = match newest {
            // Returning early avoids a cache miss for the value's revisions.
            Newest::Value(value) if revision >= self.revision => return Ok(Version::Shared(value)),
            Newest::Value(value) => (Version::Shared(value), value.revisions().modify),
            Newest::DeletedAt(deleted) => (Version::Absent, deleted),
        };

        let mut steps = 0;
        let mut later_chunks = None;
        while since > revision {
            work_limit.visit(SEARCH_KEYS)?;
            let change =
                self.history.find(since, key).expect("the history has all changes after the first readable revision");
            version = change.before;
            since = change.previous;
            steps += 1;
            if steps < BACKWARD_STEPS.get() || since <= revision {
                continue;
            }

            let later_chunks = later_chunks.get_or_insert_with(|| self.history.chunks_from(revision + 1));
            if let Some(chunk) = later_chunks.next() {
                chunk.count_search(work_limit)?;
                if let Some(next) = chunk.next_change(key, revision) {
                    count_reached("store: an old version is found by the forward search");
                    return Ok(next.before);
                }
            }
        }
        Ok(version)
    }

    /// Returns the keys of a range at a revision that [`State::check_revision`] accepts, in order.
    /// The caller must stop at the first error.
    pub fn range_at<'s>(
        &'s self,
        keys: &'s KeyRange<'_>,
        revision: u64,
        work_limit: &'s WorkLimit,
    ) -> impl Iterator<Item = Result<Found<'s>, ApplyError>> {
        self.versions_at(keys, revision, Direction::Ascending, work_limit).filter(exists)
    }

    /// Like [`State::range_at`], but keys that were created later appear as [`Version::Absent`].
    ///
    /// It can also read one revision before the oldest readable revision, unless an explicit
    /// compaction has dropped the versions that the oldest revision replaced.
    pub(super) fn versions_at<'s>(
        &'s self,
        keys: &'s KeyRange<'_>,
        revision: u64,
        direction: Direction,
        work_limit: &'s WorkLimit,
    ) -> impl Iterator<Item = Result<Found<'s>, ApplyError>> {
        let is_descending = direction == Direction::Descending;
        let end = if is_descending { keys.end() } else { None };
        let seek = if is_descending { Seek::Before(end.as_deref()) } else { Seek::From(keys.start()) };

        // Merge the live keys with the keys that were deleted after the revision.
        let live = self.keys.seek(seek).map(|(key, value)| (&key[..], Newest::Value(value)));
        let deleted = self.tombstones.seek_where(seek, move |Max(deleted)| deleted > revision);
        let deleted = deleted.map(|(key, deleted)| (&key[..], Newest::DeletedAt(*deleted)));
        let mut live = live.peekable();
        let mut deleted = deleted.peekable();
        let merged = std::iter::from_fn(move || match (live.peek(), deleted.peek()) {
            (Some((live_key, _)), Some((deleted_key, _))) => {
                let is_deleted_next = if is_descending { deleted_key >= live_key } else { deleted_key < live_key };
                if is_deleted_next { deleted.next() } else { live.next() }
            }
            (None, _) => deleted.next(),
            (Some(_), None) => live.next(),
        });
        let versions =
            merged.take_while(move |(key, _)| if is_descending { *key >= keys.start() } else { keys.reaches(key) });
        versions.map(move |(key, newest)| Ok((key, self.version_at(key, newest, revision, work_limit)?)))
    }

    /// Counts the current keys of a range.
    pub fn count(&self, keys: &KeyRange<'_>) -> KeyCount {
        let (before, Count(leased_before)) = self.keys.count_before(Some(keys.start()));
        let (until, Count(leased_until)) = self.keys.count_before(keys.end().as_deref());
        // A span may end before its start.
        KeyCount { keys: until.saturating_sub(before), with_lease: leased_until.saturating_sub(leased_before) }
    }

    /// Counts the keys of a range at a revision that [`State::check_revision`] accepts.
    pub(super) fn count_at(
        &self,
        keys: &KeyRange<'_>,
        revision: u64,
        work_limit: &WorkLimit,
    ) -> Result<u64, ApplyError> {
        work_limit.visit(SEARCH_KEYS)?;
        let growth = self.history.growth_after(keys, revision.min(self.revision), work_limit)?;
        Ok((self.count(keys).keys as u64).strict_sub_signed(growth))
    }

    /// Returns the key at a position in a range, or `None` if it has too few keys.
    pub fn key_at(&self, keys: &KeyRange<'_>, position: usize) -> Option<&[u8]> {
        let (before, _) = self.keys.count_before(Some(keys.start()));
        self.keys.nth(before + position).map(|(key, _)| &key[..]).filter(|key| keys.reaches(key))
    }

    /// Checks that these keys did not change from `revision` until the history begins, so that a
    /// watcher may skip that gap. It stops after visiting about `keys_max` keys, and returns the
    /// range that is left to check, or `None` if it has checked all keys.
    ///
    /// Fails with [`ApplyError::Compacted`] if they changed, or if the store cannot tell.
    pub fn check_unchanged(
        &self,
        keys: &KeyRange<'_>,
        revision: u64,
        keys_max: usize,
    ) -> Result<Option<KeyRange<'static>>, ApplyError> {
        let compacted = ApplyError::Compacted { revision, oldest: self.compacted };
        if revision < self.explicitly_compacted().max(1) {
            return Err(compacted);
        }
        let work_limit = WorkLimit::new(Cost::LONG);
        let mut has_old_key = false;
        let mut rest = None;
        // The revision before the oldest one is still readable, because each change stores the
        // version that it replaced.
        for found in self.versions_at(keys, self.compacted - 1, Direction::Ascending, &work_limit) {
            let (key, version) = found.map_err(|_| compacted)?;
            if version.parts().is_some_and(|(revisions, _)| revisions.modify >= revision) {
                return Err(compacted);
            }
            has_old_key |= version.exists();
            if work_limit.spent().keys >= keys_max {
                count_reached("watch: a gap is checked in several steps");
                rest = Some(keys.after(key));
                break;
            }
        }

        // A single key that still had its old version cannot have been deleted in between.
        let is_old_single_key = matches!(keys, KeyRange::One(_)) && has_old_key;
        let is_proven = is_old_single_key || !self.deletions.may_include(keys, revision);
        if is_proven { Ok(rest) } else { Err(compacted) }
    }

    /// Returns the keys that a query asks for, up to `bytes_max` bytes of keys and values. The
    /// first entry may be larger.
    pub fn read(&self, query: &Query<'_>, bytes_max: usize, work_limit: &WorkLimit) -> Result<Page, ApplyError> {
        if let Some(revision) = query.revision {
            self.check_revision(revision)?;
        }
        // Most reads are of one key, and need no search for its neighbors.
        if let KeyRange::One(key) = &query.keys
            && !query.has_filter()
            && query.limit > 0
        {
            return self.read_key(key, query, work_limit);
        }
        self.read_range(query, bytes_max, work_limit)
    }

    fn read_key(&self, key: &[u8], query: &Query<'_>, work_limit: &WorkLimit) -> Result<Page, ApplyError> {
        let mut page = Page::default();
        if let Some(found) = self.get_at(key, query.revision.unwrap_or(NEWEST), work_limit)? {
            if query.keys_only && query.revision.is_none() {
                page.expiry = self.leases.expiry(found.revisions.lease);
            }
            let found = if query.keys_only { KeyValue { value: Bytes::new(), ..found } } else { found };
            let entry = KeyEntry { key: Bytes::copy_from_slice(key), found };
            work_limit.copy(entry.size_bytes())?;
            page.entries = vec![entry];
        }
        page.count = query.count.then_some(page.entries.len() as u64);
        Ok(page)
    }

    fn read_range(&self, query: &Query<'_>, bytes_max: usize, work_limit: &WorkLimit) -> Result<Page, ApplyError> {
        let revision = query.revision.unwrap_or(NEWEST);
        let has_filter = query.has_filter();
        // A limit of 0 means no entries: the page has only `more` and the count.
        if query.limit == 0 && !has_filter {
            let count = self.count_at(&query.keys, revision, work_limit)?;
            return Ok(Page { more: count > 0, count: query.count.then_some(count), ..Page::default() });
        }

        let is_descending = query.order.by == OrderBy::Key && query.order.descending;
        let direction = if is_descending { Direction::Descending } else { Direction::Ascending };
        let existing = self.versions_at(&query.keys, revision, direction, work_limit).filter(exists);
        let mut found = existing.filter(|found| !has_filter || passes_filter(query, found));

        let mut page = Page::default();
        if query.limit == 0 {
            page.more = found.next().transpose()?.is_some();
        } else if query.order.by == OrderBy::Key {
            page.more = take_page(found, query, bytes_max, work_limit, |entry| page.entries.push(entry.into()))?;
        } else {
            // An upper bound for the entries that fit. The first entry may exceed `bytes_max`.
            let fitting = bytes_max.min(work_limit.bytes_left()) / KeyEntry::OVERHEAD_BYTES + 1;
            // One more key shows whether the page is complete.
            let count = fitting.min(usize::try_from(query.limit).unwrap_or(usize::MAX)) + 1;
            let sorted = first_sorted(found, query.order, count, work_limit)?;
            work_limit.visit(SEARCH_KEYS * sorted.len().min(count))?;
            let sorted = sorted.map(Ok);
            page.more = take_page(sorted, query, bytes_max, work_limit, |entry| page.entries.push(entry.into()))?;
        }

        if query.count {
            let is_whole = !page.more && !has_filter;
            page.count = Some(if is_whole {
                page.entries.len() as u64
            } else {
                self.count_at(&query.keys, revision, work_limit)?
            });
        }
        Ok(page)
    }
}

/// Returns false for a key that did not exist. An error passes.
fn exists(found: &Result<Found<'_>, ApplyError>) -> bool {
    !matches!(found, Ok((_, Version::Absent)))
}

/// Returns whether a key's revisions are within the bounds of a query. An error passes.
pub(super) fn passes_filter(query: &Query<'_>, found: &Result<Found<'_>, ApplyError>) -> bool {
    let Ok((_, version)) = found else { return true };
    let (revisions, _) = version.parts().expect("a range has only keys that exist");
    query.created.contains(&revisions.create) && query.modified.contains(&revisions.modify)
}

#[cfg(test)]
mod tests;
