//! Keeps other users from reading a secret or a backup that the shell has redirected to a file.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

use crate::error::warn;

/// Gives stdout the mode 0600 if it is an empty file that everyone may read. Call it before
/// printing private data.
///
/// That is how the shell creates a file with the usual umask. Any other mode is the operator's
/// choice, and so is the mode of a file with content. For example, a rotation appends to a secret
/// file that the service's group must still be able to read.
///
/// A failure is only a warning. In `sudo -u raftkv raftkv backup - > FILE`, the file belongs to
/// another user, and that backup job must keep working.
pub fn make_stdout_private() {
    if let Err(error) = restrict_stdout() {
        warn(format_args!("everyone may read the output file, and changing its mode failed: {error}; run chmod 600"));
    }
}

fn restrict_stdout() -> io::Result<()> {
    let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = file.metadata()?;
    let is_world_readable = metadata.permissions().mode() & 0o004 != 0;
    if metadata.is_file() && metadata.len() == 0 && is_world_readable {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(())
}
