//! Disaster recovery: bootstraps a new cluster in a member's data directory.
//!
//! The recovery first writes the new cluster to a subdirectory. It then sets a *mark*, a file that
//! keeps members from starting, moves the old files aside, and moves the new ones into place. If it
//! crashes in between, [`finish_recovery`] completes the swap.

use std::fmt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use raftkv_cluster::MemberId;
use raftkv_wal as wal;
use raftkv_wal::disk::DiskError;
use raftkv_wal::identity::{DirectoryIdentity, IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use raftkv_wal::mark::Mark;
use raftkv_wal::set_aside::{self, OLD_CLUSTER};

use super::new_cluster::NewCluster;
use super::{check_is_whole, locked_dir, marked, new_cluster_in};
use crate::data_dir::{DataDir, SET_ASIDE, Salvaged};
use crate::options::StartError;
use crate::state_machine::StateMachine;

/// The directory within a data directory in which a disaster recovery writes the new cluster.
pub const NEW_CLUSTER: &str = "new-cluster";

/// A data directory that is locked for disaster recovery.
pub struct LockedDir {
    dir: DataDir,
    /// The directory with the member's files: `dir`, or its set-aside copy.
    source: PathBuf,
    identity: DirectoryIdentity,
}

impl fmt::Debug for LockedDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockedDir").field("source", &self.source).finish_non_exhaustive()
    }
}

impl LockedDir {
    /// Locks a member's data directory, with or without a mark. If the member has set its files
    /// aside and has not rejoined yet, those files are the source.
    ///
    /// # Errors
    ///
    /// Fails if the member is running, or if both the identity file and its copy are unreadable.
    pub fn open(path: &Path) -> Result<Self, StartError> {
        let dir = locked_dir(path)?;
        check_is_whole(path)?;
        // An identity with member ID 0 is provisional: its process has not joined a cluster yet.
        for source in [path.to_owned(), path.join(SET_ASIDE)] {
            let has_files =
                |name| dir.disk.list(&source.join(name)).map(|files| !files.is_empty()).map_err(wal::Error::from);
            if (has_files(LOG_DIR)? || has_files(SNAPSHOT_DIR)?)
                && let Some(identity) = DirectoryIdentity::salvage(dir.disk.as_ref(), &source)?
                && identity.member != MemberId(0)
            {
                return Ok(LockedDir { dir, source, identity });
            }
        }
        Err(StartError::NothingToResume { data_dir: path.to_owned() })
    }

    /// Returns the directory with the member's files.
    pub fn source(&self) -> &Path {
        &self.source
    }

    /// Returns the ID of the member that owns the directory.
    pub fn member(&self) -> MemberId {
        self.identity.member
    }

    /// Returns the state with all readable entries applied, committed or not.
    ///
    /// # Errors
    ///
    /// Fails if [`salvage`](super::salvage) does.
    pub fn salvage<S: StateMachine>(&self) -> Result<Salvaged<S>, StartError> {
        DataDir { path: self.source.clone(), ..self.dir.clone() }.salvage()
    }

    /// Bootstraps a new cluster in this directory, and returns the path of the old files.
    ///
    /// The only member keeps its ID and URLs, and tells the members of the lost cluster to stop.
    /// After a crash, call [`finish_recovery`].
    ///
    /// # Errors
    ///
    /// Fails on a disk error, if the owner is no longer a member, or if the log or snapshot
    /// directory is a mount point.
    pub fn recover<S: StateMachine>(&self, salvaged: &Salvaged<S>) -> Result<PathBuf, StartError> {
        let DataDir { disk, path, .. } = &self.dir;
        if let Some(dir) = self.dir.mount_point() {
            let reason = "it is a mount point; move its files into an ordinary directory of the same name first";
            return Err(disk_error("move", &dir)(io::Error::other(reason)).into());
        }

        let new = path.join(NEW_CLUSTER);
        remove_new_cluster(&self.dir)?;
        disk.create_dir(&new).map_err(wal::Error::from)?;
        NewCluster { data_dir: &new, ..new_cluster_in(&self.dir) }.recover(&self.identity, salvaged)?;
        Mark::UnfinishedRecovery.set(disk.as_ref(), path, "").map_err(wal::Error::from)?;
        let old = swap(&self.dir)?;
        // Files that were already set aside have stayed where they were.
        Ok(if self.source == *path { old } else { self.source.clone() })
    }
}

/// Completes an interrupted recovery. Returns the path of the old files, or `None` if there was
/// nothing to complete.
///
/// # Errors
///
/// Fails on a disk error, or if the directory is locked.
pub fn finish_recovery(data_dir: &Path) -> Result<Option<PathBuf>, wal::Error> {
    if marked(data_dir)?.is_none_or(|marked| marked.mark != Mark::UnfinishedRecovery) {
        return Ok(None);
    }
    swap(&locked_dir(data_dir)?).map(Some)
}

/// Replaces the old cluster's files with the new ones. After a crash, the member refuses to start
/// until this has run again.
fn swap(dir: &DataDir) -> Result<PathBuf, wal::Error> {
    let disk = dir.disk.as_ref();
    let data_dir = &dir.path;
    let exists = |path: &Path| disk.size(path).map(|size| size.is_some());
    let new = data_dir.join(NEW_CLUSTER);

    // The old files go into a directory that is named after the new directory ID, which is unique.
    // An interrupted swap may already have moved the new identity file into place.
    let identity_dir = if exists(&new.join(IDENTITY))? { &new } else { data_dir };
    let identity = DirectoryIdentity::load(disk, identity_dir)?;
    let directory_id = identity.map_or(0, |identity| identity.directory_id);
    let old = data_dir.join(format!("{OLD_CLUSTER}-{directory_id:016x}"));
    disk.create_dir(&old)?;

    for name in [SNAPSHOT_DIR, LOG_DIR, IDENTITY] {
        let here = data_dir.join(name);
        let next = new.join(name);
        if !exists(&next)? {
            // An interrupted recovery has already moved it.
            continue;
        }
        if exists(&here)? {
            disk.rename(&here, &old.join(name))?;
            disk.sync_dir(data_dir)?;
        }
        disk.rename(&next, &here)?;
        disk.sync_dir(data_dir)?;
    }

    set_aside::release_reserved_space(disk, &old);
    Mark::clear_all(disk, data_dir)?;
    remove_new_cluster(dir)?;
    Ok(old)
}

/// Removes the working directory of a recovery. Fails if the data directory was replaced meanwhile.
fn remove_new_cluster(dir: &DataDir) -> Result<(), wal::Error> {
    dir.check_path()?;
    let new = dir.path.join(NEW_CLUSTER);
    if new.exists() { fs::remove_dir_all(&new).map_err(disk_error("remove", &new)) } else { Ok(()) }
}

fn disk_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> wal::Error {
    move |source| wal::Error::Disk(DiskError { operation, path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use raftkv_wal::disk::RealDisk;

    use super::*;

    #[test]
    fn directory_without_member_cannot_be_recovered() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(LockedDir::open(dir.path()), Err(StartError::NothingToResume { .. })));
    }

    #[test]
    fn recovery_interrupted_at_any_rename_finishes() {
        for renames_done in 0..=6 {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path();
            let new = dir.path().join(NEW_CLUSTER);
            create_files(path, 1);
            let directory_id = create_files(&new, 2).directory_id;
            let old = path.join(format!("old-cluster-{directory_id:016x}"));
            fs::create_dir(&old).unwrap();
            Mark::UnfinishedRecovery.set(&RealDisk, path, "").unwrap();
            let renames = [SNAPSHOT_DIR, LOG_DIR, IDENTITY]
                .map(|name| [(path.join(name), old.join(name)), (new.join(name), path.join(name))]);
            for (from, to) in renames.into_iter().flatten().take(renames_done) {
                fs::rename(from, to).unwrap();
            }

            assert_eq!(finish_recovery(path).unwrap().as_ref(), Some(&old), "after {renames_done} renames");
            assert_has_files(&old, 1);
            assert_has_files(path, 2);
            assert_eq!(finish_recovery(path).unwrap(), None);
        }
    }

    fn create_files(dir: &Path, member: u64) -> DirectoryIdentity {
        fs::create_dir_all(dir).unwrap();
        let identity = DirectoryIdentity::create(&RealDisk, dir, 7, MemberId(member), None).unwrap();
        for name in [SNAPSHOT_DIR, LOG_DIR] {
            fs::create_dir_all(dir.join(name).join(member.to_string())).unwrap();
        }
        identity
    }

    fn assert_has_files(dir: &Path, member: u64) {
        assert_eq!(DirectoryIdentity::load(&RealDisk, dir).unwrap().unwrap().member, MemberId(member));
        for name in [SNAPSHOT_DIR, LOG_DIR] {
            assert!(dir.join(name).join(member.to_string()).exists(), "{name} of member {member}");
        }
    }
}
