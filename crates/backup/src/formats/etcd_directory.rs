//! Finds the files of etcd in and around a data directory, and keeps etcd out of raftkv's.

use std::path::{Path, PathBuf};
use std::{fs, io};

use raftkv_wal::disk::{RealDisk, replace_file};

/// The directory in which etcd keeps its data. If that is a plain file, etcd refuses to start.
pub const MEMBER: &str = "member";
/// The name of that directory after a migration.
pub const RENAMED: &str = "member.etcd";

const EXPLANATION: &str = "This directory belongs to raftkv. This file keeps etcd from starting here with an empty store.\n\
                           To go back to etcd, see `raftkv export --help`.\n";

/// Creates the file `member`, unless it exists.
pub fn lock_out_etcd(data_dir: &Path) -> io::Result<()> {
    if data_dir.join(MEMBER).is_file() {
        return Ok(());
    }
    replace_file(&RealDisk, data_dir, MEMBER, EXPLANATION.as_bytes()).map_err(io::Error::other)
}

/// Returns the first of the paths `name`, `name.2`, `name.3` in `dir` that is free.
pub fn unused_path(dir: &Path, name: &str) -> PathBuf {
    let names = [name.to_owned()].into_iter().chain((2_u32..).map(|number| format!("{name}.{number}")));
    names.map(|name| dir.join(name)).find(|path| path.symlink_metadata().is_err()).expect("the numbers do not end")
}

/// Returns the path of the database in etcd's directory `member`.
pub fn database(member: &Path) -> PathBuf {
    member.join("snap/db")
}

/// Returns the directory `member`, in which etcd keeps its data, if `data_dir` leads to one.
///
/// The operator may be off by one level. So `/etcd/default/member` is found from `/etcd/default`,
/// which is etcd's data directory, but also from `/etcd` and from `/etcd/default/member`.
pub fn find(data_dir: &Path) -> Option<PathBuf> {
    if has_database(data_dir) {
        return Some(data_dir.to_owned());
    }
    let mut members = candidates(data_dir).map(|dir| dir.join(MEMBER));
    members.find(|member| may_contain(member, "snap") || may_contain(member, "wal"))
}

/// Returns etcd's directory `member` if the operator has renamed it, for example to `member.etcd`.
pub fn find_renamed(data_dir: &Path) -> Option<PathBuf> {
    let mut paths = candidates(data_dir).flat_map(|dir| children(&dir));
    paths.find(|path| path.ends_with(RENAMED) || has_database(path))
}

/// Returns the directories that may have been etcd's data directory.
fn candidates(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    [data_dir.to_owned()].into_iter().chain(children(data_dir))
}

fn has_database(member: &Path) -> bool {
    database(member).is_file()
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
