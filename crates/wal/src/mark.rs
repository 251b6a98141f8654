//! Marks: files that keep a member from starting with an unsafe data directory.
//!
//! A supervisor such as systemd restarts a member regardless of why it has stopped. So a member
//! that finds its directory unsafe must record the finding before it exits. For example, member 2
//! learns from the leader that its own log has lost acknowledged entries. If a restart made member
//! 2 forget the loss, it could vote for a candidate that lacks those entries.
//!
//! A mark is a file in the data directory. The file name states the reason, so an empty file is
//! enough when the disk is full. The content only gives details to the operator.

use std::fmt;
use std::path::{Path, PathBuf};

use strum::VariantArray;

use crate::disk::{Disk, DiskError, read_all};

/// The reason why no member may run raft on the files in a data directory.
///
/// A directory may have several marks. The variants are in order of precedence, and the first mark
/// that is present applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub enum Mark {
    /// A restore has begun to write the directory.
    UnfinishedRestore,
    /// A disaster recovery has begun to replace the files.
    UnfinishedRecovery,
    /// The member has begun to set its files aside. Its next start moves the remaining files.
    UnfinishedSetAside,
    /// The log has diverged from the cluster's log, and may hold the only copy of acknowledged
    /// writes.
    Diverged,
    /// The member was removed from the cluster.
    Removed,
    /// A disaster recovery has replaced the member's cluster.
    ClusterReplaced,
    /// The member bootstrapped a cluster of its own at an address that another cluster lists.
    Displaced,
    /// Another process runs with a copy of the directory.
    Superseded,
    /// The cluster has recorded a different data directory for this member.
    OtherDirectory,
    /// The log lacks entries that the member has acknowledged.
    DataLost,
    /// A file is corrupt or missing.
    Corrupt,
    /// Another data directory has replaced the member.
    MemberReplaced,
}

/// What must happen before a member with an unusable data directory can run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// The member sets its files aside, and rejoins under a new ID.
    Heal,
    /// An operation was interrupted, and has left only some of the files. The directory is unusable
    /// until the operation is completed.
    Finish(DirectoryOperation),
    /// An operator moves the directory aside, and the member joins with an empty one. The member
    /// does not do this by itself: either an operator has taken it out of the cluster on purpose,
    /// or the situation needs an operator's decision.
    MoveAside,
}

/// An operation that replaces the files of a data directory in several steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryOperation {
    /// The restore of a backup. The operator repeats it.
    Restore,
    /// A disaster recovery. The operator repeats it.
    Recovery,
    /// Moving the unsafe files aside, for [`Remedy::Heal`]. The next start completes it.
    SetAside,
}

impl Mark {
    /// Returns the name of the mark's file. The names are part of the data directory's format.
    pub fn file_name(self) -> &'static str {
        match self {
            Mark::UnfinishedRestore => "mark.unfinished-restore",
            Mark::UnfinishedRecovery => "mark.unfinished-recovery",
            Mark::UnfinishedSetAside => "mark.unfinished-set-aside",
            Mark::Diverged => "mark.diverged",
            Mark::Removed => "mark.removed",
            Mark::ClusterReplaced => "mark.cluster-replaced",
            Mark::Displaced => "mark.displaced",
            Mark::Superseded => "mark.superseded",
            Mark::OtherDirectory => "mark.other-directory",
            Mark::DataLost => "mark.data-lost",
            Mark::Corrupt => "mark.corrupt",
            Mark::MemberReplaced => "mark.member-replaced",
        }
    }

    /// Returns what must happen before a member can use the directory again.
    pub fn remedy(self) -> Remedy {
        match self {
            Mark::UnfinishedRestore => Remedy::Finish(DirectoryOperation::Restore),
            Mark::UnfinishedRecovery => Remedy::Finish(DirectoryOperation::Recovery),
            Mark::UnfinishedSetAside => Remedy::Finish(DirectoryOperation::SetAside),
            Mark::Diverged
            | Mark::Removed
            | Mark::ClusterReplaced
            | Mark::Displaced
            | Mark::Superseded
            | Mark::OtherDirectory => Remedy::MoveAside,
            Mark::DataLost | Mark::Corrupt | Mark::MemberReplaced => Remedy::Heal,
        }
    }

    /// Marks a directory durably. `details` are left out if the disk is full.
    pub fn set(self, disk: &dyn Disk, data_dir: &Path, details: &str) -> Result<(), DiskError> {
        let path = data_dir.join(self.file_name());
        let mut file = if disk.size(&path)?.is_some() { disk.open(&path)? } else { disk.create(&path)? };
        disk.sync_dir(data_dir)?;
        match file.write_at(0, details.as_bytes()).and_then(|()| file.sync_data()) {
            Err(error) if error.is_disk_full() => Ok(()),
            written => written,
        }
    }

    /// Removes all marks of a directory durably. The mark with the highest precedence is removed
    /// last, so that the same mark still applies if a crash interrupts the removal.
    pub fn clear_all(disk: &dyn Disk, data_dir: &Path) -> Result<(), DiskError> {
        for mark in Mark::list(disk, data_dir)?.into_iter().rev() {
            disk.remove(&data_dir.join(mark.file_name()))?;
            disk.sync_dir(data_dir)?;
        }
        Ok(())
    }

    /// Returns the marks of a directory, highest precedence first.
    pub fn list(disk: &dyn Disk, data_dir: &Path) -> Result<Vec<Mark>, DiskError> {
        let names = disk.list(data_dir)?;
        let has_file = |mark: &Mark| names.iter().any(|name| name == mark.file_name());
        Ok(Mark::VARIANTS.iter().copied().filter(has_file).collect())
    }
}

/// The name of an empty file which records that the member has restarted because its state was
/// corrupt. Unlike a mark, this file does not keep the member from starting.
pub const RELOADED: &str = "reloaded";

/// Records that the member exits because its state is corrupt, in order to reload the state from
/// the disk. Returns false if the file already exists, which means that the last reload has not
/// helped.
pub fn set_reloaded(disk: &dyn Disk, data_dir: &Path) -> Result<bool, DiskError> {
    let is_first = disk.size(&data_dir.join(RELOADED))?.is_none();
    if is_first {
        disk.create(&data_dir.join(RELOADED))?;
        disk.sync_dir(data_dir)?;
    }
    Ok(is_first)
}

pub fn clear_reloaded(disk: &dyn Disk, data_dir: &Path) -> Result<(), DiskError> {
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
    pub fn find(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Marked>, DiskError> {
        let Some(&mark) = Mark::list(disk, data_dir)?.first() else { return Ok(None) };
        let content = read_all(disk.open(&data_dir.join(mark.file_name()))?.as_ref())?;
        // After a crash, the file may contain zeros instead of the details.
        let details = String::from_utf8_lossy(&content).trim_matches(['\0', '\n']).to_owned();
        Ok(Some(Marked { mark, data_dir: data_dir.to_owned(), details }))
    }
}

impl fmt::Display for Marked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let data_dir = self.data_dir.display();
        match self.mark.remedy() {
            Remedy::Finish(DirectoryOperation::Restore) => {
                write!(f, "the restore into {data_dir} did not finish; restore the backup again")
            }
            Remedy::Finish(DirectoryOperation::Recovery) => {
                write!(f, "disaster recovery of {data_dir} was interrupted")
            }
            Remedy::Finish(DirectoryOperation::SetAside) => {
                write!(f, "the member was interrupted while moving the files in {data_dir} aside; start it again")
            }
            Remedy::Heal | Remedy::MoveAside => {
                write!(f, "the data directory {data_dir} is unsafe to use ({})", self.mark.file_name())?;
                if self.details.is_empty() { Ok(()) } else { write!(f, ": {}", self.details) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemoryDisk;

    #[test]
    fn mark_survives_power_loss_on_a_full_disk() {
        let disk = MemoryDisk::new();
        let data_dir = Path::new("/data");
        disk.set_capacity(Some(0));
        Mark::DataLost.set(&disk, data_dir, "details").unwrap();
        disk.crash(&mut || false);
        let marked = Marked::find(&disk, data_dir).unwrap().unwrap();
        assert_eq!(marked.to_string(), "the data directory /data is unsafe to use (mark.data-lost)");
    }

    #[test]
    fn removed_member_stays_out_although_corrupt() {
        let disk = MemoryDisk::new();
        let data_dir = Path::new("/data");
        Mark::Corrupt.set(&disk, data_dir, "first").unwrap();
        Mark::Removed.set(&disk, data_dir, "second").unwrap();
        let marked = Marked::find(&disk, data_dir).unwrap().unwrap();
        assert_eq!((marked.mark.remedy(), &*marked.details), (Remedy::MoveAside, "second"));
        Mark::clear_all(&disk, data_dir).unwrap();
        assert_eq!(Marked::find(&disk, data_dir).unwrap(), None);
    }

    #[test]
    fn mark_decides_the_message_and_the_next_step() {
        for (mark, remedy, ending) in [
            (Mark::UnfinishedRestore, Remedy::Finish(DirectoryOperation::Restore), "restore the backup again"),
            (
                Mark::UnfinishedRecovery,
                Remedy::Finish(DirectoryOperation::Recovery),
                "recovery of /data was interrupted",
            ),
            (Mark::UnfinishedSetAside, Remedy::Finish(DirectoryOperation::SetAside), "/data aside; start it again"),
            (Mark::Superseded, Remedy::MoveAside, "(mark.superseded): why"),
            (Mark::DataLost, Remedy::Heal, "(mark.data-lost): why"),
            (Mark::Corrupt, Remedy::Heal, "(mark.corrupt): why"),
            (Mark::MemberReplaced, Remedy::Heal, "(mark.member-replaced): why"),
        ] {
            let message = Marked { mark, data_dir: "/data".into(), details: "why".to_owned() }.to_string();
            assert!(message.ends_with(ending), "{message}");
            assert_eq!(mark.remedy(), remedy, "{mark:?}");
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
