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
        let mut used_bytes = 0;
        for dir in [LOG_DIR, SNAPSHOT_DIR].map(|name| self.data_dir.join(name)) {
            for name in RealDisk.list(&dir)? {
                used_bytes += RealDisk.size(&dir.join(name))?.unwrap_or(0);
            }
        }
        // The first and the last segment are only partly used, and the next one is preallocated.
        let peak_bytes = self.snapshots.disk_bytes_max(state_bytes) + 3 * self.segment_bytes;
        Ok(peak_bytes.saturating_sub(used_bytes))
    }
}
