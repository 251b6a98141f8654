//! Marks that keep a member from using its data directory.
//!
//! A supervisor restarts a member whatever made it stop. So a member that learns that its directory
//! is unsafe must record that before it exits. For example, the leader tells member 2 that it has
//! lost acknowledged entries. If member 2 forgot that, it could elect a leader that lacks them.
//!
//! A mark is a file in the data directory. Its name is the reason, so an empty file is enough on a
//! full disk. Its content is only for the operator.

use std::fmt;
use std::path::{Path, PathBuf};

use strum::{IntoStaticStr, VariantArray};

use super::disk::{Disk, DiskError, read_all};

/// Why no member may run raft on the files in a data directory.
///
/// A directory may have several marks. The first in this order applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(prefix = "mark.", serialize_all = "kebab-case")]
pub enum Mark {
    /// A restore has begun to write the directory.
    UnfinishedRestore,
    /// A disaster recovery has begun to replace the files.
    UnfinishedRecovery,
    /// The member has begun to set its files aside. Its next start completes that.
    UnfinishedSetAside,
    /// The log contradicts the cluster's, and may hold the only copy of acknowledged writes.
    Diverged,
    /// The member was removed from the cluster.
    Removed,
    /// A disaster recovery has replaced the member's cluster.
    Replaced,
    /// The member bootstrapped a second cluster at an address of the first.
    Displaced,
    /// Another process runs with a copy of the directory.
    Superseded,
    /// The cluster knows the member by another directory.
    OtherDirectory,
    /// The log lacks entries that the member has acknowledged.
    DataLost,
    /// A file is corrupt or missing.
    Corrupt,
    /// The cluster has removed the member automatically.
    Evicted,
}

impl Mark {
    /// Returns the name of the mark's file, such as `mark.corrupt`.
    pub fn file_name(self) -> &'static str {
        self.into()
    }

    /// Whether the member may rejoin under a new ID without an operator's decision.
    pub fn may_heal(self) -> bool {
        matches!(self, Mark::DataLost | Mark::Corrupt | Mark::Evicted)
    }

    /// Whether the directory has only a part of its files, until an operation is completed.
    pub fn is_unfinished(self) -> bool {
        matches!(self, Mark::UnfinishedRestore | Mark::UnfinishedRecovery | Mark::UnfinishedSetAside)
    }

    /// Marks a directory durably. `details` are left out if the disk is full.
    pub(crate) fn set(self, disk: &dyn Disk, data_dir: &Path, details: &str) -> Result<(), DiskError> {
        let path = data_dir.join(self.file_name());
        let mut file = if disk.size(&path)?.is_some() { disk.open(&path)? } else { disk.create(&path)? };
        disk.sync_dir(data_dir)?;
        match file.write_at(0, details.as_bytes()).and_then(|()| file.sync_data()) {
            Err(error) if error.is_disk_full() => Ok(()),
            written => written,
        }
    }

    /// Removes all marks of a directory durably. The one that applies goes last, so that a crash
    /// cannot expose a weaker one.
    pub(crate) fn clear_all(disk: &dyn Disk, data_dir: &Path) -> Result<(), DiskError> {
        for mark in Mark::list(disk, data_dir)?.into_iter().rev() {
            disk.remove(&data_dir.join(mark.file_name()))?;
            disk.sync_dir(data_dir)?;
        }
        Ok(())
    }

    /// Returns the marks of a directory, in their order.
    pub(crate) fn list(disk: &dyn Disk, data_dir: &Path) -> Result<Vec<Mark>, DiskError> {
        let names = disk.list(data_dir)?;
        Ok(Mark::VARIANTS.iter().copied().filter(|mark| names.iter().any(|name| name == mark.file_name())).collect())
    }
}

/// An empty file that records a restart because of a corrupt state. Unlike a mark, it does not keep
/// the member from starting.
const RELOADED: &str = "reloaded";

/// Records that the member exits to reload its state. Returns false if it has done so recently.
pub(crate) fn set_reloaded(disk: &dyn Disk, data_dir: &Path) -> Result<bool, DiskError> {
    let is_first = disk.size(&data_dir.join(RELOADED))?.is_none();
    if is_first {
        disk.create(&data_dir.join(RELOADED))?;
        disk.sync_dir(data_dir)?;
    }
    Ok(is_first)
}

pub(crate) fn clear_reloaded(disk: &dyn Disk, data_dir: &Path) -> Result<(), DiskError> {
    disk.remove_if_exists(&data_dir.join(RELOADED))
}

/// A data directory with a mark. Its message tells the operator what to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Marked {
    /// The mark that applies.
    pub mark: Mark,
    /// The directory.
    pub data_dir: PathBuf,
    /// The error that caused the mark. It may be empty.
    pub details: String,
}

impl Marked {
    /// Returns the mark that applies to a directory, if it has any.
    pub(crate) fn find(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Marked>, DiskError> {
        let Some(&mark) = Mark::list(disk, data_dir)?.first() else { return Ok(None) };
        let content = read_all(disk.open(&data_dir.join(mark.file_name()))?.as_ref())?;
        // A crash may have left zeros.
        let details = String::from_utf8_lossy(&content).trim_matches(['\0', '\n']).to_owned();
        Ok(Some(Marked { mark, data_dir: data_dir.to_owned(), details }))
    }
}

impl fmt::Display for Marked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data_dir = self.data_dir.display();
        match (self.mark, self.mark.file_name()) {
            (Mark::UnfinishedRestore, _) => {
                write!(f, "the restore into {data_dir} did not finish; restore the backup again")
            }
            (Mark::UnfinishedRecovery, _) => write!(f, "disaster recovery of {data_dir} was interrupted"),
            (Mark::UnfinishedSetAside, _) => {
                write!(f, "the member was interrupted while it set the files in {data_dir} aside; start it again")
            }
            (_, name) if self.details.is_empty() => write!(f, "the data directory {data_dir} is unsafe ({name})"),
            (_, name) => write!(f, "the data directory {data_dir} is unsafe ({name}): {}", self.details),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::disk_memory::MemoryDisk;
    use super::*;

    #[test]
    fn mark_survives_power_loss_on_a_full_disk() {
        let (disk, data_dir) = (MemoryDisk::new(), Path::new("/data"));
        disk.set_capacity(Some(0));
        Mark::DataLost.set(&disk, data_dir, "details").unwrap();
        disk.crash(&mut || false);
        let marked = Marked::find(&disk, data_dir).unwrap().unwrap();
        assert_eq!(marked.to_string(), "the data directory /data is unsafe (mark.data-lost)");
    }

    #[test]
    fn removed_member_stays_out_although_corrupt() {
        let (disk, data_dir) = (MemoryDisk::new(), Path::new("/data"));
        Mark::Corrupt.set(&disk, data_dir, "first").unwrap();
        Mark::Removed.set(&disk, data_dir, "second").unwrap();
        let marked = Marked::find(&disk, data_dir).unwrap().unwrap();
        assert_eq!((marked.mark.may_heal(), &*marked.details), (false, "second"));
        Mark::clear_all(&disk, data_dir).unwrap();
        assert_eq!(Marked::find(&disk, data_dir).unwrap(), None);
    }

    #[test]
    fn mark_decides_the_message_and_the_next_step() {
        for (mark, is_unfinished, may_heal, ending) in [
            (Mark::UnfinishedRestore, true, false, "restore the backup again"),
            (Mark::UnfinishedRecovery, true, false, "recovery of /data was interrupted"),
            (Mark::UnfinishedSetAside, true, false, "/data aside; start it again"),
            (Mark::Superseded, false, false, "(mark.superseded): why"),
            (Mark::DataLost, false, true, "(mark.data-lost): why"),
            (Mark::Corrupt, false, true, "(mark.corrupt): why"),
            (Mark::Evicted, false, true, "(mark.evicted): why"),
        ] {
            let message = Marked { mark, data_dir: "/data".into(), details: "why".to_owned() }.to_string();
            assert!(message.ends_with(ending), "{message}");
            assert_eq!((mark.is_unfinished(), mark.may_heal()), (is_unfinished, may_heal), "{mark:?}");
        }
    }

    #[test]
    fn disk_error_while_marking_is_reported() {
        for (number, operation) in (0..).zip(["stat", "create", "sync directory", "write", "sync"]) {
            let disk = MemoryDisk::new();
            disk.fail_at(number);
            let error = Mark::Corrupt.set(&disk, Path::new("/data"), "why").unwrap_err();
            assert_eq!(error.operation, operation);
        }
    }
}
