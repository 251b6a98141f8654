//! Writes a [`Tree`] into a new directory, and makes it durable.
//!
//! The directory starts empty, and gets only directories and regular files. So a path in it cannot
//! lead through a symbolic link.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::names::{SafePath, Tree, Unusable};
use super::{Value, at, split};

/// On a directory, this bit gives its group to new files.
const SETGID: u32 = 0o2000;

// The flag of the commands that write files.
#[derive(Debug, Clone, Copy, Args)]
pub struct Mode {
    /// The octal mode of the files, regardless of the umask. 640 lets the group read them
    #[arg(long = "mode", id = "mode", value_name = "MODE", default_value = "600", requires = "files")]
    #[arg(value_parser = parse_mode)]
    pub(super) bits: u32,
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let bits = u32::from_str_radix(text, 8).ok().filter(|bits| (0o400..=0o777).contains(bits));
    bits.ok_or("use an octal mode that lets the owner read, such as 600, 640 or 644")
}

impl Mode {
    /// Returns the mode of the directories. A user who may read the files may list and enter them.
    fn of_directories(self) -> u32 {
        let readers = self.bits & 0o044;
        0o700 | readers | readers >> 2
    }
}

/// Creates `directory` with the files of a tree. It appears only when it is complete. After a
/// failure or a `stop`, no file remains.
pub fn export(directory: &Path, tree: &mut Tree, mode: Mode, stop: &CancellationToken) -> io::Result<()> {
    let (parent, name) = split(directory)?;
    fs::create_dir_all(&parent)?;
    let temporary = tempfile::Builder::new().prefix(".raftkv-export-").tempdir_in(&parent)?;
    let staging = temporary.path().join("files");
    let rejected = write_tree(&staging, tree, mode, |_, _| None, stop)?;
    for path in rejected {
        tree.files.remove(&path);
        tree.skipped.insert(path.as_bytes().to_vec(), Unusable::FileSystem);
    }
    // This replaces nothing but an empty directory.
    fs::rename(staging, parent.join(name))?;
    temporary.close()?;
    sync(&parent)
}

/// Creates `root` with the files of a tree. Returns the paths that the file system has rejected.
///
/// `find_equal` may return a durable file that has a value already. That file gets a hard link, so
/// its size does not matter.
pub fn write_tree(
    root: &Path,
    tree: &Tree,
    mode: Mode,
    find_equal: impl Fn(&SafePath, &Value) -> Option<PathBuf>,
    stop: &CancellationToken,
) -> io::Result<Vec<SafePath>> {
    let check_stop = || if stop.is_cancelled() { Err(ErrorKind::Interrupted) } else { Ok(()) };
    create_directory(root, mode.of_directories()).map_err(at(root))?;
    let mut writer = TreeWriter { root, mode, directories: BTreeSet::new(), unsynced: vec![root.to_owned()] };
    let mut rejected = Vec::new();
    for (path, value) in &tree.files {
        check_stop()?;
        match writer.add(path, value, find_equal(path, value)) {
            Ok(()) => {}
            Err(error) if is_caused_by_name(&error) => rejected.push(path.clone()),
            Err(error) => return Err(at(&root.join(path.as_path()))(error)),
        }
    }
    // The fsyncs come last, so that the file system can commit many changes at once.
    for path in &writer.unsynced {
        check_stop()?;
        sync(path)?;
    }
    Ok(rejected)
}

struct TreeWriter<'a> {
    root: &'a Path,
    mode: Mode,
    directories: BTreeSet<&'a [u8]>,
    unsynced: Vec<PathBuf>,
}

impl<'a> TreeWriter<'a> {
    fn add(&mut self, path: &'a SafePath, value: &Value, equal: Option<PathBuf>) -> io::Result<()> {
        for parent in path.parents() {
            if !self.directories.contains(parent) {
                let directory = self.root.join(OsStr::from_bytes(parent));
                create_directory(&directory, self.mode.of_directories())?;
                self.directories.insert(parent);
                self.unsynced.push(directory);
            }
        }

        let path = self.root.join(path.as_path());
        // Some file systems have no hard links, and all limit their number.
        if equal.is_some_and(|equal| fs::hard_link(equal, &path).is_ok()) {
            return Ok(());
        }
        let mut file = File::options().write(true).create_new(true).mode(self.mode.bits).open(&path)?;
        file.set_permissions(Permissions::from_mode(self.mode.bits))?;
        file.write_all(&value.bytes)?;
        self.unsynced.push(path);
        Ok(())
    }
}

/// Returns whether other names can still be written. For example, macOS requires UTF-8, and takes
/// `A` and `a` for the same file.
fn is_caused_by_name(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::InvalidFilename | ErrorKind::InvalidInput)
        || Errno::from_io_error(error) == Some(Errno::ILSEQ)
}

/// Creates a directory with this mode, regardless of the umask.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(mode).create(path)?;
    let created = fs::metadata(path)?.permissions().mode();
    // Avoid a needless chmod, which clears an inherited setgid bit unless the user is in the group.
    if created & 0o777 != mode {
        fs::set_permissions(path, Permissions::from_mode(mode | (created & SETGID)))?;
    }
    Ok(())
}

/// Makes a file, or the entries of a directory, durable.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(at(path))
}
