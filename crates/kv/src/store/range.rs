//! Range reads and historical reads.

use std::cmp::Ordering;

use bytes::Bytes;

use super::cost::{Cost, WorkLimit};
use super::history::Version;
use super::result::{ApplyError, Entry, Page};
use super::state::State;
use super::value::KeyValue;
use crate::command::{KeyRange, Order, OrderBy, Query};

/// Selects the newest versions, including those of a transaction in progress.
const NEWEST: u64 = u64::MAX;

/// Searching the history for a version, or sorting a key, counts as visiting this many keys.
const SEARCH_KEYS: usize = 4;

/// A key and one of its versions.
type Found<'s> = (&'s [u8], Version<'s>);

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
            Some(value) => Version::Shared(value),
            None if revision >= self.revision => Version::Absent { deleted: 0 },
            None => Version::Absent { deleted: self.deleted.get(key).copied().unwrap_or(0) },
        };
        Ok(self.version_at(key, newest, revision, work_limit)?.read())
    }

    /// Goes back from the newest version of a key to the one at a revision.
    fn version_at<'s>(
        &'s self,
        key: &[u8],
        newest: Version<'s>,
        revision: u64,
        work_limit: &WorkLimit,
    ) -> Result<Version<'s>, ApplyError> {
        work_limit.visit(1)?;
        // Returning early avoids a cache miss for the value's revisions.
        if revision >= self.revision {
            return Ok(newest);
        }
        let mut version = newest;
        loop {
            let since = match version {
                Version::Absent { deleted } => deleted,
                Version::Small(_) | Version::Shared(_) => version.parts().expect("the version exists").0.modify,
            };
            if since <= revision {
                return Ok(version);
            }
            work_limit.visit(SEARCH_KEYS)?;
            let change = self.history.find(since, key);
            version = change.expect("the history has all changes after the first readable revision").before;
        }
    }

    /// Returns the keys of a range at a revision that [`State::check_revision`] accepts, in order.
    /// The caller must stop at the first error.
    pub fn range_at<'s>(
        &'s self,
        keys: &'s KeyRange<'_>,
        revision: u64,
        work_limit: &'s WorkLimit,
    ) -> impl Iterator<Item = Result<Found<'s>, ApplyError>> {
        self.versions_at(keys, revision, work_limit).filter(|found| !matches!(found, Ok((_, Version::Absent { .. }))))
    }

    /// Like [`State::range_at`], including keys that did not exist then. It also accepts the revision
    /// before the oldest one, unless a client has compacted to that one.
    fn versions_at<'s>(
        &'s self,
        keys: &'s KeyRange<'_>,
        revision: u64,
        work_limit: &'s WorkLimit,
    ) -> impl Iterator<Item = Result<Found<'s>, ApplyError>> {
        let live = self.keys.range(keys.start()).map(|(key, value)| (&key[..], Version::Shared(value)));
        let is_past = revision < self.revision;
        let deleted = self.deleted.range(keys.start()).take_while(move |_| is_past);
        let deleted = deleted.map(|(key, deleted)| (&key[..], Version::Absent { deleted: *deleted }));
        let (mut live, mut deleted) = (live.peekable(), deleted.peekable());
        let merged = std::iter::from_fn(move || match (live.peek(), deleted.peek()) {
            (Some((one, _)), Some((other, _))) if other < one => deleted.next(),
            (None, _) => deleted.next(),
            (Some(_), _) => live.next(),
        });
        let versions = merged.take_while(|(key, _)| keys.reaches(key));
        versions.map(move |(key, newest)| Ok((key, self.version_at(key, newest, revision, work_limit)?)))
    }

    /// Checks that these keys did not change from `revision` until the history begins. It stops after
    /// visiting about `keys_max` keys, and returns the range that is left.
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
        let (work_limit, mut has_old_key, mut rest) = (WorkLimit::new(Cost::LONG), false, None);
        // The first changes in the history know the versions that they replaced.
        for found in self.versions_at(keys, self.compacted - 1, &work_limit) {
            let (key, version) = found.map_err(|_| compacted)?;
            if version.parts().is_some_and(|(revisions, _)| revisions.modify >= revision) {
                return Err(compacted);
            }
            has_old_key |= version.exists();
            if work_limit.spent().keys >= keys_max {
                rest = Some(keys.after(key));
                break;
            }
        }
        // A single key that is as old as that has not been deleted.
        let is_proven = matches!(keys, KeyRange::One(_)) && has_old_key || !self.deletions.may_include(keys, revision);
        if is_proven { Ok(rest) } else { Err(compacted) }
    }

    /// Returns the keys that a query asks for, up to `bytes_max` bytes of keys and values. The
    /// first entry may be larger.
    pub fn read(&self, query: &Query<'_>, bytes_max: usize, work_limit: &WorkLimit) -> Result<Page, ApplyError> {
        let revision = query.revision.unwrap_or(NEWEST);
        if query.revision.is_some() {
            self.check_revision(revision)?;
        }
        let (mut page, has_filter) = (Page::default(), query.has_filter());
        if let KeyRange::One(key) = &query.keys
            && !has_filter
            && query.limit > 0
        {
            // Most reads are of one key, and need no search for its neighbours.
            if let Some(found) = self.get_at(key, revision, work_limit)? {
                if query.keys_only && query.revision.is_none() {
                    page.deadline_millis = self.leases.deadline_millis(found.revisions.lease);
                }
                let entry = Entry::new(key, found, query.keys_only);
                work_limit.copy(entry.size_bytes())?;
                page.entries = vec![entry];
            }
            page.count = query.count.then_some(page.entries.len() as u64);
            return Ok(page);
        }
        let mut found = self.range_at(&query.keys, revision, work_limit).filter(|found| {
            let Some((_, version)) = found.as_ref().ok().filter(|_| has_filter) else { return true };
            let (revisions, _) = version.parts().expect("a range has only keys that exist");
            query.created.contains(&revisions.create) && query.modified.contains(&revisions.modify)
        });
        if query.limit == 0 {
            page.more = found.next().transpose()?.is_some();
        } else if query.order == Order::default() {
            page.fill(found, query, bytes_max, work_limit)?;
        } else {
            let fitting = bytes_max.min(work_limit.bytes_left()) / Entry::OVERHEAD_BYTES + 1;
            // One more key shows whether the page is complete.
            let count = fitting.min(usize::try_from(query.limit).unwrap_or(usize::MAX)) + 1;
            page.fill(
                first_sorted(found, query.order, count, work_limit)?.into_iter().map(Ok),
                query,
                bytes_max,
                work_limit,
            )?;
        }
        if query.count {
            page.count = Some(match &query.keys {
                _ if !page.more && !has_filter => page.entries.len() as u64,
                KeyRange::Prefix(all) if all.is_empty() && revision == NEWEST => self.keys.len() as u64,
                keys => {
                    self.range_at(keys, revision, work_limit).try_fold(0, |count, found| found.map(|_| count + 1))?
                }
            });
        }
        Ok(page)
    }
}

impl Entry {
    fn new(key: &[u8], found: KeyValue, key_only: bool) -> Self {
        let found = if key_only { KeyValue { value: Bytes::new(), ..found } } else { found };
        Entry { key: Bytes::copy_from_slice(key), found }
    }
}

impl Page {
    /// Adds entries up to the limits.
    fn fill<'s>(
        &mut self,
        found: impl Iterator<Item = Result<Found<'s>, ApplyError>>,
        query: &Query<'_>,
        bytes_max: usize,
        work_limit: &WorkLimit,
    ) -> Result<(), ApplyError> {
        let mut bytes = 0;
        for found in found {
            let (key, version) = found?;
            let entry = Entry::new(key, version.read().expect("a range has only keys that exist"), query.keys_only);
            bytes += entry.size_bytes();
            if self.entries.len() as u64 >= query.limit || (bytes > bytes_max && !self.entries.is_empty()) {
                self.more = true;
                break;
            }
            work_limit.copy(entry.size_bytes())?;
            self.entries.push(entry);
        }
        Ok(())
    }
}

/// Returns the first `count` keys in this order. It holds about twice as many, however long the
/// range is.
fn first_sorted<'s>(
    found: impl Iterator<Item = Result<Found<'s>, ApplyError>>,
    order: Order,
    count: usize,
    work_limit: &WorkLimit,
) -> Result<Vec<Found<'s>>, ApplyError> {
    let (mut first, mut first_dropped) = (Vec::new(), None);
    for found in found {
        let (key, version) = found?;
        if order.by == OrderBy::Value {
            work_limit.scan(version.parts().map_or(0, |(_, value)| value.len()))?;
        }
        if first_dropped.as_ref().is_some_and(|dropped| compare(order, dropped, &(key, version)).is_lt()) {
            continue;
        }
        first.push((key, version));
        if first.len() == 2 * count {
            first.select_nth_unstable_by(count, |one, other| compare(order, one, other));
            first_dropped = first.drain(count..).next();
        }
    }
    work_limit.visit(SEARCH_KEYS * first.len().min(count))?;
    first.sort_unstable_by(|one, other| compare(order, one, other));
    Ok(first)
}

fn compare(order: Order, (key, one): &Found<'_>, (other_key, other): &Found<'_>) -> Ordering {
    let [(one, value), (other, other_value)] =
        [one, other].map(|version| version.parts().expect("a range has only keys that exist"));
    let ordering = match order.by {
        OrderBy::Key => (*key).cmp(other_key),
        OrderBy::Value => value.cmp(other_value),
        OrderBy::CreateRevision => one.create.cmp(&other.create),
        OrderBy::ModRevision => one.modify.cmp(&other.modify),
        OrderBy::Version => one.version.cmp(&other.version),
    };
    if order.descending { ordering.reverse() } else { ordering }.then_with(|| key.cmp(other_key))
}
