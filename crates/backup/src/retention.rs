//! Deletes old scheduled backups with their archive files, by age, by number and to free space.
//!
//! The newest verified backup is never deleted, and neither is a file that follows a kept backup.

use std::collections::{BTreeSet, VecDeque};

use bytesize::ByteSize;
use raftkv_kv::moment::Time;
use raftkv_log::{ClusterId, DiskUsage};
use tracing::warn;

use super::Error;
use super::listing::Listing;
use super::name::Name;
use super::target::Target;

/// A cluster's scheduled backups and archive files in a target.
pub struct Retention<'a> {
    target: &'a Target,
    /// The backups with their sizes in bytes, from old to new.
    pub backups: VecDeque<(Name, u64)>,
    archives: Vec<(Name, u64)>,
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
        let [backups, archives] = [&listing.backups, &listing.archives]
            .map(|files| Vec::from_iter(files.iter().copied().filter(|(name, _)| name.is_scheduled_by(cluster_id))));
        Retention { target, backups: backups.into(), archives, log, state_bytes }
    }

    /// Returns how many backups are needed to restore all moments from `oldest` on.
    pub fn count_since(&self, oldest: Time) -> usize {
        self.backups.len() - self.backups.iter().rposition(|(name, _)| name.time <= oldest).unwrap_or(0)
    }

    /// Deletes the oldest backups until `count` are left, and then the archive files that the
    /// others do not need. One failure does not stop the deletion of the other backups.
    pub async fn trim(&mut self, count: usize) -> Result<(), Error> {
        let (first, mut result) = (self.backups.len().saturating_sub(count), Ok(()));
        let [obsolete, needed] = self.split_archives(first);
        self.archives = needed;
        for (old, _) in self.backups.drain(..first) {
            result = result.and(self.target.delete(old).await);
        }
        result?;
        for (old, _) in obsolete {
            self.target.delete(old).await?;
        }
        Ok(())
    }

    /// Returns the archive files that the backups from position `first` on do not need, and the
    /// others.
    fn split_archives(&self, first: usize) -> [Vec<(Name, u64)>; 2] {
        let mut needed = BTreeSet::from_iter(self.backups.iter().skip(first).map(|(name, _)| name.hash()));
        let split = self.archives.iter().partition(|(name, _)| {
            let is_needed = needed.contains(&name.previous());
            needed.extend(is_needed.then_some(name.hash()));
            // The predecessor of a later file may be unfinished, or in another member's directory.
            !is_needed && self.backups.get(first).is_some_and(|(oldest, _)| name.time <= oldest.time)
        });
        split.into()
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
            let (missing_bytes, newest) = (bytes.cast_signed().abs_diff(room), self.backups.len().saturating_sub(1));
            let [archives, _] = self.split_archives(newest);
            let older_bytes: u64 = self.backups.iter().take(newest).chain(&archives).map(|(_, bytes)| bytes).sum();
            if older_bytes < missing_bytes {
                return Err(Error::NoRoom { url: self.target.url(""), missing: ByteSize(missing_bytes - older_bytes) });
            }
            self.delete_oldest().await?;
        }
        Ok(())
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
