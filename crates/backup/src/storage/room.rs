//! Computes how much of a disk the backups may use.
//!
//! If the backup directory shares a disk with the data directory, the backups must leave enough
//! bytes and inodes for the WAL and its snapshots. Otherwise they could stop the member.

use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};
use std::{fs, io};

use raftkv_log::DiskUsage;

/// The inodes that stay free for the log: this many, and one for each [`LOG_FILE_BYTES`] by which
/// it may grow.
const LOG_FILES: u64 = 32;
const LOG_FILE_BYTES: u64 = 16 << 20;

/// The inodes for an archive file and for its subdirectory.
pub const ARCHIVE_FILES: u64 = 2;

/// The inodes for a backup, its marker and its subdirectory, and for the archive file that ends
/// there.
pub const BACKUP_FILES: u64 = 3 + ARCHIVE_FILES;

/// An amount of disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskAmount {
    pub bytes: u64,
    pub files: u64,
}

impl DiskAmount {
    /// Subtracts bytes and files separately, each down to 0.
    pub fn saturating_sub(self, other: DiskAmount) -> DiskAmount {
        DiskAmount { bytes: self.bytes.saturating_sub(other.bytes), files: self.files.saturating_sub(other.files) }
    }

    pub fn is_zero(self) -> bool {
        self == DiskAmount::default()
    }
}

/// The free space of a target, and what the log needs of it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Room {
    pub free: DiskAmount,
    /// What the log may still need at its peak. It is zero if the log is on another disk.
    pub reserved: DiskAmount,
}

impl Room {
    pub const UNLIMITED: Room =
        Room { free: DiskAmount { bytes: u64::MAX, files: u64::MAX }, reserved: DiskAmount { bytes: 0, files: 0 } };

    /// Measures the disk of a directory, which need not exist yet. This blocks. `state_bytes` is
    /// the estimated size of the log's next snapshot.
    pub fn measure(path: &Path, log: &DiskUsage, state_bytes: u64) -> io::Result<Room> {
        let existing = existing_ancestor(path)?;
        let stats = rustix::fs::statvfs(&existing)?;
        // A file system that allocates inodes on demand reports none.
        let files = if stats.f_files == 0 { u64::MAX } else { stats.f_favail };
        let free = DiskAmount { bytes: stats.f_bavail * stats.f_frsize, files };
        // The data directory may have been moved, and backups must then go on.
        if fs::metadata(&existing)?.dev() != fs::metadata(existing_ancestor(log.data_dir())?)?.dev() {
            return Ok(Room { free, ..Room::default() });
        }
        Ok(Room::shared(free, log.growth_bytes_max(state_bytes).map_err(io::Error::other)?))
    }

    /// Returns the room on the disk of a log that may grow by `growth_bytes`.
    pub fn shared(free: DiskAmount, growth_bytes: u64) -> Room {
        let reserved = DiskAmount { bytes: growth_bytes, files: LOG_FILES + growth_bytes / LOG_FILE_BYTES };
        Room { free, reserved }
    }

    /// Returns how much more free space it would take to hold both the log's reserve and new files
    /// of the size `wanted`.
    pub fn shortage(&self, wanted: DiskAmount) -> DiskAmount {
        let needed =
            DiskAmount { bytes: self.reserved.bytes + wanted.bytes, files: self.reserved.files + wanted.files };
        needed.saturating_sub(self.free)
    }
}

/// Returns the longest part of a path that exists. The first backup creates the rest.
pub fn existing_ancestor(path: &Path) -> io::Result<PathBuf> {
    let path = path::absolute(path)?;
    Ok(path.ancestors().find(|path| path.exists()).unwrap_or(&path).to_owned())
}
