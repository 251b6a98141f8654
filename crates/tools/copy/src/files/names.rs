//! Decides which keys can be files.
//!
//! Any client that may write a key chooses its name. A name therefore becomes a path only as a
//! [`SafePath`], which cannot leave its directory.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::ops::Bound;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize, Serializer};

use super::{Keys, Value, executables};

/// The directory in which a watcher keeps its state.
pub const STATE_DIRECTORY: &str = ".raftkv";

/// The longest file name on the common file systems.
const PART_BYTES_MAX: usize = 255;

/// Leaves room for the directory's own path within the 4,096 bytes that Linux accepts.
const PATH_BYTES_MAX: usize = 1024;

/// A relative path that consists of plain file names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "Vec<u8>")]
pub struct SafePath(Vec<u8>);

/// Why a key cannot be a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("its path has an empty part")]
    EmptyPart,
    #[error("its path has the part . or ..")]
    Dots,
    #[error("its path has the part .git")]
    Git,
    #[error("its path has the part {STATE_DIRECTORY}")]
    StateDirectory,
    #[error("its path has a NUL byte")]
    Nul,
    #[error("its path exceeds {PATH_BYTES_MAX} bytes, or a part exceeds {PART_BYTES_MAX}")]
    TooLong,
    #[error("other keys need its path as a directory")]
    IsDirectory,
    #[error("another key is a file where it needs a directory")]
    BelowFile,
    #[error("the file system rejects its name, or treats it as the name of another key")]
    FileSystem,
    #[error("a file or a directory of another program is in its way")]
    Collision,
    #[error("its path leads into another file system")]
    Mount,
}

impl SafePath {
    pub fn new(name: &[u8]) -> Result<Self, Unusable> {
        for part in name.split(|byte| *byte == b'/') {
            match part {
                b"" => return Err(Unusable::EmptyPart),
                b"." | b".." => return Err(Unusable::Dots),
                _ if is_git(part) => return Err(Unusable::Git),
                _ if is_reserved(part) => return Err(Unusable::StateDirectory),
                _ if part.contains(&0) => return Err(Unusable::Nul),
                _ if part.len() > PART_BYTES_MAX || name.len() > PATH_BYTES_MAX => return Err(Unusable::TooLong),
                _ => {}
            }
        }
        Ok(SafePath(name.to_vec()))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    /// Returns the directories that lead to the file, the outermost first.
    pub fn parents(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.0.len()).filter(|end| self.0[*end] == b'/').map(|end| &self.0[..end])
    }
}

impl Borrow<[u8]> for SafePath {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<Vec<u8>> for SafePath {
    type Error = Unusable;

    fn try_from(name: Vec<u8>) -> Result<Self, Unusable> {
        SafePath::new(&name)
    }
}

impl Serialize for SafePath {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

/// Splits a relative path into its directory, which may be empty, and its last part.
pub fn split_name(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

/// Returns whether Git would take a file name for its own. Git runs commands that `.git/config`
/// names, so no key may create that file. Some file systems ignore case.
pub fn is_git(part: &[u8]) -> bool {
    part.eq_ignore_ascii_case(b".git")
}

/// Returns whether a file name belongs to Git or to a watcher, and is thus never part of a tree.
pub fn is_reserved(part: &[u8]) -> bool {
    is_git(part) || part.eq_ignore_ascii_case(STATE_DIRECTORY.as_bytes())
}

/// The files for some keys, and the keys that get none.
#[derive(Debug, Default)]
pub struct Tree {
    pub files: BTreeMap<SafePath, Value>,
    /// The paths that are marked as executable.
    pub executables: BTreeSet<Vec<u8>>,
    pub skipped: BTreeMap<Vec<u8>, Unusable>,
}

impl Tree {
    /// Gives each usable key a path.
    ///
    /// Of the keys `a` and `a/b`, the older one wins, so a new key never displaces a file that is in
    /// use. In a tie, `a/b` wins. The result depends only on the keys, and is thus the same on all
    /// machines.
    pub fn new(keys: &Keys) -> Self {
        let mut oldest_first = Vec::from_iter(keys);
        oldest_first.sort_by_key(|(name, value)| (value.create_revision, Reverse(*name)));

        let mut tree = Tree::default();
        let mut files = BTreeSet::new();
        let mut directories = BTreeSet::new();
        for (name, value) in oldest_first {
            // A tree that was pushed to a longer prefix has a list of its own.
            if let Some(root) =
                name.strip_suffix(executables::NAME).filter(|root| root.is_empty() || root.ends_with(b"/"))
            {
                tree.executables.extend(executables::decode(&value.bytes).iter().map(|path| [root, path].concat()));
                continue;
            }
            let why = match SafePath::new(name) {
                Err(why) => why,
                Ok(_) if directories.contains(&name[..]) => Unusable::IsDirectory,
                Ok(path) if path.parents().any(|parent| files.contains(parent)) => Unusable::BelowFile,
                Ok(path) => {
                    files.insert(&name[..]);
                    directories.extend(path.parents().map(|parent| &name[..parent.len()]));
                    tree.files.insert(path, value.clone());
                    continue;
                }
            };
            tree.skipped.insert(name.clone(), why);
        }
        tree
    }

    /// Returns whether a file is below `directory`, which ends in a slash.
    pub fn has_files_in(&self, directory: &[u8]) -> bool {
        let mut following = self.files.range::<[u8], _>((Bound::Included(directory), Bound::Unbounded));
        following.next().is_some_and(|(path, _)| path.0.starts_with(directory))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Component;

    use super::*;

    const PIECES: [&[u8]; 13] =
        [b"a", b"b", b"/", b"/", b"/", b".", b"..", b".git", b".GiT", b"\0", b"\xff", b"\\\n", &[b'x'; 128]];

    fn random_keys(random: &mut fastrand::Rng) -> Keys {
        let mut keys = Keys::new();
        for _ in 0..40 {
            // Half of the names have only the first pieces, so that many of them conflict.
            let pieces = if random.bool() { &PIECES[..3] } else { &PIECES[..] };
            let name = Vec::from_iter((0..random.usize(..6)).map(|_| pieces[random.usize(..pieces.len())])).concat();
            keys.insert(name.clone(), Value { bytes: name.into(), create_revision: random.u64(..5) });
        }
        keys
    }

    /// Uses the standard library's view of a path, and not the code under test.
    fn is_plain(name: &[u8]) -> bool {
        let parts = Vec::from_iter(Path::new(OsStr::from_bytes(name)).components());
        let is_file_name = |part: &Component<'_>| match part {
            Component::Normal(part) => part.len() <= 255 && !part.eq_ignore_ascii_case(".git"),
            _ => false,
        };
        let normalized = std::path::PathBuf::from_iter(&parts);
        !parts.is_empty()
            && parts.iter().all(is_file_name)
            && normalized.as_os_str().as_bytes() == name
            && !name.contains(&0)
    }

    fn conflict(one: &[u8], other: &[u8]) -> bool {
        one.starts_with(&[other, b"/"].concat()) || other.starts_with(&[one, b"/"].concat())
    }

    #[test]
    fn key_gets_a_file_unless_unsafe_or_in_conflict() {
        for seed in 0..500 {
            let keys = random_keys(&mut fastrand::Rng::with_seed(seed));
            let tree = Tree::new(&keys);
            for (name, value) in &keys {
                let rivals = Vec::from_iter(tree.files.iter().filter(|(path, _)| conflict(name, path.as_bytes())));
                let context = format!("seed {seed}: {}", name.escape_ascii());
                if let Some(file) = tree.files.get(&SafePath(name.clone())) {
                    assert!(is_plain(name) && rivals.is_empty() && file.bytes == value.bytes, "{context}");
                    assert!(!tree.skipped.contains_key(name), "{context}");
                } else {
                    let has_older_rival =
                        rivals.iter().any(|(_, rival)| rival.create_revision <= value.create_revision);
                    assert!(tree.skipped.contains_key(name) && (!is_plain(name) || has_older_rival), "{context}");
                }
            }
        }
    }

    #[test]
    fn path_may_reach_its_limits() {
        let deep = |bytes: usize| ["a/".repeat(500), "b".repeat(bytes - 1000)].concat();
        for (longest, too_long) in [("a".repeat(255), "a".repeat(256)), (deep(1024), deep(1025))] {
            assert!(SafePath::new(longest.as_bytes()).is_ok());
            assert_eq!(SafePath::new(too_long.as_bytes()), Err(Unusable::TooLong));
        }
    }
}
