//! The file system interface of the log and the snapshots.
//!
//! All file operations go through [`Disk`], so that tests can cut the power, fill the disk or fail
//! any single operation. [`RealDisk`] passes each path to the operating system. A running member
//! uses `LockedDisk`, which holds its directories open, and tests use `MemoryDisk`.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;

/// The error codes that indicate a bad sector, or corruption that the file system has detected.
const MEDIUM_ERRORS: &[Errno] = &[
    Errno::IO,
    Errno::BADMSG,
    #[cfg(target_os = "linux")]
    Errno::UCLEAN,
];

/// Directories and file names. A file name is durable only after [`Disk::sync_dir`] of its
/// directory.
pub trait Disk: Send + Sync {
    /// Creates a private directory and its parents. An existing directory is left unchanged.
    fn create_dir(&self, dir: &Path) -> Result<(), DiskError>;
    /// Returns the file names in a directory, in any order. A missing directory has none.
    fn list(&self, dir: &Path) -> Result<Vec<String>, DiskError>;
    /// Opens an existing file for reading and writing, or only for reading if it is read-only.
    fn open(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError>;
    /// Creates a file for reading and writing. An existing file is an error.
    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError>;
    /// Renames a file or a directory atomically, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError>;
    fn remove(&self, path: &Path) -> Result<(), DiskError>;
    fn remove_if_exists(&self, path: &Path) -> Result<(), DiskError> {
        if self.size(path)?.is_some() { self.remove(path) } else { Ok(()) }
    }
    /// Makes the file names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError>;
    /// Returns the size in bytes, or `None` if the file does not exist.
    fn size(&self, path: &Path) -> Result<Option<u64>, DiskError>;
    /// Returns the free space of the file system that contains `dir`.
    fn free_bytes(&self, dir: &Path) -> Result<u64, DiskError>;
    /// Returns whether `dir` is a mount point. A mount point cannot be renamed.
    fn is_mount_point(&self, _dir: &Path) -> bool {
        false
    }
    /// Returns whether a file is copy-on-write, although a newly allocated file would not be.
    /// Overwriting such a file needs free disk space.
    fn is_copy_on_write(&self, _path: &Path) -> Result<bool, DiskError> {
        Ok(false)
    }
    /// Returns an open directory that was moved, replaced or mounted over, if any. If there are
    /// several, it prefers a directory whose path now leads to another store.
    fn moved_dir(&self) -> Option<MovedDir> {
        None
    }
    /// Returns whether the files are never synced, and are gone when the member stops.
    fn is_temporary(&self) -> bool {
        false
    }
    /// Returns a random number. As a file's salt, it distinguishes new content from stale bytes.
    fn random(&self) -> Result<u64, getrandom::Error>;
}

/// An open directory that is no longer at the path where it was opened.
#[derive(Debug, Clone)]
pub struct MovedDir {
    pub path: PathBuf,
    /// Whether the path now leads to another store's data. If not, a member that started at this
    /// path would find an empty store.
    pub has_other_store: bool,
}

/// An open file. Its content and size are durable only after [`DiskFile::sync_data`].
pub trait DiskFile: Send {
    fn size(&self) -> Result<u64, DiskError>;
    /// Fills the whole buffer from `offset`. Reaching the end of the file first is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError>;
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Preallocates `len` bytes for a new file, so that a full disk is detected early.
    fn allocate(&mut self, len: u64) -> Result<(), DiskError>;
    fn sync_data(&mut self) -> Result<(), DiskError>;
    /// Advises the kernel to drop the first `len` bytes from its page cache. Sync them first.
    fn drop_from_page_cache(&mut self, _len: u64) {}
    /// Frees the blocks that hold only zeros, if the file system can. The content stays the same.
    fn release_zeros(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
    /// Updates the path in error messages after a rename.
    fn renamed(&mut self, path: &Path);
}

/// Returns the whole content of a file.
pub fn read_all(file: &dyn DiskFile) -> Result<Vec<u8>, DiskError> {
    let mut bytes = vec![0; usize::try_from(file.size()?).expect("a file smaller than the address space")];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Creates or replaces the file `name` in `dir`, atomically and durably.
pub fn replace_file(disk: &dyn Disk, dir: &Path, name: &str, content: &[u8]) -> Result<(), DiskError> {
    let new = dir.join(format!("{name}.new"));
    disk.remove_if_exists(&new)?;
    let mut file = disk.create(&new)?;
    file.write_at(0, content)?;
    file.sync_data()?;
    disk.rename(&new, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// A failed file operation and its path.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {}: {source}", path.display())]
pub struct DiskError {
    /// The operation, for example `write` or `sync directory`.
    pub operation: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The operating system's error.
    pub source: io::Error,
}

impl DiskError {
    /// Returns true if the disk is full or a disk quota is exceeded.
    pub fn is_disk_full(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// Returns true if the file is missing, too short or unreadable on its medium. Other errors,
    /// such as a lack of file descriptors, say nothing about its content.
    pub fn has_lost_data(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof) || self.is_medium_error()
    }

    /// Returns true if the device or the file system has failed, as with a bad sector.
    pub fn is_medium_error(&self) -> bool {
        Errno::from_io_error(&self.source).is_some_and(|errno| MEDIUM_ERRORS.contains(&errno))
    }
}

/// Returns a function that adds the operation and the path to an I/O error.
pub fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    move |source| DiskError { operation, path: path.to_owned(), source }
}

/// Creates a directory that other users cannot read. An existing directory keeps its permissions.
///
/// Also creates missing parents, and makes their names durable.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    if let Some(parent) = std::path::absolute(dir)?.parent() {
        let missing = parent.ancestors().take_while(|ancestor| !ancestor.exists()).count();
        fs::create_dir_all(parent)?;
        // A new directory's name is stored in the directory above it.
        for ancestor in parent.ancestors().skip(1).take(missing) {
            File::open(ancestor)?.sync_all()?;
        }
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Advises the system to drop the first `len` bytes of a file from its page cache.
///
/// # Errors
///
/// Fails if the file system does not support that.
#[cfg(target_os = "linux")]
pub fn drop_from_page_cache(file: &File, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fadvise(file, 0, len.try_into().ok(), rustix::fs::Advice::DontNeed)?)
}

/// Advises the system to drop the first `len` bytes of a file from its page cache.
///
/// macOS lacks `posix_fadvise`, and `F_NOCACHE` still reads the pages that are already cached. So
/// this invalidates a mapping of the file, as vmtouch does.
///
/// # Errors
///
/// Fails if the file system does not support that.
#[cfg(not(target_os = "linux"))]
#[expect(unsafe_code, reason = "msync has no safe interface")]
pub fn drop_from_page_cache(file: &File, len: u64) -> io::Result<()> {
    use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};

    let len = len.min(file.metadata()?.len()) as usize;
    if len == 0 {
        return Ok(());
    }
    // SAFETY: the kernel chooses an unused address. No code reads the mapping or keeps its address.
    unsafe {
        let mapping = mmap(std::ptr::null_mut(), len, ProtFlags::READ, MapFlags::SHARED, file, 0)?;
        let invalidated = msync(mapping, len, MsyncFlags::SYNC | MsyncFlags::INVALIDATE);
        munmap(mapping, len)?;
        Ok(invalidated?)
    }
}

/// The file system of the operating system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

pub(crate) struct RealFile {
    pub file: File,
    pub path: PathBuf,
}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> Result<(), DiskError> {
        create_private_dir(dir).map_err(failed("create directory", dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<String>, DiskError> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failed("list", dir))?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(failed("list", dir))?;
            // The log creates only UTF-8 names.
            if let Ok(name) = entry.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => File::open(path),
            file => file,
        };
        let file = file.map_err(failed("open", path))?;
        Ok(Box::new(RealFile { file, path: path.to_owned() }))
    }

    fn create(&self, path: &Path) -> Result<Box<dyn DiskFile>, DiskError> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).open(path).map_err(failed("create", path))?;
        Ok(Box::new(RealFile { file, path: path.to_owned() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        fs::rename(from, to).map_err(failed("rename", from))
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        fs::remove_file(path).map_err(failed("remove", path))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), DiskError> {
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync directory", dir))
    }

    fn size(&self, path: &Path) -> Result<Option<u64>, DiskError> {
        match fs::metadata(path) {
            Ok(metadata) => Ok(Some(metadata.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("stat", path)(error)),
        }
    }

    fn free_bytes(&self, dir: &Path) -> Result<u64, DiskError> {
        let stats = rustix::fs::statvfs(dir).map_err(io::Error::from).map_err(failed("find the free space in", dir))?;
        Ok(stats.f_bavail * stats.f_frsize)
    }

    fn is_mount_point(&self, dir: &Path) -> bool {
        if !cfg!(target_os = "linux") {
            let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev());
            let Ok(own) = device(dir) else { return false };
            return device(&dir.with_file_name(".")).is_ok_and(|parent| parent != own);
        }
        // Comparing device numbers would miss a bind mount. So try to rename a file that does not
        // exist: on Linux, a rename across mounts fails with `EXDEV` before the kernel looks up the
        // file.
        let renamed = fs::rename(dir.join("no-such-file"), dir.with_file_name("no-such-file"));
        renamed.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices)
    }

    fn random(&self) -> Result<u64, getrandom::Error> {
        getrandom::u64()
    }
}

impl DiskFile for RealFile {
    fn size(&self) -> Result<u64, DiskError> {
        self.file.metadata().map(|metadata| metadata.len()).map_err(failed("stat", &self.path))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.file.read_exact_at(buffer, offset).map_err(failed("read", &self.path))
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.file.write_all_at(bytes, offset).map_err(failed("write", &self.path))
    }

    fn allocate(&mut self, len: u64) -> Result<(), DiskError> {
        #[cfg(target_os = "linux")]
        if let Err(error) = crate::copy_on_write::turn_off(&self.file) {
            tracing::warn!(
                %error,
                path = %self.path.display(),
                "cannot turn off copy-on-write for a WAL segment, so a full disk would stop this member"
            );
        }
        let allocated = match rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, len) {
            // The file system cannot preallocate, so write zeros. `OPNOTSUPP` and `NOTSUP` are the
            // same on Linux, but not on macOS.
            Err(errno) if [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS].contains(&errno) => {
                io::copy(&mut io::repeat(0).take(len), &mut self.file).map(|_| ())
            }
            result => result.map_err(io::Error::from),
        };
        allocated.map_err(failed("allocate", &self.path))
    }

    fn sync_data(&mut self) -> Result<(), DiskError> {
        self.file.sync_data().map_err(failed("sync", &self.path))
    }

    fn drop_from_page_cache(&mut self, len: u64) {
        if let Err(error) = drop_from_page_cache(&self.file, len) {
            tracing::debug!(%error, path = %self.path.display(), "cannot drop a file from the page cache");
        }
    }

    #[cfg(target_os = "linux")]
    fn release_zeros(&mut self) -> Result<(), DiskError> {
        use rustix::fs::{FallocateFlags, fallocate};

        const STEP_BYTES: usize = 64 << 10;
        let zeros = vec![0; STEP_BYTES];
        let mut bytes = vec![0; STEP_BYTES];
        let whole_steps = self.size()? / STEP_BYTES as u64;
        for step in 0..whole_steps {
            let offset = step * STEP_BYTES as u64;
            self.read_at(offset, &mut bytes)?;
            if bytes == zeros {
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                match fallocate(&self.file, hole, offset, STEP_BYTES as u64) {
                    Err(Errno::OPNOTSUPP) => return Ok(()),
                    punched => punched.map_err(io::Error::from).map_err(failed("deallocate", &self.path))?,
                }
            }
        }
        Ok(())
    }

    fn renamed(&mut self, path: &Path) {
        path.clone_into(&mut self.path);
    }
}

/// Opens or creates a file in an open directory.
pub(crate) fn open_at(dir: &File, name: &OsStr, flags: OFlags) -> io::Result<File> {
    Ok(openat(dir, name, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o666))?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_directory_is_private() {
        use std::os::unix::fs::PermissionsExt;

        let root = tempfile::tempdir().unwrap();
        let mode = |dir: &Path| fs::metadata(dir).unwrap().permissions().mode() & 0o777;
        let (parent, dir) = (root.path().join("parent"), root.path().join("parent/data"));
        create_private_dir(&dir).unwrap();
        let shared = root.path().join("shared");
        fs::create_dir(&shared).unwrap();
        assert_eq!((mode(&dir), mode(&parent)), (0o700, mode(&shared)), "the parent gets the default mode");
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
        create_private_dir(&dir).unwrap();
        assert_eq!(mode(&dir), 0o750, "the operator's mode is kept");
    }

    #[test]
    fn exceeded_quota_is_a_full_disk() {
        let error = |kind: io::ErrorKind| failed("write", Path::new("/data"))(kind.into());
        assert!(error(io::ErrorKind::StorageFull).is_disk_full() && error(io::ErrorKind::QuotaExceeded).is_disk_full());
        assert!(!error(io::ErrorKind::PermissionDenied).is_disk_full());
    }

    #[test]
    fn only_a_missing_path_counts_as_empty() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("file");
        assert!(RealDisk.list(&path).unwrap().is_empty());
        assert_eq!(RealDisk.size(&path).unwrap(), None);
        assert_eq!(RealDisk.sync_dir(&path).unwrap_err().operation, "sync directory");
        fs::write(&path, "abc").unwrap();
        assert_eq!(RealDisk.size(&path).unwrap(), Some(3));
        assert_eq!(RealDisk.list(&path).unwrap_err().operation, "list");
        assert_eq!(RealDisk.size(&path.join("below")).unwrap_err().operation, "stat");
        assert!(RealDisk.open(root.path()).is_err(), "a directory is not a read-only file");
    }

    #[test]
    fn file_errors_name_the_operation_and_new_path() {
        let root = tempfile::tempdir().unwrap();
        let mut file = RealDisk.create(&root.path().join("old")).unwrap();
        file.allocate(10).unwrap();
        assert_eq!(read_all(file.as_ref()).unwrap(), [0; 10]);
        file.renamed(Path::new("new"));
        let error = file.read_at(10, &mut [0]).unwrap_err().to_string();
        assert!(error.starts_with("cannot read new: "), "{error}");
    }

    #[test]
    fn free_space_is_whole_blocks_in_bytes() {
        let root = tempfile::tempdir().unwrap();
        let free_bytes = RealDisk.free_bytes(root.path()).unwrap();
        assert!(free_bytes > 1 << 20, "{free_bytes}");
        assert_eq!(free_bytes % 512, 0);
    }

    #[test]
    fn only_a_mounted_directory_is_a_mount_point() {
        let root = tempfile::tempdir().unwrap();
        assert!(!RealDisk.is_mount_point(root.path()));
        let mounted = if cfg!(target_os = "linux") { "/proc" } else { "/dev" };
        assert!(RealDisk.is_mount_point(Path::new(mounted)));
    }

    #[test]
    fn cache_drop_of_any_length_keeps_the_content() {
        let file = tempfile::tempfile().unwrap();
        drop_from_page_cache(&file, 1 << 20).unwrap();
        file.write_all_at(&[7; 100_000], 0).unwrap();
        file.sync_all().unwrap();
        for len in [0, 1, 100_000, 1 << 20] {
            drop_from_page_cache(&file, len).unwrap();
        }
        assert_eq!(read_all(&RealFile { file, path: PathBuf::new() }).unwrap(), [7; 100_000]);
    }
}
