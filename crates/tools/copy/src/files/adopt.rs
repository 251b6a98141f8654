//! Decides whether a writer may take over a directory that has no manifest.

use rustix::fs::FileType;

use super::Error;
use super::directory::Directory;
use super::manifest::{Entry, Manifest};
use super::names::{STATE_DIRECTORY, SafePath, Tree};

/// Returns whether a directory that has only this name counts as empty. A new ext4 volume has
/// `lost+found`.
pub fn is_ignored(name: &[u8]) -> bool {
    name == STATE_DIRECTORY.as_bytes() || name == b"lost+found"
}

/// Returns a manifest with all that `root` contains. Fails unless each file equals its key, because
/// other content usually means a mistyped path.
pub fn adopt(root: &Directory, tree: &Tree) -> Result<Manifest, Error> {
    let mut manifest = Manifest::default();
    let mut unread = vec![Vec::new()];
    while let Some(parent) = unread.pop() {
        let directory = root.descend(&parent)?;
        for name in directory.names()? {
            let path = [&parent[..], &name].concat();
            let Some(found) = directory.status(&name)?.filter(|_| !is_ignored(&path)) else { continue };
            let Ok(safe) = SafePath::new(&path) else { return Err(Error::OtherContent(path)) };
            let below = [&path[..], b"/"].concat();
            if found.kind == FileType::Directory && tree.has_files_in(&below) {
                manifest.directories.insert(safe);
                unread.push(below);
            } else if let (FileType::RegularFile, Some(value)) = (found.kind, tree.files.get(&safe))
                && directory.read(&name, value.bytes.len() as u64 + 1)? == *value.bytes
            {
                manifest.files.insert(safe, Entry::new(&value.bytes, found.mode));
            } else {
                return Err(Error::OtherContent(path));
            }
        }
    }
    Ok(manifest)
}
