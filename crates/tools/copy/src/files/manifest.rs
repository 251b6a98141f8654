//! Records which files and directories belong to the writer, so that it changes no others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::directory::Status;
use super::names::SafePath;

/// Where the keys of a directory come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub cluster_id: String,
    pub prefix: Vec<u8>,
}

/// The owner and the directory mode that a writer gives to what it creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The IDs of the user and the group.
    pub owner: (u32, u32),
    pub directory_mode: u32,
}

/// The writer's part of a directory, as of the last committed update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub origin: Origin,
    /// `None` until the first commit. The files are then only the adopted ones.
    pub access: Option<Access>,
    pub has_created_root: bool,
    pub directories: BTreeSet<SafePath>,
    pub files: BTreeMap<SafePath, Entry>,
}

/// A file as the writer has left it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    pub size_bytes: u64,
    hash: u64,
    pub mode: u32,
    /// The file had these bytes while it had this status, so an update need not read it again.
    #[serde(skip)]
    pub seen: Option<(Status, Arc<[u8]>)>,
}

impl Entry {
    pub fn new(bytes: &[u8], mode: u32) -> Self {
        Entry { size_bytes: bytes.len() as u64, hash: xxh3_64(bytes), mode, seen: None }
    }

    pub fn has_content(&self, bytes: &[u8]) -> bool {
        *self == Entry::new(bytes, self.mode)
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        (self.size_bytes, self.hash, self.mode) == (other.size_bytes, other.hash, other.mode)
    }
}
