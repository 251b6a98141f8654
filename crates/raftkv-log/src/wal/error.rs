//! The errors of the log and the snapshots.
//!
//! Operators read these messages. Each is one line that names the file and says what to do next.

use std::path::PathBuf;

use super::disk::DiskError;

/// What an operator can do about lost or damaged files.
const REPLACE_OR_RESTORE: &str = "if the other members of the cluster have a quorum, remove this member and add the \
                                  machine under a new ID; otherwise restore a backup";

/// An error of the log or the snapshots.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error(
        "the data directory {} is in use by another process; stop that process, or choose another data directory. \
         A process that cannot be stopped waits for its disk",
        .0.display()
    )]
    Locked(PathBuf),
    #[error("{} is damaged at byte {offset}: {why}; {REPLACE_OR_RESTORE}", file.display())]
    Corrupt { file: PathBuf, offset: u64, why: String },
    #[error(
        "{} has format {version}, which this version of raftkv does not read; use the version that wrote it",
        file.display()
    )]
    OtherFormat { file: PathBuf, version: u32 },
    #[error("{} is missing, but {} has data; {REPLACE_OR_RESTORE}", identity.display(), data.display())]
    IdentityMissing { identity: PathBuf, data: PathBuf },
    #[error("the rescue of {} was interrupted; run `raftkv recover` again", .0.display())]
    RecoveryInterrupted(PathBuf),
    #[error(
        "the log in {} is missing; check that its volume is mounted. If the log is lost and the other members of the \
         cluster have a quorum, remove this member and add the machine under a new ID",
        log.display()
    )]
    LogMissing { log: PathBuf },
    #[error(
        "{} holds no snapshot of entry {index} or a later one, but the log begins after entry {index}; \
         {REPLACE_OR_RESTORE}",
        dir.display()
    )]
    SnapshotMissing { dir: PathBuf, index: u64 },
    #[error("the received snapshot is damaged at byte {offset}: {why}; it was discarded and must be sent again")]
    BadIncoming { offset: u64, why: String },
    #[error("the snapshot needs {needed_bytes} bytes, and {missing_bytes} of them are missing on the disk: {source}")]
    SnapshotTooLarge { needed_bytes: u64, missing_bytes: u64, source: DiskError },
    #[error("cannot write the state into a snapshot: {0}")]
    SnapshotReader(std::io::Error),
    #[error("a log record of {bytes} bytes does not fit into a frame of {max} bytes; increase --wal-segment-bytes")]
    RecordTooLarge { bytes: u64, max: u64 },
    #[error("the log stopped after an earlier error; restart the server")]
    Stopped,
    #[error("the operating system returned no random number: {0}")]
    Random(getrandom::Error),
    #[error("cannot start a thread for the log: {0}")]
    Thread(std::io::Error),
}

impl Error {
    /// Returns true if the disk or a quota is full.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Error::Disk(error) | Error::SnapshotTooLarge { source: error, .. } if error.is_disk_full())
    }
}
