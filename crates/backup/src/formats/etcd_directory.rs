//! Finds the files of etcd in and around a data directory.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the directory `member`, in which etcd keeps its data, if `data_dir` leads to one.
///
/// The operator may be off by one level. So `/etcd/default/member` is found from `/etcd/default`,
/// which is etcd's data directory, but also from `/etcd` and from `/etcd/default/member`.
pub fn find(data_dir: &Path) -> Option<PathBuf> {
    if has_database(data_dir) {
        return Some(data_dir.to_owned());
    }
    let mut members = candidates(data_dir).map(|dir| dir.join("member"));
    members.find(|member| may_contain(member, "snap") || may_contain(member, "wal"))
}

/// Returns etcd's directory `member` if the operator has renamed it, for example to `member.etcd`.
pub fn find_renamed(data_dir: &Path) -> Option<PathBuf> {
    let mut paths = candidates(data_dir).flat_map(|dir| children(&dir));
    paths.find(|path| path.ends_with("member.etcd") || has_database(path))
}

/// Returns the directories that may have been etcd's data directory.
fn candidates(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    [data_dir.to_owned()].into_iter().chain(children(data_dir))
}

fn has_database(member: &Path) -> bool {
    member.join("snap/db").is_file()
}

/// Returns whether `dir` has an entry `name`, or is a directory that cannot be checked for it.
fn may_contain(dir: &Path, name: &str) -> bool {
    match dir.join(name).try_exists() {
        Ok(exists) => exists,
        // etcd's files are often readable only by its own user.
        Err(_) => dir.is_dir(),
    }
}

/// Returns whether a directory has files of etcd's WAL.
pub fn has_wal(dir: &Path) -> bool {
    children(dir).any(|path| path.extension().is_some_and(|extension| extension == "wal"))
}

/// Lists a directory, and ignores errors. The log reports an unreadable data directory later.
fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
