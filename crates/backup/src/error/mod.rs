//! Why an operation on backups failed.

pub mod s3;

use std::io;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use raftkv_log::{ClusterId, MemberId};
use raftkv_store::backup::ServiceError;
use rustix::io::Errno;

use self::s3::S3Error;
use super::{ClusterTimeline, Damage, FileName};

/// Why backups cannot be written, found or read. The message never contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {operation} {}: {source}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot {operation} {url}: {source}{}", source.checksum_advice(operation))]
    S3 { operation: &'static str, url: String, source: S3Error },

    /// The stream that supplies the file's content has failed. The backup storage may be fine.
    #[error("cannot write {url}: {source}")]
    Content { url: String, source: io::Error },
    #[error(
        "cannot verify {url}: the {read_bytes} bytes read back differ from the {written_bytes} written; check the \
         storage"
    )]
    Mismatch { url: String, read_bytes: u64, written_bytes: u64 },
    #[error("{0} exists; another program has created it meanwhile")]
    Exists(String),
    #[error("cannot write to {url}: not enough disk space; free at least {missing}")]
    NoRoom { url: String, missing: ByteSize },
    #[error(
        "cannot write to {url}: backups share the disk of the data directory, and the remaining space is reserved for \
         the member's data; free at least {missing}"
    )]
    NoRoomBesideLog { url: String, missing: ByteSize },
    #[error("cannot write to {url}: the disk has too few free inodes; shorten --backup-retention to keep fewer files")]
    NoInodes { url: String },
    #[error(
        "cannot check {url}: backup files are missing or damaged in more than {breaks} places; run `raftkv \
         inspect` on that URL"
    )]
    Fragmented { url: String, breaks: usize },
    #[error("a backup file older than {0} has disappeared while the backups were being read; try again")]
    Changed(String),
    #[error(
        "the backups must be encrypted, but member {0} has no --backup-recipients; set that flag. To turn encryption \
         off instead, see --backup-allow-plaintext"
    )]
    NoRecipients(MemberId),
    #[error("cannot back up to {location}: {source}")]
    Leader { location: String, source: LeaderError },

    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    /// A file is missing or corrupt. A restore then looks for another full backup and archive files
    /// that do not need this file.
    #[error("{name} {damage}")]
    Damaged { name: Box<FileName>, damage: Damage },
    /// A file is unreadable, corrupt, renamed, or encrypted for another key.
    #[error("cannot use {}: {why}", url.display())]
    Unusable { url: PathBuf, why: String },
    /// A full backup cannot be loaded. The message names the backup.
    #[error("{0}")]
    Unreadable(String),
    #[error(
        "{} is a single backup; to choose a revision or a time, pass the \
         directory or URL in the cluster's --backup-to instead",
        .0.display()
    )]
    OneMoment(PathBuf),
    #[error("{url} is only a part of the backups; pass {target} instead")]
    PartOfTarget { url: String, target: String },
    #[error(
        "{0} has scheduled backups, but no archive files with the writes after them; copy the whole backup directory. \
         To use one backup without its later writes, pass that file instead"
    )]
    NoArchive(String),
    #[error(
        "{nested} has newer backups than {url} itself; pass that subdirectory instead, or move it away to use the \
         older ones"
    )]
    NestedCopy { url: String, nested: String },
    #[error("{} is not encrypted, but --identity is set; if you trust the file, add --allow-plaintext", .0.display())]
    Plaintext(PathBuf),
    #[error(
        "the time is ambiguous, because the cluster's clock jumped back and the changes from that period are missing \
         ({0}); specify a revision instead"
    )]
    AmbiguousTime(String),
    #[error("{0} has no backups; name a backup file, or the location in the cluster's --backup-to")]
    NoBackups(String),
    #[error(
        "{url} has backups of {count} timelines (from different, restored or cloned clusters), and the latest one may \
         lack your data. Run the command again with one of these flags:{list}"
    )]
    SeveralTimelines { url: String, count: usize, list: String },
    #[error("{url} has no backups of timeline {id}; check the URL, or use one of these flags:{list}")]
    NoTimeline { url: String, id: ClusterTimeline, list: String },
    #[error(
        "nothing was deleted: a running cluster still backs up to timeline {0}; check the ID, or stop that cluster \
         first"
    )]
    TimelineInUse(ClusterTimeline),
    #[error(
        "the cluster was rolled back after {earlier}, which has writes that the newer {later} lacks; pass the file \
         that you want to use"
    )]
    RolledBack { earlier: String, later: String },
    #[error("{url} does not cover {moment}: {why}")]
    NotCovered { url: String, moment: String, why: String },
    #[error(
        "{problem}. Put back an intact copy, or choose a point in time up to {covered} (from the full backup {base})"
    )]
    BrokenChain { problem: String, covered: String, base: String },
}

/// Why the leader cannot take or record a scheduled backup.
#[derive(Debug, thiserror::Error)]
pub enum LeaderError {
    #[error("this member is no longer the leader")]
    Deposed,
    #[error(
        "changes were dropped from the backup queue, because it exceeded --history-bytes or a leader had no \
         --backup-to"
    )]
    JournalStopped,
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl Error {
    /// Whether the storage has responded that it cannot return a file. A timeout proves nothing.
    pub(super) fn is_refusal(&self) -> bool {
        const CODES: [&str; 3] = ["AccessDenied", "InvalidObjectState", "KMS.DisabledException"];
        if let Error::File { operation: "read", source, .. } = self {
            return matches!(Errno::from_io_error(source), Some(Errno::ACCESS | Errno::IO));
        }
        matches!(self, Error::S3 { source: S3Error::Rejected { code, .. }, .. } if CODES.contains(&code.as_str()))
    }

    pub(super) fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Error::File { operation, path: path.to_owned(), source }
    }
}

/// Returns " of cluster ID" for a message, or nothing without an ID.
pub(super) fn of_cluster(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map(|id| format!(" of cluster {id}")).unwrap_or_default()
}
