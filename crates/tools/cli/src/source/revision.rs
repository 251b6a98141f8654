//! Reads what one revision has changed, and what has happened to its keys since, for `raftkv undo`.
//!
//! The changes come from the cluster's history, or from the backups and their archive of changes.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use raftkv_backup::Location;
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Change, Client, Error, KeyVersion, ListEntry, Range};
use xxhash_rust::xxh3::xxh3_128;

use super::{BackupAccess, MomentArg, entry};
use crate::error::{CommandError, Result};

const PAGE_CHANGES: Threshold = Threshold { normal: 10_000, tiny: 1 };

/// Up to this many keys are read with one request each. More keys are read as one range.
const SINGLE_READS_MAX: Threshold = Threshold { normal: 128, tiny: 1 };

/// The changes of one revision within a range.
pub struct Revision {
    pub number: u64,
    pub range: Range,
    /// In key order.
    pub keys: Vec<ChangedKey>,
    /// Whether the revision was read from the cluster's history, and not from backups.
    pub is_from_history: bool,
    /// Whether some later revisions were found neither in the history nor in the archive.
    pub has_gap: bool,
    /// The later changes have been read up to this revision.
    pub read_until: u64,
}

/// The versions of a key around a revision. `None` means that the key did not exist.
///
/// A deletion can have millions of these, so they are small, and hold each value only once.
#[derive(Default)]
pub struct ChangedKey {
    pub before: Option<Box<ListEntry>>,
    pub after: Option<Box<ListEntry>>,
    /// The key's revision as of the last [`Revision::refresh`], or 0 if it did not exist.
    pub current_revision: u64,
    /// Whether the key had the value and the lease of `before` at the last refresh.
    pub is_as_before: bool,
    /// The first later revision that has changed the key, or 0. `current_revision` cannot show that
    /// a deleted key was created and deleted again.
    pub next_revision: u64,
    /// Whether a revision after `next_revision` has changed the key, too.
    pub has_more_changes: bool,
}

impl ChangedKey {
    pub fn key(&self) -> &[u8] {
        &self.before.as_ref().or(self.after.as_ref()).expect("the key has a version").key
    }

    /// Records that a later revision has changed the key. Revisions may be reported in any order,
    /// and more than once.
    fn add_later_change(&mut self, revision: u64) {
        if self.next_revision == 0 {
            self.next_revision = revision;
        }
        self.has_more_changes |= revision != self.next_revision;
        self.next_revision = self.next_revision.min(revision);
    }
}

impl Revision {
    /// Reads the revision `number` and all later changes from the cluster's history.
    pub async fn from_history(client: &Client, range: Range, number: u64) -> Result<Self, Error> {
        let mut keys = BTreeMap::<_, ChangedKey>::new();
        let mut read_until = number;
        let add = |Change { revision, key, after, prev, .. }: Change| {
            read_until = read_until.max(revision);
            let changed = keys.entry(key.clone()).or_default();
            if revision == number {
                // The history does not report the create revision.
                let entry = |KeyVersion { value, mod_revision, version, lease }| {
                    Box::new(ListEntry { key: key.clone(), value, create_revision: 0, mod_revision, version, lease })
                };
                changed.before = prev.map(entry);
                changed.after = after.map(entry);
            } else {
                changed.add_later_change(revision);
            }
        };
        visit_history(client, &range, number - 1, add).await?;
        // Drop the keys that only later revisions have changed.
        let keys = keys.into_values().filter(|changed| changed.before.is_some() || changed.after.is_some()).collect();
        Ok(Revision { number, range, keys, is_from_history: true, has_gap: false, read_until })
    }

    /// Reads the revision `number` from the backups. Also reads the later changes from the backups
    /// if the cluster's history lacks them.
    pub async fn from_backups(
        client: &Client,
        access: &BackupAccess,
        url: &OsStr,
        range: Range,
        number: u64,
    ) -> Result<Self> {
        let keys = compare_states(access, url, &range, number).await?;
        let mut revision = Revision { number, range, keys, is_from_history: false, has_gap: false, read_until: number };
        // Only deleted keys need the archive. Other keys show a later change in their
        // `mod_revision`.
        let has_deletions = revision.keys.iter().any(|changed| changed.after.is_none());
        if has_deletions && !revision.history_continues(client).await? {
            revision.read_archive(access, url).await?;
        }
        // Ask again, because the archive may have advanced `read_until`. If changes are still
        // missing, skip to the cluster's current revision, which any list returns.
        if !revision.history_continues(client).await? {
            revision.has_gap = true;
            revision.read_until = client.list(&revision.range, true, None, 1, None).await?.revision;
        }
        Ok(revision)
    }

    /// Whether the cluster's history has all changes that have not been read yet.
    async fn history_continues(&self, client: &Client) -> Result<bool, Error> {
        Ok(client.history(&self.range, None, 1, None).await?.oldest.revision <= self.read_until)
    }

    /// Adds the later changes up to the end of the archive, or up to its next gap.
    async fn read_archive(&mut self, access: &BackupAccess, url: &OsStr) -> Result<()> {
        let location = Location::parse(url).map_err(CommandError::Usage)?;
        let directory = std::env::temp_dir();
        let fetch = access.prepare(None, &directory)?;
        let number = self.number;
        let add = |key: &[u8], revision| self.add_later_change(key, revision);
        self.read_until = fetch.visit_later_keys(&location, number, add).await?;
        Ok(())
    }

    /// Reads the current versions of the keys, and their changes since the last call.
    pub async fn refresh(&mut self, client: &Client) -> Result<(), Error> {
        let ranges = self.key_ranges();
        for changed in &mut self.keys {
            changed.current_revision = 0;
            changed.is_as_before = changed.before.is_none();
        }
        let set_current = |page: Vec<ListEntry>| {
            for entry in page {
                if let Some(changed) = self.find(&entry.key) {
                    changed.current_revision = entry.mod_revision;
                    changed.is_as_before = changed
                        .before
                        .as_ref()
                        .is_some_and(|before| before.value == entry.value && before.lease == entry.lease);
                }
            }
            Ok::<_, Error>(())
        };
        let listed = super::list(client, None, &ranges, set_current).await?;

        let range = self.range.clone();
        let since = self.read_until;
        visit_history(client, &range, since, |change| self.add_later_change(&change.key, change.revision)).await?;
        self.read_until = listed;
        Ok(())
    }

    fn add_later_change(&mut self, key: &[u8], revision: u64) {
        if let Some(changed) = self.find(key) {
            changed.add_later_change(revision);
        }
    }

    fn find(&mut self, key: &[u8]) -> Option<&mut ChangedKey> {
        let position = self.keys.binary_search_by(|changed| changed.key().cmp(key)).ok()?;
        Some(&mut self.keys[position])
    }

    /// Returns ranges that contain all changed keys.
    fn key_ranges(&self) -> Vec<Range> {
        match (self.keys.first(), self.keys.last()) {
            (Some(first), Some(last)) if self.keys.len() > SINGLE_READS_MAX.get() => {
                // The end is exclusive. Appending a zero byte gives the first key after `last`.
                vec![Range::Between { start: first.key().to_vec(), end: Some([last.key(), &[0]].concat()) }]
            }
            _ => self.keys.iter().map(|changed| Range::Key(changed.key().to_vec())).collect(),
        }
    }
}

/// Returns the keys that differ between the states before and after a revision. Only one of the two
/// states is in memory at a time.
async fn compare_states(access: &BackupAccess, url: &OsStr, range: &Range, number: u64) -> Result<Vec<ChangedKey>> {
    let mut written = BTreeMap::new();
    // The hashes of the keys that the revision has left alone, in key order.
    let mut unchanged = Vec::new();
    let after = access.read_state(url, Some(&MomentArg::revision(number))).await?;
    for (key, found) in after.iter().filter(|(key, _)| range.contains(key)) {
        if found.revisions.modify == number {
            written.insert(key.to_vec(), Box::new(entry(key, &found)));
        } else {
            unchanged.push(xxh3_128(key));
        }
    }
    drop(after);

    let mut keys = Vec::new();
    let mut unchanged = unchanged.into_iter().peekable();
    access.read_state(url, Some(&MomentArg::revision(number - 1))).await?.drain(|key, found| {
        if range.contains(key) && unchanged.next_if_eq(&xxh3_128(key)).is_none() {
            let before = Some(Box::new(entry(key, &found)));
            keys.push(ChangedKey { before, after: written.remove(key), ..ChangedKey::default() });
        }
    });
    if unchanged.next().is_some() {
        return Err(CommandError::File(format!(
            "the backups of revision {number} do not match those of the previous revision; use `raftkv revert`"
        )));
    }
    keys.extend(written.into_values().map(|created| ChangedKey { after: Some(created), ..ChangedKey::default() }));
    keys.sort_unstable_by(|one, other| one.key().cmp(other.key()));
    Ok(keys)
}

/// Visits the changes after the revision `since`.
async fn visit_history(client: &Client, range: &Range, since: u64, mut visit: impl FnMut(Change)) -> Result<(), Error> {
    let since = since.to_string();
    let mut cursor = None;
    loop {
        let page = client.history(range, Some(&since), PAGE_CHANGES.get(), cursor.as_deref()).await?;
        page.changes.into_iter().for_each(&mut visit);
        cursor = page.cursor;
        if cursor.is_none() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A range from the first key to the last may contain the whole store.
    #[test]
    fn only_many_keys_are_read_as_one_range() {
        let few = SINGLE_READS_MAX.normal;
        for (count, ranges) in [(few, few), (few + 1, 1)] {
            let keys =
                (0..count).map(|_| ChangedKey { before: Some(Box::default()), ..ChangedKey::default() }).collect();
            let range = Range::Prefix(Vec::new());
            let revision = Revision { number: 2, range, keys, is_from_history: true, has_gap: false, read_until: 2 };
            assert_eq!(revision.key_ranges().len(), ranges);
        }
    }
}
