//! Reads a list at a revision that the history may no longer have.
//!
//! For example, a list reads at revision 5. Then `b` is overwritten at revision 6, `c` is created
//! at revision 7, and the history drops both changes. The list can still return the right keys:
//!
//! | Key | In the store | The list returns |
//! |---|---|---|
//! | `a` | Written at revision 2 | That version, because it is not newer than the list |
//! | `b` | Written at revision 6 | The version that it saved when the history dropped the change |
//! | `c` | Written at revision 7 | Nothing, because the key is newer, and has no saved version |

use std::iter;

use raftkv_base::rare_paths::count_reached;

use super::page::{EntryRef, Found, take_page};
use super::range::{Direction, passes_filter};
use crate::command::{KeyRange, Query};
use crate::cost::WorkLimit;
use crate::history::{Change, Version};
use crate::map::tree::Tree;
use crate::map::value::Value;
use crate::result::ApplyError;
use crate::{KEY_OVERHEAD_BYTES, State};

/// The versions that a list still needs, and that the history has dropped. A clone is cheap.
#[derive(Debug, Clone, Default)]
pub struct SavedVersions {
    versions: Tree<Value>,
    size_bytes: usize,
}

impl SavedVersions {
    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Saves the version that a change has replaced, if the key had it at `revision`.
    pub fn save(&mut self, change: Change<'_>, revision: u64, keys_only: bool) {
        let Some((revisions, value)) = change.before.parts() else { return };
        let was_current = (revisions.modify..change.revision).contains(&revision);
        // A compaction within a chunk reports the whole chunk, so a change can come twice.
        if !was_current || self.versions.get(change.key).is_some() {
            return;
        }
        let version = match change.before {
            _ if keys_only => Value::new(&[], revisions),
            Version::Shared(shared) | Version::Kept(shared) => shared.clone(),
            Version::Small(_) | Version::Absent => Value::new(value, revisions),
        };
        self.size_bytes += size_bytes(change.key, &version);
        self.versions.insert(change.key.into(), version);
    }

    /// Frees the versions of the keys before `start`.
    pub fn release_before(&mut self, start: &[u8]) {
        self.versions.remove_range(&[], |key| key < start, &mut |key, version| {
            self.size_bytes -= size_bytes(&key, &version);
        });
    }
}

fn size_bytes(key: &[u8], version: &Value) -> usize {
    KEY_OVERHEAD_BYTES as usize + key.len() + version.packed_len()
}

impl State {
    /// Like [`State::read`] for a query in key order, whose revision may be compacted. `saved` must
    /// have seen all changes of its keys that the history has dropped since that revision.
    ///
    /// It passes the entries to `add`. Returns whether more keys follow, and the count.
    pub fn read_part<'s>(
        &'s self,
        query: &'s Query<'_>,
        saved: &'s SavedVersions,
        bytes_max: usize,
        work_limit: &'s WorkLimit,
        add: impl FnMut(EntryRef<'s>),
    ) -> Result<(bool, Option<u64>), ApplyError> {
        let revision = query.revision.expect("a list has a revision");
        let is_wanted = |found: &_| passes_filter(query, found);
        if revision >= self.compacted {
            let found = self.range_at(&query.keys, revision, work_limit).filter(is_wanted);
            let more = take_page(found, query, bytes_max, work_limit, add)?;
            let count = query.count.then(|| self.count_at(&query.keys, revision, work_limit));
            return Ok((more, count.transpose()?));
        }

        count_reached("store: a list outlasts its revision");
        let range = || self.compacted_range(&query.keys, revision, saved, work_limit);
        let more = take_page(range().filter(is_wanted), query, bytes_max, work_limit, add)?;
        let count = query.count.then(|| range().try_fold(0, |count, found| found.map(|_| count + 1)));
        Ok((more, count.transpose()?))
    }

    /// Returns the keys of a range at a compacted revision, in order.
    fn compacted_range<'s>(
        &'s self,
        keys: &'s KeyRange<'_>,
        revision: u64,
        saved: &'s SavedVersions,
        work_limit: &'s WorkLimit,
    ) -> impl Iterator<Item = Result<Found<'s>, ApplyError>> {
        // The revision before the oldest one is still readable, because each change stores the
        // version that it replaced.
        let mut oldest = self.versions_at(keys, self.compacted - 1, Direction::Ascending, work_limit).peekable();
        let saved = saved.versions.range(keys.start()).take_while(|(key, _)| keys.reaches(key));
        let mut saved = saved.map(|(key, version)| (&key[..], Version::Shared(version))).peekable();
        // Merge both sources in key order. If both have a key, the saved version wins.
        let merged = iter::from_fn(move || match (oldest.peek(), saved.peek()) {
            (Some(Ok((key, _))), Some((saved_key, _))) if saved_key <= key => {
                if saved_key == key {
                    oldest.next();
                }
                saved.next().map(Ok)
            }
            (Some(_), _) => oldest.next(),
            (None, _) => saved.next().map(Ok),
        });
        merged.filter(move |found| match found {
            Ok((_, version)) => version.parts().is_some_and(|(revisions, _)| revisions.modify <= revision),
            Err(_) => true,
        })
    }
}
