//! Records which files of a copy the watcher has created, so that it deletes no others.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::at;

/// Where the keys of a copy come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub cluster_id: String,
    pub prefix: Vec<u8>,
}

/// The files of one copy. All paths are relative to the copy's root.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    pub origin: Origin,
    /// The stamp of each file, by the hash of its path.
    files: BTreeMap<u64, Stamp>,
}

/// A file's size, and its modification time in seconds and nanoseconds. An edit changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp(u64, i64, i64);

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
        Stamp(metadata.size(), metadata.mtime(), metadata.mtime_nsec())
    }
}

impl Manifest {
    /// Records these files under `root`.
    pub fn new<'a>(origin: Origin, root: &Path, paths: impl Iterator<Item = &'a Path>) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for path in paths {
            files.insert(hash(path), Stamp::of(&fs::symlink_metadata(root.join(path))?));
        }
        Ok(Manifest { origin, files })
    }

    /// Returns `None` if the file does not exist.
    pub fn load(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.and_then(|json| Ok(serde_json::from_slice(&json)?)).map_err(at(path)),
        }
    }

    pub fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()
    }

    /// Returns whether the watcher has created a file at this path.
    pub fn has(&self, path: &Path) -> bool {
        self.files.contains_key(&hash(path))
    }

    /// Returns whether the file at this path is still as the watcher has written it.
    pub fn is_intact(&self, root: &Path, path: &Path) -> bool {
        let found = fs::symlink_metadata(root.join(path));
        found.is_ok_and(|found| found.is_file() && self.files.get(&hash(path)) == Some(&Stamp::of(&found)))
    }
}

fn hash(path: &Path) -> u64 {
    xxh3_64(path.as_os_str().as_bytes())
}

/// What a directory tree contains, as relative paths.
#[derive(Default)]
pub struct Listing {
    /// Each directory comes before those in it. The first is the root.
    pub directories: Vec<PathBuf>,
    /// Everything else, including symbolic links.
    pub files: Vec<PathBuf>,
}

impl Listing {
    /// Lists a tree without following links. A missing tree is empty.
    pub fn of(root: &Path) -> io::Result<Self> {
        let mut listing = Listing::default();
        let mut unread = Vec::from_iter(root.try_exists()?.then(PathBuf::new));
        while let Some(directory) = unread.pop() {
            for entry in fs::read_dir(root.join(&directory))? {
                let entry = entry?;
                let list = if entry.file_type()?.is_dir() { &mut unread } else { &mut listing.files };
                list.push(directory.join(entry.file_name()));
            }
            listing.directories.push(directory);
        }
        Ok(listing)
    }
}
