//! Looks for the backups of an earlier cluster, before members bootstrap a new one.
//!
//! Members whose volumes are lost or not mounted look just like new ones. Scheduled backups in their
//! target are the only sign that they had data.

use std::io;
use std::path::Path;

use futures_util::TryStreamExt;
use raftkv_base::blocking;
use rustix::fs::Access;

use crate::storage::room::existing_ancestor;
use crate::{Error, FileKind, FileName, Location, Retries, Target};

/// Returns whether the target has a file that a schedule has written. Manual backups do not count,
/// because an operator may keep any cluster's there.
///
/// # Errors
///
/// Fails if the target cannot be listed, or if it is a directory that is missing and that this
/// process cannot create. That is how a share looks before it is mounted.
pub async fn has_scheduled_backups(location: &Location) -> Result<bool, Error> {
    let target = Target::open(location, Retries::Brief).await?;
    // A cluster ID is hexadecimal.
    let mut files = target.list("raftkv-0".to_owned().."raftkv-g".to_owned());
    while let Some((path, _)) = files.try_next().await? {
        if FileName::parse(&path).is_some_and(|name| name.kind != FileKind::Manual) {
            return Ok(true);
        }
    }
    if let Location::Path(path) = location {
        let checked = path.clone();
        blocking::run(move || check_creatable(&checked)).await.map_err(|error| Error::file("create", path, error))?;
    }
    Ok(false)
}

fn check_creatable(directory: &Path) -> io::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    if directory.ancestors().any(|path| path.is_symlink() && !path.exists()) {
        return Err(io::Error::other("its path has a broken symbolic link"));
    }
    Ok(rustix::fs::access(existing_ancestor(directory)?, Access::WRITE_OK)?)
}
