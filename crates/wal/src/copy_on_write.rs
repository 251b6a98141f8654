//! Turns off copy-on-write for the segments on btrfs.
//!
//! By default, btrfs needs a free block for each overwrite, and the log overwrites its last block
//! with almost every append. A preallocated segment would then reserve nothing: on a full disk, the
//! member would exit, and could not start again. With the attribute that `chattr +C` sets, btrfs
//! overwrites in place. Only an empty file can get that attribute.

use std::fs::File;
use std::io;

use rustix::fs::{FsWord, IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

/// `BTRFS_SUPER_MAGIC` in statfs(2).
const BTRFS: FsWord = 0x9123_683e;
/// `FS_NOCOMP_FL`, which `chattr +m` sets.
const NOT_COMPRESSED: IFlags = IFlags::from_bits_retain(0x400);

/// Returns whether a file is on btrfs, and lacks the attribute.
pub fn is_on(file: &File) -> io::Result<bool> {
    Ok(fstatfs(file)?.f_type == BTRFS && !ioctl_getflags(file)?.contains(IFlags::NOCOW))
}

/// Sets the attribute of an empty file. Does nothing on other file systems.
pub fn turn_off(file: &File) -> io::Result<()> {
    if is_on(file)? {
        // A file inherits these from its directory, and btrfs rejects the attribute while it has one.
        let flags = ioctl_getflags(file)?.difference(IFlags::COMPRESSED | NOT_COMPRESSED);
        ioctl_setflags(file, flags)?;
        ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    Ok(())
}
