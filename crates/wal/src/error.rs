//! Log and snapshot errors.
//!
//! Operators read these messages. Each is one line that names the file and says what to do next.

use std::path::PathBuf;

use crate::disk::DiskError;
use crate::mark::{Mark, Marked, Remedy};

/// An error in a member's data directory: its log, its snapshots or its identity file.
///
/// The messages about corrupt or missing files name no remedy, because the remedy depends on the
/// caller. A running member repairs the file, and a starting member rejoins its cluster. For a
/// corrupt backup, the operator needs another copy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("the data directory {} is in use by another process; stop that process first", .0.display())]
    Locked(PathBuf),
    #[error(
        "the data directory {} was moved, replaced or remounted while the member was running, so its latest writes are \
         not at that path. Check that the path holds the right data, and start the member again",
        dir.display()
    )]
    DirectoryReplaced { dir: PathBuf },
    #[error(
        "{} belongs to another data directory: files were copied or mounted here while the member was running. \
         The member may have modified them, so stop it and copy them again",
        path.display()
    )]
    ForeignFiles { path: PathBuf },
    #[error("{} is corrupt at byte {offset}: {why}", file.display())]
    Corrupt { file: PathBuf, offset: u64, why: String },
    #[error("{} has format {version}, which this version does not read; use the version that wrote it", file.display())]
    OtherFormat { file: PathBuf, version: u32 },
    #[error("{} is missing, but {} has data", identity.display(), data.display())]
    IdentityMissing { identity: PathBuf, data: PathBuf },
    #[error("{0}")]
    Marked(Marked),
    #[error(
        "the WAL in {} is missing; check that its volume is mounted. If the WAL is lost and the other members have a \
         quorum, move the data directory aside and start again to rejoin",
        log.display()
    )]
    LogMissing { log: PathBuf },
    #[error("{} holds no snapshot of entry {index} or later, but the WAL needs one", dir.display())]
    SnapshotMissing { dir: PathBuf, index: u64 },
    #[error(
        "the WAL was rolled back or truncated: it lacks entry {index}, which the snapshot {} includes",
        snapshot.display()
    )]
    LogBehindSnapshot { snapshot: PathBuf, index: u64 },
    #[error("the received snapshot is corrupt at byte {offset}: {why}; it was discarded and must be sent again")]
    IncomingCorrupt { offset: u64, why: String },
    #[error("the snapshot needs {needed_bytes} bytes, and the disk is {missing_bytes} bytes short: {source}")]
    SnapshotTooLarge { needed_bytes: u64, missing_bytes: u64, source: DiskError },
    /// Reading or writing the content of a snapshot failed.
    #[error(transparent)]
    SnapshotData(std::io::Error),
    #[error("a WAL record of {bytes} bytes exceeds the limit of {max} bytes")]
    RecordTooLarge { bytes: u64, max: u64 },
    #[error("the WAL stopped after an earlier error; restart the member")]
    Stopped,
    #[error("cannot get a random number from the operating system: {0}")]
    Random(getrandom::Error),
    #[error("cannot start a WAL thread: {0}")]
    Thread(std::io::Error),
}

impl Error {
    /// Returns the mark to set on the data directory, if this error proves the directory unsafe.
    ///
    /// An I/O error proves nothing about the data. Neither does a missing log, whose volume may not
    /// be mounted yet.
    pub fn mark(&self) -> Option<Mark> {
        match self {
            Error::Corrupt { .. }
            | Error::IdentityMissing { .. }
            | Error::SnapshotMissing { .. }
            | Error::LogBehindSnapshot { .. } => Some(Mark::Corrupt),
            Error::Disk(_)
            | Error::Locked(_)
            | Error::DirectoryReplaced { .. }
            | Error::ForeignFiles { .. }
            | Error::OtherFormat { .. }
            | Error::Marked(_)
            | Error::LogMissing { .. }
            | Error::IncomingCorrupt { .. }
            | Error::SnapshotTooLarge { .. }
            | Error::SnapshotData(_)
            | Error::RecordTooLarge { .. }
            | Error::Stopped
            | Error::Random(_)
            | Error::Thread(_) => None,
        }
    }

    /// Returns what must happen to the data directory, or `None` if it can stay as it is.
    pub fn remedy(&self) -> Option<Remedy> {
        match self {
            // A member normally heals such a directory by itself. If the start has failed with this
            // mark, the member cannot heal, so the operator must move the directory aside.
            Error::Marked(marked) if marked.mark.remedy() == Remedy::Heal => Some(Remedy::MoveAside),
            Error::Marked(marked) => Some(marked.mark.remedy()),
            Error::Disk(error) => error.is_medium_error().then_some(Remedy::MoveAside),
            Error::LogMissing { .. } => Some(Remedy::MoveAside),
            Error::Corrupt { .. }
            | Error::IdentityMissing { .. }
            | Error::SnapshotMissing { .. }
            | Error::LogBehindSnapshot { .. } => Some(Remedy::Heal),
            Error::Locked(_)
            | Error::DirectoryReplaced { .. }
            | Error::ForeignFiles { .. }
            | Error::OtherFormat { .. }
            | Error::IncomingCorrupt { .. }
            | Error::SnapshotTooLarge { .. }
            | Error::SnapshotData(_)
            | Error::RecordTooLarge { .. }
            | Error::Stopped
            | Error::Random(_)
            | Error::Thread(_) => None,
        }
    }

    /// Returns whether the error means that a file is corrupt, missing or unreadable.
    pub fn is_bad_file(&self) -> bool {
        self.mark().is_some() || matches!(self, Error::Disk(error) if error.has_lost_data())
    }

    /// Returns true if the disk is full or a disk quota is exceeded.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Error::Disk(error) | Error::SnapshotTooLarge { source: error, .. } if error.is_disk_full())
    }
}
