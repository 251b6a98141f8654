//! How much disk space a member needs, for programs that share its disk.
//!
//! For example, the backup schedule uses it to leave enough space for the log.

use std::path::{Path, PathBuf};

use raftkv_node::SnapshotPolicy;
use raftkv_wal::disk::{Disk, DiskError, RealDisk};
use raftkv_wal::identity::{LOG_DIR, SNAPSHOT_DIR};

/// A data directory and the limits on its size.
///
/// [`Options::disk_usage`](crate::Options::disk_usage) returns it.
#[derive(Debug, Clone)]
pub struct DiskUsage {
    pub(super) data_dir: PathBuf,
    pub(super) segment_bytes: u64,
    pub(super) snapshots: SnapshotPolicy,
}

impl DiskUsage {
    /// Returns the directory of the log and the snapshots.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Returns by how many bytes the data directory may still grow while the state has
    /// `state_bytes`. Other files on its disk must leave that much free. This blocks on the disk.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be read.
    pub fn growth_bytes_max(&self, state_bytes: u64) -> Result<u64, DiskError> {
        let peak_bytes = self.snapshots.disk_bytes_max(state_bytes, self.segment_bytes);
        Ok(peak_bytes.saturating_sub(used_bytes(&RealDisk, &self.data_dir)?))
    }
}

/// Returns the size of the log and the snapshots in a data directory.
pub(crate) fn used_bytes(disk: &dyn Disk, data_dir: &Path) -> Result<u64, DiskError> {
    Ok(dir_bytes(disk, &data_dir.join(LOG_DIR))? + dir_bytes(disk, &data_dir.join(SNAPSHOT_DIR))?)
}

/// Returns the size of the files in a directory.
pub(crate) fn dir_bytes(disk: &dyn Disk, dir: &Path) -> Result<u64, DiskError> {
    disk.list(dir)?.iter().map(|name| Ok(disk.size(&dir.join(name))?.unwrap_or(0))).sum()
}
