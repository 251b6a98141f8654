//! Remembers across restarts that the backup directory is on a mounted file system.
//!
//! If a machine boots without its share, the path looks like any local directory. Backups that went
//! there would be hidden by the next mount. So a file in the data directory holds the target and its
//! mount point, separated by a zero byte. Another target makes the file irrelevant.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use raftkv_backup::{MOUNT_FILE, Schedule};
use raftkv_log::DiskError;
use raftkv_log::internal::ApplicationFiles;
use tracing::warn;

/// Gives the schedule the mount point that an earlier process has recorded, and records later ones.
pub fn track(schedule: &Schedule, store_dir: &Path, files: ApplicationFiles) -> Result<(), DiskError> {
    let target = format!("{}\0", schedule.location).into_bytes();
    let path = store_dir.join(MOUNT_FILE);
    let recorded = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|source| DiskError { operation: "read", path, source })?,
    };
    // Without a record, assume the root, which is never unmounted and thus needs none.
    let known = recorded.strip_prefix(&target[..]).unwrap_or(b"/");
    schedule.mount_point.send_replace(OsStr::from_bytes(known).into());

    let mut changes = schedule.mount_point.subscribe();
    tokio::spawn(async move {
        while changes.changed().await.is_ok() {
            let content = [&target, changes.borrow_and_update().as_os_str().as_bytes()].concat();
            if let Err(error) = files.write(MOUNT_FILE, content).await {
                warn!(%error, "cannot record the mount point of the backups, so a start without it would go unnoticed");
            }
        }
    });
    Ok(())
}
