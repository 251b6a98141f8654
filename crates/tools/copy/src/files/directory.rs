//! Accesses a directory tree without following any symbolic link in it.
//!
//! A service may be able to write in the tree while the writer runs as root. So each call names one
//! entry of an open directory, and the kernel never resolves a longer path.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, RawMode, Stat};
use rustix::fs::{linkat, mkdirat, openat, renameat, statat, unlinkat};
use rustix::io::Errno;

use super::names::split_name;

/// On a directory, this bit gives its group to new files.
pub const SETGID: u32 = 0o2000;

const READ: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// An open directory. Each `name` in its methods is a single part of a path.
#[derive(Debug, Clone)]
pub struct Directory(pub Arc<File>);

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Directory {
    /// Opens the root of a tree. Only the last part of its path must not be a link.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Directory(Arc::new(openat(CWD, path, READ | OFlags::DIRECTORY, Mode::empty())?.into())))
    }

    pub fn child(&self, name: &[u8]) -> io::Result<Self> {
        Ok(Directory(Arc::new(openat(self, name, READ | OFlags::DIRECTORY, Mode::empty())?.into())))
    }

    /// Opens the directory at a relative path, which may be empty.
    pub fn descend(&self, path: &[u8]) -> io::Result<Self> {
        let mut parts = path.split(|byte| *byte == b'/').filter(|part| !part.is_empty());
        parts.try_fold(self.clone(), |directory, part| directory.child(part))
    }

    /// Returns the directory that holds a relative path, and the name in it.
    pub fn locate<'a>(&self, path: &'a [u8]) -> io::Result<(Self, &'a [u8])> {
        let (parent, name) = split_name(path);
        Ok((self.descend(parent)?, name))
    }

    pub fn names(&self) -> io::Result<Vec<Vec<u8>>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(self)? {
            names.push(entry?.file_name().to_bytes().to_vec());
        }
        names.retain(|name| name != b"." && name != b"..");
        Ok(names)
    }

    /// Returns `None` if the entry does not exist.
    pub fn status(&self, name: &[u8]) -> io::Result<Option<Status>> {
        match statat(self, name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from) {
            Ok(stat) => Ok(Some(Status::from(stat))),
            Err(error) if error.kind() == ErrorKind::NotFound || is_bad_name(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn has(&self, name: &[u8]) -> io::Result<bool> {
        Ok(self.status(name)?.is_some())
    }

    /// Opens an entry for reading. It does not block on a FIFO.
    pub fn open_file(&self, name: &[u8]) -> io::Result<File> {
        Ok(openat(self, name, READ | OFlags::NONBLOCK | OFlags::NOCTTY, Mode::empty())?.into())
    }

    /// Returns the first `bytes_max` bytes of a file.
    pub fn read(&self, name: &[u8], bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open_file(name)?.take(bytes_max).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Writes a file with this mode, regardless of the umask. Use it only in a private directory,
    /// because it overwrites an existing file in place.
    pub fn write(&self, name: &[u8], bytes: &[u8], mode: u32) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut file = File::from(openat(self, name, flags, Mode::from_raw_mode(mode as RawMode))?);
        file.set_permissions(PermissionsExt::from_mode(mode))?;
        file.write_all(bytes)?;
        Ok(file)
    }

    /// Creates a directory with this mode, regardless of the umask.
    pub fn create_directory(&self, name: &[u8], mode: u32) -> io::Result<Self> {
        mkdirat(self, name, Mode::from_raw_mode(mode as RawMode))?;
        let created = self.child(name)?;
        created.set_mode(mode)?;
        Ok(created)
    }

    pub fn set_mode(&self, mode: u32) -> io::Result<()> {
        let found = self.0.metadata()?.mode();
        // Avoid a needless chmod, which clears an inherited setgid bit unless the user is in the group.
        if found & 0o777 != mode {
            self.0.set_permissions(PermissionsExt::from_mode(mode | (found & SETGID)))?;
        }
        Ok(())
    }

    pub fn rename(&self, name: &[u8], target: &Directory, new_name: &[u8]) -> io::Result<()> {
        Ok(renameat(self, name, target, new_name)?)
    }

    pub fn hard_link(&self, name: &[u8], target: &Directory, new_name: &[u8]) -> io::Result<()> {
        Ok(linkat(self, name, target, new_name, AtFlags::empty())?)
    }

    pub fn remove_empty_directory(&self, name: &[u8]) -> io::Result<()> {
        Ok(unlinkat(self, name, AtFlags::REMOVEDIR)?)
    }

    /// Removes an entry with all that it contains.
    pub fn remove_all(&self, name: &[u8]) -> io::Result<()> {
        match self.status(name)? {
            None => Ok(()),
            Some(status) if status.kind == FileType::Directory => {
                let child = self.child(name)?;
                child.names()?.iter().try_for_each(|name| child.remove_all(name))?;
                self.remove_empty_directory(name)
            }
            Some(_) => Ok(unlinkat(self, name, AtFlags::empty())?),
        }
    }

    /// Makes the entries durable.
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    /// Returns whether both handles lead to the same directory.
    pub fn is_same(&self, other: &Directory) -> io::Result<bool> {
        let (one, other) = (self.0.metadata()?, other.0.metadata()?);
        Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
    }
}

/// The metadata of an entry. Any change of a file changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    pub kind: FileType,
    pub mode: u32,
    /// The IDs of the user and the group.
    pub owner: (u32, u32),
    pub device: u64,
    pub inode: u64,
    pub links: u64,
    pub size_bytes: u64,
    /// The times in seconds and nanoseconds.
    pub modified: (i64, i64),
    changed: (i64, i64),
}

impl From<Stat> for Status {
    #[allow(clippy::unnecessary_cast, reason = "the types of the fields depend on the platform")]
    fn from(stat: Stat) -> Self {
        Status {
            kind: FileType::from_raw_mode(stat.st_mode),
            mode: stat.st_mode as u32 & 0o7777,
            owner: (stat.st_uid, stat.st_gid),
            device: stat.st_dev as u64,
            inode: stat.st_ino as u64,
            links: stat.st_nlink as u64,
            size_bytes: stat.st_size as u64,
            modified: (stat.st_mtime as i64, stat.st_mtime_nsec as i64),
            changed: (stat.st_ctime as i64, stat.st_ctime_nsec as i64),
        }
    }
}

/// Returns whether the file system rejects a name. For example, macOS requires UTF-8.
fn is_bad_name(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidFilename | ErrorKind::InvalidInput)
        || Errno::from_io_error(error) == Some(Errno::ILSEQ)
}

/// Returns whether an error is due to one path and what is on it, and not to the disk.
pub fn is_obstacle(error: &io::Error) -> bool {
    use ErrorKind::{AlreadyExists, DirectoryNotEmpty, IsADirectory, NotADirectory, NotFound};
    matches!(error.kind(), AlreadyExists | DirectoryNotEmpty | IsADirectory | NotADirectory | NotFound)
        || Errno::from_io_error(error) == Some(Errno::LOOP)
        || is_bad_name(error)
}
