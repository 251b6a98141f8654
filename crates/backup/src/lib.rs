//! Takes, stores and restores backups. `docs/design/backups.md` has the design.
//!
//! The crate sees the store only through [`raftkv_kv::backup`]. The schedule reads only the log's
//! [`DiskUsage`](raftkv_log::DiskUsage). A restore writes through [`raftkv_log::offline`], and a
//! disaster recovery also queries the former peers.
//!
//! ```text
//! schedule/      writes backups and the archive   target.rs         a directory or an S3 prefix
//! status.rs      the outcome, on every member     directory.rs      reads and writes files
//! retention.rs   selects old files                partial_file.rs   publishes a file durably
//! name.rs        the names of the files           bucket.rs         reads and writes S3 objects
//! listing.rs     the time spans that they cover   connect.rs        S3 settings
//! archive.rs     the format of archive files      s3_error.rs       why a request to S3 failed
//! encryption.rs  the age format                   location.rs       parses URLs
//! fetch.rs       finds the files for a moment     restore.rs        restore and disaster recovery
//! local.rs       replays them                     inspect.rs        checks a backup or a directory
//! bolt.rs        etcd's database format           etcd_snapshot.rs  the keys in it
//! error.rs       why an operation failed          policy.rs         the flags that all voters share
//! ```

mod archive;
mod bolt;
mod bucket;
mod connect;
mod directory;
mod encryption;
mod error;
pub mod etcd_snapshot;
pub mod fetch;
pub mod inspect;
mod listing;
mod local;
mod location;
mod name;
mod partial_file;
mod policy;
pub mod restore;
mod retention;
mod s3_error;
mod schedule;
mod status;
mod target;
#[cfg(feature = "testing")]
#[path = "../testing/target.rs"]
pub mod testing;

use std::fmt::Display;
use std::io::{self, Read};
use std::iter;

use bytes::Bytes;
use futures_util::{Stream, stream};
use xxhash_rust::xxh3::Xxh3Default;

pub use self::bucket::Bucket;
pub use self::encryption::{Identities, Recipients};
pub use self::error::{Error, LeaderError};
pub use self::listing::{ListedFile, Listing};
pub use self::local::LocalBackup;
pub use self::location::{Location, S3Url};
pub use self::name::{Kind, Name};
pub use self::partial_file::PartialFile;
pub use self::policy::Policy;
pub use self::s3_error::S3Error;
pub use self::schedule::{Schedule, run_without_schedule};
pub use self::status::{BackupStatus, Metrics};
pub use self::target::Target;

/// While a file or an object with this suffix exists, the backup of that name is unfinished.
const PARTIAL: &str = ".partial";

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

/// The size and the hash of a file in a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checksum {
    bytes: u64,
    hash: u128,
}

/// Computes the checksum of what is written to a target, or read back from it.
#[derive(Default)]
struct Digest {
    bytes: u64,
    hash: Xxh3Default,
}

impl Digest {
    fn add(&mut self, part: &[u8]) {
        self.bytes += part.len() as u64;
        self.hash.update(part);
    }

    fn checksum(&self) -> Checksum {
        Checksum { bytes: self.bytes, hash: self.hash.digest128() }
    }

    /// Checks that the target has returned exactly what was written.
    fn verify(&self, read: &Digest, url: impl Display) -> Result<Checksum, Error> {
        if self.checksum() == read.checksum() {
            return Ok(self.checksum());
        }
        Err(Error::Mismatch { url: url.to_string(), read_bytes: read.bytes, written_bytes: self.bytes })
    }
}
