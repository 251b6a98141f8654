//! The disk of a running member.

use std::path::Path;

use super::disk::{Disk, DiskError, DiskFile, RealDisk};
use super::identity::Lock;

/// Whether a data directory must outlive its process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Durability {
    /// Writes survive a power failure, and disk space is reserved ahead of them.
    #[default]
    Durable,
    /// Nothing is synced, and the log's files are sparse. This is for tests.
    ///
    /// The directory must never be opened a second time. After a power failure, the member could
    /// have forgotten its votes without noticing. Such a member joins only others of its kind.
    Temporary,
}

/// The real disk, together with the lock on a data directory.
///
/// Each thread that changes the directory has a reference to its disk. So the directory stays locked
/// until the last of them has ended, even if the member has stopped without a thread that hangs.
pub struct LockedDisk {
    _lock: Lock,
    durability: Durability,
}

impl LockedDisk {
    pub fn new(lock: Lock, durability: Durability) -> Self {
        LockedDisk { _lock: lock, durability }
    }

    fn wrap(&self, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        match self.durability {
            Durability::Durable => file,
            Durability::Temporary => Box::new(TemporaryFile(file)),
        }
    }
}

impl Disk for LockedDisk {
    fn create_dir(&self, dir: &Path) -> Result<(), DiskError> {
        RealDisk.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, DiskError> {
        RealDisk.list(dir)
    }

    fn open(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        Ok(self.wrap(RealDisk.open(path)?))
    }

    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        Ok(self.wrap(RealDisk.create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        RealDisk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        match self.durability {
            Durability::Durable => RealDisk.sync_dir(dir),
            Durability::Temporary => Ok(()),
        }
    }

    fn size(&self, path: &Path) -> Result<Option<u64>, DiskError> {
        RealDisk.size(path)
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64, DiskError> {
        RealDisk.free_bytes(dir)
    }

    fn is_mount_point(&self, dir: &Path) -> bool {
        RealDisk.is_mount_point(dir)
    }

    fn is_temporary(&self) -> bool {
        self.durability == Durability::Temporary
    }

    fn random(&self) -> Result<u64, getrandom::Error> {
        RealDisk.random()
    }
}

/// A file that is never synced, and takes disk space only for what was written.
struct TemporaryFile(Box<dyn DiskFile>);

impl DiskFile for TemporaryFile {
    fn size(&self) -> Result<u64, DiskError> {
        self.0.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.write_at(offset, bytes)
    }

    /// Writes only the last byte, which leaves a hole before it.
    fn allocate(&mut self, len: u64) -> Result<(), DiskError> {
        len.checked_sub(1).map_or(Ok(()), |last| self.0.write_at(last, &[0]))
    }

    fn sync_data(&mut self) -> Result<(), DiskError> {
        Ok(())
    }

    fn renamed(&mut self, path: &Path) {
        self.0.renamed(path);
    }
}
