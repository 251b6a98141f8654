//! Turns off copy-on-write for the segments on btrfs.
//!
//! By default, btrfs needs a free block for each overwrite, and the log overwrites its last block
//! with almost every append. A preallocated segment would then reserve nothing: on a full disk, the
//! member would exit, and could not start again. With the no-COW attribute, which `chattr +C` sets,
//! btrfs overwrites in place. Only an empty file can get that attribute.

use std::fs::File;
use std::io;

use rustix::fs::{FsWord, IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

/// `BTRFS_SUPER_MAGIC` in statfs(2).
const BTRFS: FsWord = 0x9123_683e;
/// `FS_NOCOMP_FL`, which `chattr +m` sets.
const NOT_COMPRESSED: IFlags = IFlags::from_bits_retain(0x400);

/// Returns whether copy-on-write is on: the file is on btrfs, and lacks the no-COW attribute.
pub fn is_on(file: &File) -> io::Result<bool> {
    Ok(fstatfs(file)?.f_type == BTRFS && !ioctl_getflags(file)?.contains(IFlags::NOCOW))
}

/// Sets the no-COW attribute of an empty file on btrfs. Does nothing on other file systems.
pub fn turn_off(file: &File) -> io::Result<()> {
    if is_on(file)? {
        // Clear the compression flags first. A file inherits them from its directory, and btrfs
        // rejects the no-COW attribute while either flag is set.
        let flags = ioctl_getflags(file)?.difference(IFlags::COMPRESSED | NOT_COMPRESSED);
        ioctl_setflags(file, flags)?;
        ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    Ok(())
}
