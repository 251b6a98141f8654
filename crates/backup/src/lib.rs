//! Takes, stores and restores backups. `docs/design/backups.md` has the design.
//!
//! - A *target* is the directory or the S3 prefix that holds the files.
//! - A *full backup* is a snapshot of the store. It is *scheduled* if the leader took it, and
//!   *manual* if an operator ran `raftkv backup`.
//! - The *journal* is the store's queue of recent changes. Every few seconds, the leader uploads it
//!   as an *archive file*. A backup and the archive files that continue it form a *chain*.
//! - A *moment* is a revision or a time to restore. A *gap* is a period that no chain covers.
//! - The [`Record`] is the replicated status of the scheduled backups.
//! - A *timeline* is one history of a cluster. A clone or a rollback starts another.
//!
//! The crate sees the store only through [`raftkv_store::backup`]. The schedule reads only the log's
//! [`DiskUsage`](raftkv_log::DiskUsage). A restore writes through [`raftkv_log::offline`], and a
//! disaster recovery also queries the former peers.
//!
//! ```text
//! Writing                                         Storage
//! schedule/      what the leader does             target.rs         a directory or an S3 prefix
//! status.rs      the outcome, on every member     directory.rs      reads and writes files
//! metrics.rs     the same for Prometheus          partial_file.rs   publishes a file durably
//! policy.rs      the flags that all voters share  room.rs           the space that the log needs
//! retention.rs   selects old files                bucket.rs         reads and writes S3 objects
//! timeline.rs    tells two writers apart          connect.rs        S3 settings
//!                                                 s3_error.rs       why a request to S3 failed
//! Listing                                         location.rs       parses URLs
//! name.rs        the names of the files
//! file.rs        a file and its markers           Formats
//! scan.rs        lists them hour by hour          archive.rs        archive files
//! segment.rs     summarizes archive files         encryption.rs     the age format
//! listing.rs     the chain that they form         checksum.rs       the size and hash of a file
//! coverage.rs    restorable spans, and gaps       verify.rs         checks the content of a file
//!                                                 bolt/             etcd's database format
//! Reading                                         etcd_snapshot/    etcd's state in it
//! catalog.rs     chooses a cluster and a timeline
//! fetch.rs       finds the files for a moment     error.rs          why an operation failed
//! local.rs       replays them
//! restore.rs     restore and disaster recovery
//! inspect.rs     checks a backup or a data directory
//! ```

mod archive;
mod bolt;
mod bucket;
mod catalog;
mod checksum;
mod connect;
mod content;
mod coverage;
mod directory;
mod encryption;
mod error;
pub mod etcd_directory;
pub mod etcd_snapshot;
pub mod fetch;
mod file;
pub mod inspect;
mod listing;
mod local;
mod location;
mod metrics;
mod name;
mod partial_file;
mod policy;
pub mod restore;
mod restore_point;
mod retention;
mod room;
mod s3_error;
mod scan;
mod schedule;
mod segment;
mod status;
mod target;
#[cfg(any(debug_assertions, feature = "testing"))]
#[path = "../testing/target.rs"]
pub mod testing;
#[cfg(test)]
mod tests;
mod timeline;
mod timeline_id;
mod verify;

use std::io::{self, Read};
use std::iter;

use bytes::Bytes;
use futures_util::{Stream, stream};
use raftkv_etcd_proto::snapshot_trailer;
use raftkv_log::offline::Trailer;

pub use self::bucket::Bucket;
pub use self::catalog::Catalog;
pub use self::checksum::Checksum;
pub use self::coverage::{Coverage, DamagedFiles, Gap, Span};
pub use self::encryption::{Identities, Recipients};
pub use self::error::{Error, LeaderError};
pub use self::file::{Damage, ListedFile};
pub use self::listing::Listing;
pub use self::local::LocalBackup;
pub use self::location::{Location, S3Url};
pub use self::metrics::Metrics;
pub use self::name::{Kind, Name, is_hour_directory};
pub use self::partial_file::PartialFile;
pub use self::policy::Policy;
pub use self::restore_point::RestorePoint;
pub use self::s3_error::S3Error;
pub use self::scan::Scan;
pub use self::schedule::{Schedule, VerifyInterval, run_without_schedule};
pub use self::status::{BackupStatus, LOG_LACKS_SPACE, Record};
pub use self::target::Target;
pub use self::timeline_id::TimelineId;

/// While a file or an object with this suffix exists, the backup of that name is unfinished.
const PARTIAL: &str = ".partial";

/// A backup that `etcdctl snapshot save` has downloaded ends in padding and a hash. Readers skip
/// both, because the backup has checksums of its own.
const ETCDCTL_TRAILER: Trailer = Trailer::Optional(snapshot_trailer::size_bytes);

/// Why only the full backups of version 0.2 restore, and how to get the moments between them.
const ARCHIVE_OF_0_2: &str = "this version cannot replay the archive of version 0.2. If you need it, restore and start \
                              the cluster with 0.2, and run `raftkv backup`";

const READ_BYTES: u64 = 256 << 10;

/// The content of a backup. An error ends it.
pub trait Parts: Stream<Item = io::Result<Bytes>> + Unpin {}

impl<S: Stream<Item = io::Result<Bytes>> + Unpin> Parts for S {}

/// Returns the content of a file. Polling the stream blocks on the disk.
pub fn read_parts(file: impl Read + Unpin) -> impl Parts {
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
