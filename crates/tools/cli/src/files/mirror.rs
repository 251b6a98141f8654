//! The directory of `watch --files`: a symbolic link to a complete copy of a prefix.
//!
//! ```text
//! config -> .config.raftkv/42-18f3…/files
//! .config.raftkv/        locked while a watcher runs
//!     41-18f2…/          a replaced copy, which readers may still use
//!     42-18f3…/
//!         files/         the keys at revision 42; unchanged files are hard links
//!         manifest
//!     staging/           the next copy, while it is incomplete
//! ```
//!
//! A copy never changes. It is durable before one rename points the link to it, so the link leads to
//! a whole revision after a crash or a power cut at any moment.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raftkv_base::FileLock;
use rustix::process::geteuid;
use tokio_util::sync::CancellationToken;

pub use super::manifest::Origin;
use super::manifest::{Listing, Manifest};
use super::names::{SafePath, Tree, Unusable, warn_skipped};
use super::write::{Mode, create_directory, sync, write_tree};
use super::{Keys, Value, at, split};

const FILES: &str = "files";
const MANIFEST: &str = "manifest";
const STAGING: &str = "staging";
/// The next link, until it is renamed into place.
const LINK: &str = "link";

/// The mode of the directories above a copy's files. Their names reveal only revisions.
const OPEN_MODE: u32 = 0o755;

/// The keys under a prefix at one revision.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    pub origin: Origin,
    pub revision: u64,
    pub keys: Keys,
}

/// What [`Mirror::update`] has done.
pub enum Outcome {
    Unchanged,
    /// The snapshot has no files, and is not from the origin of the current copy. That usually means
    /// a wrong address or prefix, or a cluster that is still to be restored.
    EmptyOtherOrigin,
    Published {
        files: usize,
        replaced: Option<PathBuf>,
    },
}

/// A link and its copies, which no other watcher can change.
pub struct Mirror {
    parent: PathBuf,
    link: PathBuf,
    /// The name of the directory in `parent` that holds the copies.
    copies: PathBuf,
    mode: Mode,
    /// The manifest of the current copy.
    manifest: Option<Manifest>,
    /// The files of the current copy, if this process has written it. A watcher starts with a fresh
    /// copy, because its mode, its user or its group may differ from the previous watcher's.
    tree: Option<Tree>,
    /// The skipped keys that have been reported.
    reported: BTreeSet<Vec<u8>>,
    lock: Lock,
}

impl Mirror {
    /// Takes over `directory`, which must be missing, empty, or the link of an earlier watcher.
    pub fn open(directory: &Path, mode: Mode) -> io::Result<Self> {
        let (parent, name) = split(directory)?;
        let link = parent.join(&name);
        let mut copies = PathBuf::from(".");
        copies.as_mut_os_string().extend([name.as_os_str(), ".raftkv".as_ref()]);

        let is_empty_directory = !link.is_symlink() && fs::read_dir(&link).is_ok_and(|mut all| all.next().is_none());
        if !is_empty_directory {
            // Refuse before anything is created.
            linked_copy(&link, &copies)?;
        }
        let lock = Lock::acquire(&parent, &copies)?;
        if is_empty_directory {
            fs::remove_dir(&link).map_err(|error| {
                io::Error::other(format!("it cannot be replaced with a symbolic link: {error}; use a path inside it"))
            })?;
        }

        let reported = BTreeSet::new();
        let mut mirror = Mirror { parent, link, copies, mode, manifest: None, tree: None, reported, lock };
        if let Some(copy) = mirror.current()? {
            mirror.manifest = Manifest::load(&copy.join(MANIFEST))?;
            let is_own = |path: &PathBuf| mirror.manifest.as_ref().is_some_and(|manifest| manifest.has(path));
            if let Some(other) = Listing::of(&copy.join(FILES))?.files.iter().find(|path| !is_own(path)) {
                let why = format!("it has the file {}, which raftkv has not created; move it away", other.display());
                return Err(io::Error::other(why));
            }
        }
        Ok(mirror)
    }

    /// Returns the copies that earlier watchers have replaced, and the time since the last of those
    /// replacements.
    pub fn replaced_copies(&self) -> io::Result<(Vec<PathBuf>, Duration)> {
        let current = self.current()?;
        let mut replaced = Vec::new();
        for entry in fs::read_dir(self.parent.join(&self.copies))? {
            let copy = entry?.path();
            if Some(&copy) != current.as_ref() && !copy.ends_with(STAGING) && copy.join(MANIFEST).exists() {
                replaced.push(copy);
            }
        }
        let linked = fs::symlink_metadata(&self.link).and_then(|link| link.modified()).ok();
        Ok((replaced, linked.and_then(|time| time.elapsed().ok()).unwrap_or_default()))
    }

    /// Makes the link lead to the files of a snapshot. Reports each skipped key once.
    pub fn update(&mut self, snapshot: &Snapshot) -> io::Result<Outcome> {
        let tree = Tree::new(&snapshot.keys);
        // Forget the keys that are deleted or have a file now, because they may be skipped again.
        let has_file = |path: SafePath| self.manifest.as_ref().is_some_and(|manifest| manifest.has(path.as_path()));
        self.reported.retain(|name| snapshot.keys.contains_key(name) && !SafePath::new(name).is_ok_and(has_file));
        for (name, why) in &tree.skipped {
            self.report(snapshot, name, *why);
        }

        let is_other_origin = self.manifest.as_ref().is_some_and(|manifest| manifest.origin != snapshot.origin);
        if is_other_origin && tree.files.is_empty() {
            Ok(Outcome::EmptyOtherOrigin)
        } else if !is_other_origin && self.tree.as_ref().is_some_and(|current| current.has_same_files(&tree)) {
            Ok(Outcome::Unchanged)
        } else {
            self.publish(snapshot, tree)
        }
    }

    fn publish(&mut self, snapshot: &Snapshot, tree: Tree) -> io::Result<Outcome> {
        let copies = self.parent.join(&self.copies);
        // An operator may have deleted the copies, and even have started another watcher.
        if !fs::symlink_metadata(&copies).is_ok_and(|found| found.ino() == self.lock.inode) {
            self.lock = Lock::acquire(&self.parent, &self.copies)?;
        }
        let replaced = self.current()?;
        let staging = copies.join(STAGING);
        // No reader has seen the remains of a failed attempt.
        if staging.exists() {
            fs::remove_dir_all(&staging).map_err(at(&staging))?;
        }
        create_directory(&staging, OPEN_MODE).map_err(at(&staging))?;

        let root = staging.join(FILES);
        let old_root = replaced.as_ref().map(|copy| copy.join(FILES));
        let find_equal = |path: &SafePath, value: &Value| self.find_equal(old_root.as_ref()?, path, value);
        let rejected = write_tree(&root, &tree, self.mode, find_equal, &CancellationToken::new())?;
        let written = tree.files.keys().filter(|path| rejected.binary_search(path).is_err());
        let manifest = Manifest::new(snapshot.origin.clone(), &root, written.map(SafePath::as_path))?;
        manifest.save(&staging.join(MANIFEST))?;

        // The time makes the name unique, because a restart or a rollback repeats a revision.
        let nanos = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let name = format!("{}-{nanos:x}", snapshot.revision);
        // A relative link also works in a container that mounts the parent at another path.
        symlink(self.copies.join(&name).join(FILES), staging.join(LINK))?;
        sync(&staging)?;
        let copy = copies.join(name);
        fs::rename(&staging, &copy)?;
        sync(&copies)?;
        if let Err(error) = fs::rename(copy.join(LINK), &self.link) {
            // Otherwise, each retry would leave another whole copy on the disk.
            fs::rename(&copy, &staging)?;
            return Err(at(&self.link)(error));
        }

        // If the fsync fails, the next attempt must write a fresh copy.
        self.manifest = Some(manifest);
        self.tree = None;
        sync(&self.parent)?;
        for path in &rejected {
            self.report(snapshot, path.as_bytes(), Unusable::FileSystem);
        }
        let files = tree.files.len() - rejected.len();
        self.tree = Some(tree);
        Ok(Outcome::Published { files, replaced })
    }

    /// Returns the file of the current copy at `root` that has this path and value. An edited file
    /// does not count, so the edit does not spread to later copies.
    fn find_equal(&self, root: &Path, path: &SafePath, value: &Value) -> Option<PathBuf> {
        let is_unchanged = self.tree.as_ref()?.files.get(path)?.has_same_bytes(value);
        let is_equal = is_unchanged && self.manifest.as_ref()?.is_intact(root, path.as_path());
        is_equal.then(|| root.join(path.as_path()))
    }

    fn report(&mut self, snapshot: &Snapshot, name: &[u8], why: Unusable) {
        if self.reported.insert(name.to_vec()) {
            warn_skipped(&snapshot.origin.prefix, name, why);
        }
    }

    /// Returns the path of the current copy.
    fn current(&self) -> io::Result<Option<PathBuf>> {
        Ok(linked_copy(&self.link, &self.copies)?.map(|copy| self.parent.join(copy)))
    }
}

/// Returns the copy to which a link leads, relative to the link's parent. Fails if anything but a
/// watcher's link has that path.
fn linked_copy(link: &Path, copies: &Path) -> io::Result<Option<PathBuf>> {
    let target = match fs::read_link(link) {
        Ok(target) => Some(target),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        // It is not a symbolic link.
        Err(error) if error.kind() == ErrorKind::InvalidInput => None,
        Err(error) => return Err(error),
    };
    match target.as_deref().and_then(Path::parent) {
        Some(copy) if copy.parent() == Some(copies) => Ok(Some(copy.to_owned())),
        _ => Err(io::Error::other("it has content that raftkv has not created; move it away, or use another path")),
    }
}

/// The lock on the directory of the copies.
struct Lock {
    inode: u64,
    _held: FileLock,
}

impl Lock {
    /// Locks the directory `name` in `parent`, and creates both if necessary.
    fn acquire(parent: &Path, name: &Path) -> io::Result<Self> {
        let copies = &parent.join(name);
        fs::create_dir_all(parent).map_err(at(parent))?;
        match create_directory(copies, OPEN_MODE) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(at(copies)(error)),
            Ok(()) | Err(_) => {}
        }
        // In a shared directory such as /tmp, another user could have prepared it to swap the files.
        let metadata = fs::symlink_metadata(copies)?;
        if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() {
            return Err(io::Error::other(format!("{} is not a directory that this user owns", copies.display())));
        }
        let held = FileLock::exclusive(Arc::new(File::open(copies)?)).map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another `raftkv watch` is using it; stop that one first"),
            TryLockError::Error(error) => at(copies)(error),
        })?;
        Ok(Lock { inode: metadata.ino(), _held: held })
    }
}

/// Deletes a replaced copy. Files that another program has added or edited stay, and cause an error.
pub fn delete_copy(copy: &Path) -> io::Result<()> {
    let Some(manifest) = Manifest::load(&copy.join(MANIFEST))? else { return Ok(()) };
    let root = copy.join(FILES);
    let listing = Listing::of(&root)?;
    let mut kept = Vec::new();
    for path in &listing.files {
        if manifest.is_intact(&root, path) {
            fs::remove_file(root.join(path))?;
        } else {
            kept.push(path.display().to_string());
        }
    }
    if !kept.is_empty() {
        kept.sort();
        let paths = kept.join(", ");
        return Err(io::Error::other(format!(
            "another program has written {paths}; the current copy lacks these edits"
        )));
    }
    for directory in listing.directories.iter().rev() {
        fs::remove_dir(root.join(directory))?;
    }
    // The link is still here if a watcher was killed just before it renamed it.
    if copy.join(LINK).is_symlink() {
        fs::remove_file(copy.join(LINK))?;
    }
    fs::remove_file(copy.join(MANIFEST))?;
    fs::remove_dir(copy)
}
