//! Finds the files of a directory tree for an import.

use std::fs::{self, DirEntry, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{self, Path, PathBuf};

use raftkv_base::message::{escape_line, flag_with_value, quote};
use raftkv_client::ListEntry;

use super::names::{SafePath, is_reserved};
use crate::error::{CopyError, Result};

/// A few nested links to directories can multiply a small tree into billions of files.
const DIRECTORY_LINKS_MAX: usize = 10_000;

/// The bit that makes a file executable for Git.
const OWNER_EXECUTES: u32 = 0o100;

/// What a tree has, without the contents of its files.
#[derive(Default)]
pub struct Listing {
    /// The tree's path, without symbolic links.
    pub root: PathBuf,
    /// In key order.
    pub files: Vec<TreeFile>,
    /// The key prefix of each empty directory.
    pub empty_directories: Vec<Vec<u8>>,
    /// The key of each file or directory that was left out.
    pub excluded: Vec<Vec<u8>>,
}

pub struct TreeFile {
    pub key: Vec<u8>,
    pub size_bytes: u64,
    pub is_executable: bool,
    /// Without symbolic links.
    path: PathBuf,
    /// The symbolic links through which the tree has the file.
    links: Vec<PathBuf>,
}

impl TreeFile {
    /// Returns the path of the file, and those of the links that lead to it.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.links.iter().chain([&self.path]).map(PathBuf::as_path)
    }

    /// Reads the file. If it has grown, one byte too many is enough for the import to reject it.
    pub fn read(&self, bytes_max: u64) -> Result<ListEntry> {
        let mut value = Vec::new();
        let read = File::open(&self.path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut value));
        read.map_err(unusable(&self.path, &self.key))?;
        Ok(ListEntry { key: self.key.clone(), value, ..ListEntry::default() })
    }
}

/// Lists the files in `directory`, except for those with a reserved name or an excluded key.
pub fn list(directory: &Path, prefix: &[u8], is_excluded: &dyn Fn(&[u8]) -> bool) -> Result<Listing> {
    let root = resolve_root(directory).map_err(unreadable(directory))?;
    let mut walk = Walk {
        root: &root,
        prefix,
        is_excluded,
        ancestors: Vec::new(),
        links: Vec::new(),
        directory_links: 0,
        listing: Listing::default(),
    };
    walk.add_directory(&root, prefix)?;
    let mut listing = walk.listing;
    listing.files.sort_by(|one, other| one.key.cmp(&other.key));
    Ok(Listing { root, ..listing })
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> CopyError {
    move |error| CopyError::File(format!("nothing was written; cannot import {}: {error}", quote(path)))
}

/// Like [`unreadable`], for a path that the user can leave out by its `key`.
fn unusable(path: &Path, key: &[u8]) -> impl Fn(io::Error) -> CopyError {
    move |error| {
        let exclude = flag_with_value("--exclude", escape_line(key));
        CopyError::File(format!("{}. Fix or remove it, or add {exclude}", unreadable(path)(error)))
    }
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
            let why = format!("{} is a symbolic link in a Git checkout; give the path of its target", quote(link));
            return Err(io::Error::other(why));
        }
    }
    fs::canonicalize(absolute)
}

struct Walk<'a> {
    /// The tree's path, without symbolic links.
    root: &'a Path,
    prefix: &'a [u8],
    is_excluded: &'a dyn Fn(&[u8]) -> bool,
    /// The directories that are being read, without symbolic links.
    ancestors: Vec<PathBuf>,
    /// The symbolic links that have led to the current entry.
    links: Vec<PathBuf>,
    directory_links: usize,
    listing: Listing,
}

impl Walk<'_> {
    /// Adds the files in `directory`, whose keys start with `key_prefix`.
    fn add_directory(&mut self, directory: &Path, key_prefix: &[u8]) -> Result<()> {
        self.ancestors.push(directory.to_owned());
        let mut is_empty = true;
        for entry in fs::read_dir(directory).map_err(unreadable(directory))? {
            let entry = entry.map_err(unreadable(directory))?;
            // In a worktree or a submodule, `.git` is a file.
            if is_reserved(entry.file_name().as_bytes()) {
                continue;
            }
            is_empty = false;
            let key = [key_prefix, entry.file_name().as_bytes()].concat();
            if (self.is_excluded)(&key) {
                self.listing.excluded.push(key);
            } else {
                self.add_entry(&entry, &key)?;
            }
        }
        if is_empty {
            self.listing.empty_directories.push(key_prefix.to_vec());
        }
        self.ancestors.pop();
        Ok(())
    }

    fn add_entry(&mut self, entry: &DirEntry, key: &[u8]) -> Result<()> {
        let name = entry.path();
        let failed = unusable(&name, key);
        let outer_links = self.links.len();
        let mut path = name.clone();
        if entry.file_type().map_err(&failed)?.is_symlink() {
            path = self.follow(&name).map_err(&failed)?;
            self.links.push(name.clone());
        }
        let metadata = fs::metadata(&path).map_err(&failed)?;
        if metadata.is_dir() {
            self.add_directory(&path, &[key, b"/"].concat())?;
        } else {
            self.add_file(path, &metadata, key).map_err(&failed)?;
        }
        self.links.truncate(outer_links);
        Ok(())
    }

    /// Returns the target of a symbolic link. A link in a commit must not publish other files of the
    /// machine that runs the import, such as the access token in `.git/config`.
    fn follow(&mut self, link: &Path) -> io::Result<PathBuf> {
        let refuse = |why: &str| io::Error::other(format!("this symbolic link {why}"));
        let target = fs::canonicalize(link).map_err(|error| refuse(&format!("cannot be resolved: {error}")))?;
        let inside = target.strip_prefix(self.root).map_err(|_| refuse("leaves the tree"))?;
        if let Some(part) = inside.iter().find(|part| is_reserved(part.as_bytes())) {
            return Err(refuse(&format!("enters {}", part.display())));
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

    fn add_file(&mut self, path: PathBuf, metadata: &fs::Metadata, key: &[u8]) -> io::Result<()> {
        // Opening a FIFO would block.
        if !metadata.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        // No watcher could create such a file.
        SafePath::new(&key[self.prefix.len()..]).map_err(io::Error::other)?;
        self.listing.files.push(TreeFile {
            key: key.to_vec(),
            size_bytes: metadata.len(),
            is_executable: metadata.mode() & OWNER_EXECUTES != 0,
            path,
            links: self.links.clone(),
        });
        Ok(())
    }
}
