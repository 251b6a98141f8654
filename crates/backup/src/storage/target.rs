//! A *target* is a directory or an S3 prefix that holds backups. The rest of the crate reads and
//! writes both kinds through [`Target`].
//!
//! A [`Marker`] is a file beside a backup whose name says something about the backup, such as its
//! checksum.

use std::io;
use std::ops::Range;

use futures_util::StreamExt;
use raftkv_log::DiskUsage;

use super::bucket::{Bucket, IfExists, PART_BYTES_MIN};
use super::content::{FileContent, FileSizes};
use super::directory::BackupDirectory;
use super::location::Location;
use super::retry::Retries;
use super::room::Room;
use crate::files::checksum::ChecksumHasher;
use crate::files::file::{FileCondition, ListedFile, Marker};
use crate::files::name::FileName;
use crate::{BackupParts, Checksum, Error, PARTIAL};

/// The storage of backups. Paths are relative to it.
pub enum Target {
    Directory(BackupDirectory),
    Bucket(Bucket),
    #[cfg(any(debug_assertions, feature = "testing"))]
    Memory(crate::testing::MemoryTarget),
}

/// Calls a method that all kinds of storage have.
macro_rules! dispatch {
    ($target:expr, |$storage:ident| $call:expr) => {
        match $target {
            Target::Directory($storage) => $call,
            Target::Bucket($storage) => $call,
            #[cfg(any(debug_assertions, feature = "testing"))]
            Target::Memory($storage) => $call,
        }
    };
}

impl Target {
    pub async fn open(location: &Location, retries: Retries) -> Result<Self, Error> {
        location.reject_part_of_target()?;
        Ok(match location {
            #[cfg(any(debug_assertions, feature = "testing"))]
            Location::Path(path) if crate::testing::is_mounted(path) => Target::Memory(crate::testing::mounted()),
            Location::Path(path) => Target::Directory(BackupDirectory::new(path.clone())),
            Location::S3(url) => Target::Bucket(Bucket::open(url, retries).await?),
        })
    }

    /// Opens a target that the user has passed to a command. A member uses [`Target::open`], which
    /// never waits for the disk.
    pub async fn open_for_command(location: &Location, notify: fn(String)) -> Result<Self, Error> {
        let target = Target::open(location, Retries::Long(notify)).await?;
        location.reject_link_to_part()?;
        Ok(target)
    }

    /// Returns the URL or the path of a backup, as `raftkv restore` takes it.
    pub fn url(&self, path: &str) -> String {
        dispatch!(self, |storage| storage.url(path))
    }

    /// Like [`Target::url`], for a file from a listing.
    pub fn url_of(&self, name: FileName) -> String {
        self.url(&name.to_string())
    }

    /// Lists the files between two paths, including those in subdirectories.
    pub(crate) fn list(&self, paths: Range<String>) -> FileSizes<'_> {
        dispatch!(self, |storage| storage.list(paths))
    }

    /// Returns how much the target can take. On the disk of the `log`, backups leave room for its
    /// growth.
    pub(crate) async fn room(&self, log: &DiskUsage, state_bytes: u64) -> Result<Room, Error> {
        match self {
            Target::Directory(directory) => directory.room(log, state_bytes).await,
            Target::Bucket(_) => Ok(Room::UNLIMITED),
            #[cfg(any(debug_assertions, feature = "testing"))]
            Target::Memory(memory) => memory.room().await,
        }
    }

    /// Writes a file, reads it back and returns its checksum.
    pub(crate) async fn put(
        &self,
        name: FileName,
        estimated_bytes: u64,
        parts: impl BackupParts,
    ) -> Result<Checksum, Error> {
        let parts = match name.checksum {
            Some(_) => parts.left_stream(),
            None => self.add_checksum_marker(name, parts).right_stream(),
        };
        match self {
            Target::Directory(directory) => directory.put(name, parts).await,
            Target::Bucket(bucket) => put_object(bucket, name, estimated_bytes, parts).await,
            #[cfg(any(debug_assertions, feature = "testing"))]
            Target::Memory(memory) => memory.put(name, parts).await,
        }
    }

    /// Passes the parts through, and writes their checksum marker before the stream ends. The
    /// marker therefore exists before the file does.
    fn add_checksum_marker(&self, name: FileName, mut parts: impl BackupParts) -> impl BackupParts {
        Box::pin(async_stream::try_stream! {
            let mut digest = ChecksumHasher::default();
            while let Some(part) = parts.next().await {
                let part = part?;
                digest.add(&part);
                yield part;
            }
            let path = Marker::Checksum(digest.checksum()).path(name);
            let written = if let Target::Bucket(bucket) = self && digest.checksum().bytes >= PART_BYTES_MIN {
                // A failure would waste the parts that are already uploaded.
                bucket.for_transfer().replace(&path, Vec::new()).await
            } else {
                self.replace(&path, Vec::new()).await
            };
            written.map_err(io::Error::other)?;
        })
    }

    /// Deletes the partial files that killed processes have left in a directory. In S3, a lifecycle
    /// rule removes abandoned uploads.
    pub async fn delete_abandoned(&self) -> Result<(), Error> {
        let Target::Directory(directory) = self else { return Ok(()) };
        directory.delete_abandoned().await
    }

    /// Fails if the target is a directory on a share that has been unmounted since the last call.
    pub(crate) async fn check_mounted(&self) -> Result<(), Error> {
        let Target::Directory(directory) = self else { return Ok(()) };
        directory.check_reachable().await
    }

    /// Fails if this process may not add files. It leaves nothing behind.
    pub(crate) async fn check_writable(&self) -> Result<(), Error> {
        dispatch!(self, |storage| storage.check_writable().await)
    }

    /// Creates or replaces a small file atomically.
    pub(crate) async fn replace(&self, path: &str, content: Vec<u8>) -> Result<(), Error> {
        dispatch!(self, |storage| storage.replace(path, content).await)
    }

    pub(crate) async fn add_marker(&self, name: FileName, marker: Marker) -> Result<(), Error> {
        self.replace(&marker.path(name), Vec::new()).await
    }

    pub(crate) async fn remove_marker(&self, name: FileName, marker: Marker) -> Result<(), Error> {
        self.delete_path(&marker.path(name)).await
    }

    /// Deletes one file or marker, if it exists.
    pub(crate) async fn delete_path(&self, path: &str) -> Result<(), Error> {
        dispatch!(self, |storage| storage.delete(path).await)
    }

    /// Returns the size and the content of a file, or `None` if it does not exist.
    pub(crate) async fn get(&self, path: &str) -> Result<Option<(u64, FileContent<'static>)>, Error> {
        dispatch!(self, |storage| storage.get(path).await)
    }

    /// Returns the size of a file, or `None` if it does not exist.
    pub(crate) async fn size(&self, name: FileName) -> Result<Option<u64>, Error> {
        dispatch!(self, |storage| storage.size(&name.to_string()).await)
    }

    /// Removes `NAME.partial`, and never the complete file. A write that still uses the partial
    /// file then fails.
    pub(crate) async fn discard(&self, name: FileName) -> Result<(), Error> {
        self.delete_path(&format!("{name}{PARTIAL}")).await
    }

    /// Deletes a file, and then the markers that `file` is known to have. Any other markers appear
    /// in the next listing.
    pub(crate) async fn delete(&self, file: ListedFile) -> Result<(), Error> {
        self.delete_path(&file.name.to_string()).await?;
        if let (None, Some(checksum)) = (file.name.checksum, file.checksum) {
            self.remove_marker(file.name, Marker::Checksum(checksum)).await?;
        }
        match file.condition {
            FileCondition::Usable => Ok(()),
            FileCondition::Unfinished => self.discard(file.name).await,
            FileCondition::Absent | FileCondition::Damaged(_) => self.remove_marker(file.name, Marker::Corrupt).await,
        }
    }
}

/// Uploads a file. If the bytes that are read back differ, a full backup is deleted. An archive
/// file is kept, because another member may have verified the same file, and released its changes
/// from the journal.
async fn put_object(
    bucket: &Bucket,
    name: FileName,
    estimated_bytes: u64,
    parts: impl BackupParts,
) -> Result<Checksum, Error> {
    let written = bucket.put(&name.to_string(), IfExists::Replace, estimated_bytes, parts).await;
    if matches!(written, Err(Error::Mismatch { .. })) && !name.is_archive() {
        bucket.delete(&name.to_string()).await?;
    }
    written
}
