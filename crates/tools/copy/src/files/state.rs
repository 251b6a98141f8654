//! Opens and locks the directory `.raftkv`, in which a writer keeps its state.
//!
//! ```text
//! manifest        the files of the last committed update
//! next-manifest   the files of the open update; its rename to `manifest` is the commit
//! journal         the steps of the open update
//! new-7           the file for step 7, until it is renamed into place
//! old-7           the file that step 7 replaces or deletes
//! ```
//!
//! No name has an extension, so a program that searches the tree for its files loads none of them.

use std::fs::{self, DirBuilder, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{self, Path, PathBuf};

use raftkv_base::FileLock;
use raftkv_base::message::quote;
use rustix::fs::FileType;
use rustix::process::{getegid, geteuid};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::directory::{Directory, SETGID, is_obstacle};
use super::manifest::{Access, Entry, Manifest};
use super::mode::Mode;
use super::names::{STATE_DIRECTORY, SafePath};
use super::{Error, at};

pub const MANIFEST: &[u8] = b"manifest";
pub const NEXT_MANIFEST: &[u8] = b"next-manifest";
pub const JOURNAL: &[u8] = b"journal";

const PRIVATE_MODE: u32 = 0o700;

/// A directory tree that no other writer can change.
pub struct State {
    pub root: Directory,
    /// The directory `.raftkv` in the root.
    pub private: Directory,
    pub has_created_root: bool,
    pub access: Access,
    path: PathBuf,
    _lock: FileLock,
}

impl State {
    /// Locks the tree at `path`, and creates it if necessary.
    pub fn open(path: &Path, mode: Mode) -> Result<Self, Error> {
        // This drops a trailing slash, which would hide a link.
        let path = PathBuf::from_iter(path::absolute(path)?.components());
        if let Ok(target) = fs::read_link(&path) {
            return Err(Error::Link(advice_for_link(&path, &target)));
        }
        let parent = path.parent().unwrap_or(&path);
        fs::create_dir_all(parent).map_err(at(parent))?;
        let has_created_root = is_created(DirBuilder::new().mode(PRIVATE_MODE).create(&path))?;
        let root = Directory::open(&path)?;
        if has_created_root {
            root.set_mode(mode.of_directories())?;
            fs::File::open(parent).and_then(|parent| parent.sync_all()).map_err(at(parent))?;
        }

        let name = STATE_DIRECTORY.as_bytes();
        if is_created(root.create_directory(name, PRIVATE_MODE).map(drop))? {
            root.sync()?;
        }
        // Another user could have prepared the directory, to swap the files in it.
        let private = root.child(name).map_err(|error| match error {
            error if is_obstacle(&error) || error.kind() == ErrorKind::PermissionDenied => Error::StateNotOwned,
            error => error.into(),
        })?;
        let metadata = private.0.metadata()?;
        if metadata.uid() != geteuid().as_raw() {
            return Err(Error::StateNotOwned);
        }
        let lock = match FileLock::exclusive(private.0.clone()) {
            Ok(lock) => lock,
            Err(TryLockError::Error(error)) => return Err(error.into()),
            Err(TryLockError::WouldBlock) => return Err(Error::Busy { is_whole: is_whole(&root, &private)? }),
        };
        let group = if metadata.mode() & SETGID == 0 { getegid().as_raw() } else { metadata.gid() };
        if metadata.gid() != group {
            fchown(&private, None, Some(group))?;
        }
        // Traefik loads nothing if it cannot list a subdirectory. So the readers of the files may list
        // this one, but cannot enter it.
        private.set_mode(PRIVATE_MODE | (mode.of_directories() & 0o044))?;
        let access = Access { owner: (metadata.uid(), group), directory_mode: mode.of_directories() };
        Ok(State { root, private, has_created_root, access, path, _lock: lock })
    }

    /// Returns whether the path still leads to the locked directory, which an operator may delete.
    pub fn is_in_place(&self) -> bool {
        let found = Directory::open(&self.path).and_then(|root| root.child(STATE_DIRECTORY.as_bytes()));
        found.and_then(|found| found.is_same(&self.private)).unwrap_or(false)
    }

    /// Returns whether the tree has the unedited files of a committed update, and no open update.
    pub fn is_whole(&self) -> io::Result<bool> {
        is_whole(&self.root, &self.private)
    }

    /// Returns `None` if the file does not exist.
    pub fn load<T: DeserializeOwned>(&self, name: &[u8]) -> io::Result<Option<T>> {
        load(&self.private, name)
    }

    /// Writes a file and syncs its content. A crash can leave a part of it.
    pub fn write(&self, name: &[u8], content: &impl Serialize) -> io::Result<()> {
        let bytes = rmp_serde::to_vec(content).map_err(io::Error::other)?;
        self.private.write(name, &bytes, 0o600)?.sync_all()
    }

    /// Creates a file atomically and durably, after all files that were synced before it.
    pub fn publish(&self, name: &[u8], content: &impl Serialize) -> io::Result<()> {
        self.write(b"incomplete", content)?;
        self.private.sync()?;
        self.private.rename(b"incomplete", &self.private, name)?;
        self.private.sync()
    }

    /// Deletes `.raftkv`, and also the root if it is new and empty.
    pub fn remove(&self) -> io::Result<()> {
        self.root.remove_all(STATE_DIRECTORY.as_bytes())?;
        if self.has_created_root && self.root.names()?.is_empty() {
            fs::remove_dir(&self.path)
        } else {
            self.root.sync()
        }
    }
}

/// Reads each file, because the manifest does not show what another program has deleted or edited.
fn is_whole(root: &Directory, private: &Directory) -> io::Result<bool> {
    let Some(Manifest { access: Some(_), files, .. }) = load(private, MANIFEST)? else { return Ok(false) };
    for (path, entry) in &files {
        match is_intact(root, path, entry) {
            Ok(true) => {}
            Err(error) if !is_obstacle(&error) => return Err(at(path.as_path())(error)),
            Ok(false) | Err(_) => return Ok(false),
        }
    }
    Ok(!private.has(JOURNAL)?)
}

fn is_intact(root: &Directory, path: &SafePath, entry: &Entry) -> io::Result<bool> {
    let (parent, name) = root.locate(path.as_bytes())?;
    let is_file = parent.status(name)?.is_some_and(|found| found.kind == FileType::RegularFile);
    Ok(is_file && entry.has_content(&parent.read(name, entry.size_bytes + 1)?))
}

fn load<T: DeserializeOwned>(private: &Directory, name: &[u8]) -> io::Result<Option<T>> {
    let bytes = match private.read(name, u64::MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    rmp_serde::from_slice(&bytes).map(Some).map_err(|error| {
        let name = name.escape_ascii();
        io::Error::other(format!("{STATE_DIRECTORY}/{name} is corrupt ({error}); delete {STATE_DIRECTORY}"))
    })
}

/// Returns `false` if the directory has existed.
fn is_created(creation: io::Result<()>) -> io::Result<bool> {
    match creation {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        creation => creation.map(|()| true),
    }
}

/// Says what to do about a root that is a link. A watcher of 0.8 links `NAME` to
/// `.NAME.raftkv/COPY/files`.
fn advice_for_link(link: &Path, target: &Path) -> String {
    let mut copies = PathBuf::from(".");
    copies.as_mut_os_string().extend([link.file_name().unwrap_or_default(), STATE_DIRECTORY.as_ref()]);
    if !target.starts_with(&copies) {
        return "give the path of its target".to_owned();
    }
    let (files, copies, link) = (quote(link.with_file_name(target)), quote(link.with_file_name(copies)), quote(link));
    format!(
        "stop the watcher of 0.8 that has created it, and convert it to a directory:\n  \
         rm {link} && mv {files} {link} && rm -r {copies}"
    )
}
