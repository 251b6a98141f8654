//! The file system of a running member, tied to the data directory that it has opened and locked.
//!
//! The directory's path may later lead somewhere else. For example, a member starts before its
//! volume is mounted, and creates an empty store. Once the volume is mounted, the paths lead to the
//! real data, which the member would mistake for corrupt files. So this disk *holds* its
//! directories: it keeps them open, and resolves each path relative to them, with openat(2) and
//! similar calls.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, Dir, Mode, OFlags, fstatvfs, mkdirat, renameat, statat, unlinkat};

use crate::disk::{Disk, DiskError, DiskFile, MovedDir, RealDisk, RealFile, failed, open_at};
use crate::identity::{DirectoryIdentity, DirectoryLock, LOG_DIR, SNAPSHOT_DIR};

/// Whether a data directory must outlive its process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Durability {
    /// Writes survive a power failure, and disk space is reserved ahead of them.
    #[default]
    Durable,
    /// Nothing is synced, the log's files are sparse, and snapshots omit the state. This is for
    /// tests.
    ///
    /// The directory must never be opened a second time. After a power failure, the member could
    /// have forgotten its votes without noticing. A temporary member joins only other temporary
    /// ones.
    Temporary,
}

/// The real disk, together with the lock on a data directory.
///
/// Each thread that changes the directory has a reference to this disk. So the directory stays
/// locked until the last of these threads has ended, even if a thread still hangs in a write after
/// the member has stopped.
pub struct LockedDisk {
    /// The lock is replaced only if the data directory was deleted and is created again.
    lock: Mutex<DirectoryLock>,
    durability: Durability,
    data_dir: PathBuf,
    /// The working directory at startup, if `data_dir` is relative. Otherwise it is empty.
    base: PathBuf,
    /// The held directories by path: the data directory, `wal` and `snap`. Each may be a separate
    /// volume.
    held: Mutex<BTreeMap<PathBuf, Arc<File>>>,
}

impl LockedDisk {
    /// Creates the disk for the data directory at `data_dir`, which the caller has locked.
    pub fn new(lock: DirectoryLock, data_dir: &Path, durability: Durability) -> Result<Self, DiskError> {
        let base = if data_dir.is_relative() { std::env::current_dir() } else { Ok(PathBuf::new()) };
        let base = base.map_err(failed("resolve", data_dir))?;
        let held = Mutex::new(BTreeMap::from([(data_dir.to_owned(), lock.dir.clone())]));
        Ok(LockedDisk { lock: Mutex::new(lock), durability, data_dir: data_dir.to_owned(), base, held })
    }

    /// Returns the held directory for `path`. Opens the directory if it is not held.
    fn dir(&self, path: &Path) -> io::Result<Arc<File>> {
        if let Some(dir) = self.held.lock().get(path) {
            return Ok(dir.clone());
        }
        if !path.starts_with(&self.data_dir) {
            return Ok(Arc::new(File::open(self.base.join(path))?));
        }
        let dir = self.open_dir(path)?;
        if self.may_be_volume(path) {
            return Ok(self.held.lock().entry(path.to_owned()).or_insert(dir).clone());
        }
        Ok(dir)
    }

    /// Opens the subdirectory that is currently at `path`, even if another one is held for that
    /// path.
    fn open_dir(&self, path: &Path) -> io::Result<Arc<File>> {
        let (parent, name) = self.locate(path)?;
        Ok(Arc::new(open_at(&parent, name, OFlags::RDONLY | OFlags::DIRECTORY)?))
    }

    /// Whether a directory may be a volume of its own, and must therefore be held.
    fn may_be_volume(&self, path: &Path) -> bool {
        // The empty name stands for the data directory itself.
        ["", LOG_DIR, SNAPSHOT_DIR].iter().any(|name| path == self.data_dir.join(name))
    }

    /// Returns the directory that contains `path`, and the name in it.
    fn locate<'a>(&self, path: &'a Path) -> io::Result<(Arc<File>, &'a OsStr)> {
        let parent = path.parent().ok_or(ErrorKind::InvalidInput)?;
        let name = path.file_name().ok_or(ErrorKind::InvalidInput)?;
        Ok((self.dir(parent)?, name))
    }

    /// Creates a directory and its parents, up to the data directory.
    ///
    /// If an operator has deleted a held directory, the new directory is held instead. A repair can
    /// then write the state from memory back to the disk.
    fn make_dir(&self, path: &Path) -> io::Result<()> {
        let held = self.held.lock().get(path).cloned();
        if let Some(dir) = held
            && self.whereabouts(path, &dir)? != Whereabouts::Deleted
        {
            return Ok(());
        }

        let dir = if path == self.data_dir { self.recreate_data_dir(path)? } else { self.make_subdir(path)? };
        if self.may_be_volume(path) {
            self.held.lock().insert(path.to_owned(), dir);
        }
        Ok(())
    }

    /// Creates and locks the data directory again, after it was deleted.
    fn recreate_data_dir(&self, path: &Path) -> io::Result<Arc<File>> {
        let lock = DirectoryLock::take(&self.base.join(path)).map_err(io::Error::other)?;
        let dir = lock.dir.clone();
        *self.lock.lock() = lock;
        Ok(dir)
    }

    /// Creates a directory and its parents inside the data directory, and opens it.
    fn make_subdir(&self, path: &Path) -> io::Result<Arc<File>> {
        match path.parent() {
            Some(parent) if parent.starts_with(&self.data_dir) => self.make_dir(parent)?,
            _ => return Err(ErrorKind::InvalidInput.into()),
        }
        let (parent, name) = self.locate(path)?;
        match mkdirat(parent, name, Mode::RWXU) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => self.open_dir(path),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Finds out whether `path` still leads to the open directory `dir`.
    fn whereabouts(&self, path: &Path, dir: &File) -> io::Result<Whereabouts> {
        let own = dir.metadata()?;
        let path = self.base.join(path);
        if let Some(found) = if_found(path.metadata())?
            && (found.dev(), found.ino()) == (own.dev(), own.ino())
        {
            return Ok(Whereabouts::AtItsPath);
        }
        if holds_store(&path)? {
            return Ok(Whereabouts::Replaced);
        }
        // A deleted directory is always empty. So if this one has files, it was moved.
        Ok(if names(dir)?.is_empty() { Whereabouts::Deleted } else { Whereabouts::Moved })
    }

    fn open_file(&self, path: &Path, flags: OFlags) -> io::Result<Box<dyn DiskFile>> {
        let (dir, name) = self.locate(path)?;
        let file = Box::new(RealFile { file: open_at(&dir, name, flags)?, path: path.to_owned() });
        Ok(match self.durability {
            Durability::Durable => file,
            Durability::Temporary => Box::new(TemporaryFile(file)),
        })
    }
}

/// Where an open directory is now.
#[derive(Debug, PartialEq, Eq)]
enum Whereabouts {
    AtItsPath,
    /// Its path leads to another store.
    Replaced,
    /// It was moved, unmounted or mounted over, and its path holds no store.
    Moved,
    /// It is empty, and its path holds no store. A new directory can take its place.
    Deleted,
}

/// Returns whether a data directory, or its log or snapshot directory, contains a member's data.
///
/// Other files do not count, such as a `lost+found`, or the files of a member that was still
/// waiting for its cluster. A member that finds only such files starts with an empty store.
fn holds_store(path: &Path) -> io::Result<bool> {
    for dir in [path.to_owned(), path.join(LOG_DIR), path.join(SNAPSHOT_DIR)] {
        let Some(dir) = if_found(File::open(dir))? else { continue };
        if names(&dir)?.iter().any(|name| name.ends_with(".wal") || name.ends_with(".snap")) {
            return Ok(true);
        }
    }
    // The log may be on another volume.
    Ok(matches!(DirectoryIdentity::load(&RealDisk, path), Ok(Some(DirectoryIdentity { has_log: true, .. }))))
}

/// Returns the names in an open directory. The log creates only UTF-8 names.
fn names(dir: &File) -> io::Result<Vec<String>> {
    let entries = Dir::read_from(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>).map_err(io::Error::from);
    let entries = if_found(entries)?.unwrap_or_default();

    let mut names = Vec::new();
    for entry in entries {
        match entry.file_name().to_str() {
            Ok("." | "..") | Err(_) => {}
            Ok(name) => names.push(name.to_owned()),
        }
    }
    Ok(names)
}

/// Turns the error `NotFound` into `None`.
fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl Disk for LockedDisk {
    fn create_dir(&self, dir: &Path) -> Result<(), DiskError> {
        self.make_dir(dir).map_err(failed("create directory", dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, DiskError> {
        let listed = if_found(self.dir(dir).and_then(|dir| names(&dir)));
        Ok(listed.map_err(failed("list", dir))?.unwrap_or_default())
    }

    fn open(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        let opened = match self.open_file(path, OFlags::RDWR) {
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                self.open_file(path, OFlags::RDONLY)
            }
            opened => opened,
        };
        opened.map_err(failed("open", path))
    }

    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        self.open_file(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL).map_err(failed("create", path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        // Stop holding a directory that is renamed. A member that moves its log and its snapshots
        // aside creates new directories at the same paths afterwards.
        self.held.lock().remove(from);
        let renamed = self.locate(from).and_then(|(from_dir, from_name)| {
            let (to_dir, to_name) = self.locate(to)?;
            Ok(renameat(from_dir, from_name, to_dir, to_name)?)
        });
        renamed.map_err(failed("rename", from))
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        let removed = self.locate(path).and_then(|(dir, name)| Ok(unlinkat(dir, name, AtFlags::empty())?));
        removed.map_err(failed("remove", path))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        match self.durability {
            Durability::Durable => self.dir(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync directory", dir)),
            Durability::Temporary => Ok(()),
        }
    }

    fn size(&self, path: &Path) -> Result<Option<u64>, DiskError> {
        let status = if_found(self.locate(path).and_then(|(dir, name)| Ok(statat(dir, name, AtFlags::empty())?)));
        Ok(status.map_err(failed("stat", path))?.map(|status| status.st_size.cast_unsigned()))
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64, DiskError> {
        let stats = self.dir(dir).and_then(|dir| Ok(fstatvfs(dir)?)).map_err(failed("find the free space in", dir))?;
        Ok(stats.f_bavail * stats.f_frsize)
    }

    fn moved_dir(&self) -> Option<MovedDir> {
        // Iterate over a copy of the map. If the mutex stayed locked, one hung volume would block
        // the operations on all other volumes.
        let held = self.held.lock().clone();
        let mut moved = Vec::new();
        for (path, dir) in held {
            let has_other_store = match self.whereabouts(&path, &dir) {
                Ok(Whereabouts::Replaced) => true,
                Ok(Whereabouts::Moved) => false,
                // Treat these errors as a move. An unmount may expose a directory that belongs to
                // root, or the path may now be a regular file.
                Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotADirectory) => false,
                Ok(Whereabouts::AtItsPath | Whereabouts::Deleted) | Err(_) => continue,
            };
            // The member itself may have moved the directory aside in the meantime.
            let is_still_held = self.held.lock().get(&path).is_some_and(|now| Arc::ptr_eq(now, &dir));
            if is_still_held {
                moved.push(MovedDir { path, has_other_store });
            }
        }
        // Prefer a directory whose path leads to another store.
        moved.into_iter().min_by_key(|dir| !dir.has_other_store)
    }

    fn is_mount_point(&self, dir: &Path) -> bool {
        RealDisk.is_mount_point(dir)
    }

    #[cfg(target_os = "linux")]
    fn is_copy_on_write(&self, path: &Path) -> Result<bool, DiskError> {
        let file = self.locate(path).and_then(|(dir, name)| open_at(&dir, name, OFlags::RDONLY));
        file.and_then(|file| crate::copy_on_write::is_on(&file)).map_err(failed("read the attributes of", path))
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
        if len > 0 {
            self.0.write_at(len - 1, &[0])?;
        }
        Ok(())
    }

    fn sync_data(&mut self) -> Result<(), DiskError> {
        Ok(())
    }

    fn renamed(&mut self, path: &Path) {
        self.0.renamed(path);
    }
}
