//! Finds the files of etcd in and around a data directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The directory in which etcd keeps its data.
pub const MEMBER: &str = "member";
/// The name of that directory after a migration.
pub const RENAMED: &str = "member.etcd";
/// The name of that directory after a restore on another machine.
pub const OLD: &str = "member.old";
/// The path of etcd's database within `member`. raftkv puts a directory there, the *marker*, which
/// keeps etcd from starting.
pub(crate) const DATABASE: &str = "snap/db";
/// The only file in the marker.
pub(crate) const README: &str = "README";
/// The directory of etcd's WAL within `member`.
pub(crate) const WAL: &str = "wal";

/// Returns the first of the paths `name`, `name.2`, `name.3` in `dir` that is free.
pub fn unused_path(dir: &Path, name: &str) -> PathBuf {
    let names = [name.to_owned()].into_iter().chain((2_u32..).map(|number| format!("{name}.{number}")));
    names.map(|name| dir.join(name)).find(|path| path.symlink_metadata().is_err()).expect("the numbers do not end")
}

/// Returns the path of the database in etcd's directory `member`.
///
/// After `cp saved.db member/snap/db`, that is the file which has ended up inside the marker.
pub fn database(member: &Path) -> PathBuf {
    let path = member.join(DATABASE);
    // A crash may have left `README.new`.
    children(&path).find(|file| file.file_stem() != Some(README.as_ref())).unwrap_or(path)
}

/// Returns the directory `member`, in which etcd keeps its data, if `data_dir` leads to one.
///
/// The operator may be off by one level. So `/etcd/default/member` is found from `/etcd/default`,
/// which is etcd's data directory, but also from `/etcd` and from `/etcd/default/member`.
pub fn find(data_dir: &Path) -> Option<PathBuf> {
    if database(data_dir).is_file() {
        return Some(data_dir.to_owned());
    }
    candidates(data_dir).map(|dir| dir.join(MEMBER)).find(|member| has_data(member))
}

/// Returns whether `member` has etcd's database or WAL, or is a directory that cannot be checked.
pub fn has_data(member: &Path) -> bool {
    match database(member).symlink_metadata() {
        Ok(database) if !database.is_dir() => true,
        // etcd's files are often readable only by its own user.
        Err(error) if error.kind() != io::ErrorKind::NotFound => member.is_dir(),
        Ok(_) | Err(_) => has_wal(&member.join(WAL)),
    }
}

/// Returns each `member` of etcd or raftkv that is not at its usual path, such as `member.etcd`.
pub fn renamed(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let member = data_dir.join(MEMBER);
    let others = candidates(data_dir).flat_map(|dir| children(&dir)).filter(move |path| *path != member);
    // The two names that raftkv recommends count without a look inside, because the path may be
    // unreadable, or may be the plain marker file of version 0.3.
    others.filter(|path| path.ends_with(RENAMED) || path.ends_with(OLD) || path.join(DATABASE).exists())
}

/// Returns the directories that may have been etcd's data directory.
fn candidates(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    [data_dir.to_owned()].into_iter().chain(children(data_dir))
}

/// Returns whether a directory has files of etcd's WAL.
pub fn has_wal(dir: &Path) -> bool {
    children(dir).any(|path| path.extension().is_some_and(|extension| extension == "wal"))
}

/// Lists a directory, and ignores errors. The log reports an unreadable data directory later.
pub(crate) fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
