//! Log and snapshot errors.
//!
//! Operators read these messages. Each is one line that names the file and says what to do next.

use std::path::PathBuf;

use super::disk::DiskError;

/// What an operator can do about lost or corrupt files.
const REPLACE_OR_RESTORE: &str = "if the other members of the cluster have a quorum, remove this member and add the \
                                  machine under a new ID; otherwise restore a backup";

/// An error in a member's data directory: its log, its snapshots or its identity file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file operation failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Another process holds the lock on this data directory.
    #[error(
        "the data directory {} is in use by another process; stop that process, or choose another data directory. \
         A process that cannot be killed is blocked on disk I/O",
        .0.display()
    )]
    Locked(PathBuf),
    /// A file is corrupt, or a log segment is missing.
    #[error("{} is corrupt at byte {offset}: {why}; {REPLACE_OR_RESTORE}", file.display())]
    Corrupt {
        /// The corrupt or missing file.
        file: PathBuf,
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// The check that failed.
        why: String,
    },
    /// A file has an unsupported format version.
    #[error("{} has format {version}, which this version does not read; use the version that wrote it", file.display())]
    OtherFormat {
        /// The unsupported file.
        file: PathBuf,
        /// The file's format version.
        version: u32,
    },
    /// The directory contains a log or snapshots, but no identity file.
    #[error("{} is missing, but {} has data; {REPLACE_OR_RESTORE}", identity.display(), data.display())]
    IdentityMissing {
        /// The missing file.
        identity: PathBuf,
        /// The log or snapshot directory.
        data: PathBuf,
    },
    /// Disaster recovery of this data directory was interrupted. Run it again.
    #[error("disaster recovery of {} was interrupted", .0.display())]
    RecoveryInterrupted(PathBuf),
    /// The member has created a log before, but no segment is left.
    #[error(
        "the log in {} is missing; check that its volume is mounted. If the log is lost and the other members of the \
         cluster have a quorum, remove this member and add the machine under a new ID",
        log.display()
    )]
    LogMissing {
        /// The log directory.
        log: PathBuf,
    },
    /// No snapshot covers the compacted entries.
    #[error(
        "{} holds no snapshot of entry {index} or a later one, but the log begins after entry {index}; \
         {REPLACE_OR_RESTORE}",
        dir.display()
    )]
    SnapshotMissing {
        /// The snapshot directory.
        dir: PathBuf,
        /// The index of the last compacted entry.
        index: u64,
    },
    /// A snapshot received from a peer failed verification.
    #[error("the received snapshot is corrupt at byte {offset}: {why}; it was discarded and must be sent again")]
    IncomingCorrupt {
        /// The byte offset at which the corruption was detected.
        offset: u64,
        /// The check that failed.
        why: String,
    },
    /// The disk filled up while a snapshot was being written.
    #[error("the snapshot needs {needed_bytes} bytes, and the disk is {missing_bytes} bytes short: {source}")]
    SnapshotTooLarge {
        /// The approximate size of the complete snapshot.
        needed_bytes: u64,
        /// The bytes that did not fit.
        missing_bytes: u64,
        /// The failed write.
        source: DiskError,
    },
    /// The state or the metadata of a snapshot could not be serialized.
    #[error("cannot write the state into a snapshot: {0}")]
    SnapshotData(std::io::Error),
    /// A log record exceeds the frame size limit.
    #[error("a log record of {bytes} bytes does not fit into a frame of {max} bytes")]
    RecordTooLarge {
        /// The record size.
        bytes: u64,
        /// The frame size limit in bytes.
        max: u64,
    },
    /// The log rejects writes because an earlier one failed.
    #[error("the log stopped after an earlier error; restart the member")]
    Stopped,
    /// The operating system's random number generator failed.
    #[error("cannot get a random number from the operating system: {0}")]
    Random(getrandom::Error),
    /// A log thread could not be spawned.
    #[error("cannot start a thread for the log: {0}")]
    Thread(std::io::Error),
}

impl Error {
    /// Returns true if the disk is full or a disk quota is exceeded.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Error::Disk(error) | Error::SnapshotTooLarge { source: error, .. } if error.is_disk_full())
    }
}
