//! Reads what one revision has changed, and what has happened to its keys since, for `raftkv undo`.
//!
//! The changes come from the cluster's history, or from the backups and their archive of changes.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use raftkv_backup::Location;
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Change, Client, Error, KeyVersion, ListEntry, Range};
use raftkv_store::undo::{ChangedKey, Since};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::saved::SavedSource;
use super::{BackupAccess, MomentArg, Source, entry};
use crate::error::{CopyError, Result, suggest_backups};
use crate::observer::Observer;

const PAGE_CHANGES: Threshold = Threshold { normal: 10_000, tiny: 1 };

/// Up to this many keys are read with one request each. More keys are read as one range.
const SINGLE_READS_MAX: Threshold = Threshold { normal: 128, tiny: 1 };

/// The changes of one revision within a range.
#[derive(Serialize, Deserialize)]
pub struct Revision {
    pub number: u64,
    pub range: Range,
    /// In key order.
    pub keys: Vec<ChangedKey>,
    /// The later changes have been read up to this revision.
    pub read_until: u64,
}

impl Revision {
    /// Reads the revision that `saved` is for. Fails if it has changed no key in `range`. `newest` is
    /// the cluster's revision.
    pub async fn read(
        client: &Client,
        source: &Source,
        range: Range,
        saved: &SavedSource,
        newest: u64,
    ) -> Result<Self> {
        let number = saved.revision;
        let revision = match &source.from {
            Some(url) => Revision::from_backups(client, &source.access, url, range, number).await?,
            // Check this in the client. The history is read from the previous revision on, so the
            // server's error would name that revision instead of the user's.
            None if number > newest => {
                let why = format!("revision {number} is in the future; the newest is {newest}, see `raftkv history`");
                return Err(Error::Rejected(why.into()).into());
            }
            None => Revision::from_history(client, range, saved, source.access.observer).await?,
        };
        if revision.keys.is_empty() {
            return Err(CopyError::Failed(format!(
                "no key matches in revision {number}; check the revision and any --prefix with `raftkv history`"
            )));
        }
        Ok(revision)
    }

    /// Reads a revision from the cluster's history, or else from the file of an interrupted undo.
    async fn from_history(client: &Client, range: Range, saved: &SavedSource, observer: Observer) -> Result<Self> {
        let number = saved.revision;
        let error = match read_changes(client, &range, number, observer).await {
            Ok(keys) => return Ok(Revision { number, range, keys, read_until: number }),
            Err(error @ Error::Compacted(_)) => error,
            Err(error) => return Err(error.into()),
        };
        let mut revision: Revision = saved.load()?.ok_or_else(|| suggest_backups(error))?;
        // The keys were checked just before the first write. As in an undo that is not interrupted,
        // a key that has come and gone since then may go unnoticed.
        revision.read_until = revision.read_until.max(revision.oldest_in_history(client).await?);
        Ok(revision)
    }

    /// Reads the revision `number` from the backups. Also reads the later changes from the backups
    /// if the cluster's history lacks them.
    async fn from_backups(
        client: &Client,
        access: &BackupAccess,
        url: &OsStr,
        range: Range,
        number: u64,
    ) -> Result<Self> {
        let keys = compare_states(access, url, &range, number).await?;
        let mut revision = Revision { number, range, keys, read_until: number };
        // Only deleted keys need the archive. Other keys show a later change in their
        // `mod_revision`.
        let has_deletions = revision.keys.iter().any(|changed| changed.after.is_none());
        if has_deletions && !revision.history_continues(client).await? {
            revision.read_archive(access, url).await?;
        }
        // Ask again, because the archive may have advanced `read_until`. If changes are still
        // missing, skip to the cluster's current revision, which any list returns.
        if !revision.history_continues(client).await? {
            let is_missing = |changed: &&mut ChangedKey| changed.after.is_none() && changed.since == Since::Unchanged;
            revision.keys.iter_mut().filter(is_missing).for_each(|changed| changed.since = Since::Unknown);
            revision.read_until = client.list(&revision.range, true, None, 1, None).await?.revision;
        }
        Ok(revision)
    }

    /// Whether the cluster's history has all changes that have not been read yet.
    async fn history_continues(&self, client: &Client) -> Result<bool, Error> {
        Ok(self.oldest_in_history(client).await? <= self.read_until)
    }

    async fn oldest_in_history(&self, client: &Client) -> Result<u64, Error> {
        Ok(client.history(&self.range, None, 1, None).await?.oldest.revision)
    }

    /// Adds the later changes up to the end of the archive, or up to its next gap.
    async fn read_archive(&mut self, access: &BackupAccess, url: &OsStr) -> Result<()> {
        let location = Location::parse(url).map_err(CopyError::Usage)?;
        let directory = std::env::temp_dir();
        let fetch = access.prepare(None, &directory)?;
        let number = self.number;
        let add = |key: &[u8], _| {
            if let Some(changed) = self.find(key) {
                changed.since = Since::Changed;
            }
        };
        self.read_until = fetch.visit_later_keys(&location, number, add).await?;
        Ok(())
    }

    /// Reads what has happened to the keys since the last call.
    pub(crate) async fn refresh(&mut self, client: &Client, observer: Observer) -> Result<(), Error> {
        let ranges = covering(&Vec::from_iter(&self.keys));
        let mut exists = vec![false; self.keys.len()];
        let mut progress = observer.start_reading();
        let set_current = |page: Vec<ListEntry>| {
            progress.add(page.len());
            for entry in page {
                let Some(position) = self.position(&entry.key) else { continue };
                exists[position] = true;
                let changed = &mut self.keys[position];
                if entry.mod_revision != changed.inverse().found_revision() {
                    changed.set_changed(Some((&entry.value, entry.lease)));
                }
            }
            Ok::<_, Error>(())
        };
        let listed = super::list(client, None, &ranges, set_current).await?;

        let mut still_deleted = Vec::new();
        for (changed, _) in self.keys.iter_mut().zip(exists).filter(|(_, exists)| !exists) {
            match changed.since {
                Since::Unchanged if changed.after.is_none() => still_deleted.push(&*changed),
                Since::Unknown => {}
                Since::Unchanged | Since::Changed | Since::Restored => changed.set_changed(None),
            }
        }
        // Only the history shows that a missing key was created and deleted again.
        for range in covering(&still_deleted) {
            self.read_later_changes(client, &range).await?;
        }
        self.read_until = listed;
        Ok(())
    }

    async fn read_later_changes(&mut self, client: &Client, range: &Range) -> Result<(), Error> {
        let since = self.read_until.to_string();
        let mut cursor = None;
        loop {
            let page = client.history(range, Some(&since), PAGE_CHANGES.get(), cursor.as_deref()).await?;
            for Change { key, after, .. } in page.changes {
                // The newest change of a key comes first.
                if let Some(changed) = self.find(&key).filter(|changed| changed.since == Since::Unchanged) {
                    changed.set_changed(after.as_ref().map(|after| (&after.value[..], after.lease)));
                }
            }
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }

    fn find(&mut self, key: &[u8]) -> Option<&mut ChangedKey> {
        self.position(key).map(|position| &mut self.keys[position])
    }

    pub fn position(&self, key: &[u8]) -> Option<usize> {
        self.keys.binary_search_by(|changed| changed.key().cmp(key)).ok()
    }
}

/// Returns ranges that contain these keys, which are in key order.
fn covering(keys: &[&ChangedKey]) -> Vec<Range> {
    match keys {
        [first, .., last] if keys.len() > SINGLE_READS_MAX.get() => {
            // The end is exclusive. Appending a zero byte gives the first key after `last`.
            vec![Range::Between { start: first.key().to_vec(), end: Some([last.key(), &[0]].concat()) }]
        }
        _ => keys.iter().map(|changed| Range::Key(changed.key().to_vec())).collect(),
    }
}

/// Returns the changes of one revision in the cluster's history, in key order.
async fn read_changes(
    client: &Client,
    range: &Range,
    number: u64,
    observer: Observer,
) -> Result<Vec<ChangedKey>, Error> {
    let mut keys = Vec::new();
    let mut progress = observer.start_reading();
    let mut cursor = None;
    loop {
        let page = client.changes_at(range, number, PAGE_CHANGES.get(), cursor.as_deref()).await?;
        progress.add(page.changes.len());
        for Change { key, after, prev, .. } in page.changes {
            // The history does not report the create revision.
            let entry = |KeyVersion { value, mod_revision, version, lease }| {
                Box::new(ListEntry { key: key.clone(), value, create_revision: 0, mod_revision, version, lease })
            };
            keys.push(ChangedKey { before: prev.map(entry), after: after.map(entry), ..ChangedKey::default() });
        }
        cursor = page.cursor;
        if cursor.is_none() {
            keys.sort_unstable_by(|one, other| one.key().cmp(other.key()));
            return Ok(keys);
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
        return Err(CopyError::File(format!(
            "the backups of revision {number} do not match those of the previous revision; use `raftkv revert`"
        )));
    }
    keys.extend(written.into_values().map(|created| ChangedKey { after: Some(created), ..ChangedKey::default() }));
    keys.sort_unstable_by(|one, other| one.key().cmp(other.key()));
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A range from the first key to the last may contain the whole store.
    #[test]
    fn only_many_keys_are_read_as_one_range() {
        let few = SINGLE_READS_MAX.normal;
        for (count, ranges) in [(few, few), (few + 1, 1)] {
            let changed = ChangedKey { before: Some(Box::default()), ..ChangedKey::default() };
            assert_eq!(covering(&vec![&changed; count]).len(), ranges);
        }
    }
}
