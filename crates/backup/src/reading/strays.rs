//! Finds the backups in a directory that its listing leaves out, and that may be newer than the
//! listed ones: a nested copy of the directory, and files that the user has named.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use futures_util::TryStreamExt;
use raftkv_base::blocking;
use raftkv_log::SNAPSHOT_MAGIC;

use crate::files::name::is_hour_directory;
use crate::listing::scan::TargetScan;
use crate::storage::directory::BackupDirectory;
use crate::{Error, FileName, PARTIAL, Target};

/// A warning names at most this many files.
const NAMES_MAX: usize = 10;

/// The entries of a directory that are not part of the target.
#[derive(Default)]
struct Strays {
    directories: Vec<String>,
    backups: Vec<String>,
}

/// Fails if a subdirectory continues the backups after the `newest` file of the target. Warns of
/// backups with other names, whose age only their content could tell.
pub(crate) async fn check(target: &Target, newest: FileName, notify: fn(String)) -> Result<(), Error> {
    let Target::Directory(directory) = target else { return Ok(()) };
    let root = directory.path();
    let path = root.to_owned();
    let strays = blocking::run(move || find(&path)).await.map_err(|error| Error::file("list", root, error))?;

    for name in &strays.directories {
        let nested = Target::Directory(BackupDirectory::new(root.join(name)));
        if continues(&nested, target, newest).await? {
            return Err(Error::NestedCopy { url: target.url(""), nested: target.url(name) });
        }
    }
    if !strays.backups.is_empty() {
        let mut names = Vec::from_iter(strays.backups.iter().take(NAMES_MAX).map(|name| target.url(name))).join(", ");
        if strays.backups.len() > NAMES_MAX {
            names += &format!(" and {} more", strays.backups.len() - NAMES_MAX);
        }
        notify(format!(
            "warning: ignoring {names}, which may be newer. In a directory, only the files that raftkv has named \
             count; to use another backup, pass that file"
        ));
    }
    Ok(())
}

fn find(root: &Path) -> io::Result<Strays> {
    let mut strays = Strays::default();
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if is_hour_directory(&name) || FileName::parse(&name).is_some() || name.ends_with(PARTIAL) {
            continue;
        }
        // A directory that the user may not read, such as `lost+found`, is not their copy.
        if fs::read_dir(&path).is_ok() {
            strays.directories.push(name);
        } else if path.is_file() && is_backup(&path) {
            strays.backups.push(name);
        }
    }
    strays.backups.sort();
    Ok(strays)
}

/// Only its name tells an encrypted or unreadable backup from other files.
fn is_backup(path: &Path) -> bool {
    let mut start = [0; SNAPSHOT_MAGIC.len()];
    path.extension().is_some_and(|extension| extension == "backup" || extension == "age")
        || (File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == SNAPSHOT_MAGIC)
}

/// Returns whether `nested` has backups of the same cluster, and a later file that `target` lacks.
/// That file may be from another cluster, which was restored from this one.
async fn continues(nested: &Target, target: &Target, newest: FileName) -> Result<bool, Error> {
    let clusters = nested.clusters().await?;
    if !clusters.contains(&newest.cluster_id) {
        return Ok(false);
    }
    for cluster_id in clusters {
        let mut hours = TargetScan { since: newest.time, ..TargetScan::all(nested, cluster_id) }.hours();
        while let Some(files) = hours.try_next().await? {
            for file in files {
                if file.name.time > newest.time && !has_file(target, file.name).await? {
                    return Ok(true);
                }
            }
        }
    }
    Ok(false)
}

/// Looks both in the directory of the file's hour and beside it.
async fn has_file(target: &Target, name: FileName) -> Result<bool, Error> {
    let size = |is_at_top_level| target.size(FileName { is_at_top_level, ..name });
    Ok(size(false).await?.is_some() || size(true).await?.is_some())
}
