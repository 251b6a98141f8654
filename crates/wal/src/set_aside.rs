//! Keeps the files that a member no longer uses, because they may hold the only copy of some data.
//!
//! For example, a member with a corrupt log *heals*: it moves its files to `set-aside/`, and
//! rejoins its cluster under a new ID. A member never deletes such files. Its status lists them
//! until an operator deletes them.

use std::io;
use std::path::{Path, PathBuf};

use tracing::warn;

use crate::disk::{Disk, DiskError, DiskFile, failed};
use crate::error::Error;
use crate::identity::{IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use crate::{segment, spare};

/// The subdirectory to which a healing member moves all its files. It is also the prefix of similar
/// directories, such as `set-aside-corrupt`.
pub const SET_ASIDE: &str = "set-aside";

/// The prefix of each directory with the files from before a disaster recovery.
pub const OLD_CLUSTER: &str = "old-cluster";

/// The directory with a copy of each file that a repair has replaced.
const CORRUPT: &str = "set-aside-corrupt";

/// The name of a copy that is not complete yet. The next copy replaces a leftover file.
const UNFINISHED: &str = "copy.new";

/// Files are copied in blocks of this size. The copy omits blocks that are all zeros or unreadable.
const BLOCK_BYTES: usize = 4096;

/// Returns the directories with files that were set aside.
pub fn list(disk: &dyn Disk, data_dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let mut dirs = Vec::new();
    for name in disk.list(data_dir)? {
        if !name.starts_with(SET_ASIDE) && !name.starts_with(OLD_CLUSTER) {
            continue;
        }
        let dir = data_dir.join(name);
        // Listing fails for a file with such a name, for example an operator's `set-aside.tar`.
        if disk.list(&dir).is_ok_and(|files| !files.is_empty()) {
            dirs.push(dir);
        }
    }
    dirs.sort();
    Ok(dirs)
}

/// Makes a durable copy of a bad file, which a repair is about to replace. Returns the path of the
/// copy, or `None` if the original is missing or cannot be opened because of a medium error.
///
/// The original is not moved, because a restart must find it until the repair is complete. The
/// copy's name ends in its checksum, so a repeated repair does not create a second copy.
pub fn keep_copy(disk: &dyn Disk, data_dir: &Path, path: &Path) -> Result<Option<PathBuf>, DiskError> {
    let original = match disk.open(path) {
        Err(error) if error.has_lost_data() => return Ok(None),
        opened => opened?,
    };
    let mut content_bytes = 0;
    let checksum = read_content(original.as_ref(), |_, block| {
        content_bytes += block.len() as u64;
        Ok(())
    })?;

    let dir = data_dir.join(CORRUPT);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let copy = dir.join(format!("{name}.{checksum:08x}"));
    if disk.size(&copy)?.is_some() {
        // An earlier attempt has made this copy, but may have been interrupted before it synced the
        // directory.
        disk.sync_dir(&dir)?;
        return Ok(Some(copy));
    }
    // The repair needs as much disk space as the copy, so require free space for both.
    if disk.free_bytes(data_dir)? / 2 < content_bytes {
        return Err(failed("copy", path)(io::ErrorKind::StorageFull.into()));
    }

    let unfinished = dir.join(UNFINISHED);
    disk.create_dir(&dir)?;
    disk.sync_dir(data_dir)?;
    disk.remove_if_exists(&unfinished)?;
    let mut file = disk.create(&unfinished)?;
    read_content(original.as_ref(), |offset, block| file.write_at(offset, block))?;
    file.sync_data()?;
    disk.rename(&unfinished, &copy)?;
    disk.sync_dir(&dir)?;
    Ok(Some(copy))
}

/// Passes each block of a file to `take`, with its offset, and returns the file's checksum.
///
/// Unreadable blocks count as zeros. Blocks of zeros are skipped, so that a copy is a sparse file.
fn read_content(
    from: &dyn DiskFile,
    mut take: impl FnMut(u64, &[u8]) -> Result<(), DiskError>,
) -> Result<u32, DiskError> {
    let size_bytes = from.size()?;
    let mut buffer = [0; BLOCK_BYTES];
    let mut checksum = 0;
    for offset in (0..size_bytes).step_by(BLOCK_BYTES) {
        let block = &mut buffer[..(size_bytes - offset).min(BLOCK_BYTES as u64) as usize];
        match from.read_at(offset, block) {
            Err(error) if error.has_lost_data() => block.fill(0),
            read => read?,
        }
        // The last block is never skipped, so that the copy has the size of the original.
        let is_last = offset + block.len() as u64 == size_bytes;
        if is_last || *block != [0; BLOCK_BYTES] {
            take(offset, block)?;
        }
        checksum = crc32c::crc32c_append(checksum, block);
    }
    Ok(checksum)
}

/// Moves the log, the snapshots and the identity file to the directory `target`, and skips any that
/// do not exist. The move is durable when this returns.
pub fn move_files(disk: &dyn Disk, data_dir: &Path, target: &Path) -> Result<(), DiskError> {
    if let Some(dir) = mount_point(disk, data_dir) {
        return Err(failed("move", &dir)(io::Error::other(
            "it is a mount point; move its files into an ordinary directory of the same name, and try again",
        )));
    }

    disk.create_dir(target)?;
    for name in [SNAPSHOT_DIR, LOG_DIR] {
        if !disk.list(&data_dir.join(name))?.is_empty() {
            disk.rename(&data_dir.join(name), &target.join(name))?;
        }
    }
    if disk.size(&data_dir.join(IDENTITY))?.is_some() {
        disk.rename(&data_dir.join(IDENTITY), &target.join(IDENTITY))?;
    }

    disk.sync_dir(target)?;
    disk.sync_dir(data_dir)?;
    release_reserved_space(disk, target);
    Ok(())
}

/// Returns the log or snapshot directory if it is a mount point, which cannot be moved.
pub fn mount_point(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    [LOG_DIR, SNAPSHOT_DIR].map(|name| data_dir.join(name)).into_iter().find(|dir| disk.is_mount_point(dir))
}

/// Frees the preallocated but unused disk space of the log in `dir`. Its content stays the same.
pub fn release_reserved_space(disk: &dyn Disk, dir: &Path) {
    if let Err(error) = trim_log(disk, dir) {
        warn!(
            %error,
            "cannot free the preallocated disk space of the old WAL files; their data is unaffected"
        );
    }
}

fn trim_log(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    let log = dir.join(LOG_DIR);
    spare::remove(disk, &log)?;
    for id in segment::ids(disk, &log)? {
        disk.open(&segment::path(&log, id))?.release_zeros()?;
    }
    Ok(())
}
