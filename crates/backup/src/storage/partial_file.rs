//! Writes a backup to a local file, which gets its name only once it is complete and durable.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use tempfile::{NamedTempFile, TempPath};

use crate::files::checksum::ChecksumHasher;
use crate::{Checksum, PARTIAL, read_chunks};

/// The random name of an unfinished file starts with this.
pub const RANDOM_PREFIX: &str = "raftkv-partial-backup-";

/// An unfinished backup. Only its owner can read it, and it is deleted unless it is published.
pub struct PartialFile {
    file: NamedTempFile,
    written: ChecksumHasher,
    size_bytes: u64,
    unsynced_bytes: u64,
}

impl PartialFile {
    /// Creates `NAME.partial`, which listings show as an unfinished backup.
    pub(crate) fn create(directory: &Path, name: &str) -> io::Result<Self> {
        let file = tempfile::Builder::new().prefix(name).rand_bytes(0).suffix(PARTIAL).tempfile_in(directory)?;
        Ok(PartialFile::new(file))
    }

    /// Creates a file with a random name, for a backup whose name depends on its content.
    ///
    /// Without a directory, the file is in `TMPDIR`, has no name, and cannot be published.
    pub fn create_random(directory: Option<&Path>) -> io::Result<Self> {
        let file = match directory {
            Some(directory) => NamedTempFile::with_prefix_in(RANDOM_PREFIX, directory)?,
            None => unnamed_file(&std::env::temp_dir())?,
        };
        Ok(PartialFile::new(file))
    }

    fn new(file: NamedTempFile) -> Self {
        PartialFile { file, written: ChecksumHasher::default(), size_bytes: 0, unsynced_bytes: 0 }
    }

    /// Returns the checksum of the bytes that were written.
    pub(crate) fn checksum(&self) -> Checksum {
        self.written.checksum()
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(crate) fn unsynced_bytes(&self) -> u64 {
        self.unsynced_bytes
    }

    /// Opens the file for reading from its start.
    pub fn reopen(&self) -> io::Result<File> {
        self.file.as_file().rewind()?;
        self.file.reopen()
    }

    /// Makes the content durable, and drops it from the page cache so that verification reads the
    /// disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.as_file().sync_all()?;
        raftkv_wal::disk::drop_from_page_cache(self.file.as_file(), self.size_bytes)?;
        self.unsynced_bytes = 0;
        Ok(())
    }

    /// Makes the content durable, and checks that the disk returns what was written.
    pub fn read_back(&mut self) -> io::Result<()> {
        self.sync()?;
        let mut read = ChecksumHasher::default();
        for chunk in read_chunks(self.reopen()?) {
            read.add(&chunk?);
        }
        if read.checksum() != self.checksum() {
            return Err(io::Error::other("the bytes read back differ from those written; check the storage"));
        }
        Ok(())
    }

    /// Makes the file durable at `path`, which is in the same directory. Replaces an existing file.
    pub fn publish(mut self, path: &Path) -> io::Result<()> {
        if self.unsynced_bytes > 0 {
            self.sync()?;
        }
        let directory = self.path().parent().expect("a file is in a directory").to_owned();
        let file = self.file.persist(path)?;
        // Without a directory fsync, a power failure could undo the rename.
        match File::open(directory) {
            // A write-only directory cannot be opened. Journaling file systems also commit the
            // rename when the file is synced.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => file.sync_all(),
            directory => directory?.sync_all(),
        }
    }
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.as_file_mut().write(bytes)?;
        self.written.add(&bytes[..written]);
        self.size_bytes += written as u64;
        self.unsynced_bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Creates a file without a directory entry, so that not even `kill -9` leaves it behind.
///
/// The file's path is `/dev/fd/N`. On macOS, all handles that are opened through that path share
/// one offset, so each reader must rewind.
pub(crate) fn unnamed_file(directory: &Path) -> io::Result<NamedTempFile> {
    let file = tempfile::tempfile_in(directory)?;
    let mut path = TempPath::try_from_path(format!("/dev/fd/{}", file.as_raw_fd()))?;
    path.disable_cleanup(true);
    Ok(NamedTempFile::from_parts(file, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unnamed_file_is_readable_but_not_listed() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = unnamed_file(directory.path()).unwrap();
        file.write_all(b"secret").unwrap();
        file.rewind().unwrap();
        assert_eq!(std::fs::read(file.path()).unwrap(), b"secret");
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}
