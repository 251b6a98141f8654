//! Backs up a cluster continuously, and restores it to a point in time.
//!
//! The leader uploads a full backup of the store every hour by default. In between, the store
//! queues each change in its journal, which the leader uploads every few seconds as an incremental
//! backup, or *archive file*. All files go to one directory or S3 prefix, the [`Target`].
//!
//! ```text
//! full backup ── archive file ── archive file ── … ── full backup ── archive file ── …
//! 09:00:00       09:00:05        09:00:10             10:00:00       10:00:05
//! ```
//!
//! To restore 09:00:07, `raftkv restore` loads the backup from 09:00, and replays the chain of
//! archive files up to that time. A lost file leaves a [`Gap`] until the next full backup.
//!
//! A cloned or rolled-back cluster must not mix its files with the original's, so it starts a new
//! *timeline*, as in PostgreSQL. `docs/design/backups.md` has the full design.
//!
//! The crate sees the store only through [`raftkv_store::backup`]. The schedule reads only the
//! log's [`DiskUsage`](raftkv_log::DiskUsage). A restore writes through [`raftkv_log::offline`].
//!
//! ```text
//! writing/   the schedule, its retention and its status
//! reading/   restore and inspection
//! listing/   the chains that the files in a target form, and their gaps
//! storage/   a directory or an S3 prefix
//! formats/   archive files, encryption, and etcd's database
//! error/     why an operation failed
//! files/     names, markers and checksums
//! ```
//!
//! Each folder imports only those below it.

mod error;
mod files;
mod formats;
mod listing;
mod reading;
mod storage;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod writing;

use std::io::{self, Read};
use std::iter;

use bytes::Bytes;
use futures_util::{Stream, stream};
use raftkv_etcd_proto::snapshot_trailer;
use raftkv_log::offline::Trailer;

pub use self::error::s3::S3Error;
pub use self::error::{Error, LeaderError};
pub use self::files::checksum::Checksum;
pub use self::files::cluster_timeline::ClusterTimeline;
pub use self::files::file::{Damage, ListedFile};
pub use self::files::name::{FileKind, FileName, is_hour_directory};
pub use self::files::timeline_id::TimelineId;
pub use self::formats::encryption::{Identities, Recipients};
pub use self::formats::etcd_snapshot;
pub use self::listing::Listing;
pub use self::listing::coverage::{Coverage, DamagedFiles, Gap, GapReason, Span};
pub use self::listing::restore_point::RestorePoint;
pub use self::listing::scan::TargetScan;
pub use self::reading::catalog::Catalog;
pub use self::reading::local::{LocalBackup, LocalChain};
pub use self::reading::{fetch, first_start, inspect, restore, timelines};
pub use self::storage::bucket::{Bucket, IfExists};
pub use self::storage::location::{Location, S3Url};
pub use self::storage::partial_file::PartialFile;
pub use self::storage::presence::{MOUNT_FILE, MountPoint};
pub use self::storage::retry::Retries;
pub use self::storage::target::Target;
pub use self::writing::deletion::{Deleted, delete_timeline};
pub use self::writing::metrics::Metrics;
pub use self::writing::policy::BackupPolicy;
pub use self::writing::schedule::{Schedule, VerifyInterval, run_without_schedule};
pub use self::writing::status::{BackupStatus, StatusRecord};

/// In a directory, a file has this suffix until it is complete and verified.
const PARTIAL: &str = ".partial";

/// A backup that `etcdctl snapshot save` has downloaded ends in padding and a hash. Readers skip
/// both, because the backup has checksums of its own.
const ETCDCTL_TRAILER: Trailer = Trailer::Optional(snapshot_trailer::size_bytes);

const READ_BYTES: u64 = 256 << 10;

/// The content of a backup, as a stream of chunks. An error ends the stream.
pub trait BackupParts: Stream<Item = io::Result<Bytes>> + Unpin {}

impl<S: Stream<Item = io::Result<Bytes>> + Unpin> BackupParts for S {}

/// Returns the content of a file. Polling the stream blocks on the disk.
pub fn read_parts(file: impl Read + Unpin) -> impl BackupParts {
    stream::iter(read_chunks(file))
}

fn read_chunks(mut file: impl Read) -> impl Iterator<Item = io::Result<Bytes>> {
    iter::from_fn(move || {
        let mut chunk = Vec::new();
        match file.by_ref().take(READ_BYTES).read_to_end(&mut chunk) {
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk.into())),
            Err(error) => Some(Err(error)),
        }
    })
}
