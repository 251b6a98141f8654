//! Deletes old scheduled backups, to enforce `--backup-keep` and to free space.
//!
//! The newest verified backup is never deleted for one that is still being written.

use std::collections::VecDeque;

use bytesize::ByteSize;
use raftkv_log::Options;
use tracing::warn;

use super::Error;
use super::name::Name;
use super::target::Target;

/// A cluster's scheduled backups in a target.
pub struct Retention<'a> {
    pub target: &'a Target,
    /// The backups with their sizes in bytes, from old to new.
    pub backups: VecDeque<(Name, u64)>,
    /// The log, which may share its disk with the target.
    pub log: &'a Options,
    /// The size of the store, which determines how much the log and the snapshots may grow.
    pub state_bytes: u64,
}

impl Retention<'_> {
    /// Deletes the oldest backups until `count` are left. One failure does not stop the other
    /// deletions.
    pub async fn trim(&mut self, count: usize) -> Result<(), Error> {
        let mut result = Ok(());
        for (old, _) in self.backups.drain(..self.backups.len().saturating_sub(count)) {
            result = result.and(self.target.delete(old).await);
        }
        result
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
            let older_bytes: u64 = self.backups.iter().rev().skip(1).map(|(_, bytes)| bytes).sum();
            if older_bytes < missing_bytes {
                let why = format!(
                    "it needs {} more, after keeping the newest backup and the space for the log; free some space, or \
                     choose another disk",
                    ByteSize(missing_bytes - older_bytes)
                );
                return Err(Error::new("write a backup to", self.target.url(""), why));
            }
            self.delete_oldest().await?;
        }
        Ok(())
    }

    async fn room_bytes(&self) -> Result<Option<i64>, Error> {
        self.target.room_bytes(self.log, self.state_bytes).await
    }

    async fn delete_oldest(&mut self) -> Result<(), Error> {
        let kept = self.backups.len() - 1;
        warn!(kept, "the backup target is short of space: deleting the oldest backup early");
        self.trim(kept).await
    }
}
