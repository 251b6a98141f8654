//! Range reads and historical reads.

use std::cmp::Ordering;

use bytes::Bytes;

use super::history::Version;
use super::result::{ApplyError, Entry, Page};
use super::state::State;
use super::value::KeyValue;
use crate::command::{KeyRange, Order, OrderBy, Query};

/// Selects the newest versions, including those of a transaction in progress.
const NEWEST: u64 = u64::MAX;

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
    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<KeyValue> {
        let newest = match self.keys.get(key) {
            Some(value) => Version::Shared(value),
            None => Version::Absent { deleted: self.deleted.get(key).copied().unwrap_or(0) },
        };
        self.version_at(key, newest, revision).read()
    }

    /// Goes back from the newest version of a key to the one at a revision.
    fn version_at<'s>(&'s self, key: &[u8], newest: Version<'s>, revision: u64) -> Version<'s> {
        // Returning early avoids a cache miss for the value's revisions.
        if revision >= self.revision {
            return newest;
        }
        let mut version = newest;
        loop {
            let since = match version {
                Version::Absent { deleted } => deleted,
                Version::Small(_) | Version::Shared(_) => version.parts().expect("the version exists").0.modify,
            };
            if since <= revision {
                return version;
            }
            let change = self.history.find(since, key);
            version = change.expect("the history has all changes after the first readable revision").before;
        }
    }

    /// Returns the keys of a range at a revision that [`State::check_revision`] accepts, in order.
    pub fn range_at<'s>(
        &'s self,
        keys: &'s KeyRange<'_>,
        revision: u64,
    ) -> impl Iterator<Item = (&'s [u8], Version<'s>)> {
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
        versions
            .map(move |(key, newest)| (key, self.version_at(key, newest, revision)))
            .filter(|(_, found)| found.exists())
    }

    /// Returns the keys that a query asks for, up to `bytes_max` bytes of keys and values. The
    /// first entry may be larger.
    pub fn read(&self, query: &Query<'_>, bytes_max: usize) -> Result<Page, ApplyError> {
        let revision = query.revision.unwrap_or(NEWEST);
        if query.revision.is_some() {
            self.check_revision(revision)?;
        }
        let has_filter = query.has_filter();
        if let KeyRange::One(key) = &query.keys
            && !has_filter
            && query.limit > 0
        {
            // Most reads are of one key, and need no search for its neighbours.
            let mut page = Page::default();
            let found = self.get_at(key, revision);
            if let Some(found) = found.as_ref().filter(|_| query.keys_only && query.revision.is_none()) {
                page.expiry = self.leases.get(found.revisions.lease).map(|lease| lease.expiry());
            }
            page.entries.extend(found.map(|found| Entry::new(key, found, query.keys_only)));
            page.count = query.count.then_some(page.entries.len() as u64);
            return Ok(page);
        }
        let count = query.count.then(|| match &query.keys {
            KeyRange::Prefix(all) if all.is_empty() && revision == NEWEST => self.keys.len() as u64,
            keys => self.range_at(keys, revision).count() as u64,
        });
        let mut page = Page { count, ..Page::default() };
        let mut found = self.range_at(&query.keys, revision).filter(|(_, version)| {
            let Some((revisions, _)) = version.parts().filter(|_| has_filter) else { return true };
            query.created.contains(&revisions.create) && query.modified.contains(&revisions.modify)
        });
        if query.limit == 0 {
            page.more = found.next().is_some();
        } else if query.order == Order::default() {
            page.fill(found, query, bytes_max);
        } else {
            let mut sorted: Vec<_> = found.collect();
            sorted.sort_by(|one, other| compare(query.order, one, other));
            page.fill(sorted.into_iter(), query, bytes_max);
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
    fn fill<'s>(&mut self, found: impl Iterator<Item = (&'s [u8], Version<'s>)>, query: &Query<'_>, bytes_max: usize) {
        let mut bytes = 0;
        for (key, version) in found {
            let found = version.read().expect("a range has only keys that exist");
            let entry = Entry::new(key, found, query.keys_only);
            bytes += entry.size_bytes();
            if self.entries.len() as u64 >= query.limit || (bytes > bytes_max && !self.entries.is_empty()) {
                self.more = true;
                break;
            }
            self.entries.push(entry);
        }
    }
}

fn compare(order: Order, (key, one): &(&[u8], Version<'_>), (other_key, other): &(&[u8], Version<'_>)) -> Ordering {
    let [(one, value), (other, other_value)] =
        [one, other].map(|version| version.parts().expect("a range has only keys that exist"));
    let ordering = match order.by {
        OrderBy::Key => (*key).cmp(other_key),
        OrderBy::Value => value.cmp(other_value),
        OrderBy::CreateRevision => one.create.cmp(&other.create),
        OrderBy::ModRevision => one.modify.cmp(&other.modify),
        OrderBy::Version => one.version.cmp(&other.version),
    };
    if order.descending { ordering.reverse() } else { ordering }
}
