//! The part of a snapshot's metadata that a restore needs.

use std::collections::BTreeSet;

use raftkv_cluster::{ClusterId, Member, MemberId};
use serde::Deserialize;

/// The fields of [`Meta`](super::Meta) that carry over from a backup to the new cluster.
///
/// A restored cluster has a new membership, so the other fields are ignored. That makes the backups
/// of version 0.2 readable, which describe the membership with other fields.
#[derive(Debug, Deserialize)]
pub struct BackupMeta {
    /// The index of the last entry in the backup.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The cluster that the backup was taken from.
    pub cluster_id: Option<ClusterId>,
    /// The newest command format in that cluster's log.
    pub command_format: u32,
    /// The members of that cluster.
    pub members: Vec<Member>,
    /// The IDs of removed members. They are never used again.
    pub removed: BTreeSet<MemberId>,
    /// Whether version 0.2 wrote the file. This follows from the file's format version.
    #[serde(skip)]
    pub is_from_0_2: bool,
}

impl BackupMeta {
    /// Returns an error if no log can continue from this position.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        if self.index == 0 || self.term == 0 {
            return Err("the backup has index 0 or term 0");
        }
        Ok(())
    }
}
