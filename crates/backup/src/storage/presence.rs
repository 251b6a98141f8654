//! Notices that a backup directory is no longer where it was, as after its share was unmounted.
//!
//! The files of such a directory must not be reported as lost. New files must not be written
//! either, because mounting the share again would hide them.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use tokio::sync::watch;
use tokio::time::Instant;

use super::room::existing_ancestor;

/// A directory that has disappeared counts as unreachable for this long, and then as deleted.
const ABSENCE_MAX: Duration = Duration::from_secs(20);

/// What is at the path of the directory now.
pub struct Presence {
    pub exists: bool,
    /// The root of the file system to which a new file would go.
    mount_point: PathBuf,
}

impl Presence {
    /// Looks at a path. This blocks.
    pub fn of(path: &Path) -> io::Result<Self> {
        let exists = fs::exists(path)?;
        let mut mount_point = fs::canonicalize(existing_ancestor(path)?)?;
        let device = fs::metadata(&mount_point)?.dev();
        while let Some(parent) = mount_point.parent()
            && fs::metadata(parent)?.dev() == device
        {
            mount_point.pop();
        }
        Ok(Presence { exists, mount_point })
    }
}

/// The file in a member's data directory that keeps its [`MountPoint`] across restarts.
pub const MOUNT_FILE: &str = "backup-mount";

/// The root of the file system on which the directory was last seen. It is empty at first.
pub type MountPoint = watch::Sender<PathBuf>;

/// What this member has seen at the path of the directory.
#[derive(Default)]
pub struct LastSeen {
    existed_at: Option<Instant>,
    pub mount_point: MountPoint,
}

impl LastSeen {
    /// Fails if the directory's file system was unmounted, or if the directory has just
    /// disappeared.
    pub fn update(&mut self, Presence { exists, mount_point }: Presence) -> io::Result<()> {
        let known = self.mount_point.borrow().clone();
        if known != mount_point {
            // An unmount uncovers a file system that is mounted further up.
            if known.starts_with(&mount_point) {
                return Err(io::Error::other(format!(
                    "{} is no longer mounted; mount it again. If that is intended, delete the file `{MOUNT_FILE}` in \
                     this member's data directory, and restart the member",
                    known.display()
                )));
            }
            self.mount_point.send_replace(mount_point);
        }
        if exists {
            self.existed_at = Some(Instant::now());
        } else if self.existed_at.is_some_and(|time| time.elapsed() < ABSENCE_MAX) {
            return Err(io::Error::other("the directory has disappeared; check that its volume is mounted"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_share_fails_until_it_is_back() {
        let mut seen = LastSeen::default();
        for (mount_point, exists, is_usable, story) in [
            ("/", false, true, "the member starts before the mount"),
            ("/mnt/share", false, true, "the share has no backups yet"),
            ("/", false, false, "it is unmounted"),
            ("/", true, false, "the mount point hides a directory"),
            ("/mnt/share", true, true, "it is back"),
        ] {
            let presence = Presence { exists, mount_point: mount_point.into() };
            assert_eq!(seen.update(presence).is_ok(), is_usable, "{story}");
        }
    }
}
