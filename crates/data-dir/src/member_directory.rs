//! Keeps the store of `raftkv etcd` inside `member/`, which etcd's runbooks copy, move and delete.
//!
//! ```text
//! member/snap/db/README   the marker: etcd refuses to start, and `cp` refuses to copy `db`
//! member/snap/used/       empty; it shows that the member has had a store
//! member/raftkv/          the store
//! ```
//!
//! There is no `member/wal`, so a job that archives etcd's `snap` and `wal` fails instead of saving
//! nothing. An existing `member/wal` also shows that the member has had a store.
//!
//! A *flat* store is directly in the data directory. `raftkv serve` creates one.

use std::path::{Path, PathBuf};
use std::{fs, io};

use raftkv_log::offline::{IDENTITY, LOG_DIR, NEW_CLUSTER, SNAPSHOT_DIR};
use raftkv_wal::disk::{Disk, DiskError, RealDisk, replace_file};
use raftkv_wal::identity::{DirectoryLock, LOCK};
use raftkv_wal::mark::{Mark, RELOADED};
use raftkv_wal::set_aside::{self, SET_ASIDE};

use crate::etcd_directory::{self, DATABASE, MEMBER, OLD, README, RENAMED, WAL};

/// The directory of the store within `member`.
const STORE: &str = "raftkv";
/// The directory within `member` that records that a store has existed there.
const USED: &str = "snap/used";
/// The directory within `member` in which a restore builds a store that is not in use yet.
const STAGED: &str = "raftkv.new";
/// The directory to which an operator moves a flat store that is no longer in use.
pub const OLD_FLAT_STORE: &str = "raftkv.old";

/// The file of a store in which the server records its protections.
pub const SECURED: &str = "secured";

const EXPLANATION: &str = "This marker holds no data. It keeps etcd from starting in a raftkv data directory.\n\
                           To take a backup, run `etcdctl snapshot save`.\n\
                           To go back to etcd, see `raftkv export --help`.\n";

/// Returns the directory of the store, for a data directory or a copy of its `member`.
pub fn find_store(path: &Path) -> Result<PathBuf, String> {
    if path.join(DATABASE).is_dir() {
        return Ok(path.join(STORE));
    }
    let nested = nested_store(path);
    if !has_flat_store(path) {
        return Ok(if path.join(MEMBER).is_dir() { nested } else { path.to_owned() });
    }
    if nested.exists() {
        return Err(format!(
            "both {} and {} contain raftkv data; start the member, which either finishes an interrupted move or \
             reports which one to move away",
            path.display(),
            nested.display()
        ));
    }
    Ok(path.to_owned())
}

/// Returns the path `member/raftkv` in a data directory.
pub fn nested_store(data_dir: &Path) -> PathBuf {
    data_dir.join(MEMBER).join(STORE)
}

/// Fails if the path is `member` or the store inside it. Using such a path as a data directory
/// would create a second `member`, which would hide the data.
pub fn check_is_outside(path: &Path) -> Result<(), String> {
    // An existing data directory may have such a name by coincidence.
    let is_unrelated = has_flat_store(path) && !path.with_file_name(DATABASE).exists();
    let is_store = path.ends_with(Path::new(MEMBER).join(STORE)) && !is_unrelated;
    if is_store || path.join(DATABASE).exists() {
        return Err(format!("{} is inside a data directory; use the parent of `{MEMBER}`", path.display()));
    }
    Ok(())
}

/// Returns whether a directory has a flat store or its remains, or is unreadable.
pub fn has_flat_store(data_dir: &Path) -> bool {
    data_dir.join(IDENTITY).exists()
        || RealDisk.list(&data_dir.join(SET_ASIDE)).is_ok_and(|files| !files.is_empty())
        || raftkv_log::owner(data_dir).is_err()
        || Mark::list(&RealDisk, data_dir).is_ok_and(|marks| !marks.is_empty())
}

/// Returns the files and directories of a flat store. The identity is last.
pub fn flat_files(data_dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
    let marks = Mark::list(&RealDisk, data_dir)?.into_iter().map(Mark::file_name);
    let names = marks.chain([SECURED, RELOADED, NEW_CLUSTER, SNAPSHOT_DIR, LOG_DIR, IDENTITY]);
    let mut files = set_aside::list(&RealDisk, data_dir)?;
    files.extend(names.map(|name| data_dir.join(name)));
    files.retain(|path| path.symlink_metadata().is_ok());
    Ok(files)
}

/// Returns whether a flat store can be moved into `member`. It cannot if its log or its snapshots
/// are on a separate volume, or behind a relative symlink that the move would break.
pub fn is_movable(data_dir: &Path) -> bool {
    let is_relative_link = |name| data_dir.join(name).read_link().is_ok_and(|target| target.is_relative());
    set_aside::mount_point(&RealDisk, data_dir).is_none() && ![LOG_DIR, SNAPSHOT_DIR].into_iter().any(is_relative_link)
}

/// Returns whether `member` is a symlink or a mount point. In that case, `member` leads to the disk
/// that the operator has chosen for the store. So it must stay in place, and only its contents can
/// be moved aside.
pub fn is_pinned(member: &Path) -> bool {
    member.is_dir() && (member.is_symlink() || is_on_other_disk(member))
}

/// Returns whether a rename cannot move files between `member` and the data directory.
pub fn is_on_other_disk(member: &Path) -> bool {
    RealDisk.is_mount_point(member)
}

/// Returns the directories of etcd and of raftkv that exist in `member`. The database is last, so
/// an interrupted move leaves etcd's data recognizable.
pub fn contents(member: &Path) -> Vec<PathBuf> {
    [STORE, WAL, "snap"].map(|name| member.join(name)).into_iter().filter(|path| path.exists()).collect()
}

/// Returns an unused directory on the disk of `member`, in which a restore can build its store.
/// Deletes any files that an interrupted restore has left there.
pub fn begin_staging(data_dir: &Path) -> io::Result<PathBuf> {
    let staged = data_dir.join(MEMBER).join(STAGED);
    if staged.exists() {
        fs::remove_dir_all(&staged)?;
    }
    Ok(staged)
}

/// Moves the contents of `member` to its new subdirectory `old`, and puts the staged store in their
/// place. If a crash comes between these steps, the presence of `old` keeps a member from
/// bootstrapping.
pub fn finish_staging(data_dir: &Path, old: &Path) -> Result<(), DiskError> {
    let member = data_dir.join(MEMBER);
    create_durably(old)?;
    for dir in contents(&member) {
        RealDisk.rename(&dir, &old.join(dir.file_name().expect("each directory has a name")))?;
        RealDisk.sync_dir(old)?;
        RealDisk.sync_dir(&member)?;
    }
    create(data_dir)?;
    RealDisk.rename(&member.join(STAGED), &nested_store(data_dir))?;
    RealDisk.sync_dir(&member)
}

/// Creates `member` with its marker. Fails if `db` is a file, which stays unchanged.
pub fn create(data_dir: &Path) -> Result<(), DiskError> {
    let member = data_dir.join(MEMBER);
    let marker = member.join(DATABASE);
    if marker.join(README).exists() {
        return Ok(());
    }
    for dir in [data_dir, &member, &marker] {
        create_durably(dir)?;
    }
    replace_file(&RealDisk, &marker, README, EXPLANATION.as_bytes())
}

/// Moves a flat store into `member`, or completes an interrupted move.
///
/// The identity moves last, so a crash never leaves a partial store that looks complete.
pub fn convert(data_dir: &Path) -> Result<(), raftkv_wal::Error> {
    let store = nested_store(data_dir);
    let _flat_lock = DirectoryLock::take(data_dir)?;
    create(data_dir)?;
    create_durably(&store)?;
    for file in flat_files(data_dir)? {
        RealDisk.rename(&file, &store.join(file.file_name().expect("each file has a name")))?;
        RealDisk.sync_dir(&store)?;
        RealDisk.sync_dir(data_dir)?;
    }
    Ok(RealDisk.remove(&data_dir.join(LOCK))?)
}

/// Records that the directory has a store. If the store is lost later, this record ensures that the
/// member only joins an existing cluster, and never bootstraps a new cluster.
///
/// A flat store gets a plain file named `member`, which also keeps etcd from starting. A directory
/// of that name would be mistaken for etcd's data, or for the parent of a nested store.
pub fn record_store(data_dir: &Path) -> Result<(), DiskError> {
    let member = data_dir.join(MEMBER);
    if member.is_file() {
        Ok(())
    } else if member.is_dir() {
        create_durably(&member.join(USED))?;
        // This fails if the directory is missing, is not empty, or is a mount point. The error is
        // ignored, because the directory does no harm.
        fs::remove_dir(member.join(WAL)).ok();
        Ok(())
    } else {
        replace_file(&RealDisk, data_dir, MEMBER, EXPLANATION.as_bytes())
    }
}

/// Returns a path that shows that the directory has had a store. This is either a renamed `member`,
/// or a `member` that [`record_store`] has written to.
pub fn find_earlier_store(data_dir: &Path) -> Option<PathBuf> {
    let member = data_dir.join(MEMBER);
    let is_recorded = member.is_file() || [USED, WAL].iter().any(|name| member.join(name).exists());
    etcd_directory::renamed(data_dir).next().or(is_recorded.then_some(member))
}

/// Returns the directories with older data that a migration, a restore or a recovery has left in
/// the data directory of `store`, such as `member.etcd`. The replicated log separately lists the
/// directories that it has set aside itself.
///
/// Only the names that raftkv chooses or recommends count, because the operator is told to delete
/// these directories. A directory with any other name could belong to another member.
pub fn find_copies(store: &Path) -> Vec<PathBuf> {
    let is_nested = store.ends_with(Path::new(MEMBER).join(STORE)) && store.with_file_name(DATABASE).is_dir();
    let data_dir = if is_nested { store.ancestors().nth(2).expect("the path has both names") } else { store };
    let member = data_dir.join(MEMBER);

    // A name that is in use gets a number, as in `member.etcd.2`.
    let has_name_of_copy = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        [RENAMED, OLD, OLD_FLAT_STORE, STAGED].contains(&name.trim_end_matches(char::is_numeric).trim_end_matches('.'))
    };
    let siblings = etcd_directory::children(data_dir).chain(etcd_directory::children(&member));
    let mut copies = Vec::from_iter(siblings.filter(has_name_of_copy));
    copies.push(store.join(NEW_CLUSTER));
    // `raftkv serve` may have a flat store beside etcd's data.
    if !is_nested && etcd_directory::has_data(&member) {
        copies.push(member);
    }
    // Skip empty directories. Keep unreadable ones, as etcd's often are, because they may hold
    // data.
    copies.retain(|path| path.is_dir() && !path.read_dir().is_ok_and(|mut files| files.next().is_none()));
    copies.sort();
    copies
}

fn create_durably(dir: &Path) -> Result<(), DiskError> {
    if dir.is_dir() {
        return Ok(());
    }
    RealDisk.create_dir(dir)?;
    RealDisk.sync_dir(&dir.join(".."))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates these files, and returns the copies for the store at the path `store`.
    fn copies(store: &str, files: &str) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        for file in files.split_whitespace().map(|file| root.path().join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        fs::create_dir(root.path().join("member.old.9")).unwrap();
        let found = find_copies(&root.path().join(store));
        Vec::from_iter(found.iter().map(|path| path.strip_prefix(root.path()).unwrap().display().to_string()))
    }

    #[test]
    fn copies_around_a_nested_store_are_found() {
        let own = "member/snap/db/README member/raftkv/identity";
        assert_eq!(copies("member/raftkv", own), [""; 0]);
        for copy in [
            "member.etcd",
            "member.etcd.2",
            "member.old",
            "raftkv.old",
            "member/member.etcd",
            "member/raftkv.new",
            "member/raftkv/new-cluster",
        ] {
            assert_eq!(copies("member/raftkv", &format!("{own} {copy}/file")), [copy]);
        }
    }

    #[test]
    fn etcd_data_beside_a_flat_store_is_a_copy() {
        assert_eq!(copies("", "identity member/snap/db member.etcd/snap/db"), ["member", "member.etcd"]);
    }

    #[test]
    fn markers_and_other_members_are_not_copies() {
        assert_eq!(copies("", "identity member member.old member.old-prod/file other/member/snap/db"), [""; 0]);
        assert_eq!(copies("one", "one/identity member.etcd/snap/db"), [""; 0]);
    }
}
