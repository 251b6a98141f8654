//! Reads what one revision has changed, and what has happened to its keys since, for `raftkv undo`.
//!
//! The changes come from the cluster's history, or from the backups and their archive of changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::slice;

use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Change, Client, Entry, Error, Range};
use raftkv_store::{Moment, PastChange};

use super::{BackupAccess, MomentArg};
use crate::error::Result;

const PAGE_CHANGES: Threshold = Threshold { normal: 10_000, tiny: 1 };

/// Up to this many keys are read with one request each. More keys are read as one range.
const SINGLE_READS_MAX: Threshold = Threshold { normal: 128, tiny: 1 };

/// The changes of one revision within a range.
pub struct Revision {
    pub number: u64,
    pub range: Range,
    pub keys: BTreeMap<Vec<u8>, ChangedKey>,
    /// Whether it was read from the cluster's history, and not from backups.
    pub is_from_history: bool,
    /// Whether some later revisions were found neither in the history nor in the archive.
    pub has_gap: bool,
    /// The later changes have been read up to this revision.
    pub read_until: u64,
}

/// The versions of a key around a revision. `None` means that the key did not exist.
#[derive(Default)]
pub struct ChangedKey {
    pub before: Option<Entry>,
    pub after: Option<Entry>,
    /// As of the last [`Revision::refresh`].
    pub current: Option<Entry>,
    /// The later revisions that have changed the key. `current` cannot show that a deleted key was
    /// created and deleted again.
    pub later_revisions: BTreeSet<u64>,
}

impl Revision {
    /// Reads the revision `number` and all later changes from the cluster's history.
    pub async fn from_history(client: &Client, range: Range, number: u64) -> Result<Self, Error> {
        let mut keys = BTreeMap::<_, ChangedKey>::new();
        let mut read_until = number;
        let add = |Change { revision, entry, prev, .. }| {
            read_until = read_until.max(revision);
            let changed = keys.entry(entry.key.clone()).or_default();
            if revision == number {
                changed.before = prev.map(|prev| Entry { key: entry.key.clone(), ..prev });
                let is_deletion = entry.version == 0;
                changed.after = if is_deletion { None } else { Some(entry) };
            } else {
                changed.later_revisions.insert(revision);
            }
        };
        visit_history(client, &range, number - 1, add).await?;
        // Drop the keys that only later revisions have changed.
        keys.retain(|_, changed| changed.before.is_some() || changed.after.is_some());
        Ok(Revision { number, range, keys, is_from_history: true, has_gap: false, read_until })
    }

    /// Compares the states before and after the revision.
    pub async fn from_backups(
        client: &Client,
        access: &BackupAccess,
        url: &OsStr,
        range: Range,
        number: u64,
    ) -> Result<Self> {
        let ranges = slice::from_ref(&range);
        let mut keys = BTreeMap::<_, ChangedKey>::new();
        for entry in access.read(url, Some(&MomentArg::revision(number - 1)), ranges).await?.entries {
            let changed = keys.entry(entry.key.clone()).or_default();
            changed.before = Some(entry);
        }
        for entry in access.read(url, Some(&MomentArg::revision(number)), ranges).await?.entries {
            let changed = keys.entry(entry.key.clone()).or_default();
            changed.after = Some(entry);
        }
        keys.retain(|_, changed| changed.before != changed.after);

        let mut revision = Revision { number, range, keys, is_from_history: false, has_gap: false, read_until: number };
        // Only deleted keys need the archive. Other keys show a later change in their
        // `mod_revision`.
        let has_deletions = revision.keys.values().any(|changed| changed.after.is_none());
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

    /// Adds the later changes up to the end of the archive.
    async fn read_archive(&mut self, access: &BackupAccess, url: &OsStr) -> Result<()> {
        // Without ranges, this returns only the last revision of the backups.
        self.read_until = access.read(url, None, &[]).await?.revision;
        let mut later = Vec::new();
        let add = |change: PastChange| {
            later.push((change.key, change.revision));
            Ok(())
        };
        let since = Some(Moment::Revision(self.number));
        self.has_gap = access.visit_changes(url, since, usize::MAX, &|key| self.keys.contains_key(key), add).await?;
        for (key, revision) in later {
            self.add_later_change(&key, revision);
        }
        Ok(())
    }

    /// Reads the current versions of the keys, and their changes since the last call.
    pub async fn refresh(&mut self, client: &Client) -> Result<(), Error> {
        let ranges = self.key_ranges();
        for changed in self.keys.values_mut() {
            changed.current = None;
        }
        let set_current = |page: Vec<Entry>| {
            for entry in page {
                if let Some(changed) = self.keys.get_mut(&entry.key) {
                    changed.current = Some(entry);
                }
            }
            Ok::<_, Error>(())
        };
        let listed = super::list(client, None, &ranges, set_current).await?;

        let range = self.range.clone();
        let since = self.read_until;
        visit_history(client, &range, since, |change| self.add_later_change(&change.entry.key, change.revision))
            .await?;
        self.read_until = listed;
        Ok(())
    }

    fn add_later_change(&mut self, key: &[u8], revision: u64) {
        if let Some(changed) = self.keys.get_mut(key) {
            changed.later_revisions.insert(revision);
        }
    }

    /// Returns ranges that contain all changed keys.
    fn key_ranges(&self) -> Vec<Range> {
        match (self.keys.keys().next(), self.keys.keys().next_back()) {
            (Some(first), Some(last)) if self.keys.len() > SINGLE_READS_MAX.get() => {
                // The end is exclusive. Appending a zero byte gives the first key after `last`.
                vec![Range::Between { start: first.clone(), end: Some([&last[..], &[0]].concat()) }]
            }
            _ => self.keys.keys().cloned().map(Range::Key).collect(),
        }
    }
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
            let keys = (0..count).map(|nth| (nth.to_string().into_bytes(), ChangedKey::default())).collect();
            let range = Range::Prefix(Vec::new());
            let revision = Revision { number: 2, range, keys, is_from_history: true, has_gap: false, read_until: 2 };
            assert_eq!(revision.key_ranges().len(), ranges);
        }
    }
}
