//! Reads a directory tree as the source of an import.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{self, Path, PathBuf};

use raftkv_client::ListEntry;
use raftkv_config::VALUE_BYTES_MAX;

use super::at;
use super::names::{SafePath, is_git};
use crate::error::{CommandError, Result};
use crate::source::Contents;

/// A few nested links to directories can multiply a small tree into billions of files.
const DIRECTORY_LINKS_MAX: usize = 10_000;

/// Returns a key for each file in `directory`, except for those in `.git`.
pub fn read(directory: &Path, prefix: &[u8]) -> Result<Contents> {
    let failed = |error| CommandError::File(format!("nothing was written; cannot import {error}"));
    let root = resolve_root(directory).map_err(at(directory)).map_err(failed)?;
    let mut walk = Walk {
        root: &root,
        prefix,
        ancestors: Vec::new(),
        directory_links: 0,
        entries: Vec::new(),
        empty_directories: Vec::new(),
    };
    walk.add_directory(&root, Path::new("")).map_err(failed)?;
    walk.entries.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(Contents { empty_directories: walk.empty_directories, ..Contents::whole(walk.entries, 0) })
}

/// Returns the tree's path without symbolic links.
///
/// A commit can also replace the tree itself with a link, such as `config -> .git`. So the path must
/// not lead through a link that is in a Git checkout.
fn resolve_root(directory: &Path) -> io::Result<PathBuf> {
    // This drops a trailing slash, which would hide a link.
    let absolute = PathBuf::from_iter(path::absolute(directory)?.components());
    for link in absolute.ancestors().filter(|ancestor| ancestor.is_symlink()) {
        if link.ancestors().skip(1).any(|parent| parent.join(".git").exists()) {
            let why = format!("{} is a symbolic link in a Git checkout; give the path of its target", link.display());
            return Err(io::Error::other(why));
        }
    }
    fs::canonicalize(absolute)
}

struct Walk<'a> {
    /// The tree's path, without symbolic links.
    root: &'a Path,
    prefix: &'a [u8],
    /// The directories that are being read, without symbolic links.
    ancestors: Vec<PathBuf>,
    directory_links: usize,
    entries: Vec<ListEntry>,
    empty_directories: Vec<Vec<u8>>,
}

impl Walk<'_> {
    /// Adds the files in `directory`, which the tree has under the path `relative`.
    fn add_directory(&mut self, directory: &Path, relative: &Path) -> io::Result<()> {
        self.ancestors.push(directory.to_owned());
        let mut is_empty = true;
        for entry in fs::read_dir(directory).map_err(at(directory))? {
            let entry = entry.map_err(at(directory))?;
            // In a worktree or a submodule, `.git` is a file.
            if is_git(entry.file_name().as_bytes()) {
                continue;
            }
            is_empty = false;
            let relative = relative.join(entry.file_name());
            let mut path = entry.path();
            if entry.file_type().map_err(at(&path))?.is_symlink() {
                path = self.follow(&path).map_err(at(&path))?;
            }
            if path.is_dir() {
                self.add_directory(&path, &relative)?;
            } else {
                self.add_file(&path, &relative).map_err(at(&path))?;
            }
        }
        if is_empty {
            self.empty_directories.push([self.prefix, relative.as_os_str().as_bytes(), b"/"].concat());
        }
        self.ancestors.pop();
        Ok(())
    }

    /// Returns the target of a symbolic link. A link in a commit must not publish other files of the
    /// machine that runs the import, such as the access token in `.git/config`.
    fn follow(&mut self, link: &Path) -> io::Result<PathBuf> {
        let refuse =
            |why: &str| io::Error::other(format!("this symbolic link {why}; remove it, or replace it with a copy"));
        let target = fs::canonicalize(link).map_err(|error| refuse(&format!("cannot be resolved: {error}")))?;
        let inside = target.strip_prefix(self.root).map_err(|_| refuse("leaves the tree"))?;
        if inside.iter().any(|part| is_git(part.as_bytes())) {
            return Err(refuse("enters .git"));
        }
        if self.ancestors.contains(&target) {
            return Err(refuse("forms a loop"));
        }
        self.directory_links += usize::from(target.is_dir());
        if self.directory_links > DIRECTORY_LINKS_MAX {
            return Err(refuse(&format!("exceeds the limit of {DIRECTORY_LINKS_MAX} links to directories")));
        }
        Ok(target)
    }

    fn add_file(&mut self, path: &Path, relative: &Path) -> io::Result<()> {
        // Opening a FIFO would block.
        if !fs::metadata(path)?.is_file() {
            return Err(io::Error::other("it is not a regular file; remove it"));
        }
        // No watcher could create such a file.
        let name = SafePath::new(relative.as_os_str().as_bytes()).map_err(io::Error::other)?;
        // One byte too many is enough for the import to reject the key, unless it is excluded.
        let mut value = Vec::new();
        File::open(path)?.take(VALUE_BYTES_MAX + 1).read_to_end(&mut value)?;
        self.entries.push(ListEntry { key: [self.prefix, name.as_bytes()].concat(), value, ..ListEntry::default() });
        Ok(())
    }
}
