//! Why an operation on backups failed.

use std::io;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use raftkv_kv::backup::ServiceError;
use raftkv_log::ClusterId;

use super::location::Location;
use super::s3_error::S3Error;

/// Why backups cannot be written, found or read. The message never contains credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {operation} {}: {source}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot {operation} {url}: {source}")]
    S3 { operation: &'static str, url: String, source: S3Error },

    /// The content of a file has ended with an error. The target may be fine.
    #[error("cannot write {url}: {source}")]
    Content { url: String, source: io::Error },
    #[error(
        "cannot verify {url}: the {read_bytes} bytes read back differ from the {written_bytes} written; check the \
         storage"
    )]
    Mismatch { url: String, read_bytes: u64, written_bytes: u64 },
    #[error("cannot write to {url}: it needs {missing} more, after keeping the space for the log; free some space")]
    NoRoom { url: String, missing: ByteSize },
    #[error(
        "the backups are encrypted, but member {0} has no --backup-recipients; set it, or give all voters \
         --backup-allow-plaintext"
    )]
    NoRecipients(u64),
    #[error("cannot back up to {location}: {source}")]
    Leader { location: String, source: LeaderError },

    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    /// A file is unreadable, corrupt, renamed, or encrypted for another key.
    #[error("cannot use {}: {why}", url.display())]
    Unusable { url: PathBuf, why: String },
    #[error("{} has only one moment; to choose another, give the directory or the prefix of --backup-to", .0.display())]
    OneMoment(PathBuf),
    #[error("{} is not encrypted, but --identity is set; if you trust it, add --allow-plaintext", .0.display())]
    Plaintext(PathBuf),
    #[error("the time is ambiguous: the clock stepped back in or before {0}, which is missing; give a revision")]
    AmbiguousTime(String),
    #[error("{location} has no backups{}; check the URL and --cluster-id, or name one backup", of_cluster(*cluster_id))]
    NoBackups { location: Location, cluster_id: Option<ClusterId> },
    #[error(
        "{location} has backups of {clusters} clusters, and the latest cluster may lack your data. This is the last \
         moment of each. Run the command again with one of these flags:{flags}"
    )]
    SeveralClusters { location: Location, clusters: usize, flags: String },
    #[error("{location} does not cover {moment}: {why}")]
    NotCovered { location: Location, moment: String, why: String },
    #[error("{missing} is missing, so {next} cannot be applied. Put it back, or choose a moment up to {covered}")]
    BrokenChain { missing: String, next: String, covered: String },
}

/// Why the leader cannot take or record a scheduled backup.
#[derive(Debug, thiserror::Error)]
pub enum LeaderError {
    #[error("this member is no longer the leader")]
    Deposed,
    #[error("a client is downloading a backup from the leader")]
    ClientDownloads,
    #[error("the unarchived changes exceeded --history-bytes, or a leader had no --backup-to")]
    JournalStopped,
    #[error(transparent)]
    Service(#[from] ServiceError),
}

impl Error {
    pub(super) fn file(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Error::File { operation, path: path.to_owned(), source }
    }
}

/// Returns " of cluster ID" for a message, or nothing without an ID.
pub(super) fn of_cluster(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map(|id| format!(" of cluster {id}")).unwrap_or_default()
}
