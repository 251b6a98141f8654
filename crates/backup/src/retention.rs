//! Deletes old scheduled backups with their archive files, by age, by number and to free space.
//!
//! The newest verified backup is never deleted, and neither is a file that follows a kept backup.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use raftkv_kv::moment::Time;
use raftkv_log::{ClusterId, DiskUsage};
use tracing::warn;

use super::Error;
use super::listing::{ListedFile, Listing};
use super::name::Name;
use super::target::Target;

/// A cluster's scheduled backups and archive files in a target.
pub struct Retention<'a> {
    target: &'a Target,
    /// From old to new.
    backups: Vec<ListedFile>,
    archives: Vec<ListedFile>,
    /// The log, which may share its disk with the target.
    log: &'a DiskUsage,
    /// The size of the store, which determines how much the log and the snapshots may grow.
    state_bytes: u64,
}

impl<'a> Retention<'a> {
    pub fn new(
        target: &'a Target,
        listing: &Listing,
        cluster_id: ClusterId,
        log: &'a DiskUsage,
        state_bytes: u64,
    ) -> Self {
        let own =
            |files: &[ListedFile]| files.iter().copied().filter(|file| file.name.is_scheduled_by(cluster_id)).collect();
        Retention { target, backups: own(&listing.backups), archives: own(&listing.archives), log, state_bytes }
    }

    pub fn newest(&self) -> Option<Name> {
        self.backups.last().map(|backup| backup.name)
    }

    /// Adds a verified backup, which becomes the newest.
    pub fn add(&mut self, name: Name, size_bytes: u64) {
        self.backups.push(ListedFile { name, size_bytes });
    }

    /// Returns how many backups are needed to restore all moments from `oldest` on.
    pub fn count_since(&self, oldest: Time) -> usize {
        let first_needed = self.backups.iter().rposition(|backup| backup.name.time <= oldest).unwrap_or(0);
        self.backups.len() - first_needed
    }

    /// Deletes the oldest backups until `count` are left, and then the archive files that the
    /// others do not need. One failure does not stop the deletion of the other backups.
    pub async fn trim(&mut self, count: usize) -> Result<(), Error> {
        let first_kept = self.backups.len().saturating_sub(count);
        let (obsolete, needed) = self.split_archives(first_kept);
        self.archives = needed;
        let mut outcome = Ok(());
        for backup in self.backups.drain(..first_kept) {
            let deleted = self.target.delete(backup.name).await;
            outcome = outcome.and(deleted);
        }
        outcome?;
        for archive in obsolete {
            self.target.delete(archive.name).await?;
        }
        Ok(())
    }

    /// Returns the archive files that the backups from position `first_kept` on do not need, and the
    /// others.
    fn split_archives(&self, first_kept: usize) -> (Vec<ListedFile>, Vec<ListedFile>) {
        let kept = &self.backups[first_kept..];
        let mut kept_hashes = BTreeSet::from_iter(kept.iter().map(|backup| backup.name.hash()));
        let mut obsolete = Vec::new();
        let mut needed = Vec::new();
        for &archive in &self.archives {
            let follows_kept = kept_hashes.contains(&archive.name.previous());
            if follows_kept {
                kept_hashes.insert(archive.name.hash());
            }
            // The predecessor of a later file may be unfinished, or in another member's directory.
            let is_later = kept.first().is_none_or(|oldest| archive.name.time > oldest.name.time);
            if follows_kept || is_later {
                needed.push(archive);
            } else {
                obsolete.push(archive);
            }
        }
        (obsolete, needed)
    }

    /// Deletes the oldest backups while they take space that the log needs.
    pub async fn make_room_for_log(&mut self) -> Result<(), Error> {
        while self.backups.len() > 1 && self.room_bytes().await?.is_some_and(i64::is_negative) {
            self.delete_oldest().await?;
        }
        Ok(())
    }

    /// Deletes the oldest backups until the target has room for `bytes` more. Deletes none if that
    /// cannot be enough.
    pub async fn make_room(&mut self, bytes: u64) -> Result<(), Error> {
        while let Some(room) = self.room_bytes().await?
            && room < bytes.cast_signed()
        {
            let missing_bytes = bytes.cast_signed().abs_diff(room);
            let deletable_bytes = self.deletable_bytes();
            if deletable_bytes < missing_bytes {
                let missing = ByteSize(missing_bytes - deletable_bytes);
                return Err(Error::NoRoom { url: self.target.url(""), missing });
            }
            self.delete_oldest().await?;
        }
        Ok(())
    }

    /// Returns the size of the files that the newest backup does not need.
    fn deletable_bytes(&self) -> u64 {
        let newest = self.backups.len().saturating_sub(1);
        let (archives, _) = self.split_archives(newest);
        self.backups[..newest].iter().chain(&archives).map(|file| file.size_bytes).sum()
    }

    async fn room_bytes(&self) -> Result<Option<i64>, Error> {
        self.target.room_bytes(self.log, self.state_bytes).await
    }

    /// Deletes the oldest backup, unless it is the only one.
    pub async fn delete_oldest(&mut self) -> Result<(), Error> {
        let kept = self.backups.len().saturating_sub(1).max(1);
        warn!(kept, "the backup target is short of space: deleting the oldest backup early");
        self.trim(kept).await
    }
}
