//! Backup restore, disaster recovery and inspection, for data directories without a running member.
//!
//! A cluster that has permanently lost its quorum cannot continue, because it is unknown which
//! entries were committed. But a data directory holds every entry that its member acknowledged. An
//! operator can bootstrap a new cluster from those entries, committed or not, and accept that newer
//! writes may be lost.
//!
//! All functions here block on the disk. They refuse a data directory of version 0.2.
//!
//! A *mark* is a file that keeps members from starting with an unsafe or half-written directory.

mod log_tail;
#[cfg(not(any(debug_assertions, feature = "testing")))]
mod new_cluster;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod new_cluster;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raftkv_cluster::{BOOTSTRAP, ClusterId, LogPosition, Member};
use raftkv_node::Policy;
use raftkv_transport::unix_micros;
use raftkv_wal as wal;
use raftkv_wal::disk::{Disk, DiskError, RealDisk};
pub use raftkv_wal::identity::{IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use raftkv_wal::identity::{Identity, Lock};
use raftkv_wal::locked_disk::{Durability, LockedDisk};
use raftkv_wal::mark::{Mark, Marked, Remedy};
use raftkv_wal::set_aside::OLD_CLUSTER;
pub use raftkv_wal::snapshot::Trailer;
use raftkv_wal::snapshot::{BackupMeta, Meta, SnapshotReader, Snapshots};
use raftkv_wal::{Recovered, set_aside};

pub use self::log_tail::{EntryContent, LogTail};
use self::new_cluster::NewCluster;
use crate::apply::Applier;
use crate::data_dir::DataDir;
pub use crate::data_dir::{SET_ASIDE, Salvaged};
use crate::options::StartError;
use crate::seen::SeenRequests;
use crate::state_machine::StateMachine;

/// The size of the first log segment of a new cluster.
const SEGMENT_BYTES: u64 = 64 << 20;

/// The directory within a data directory in which a disaster recovery writes the new cluster.
const NEW_CLUSTER: &str = "new-cluster";

/// A data directory that is locked for disaster recovery.
pub struct LockedDir {
    dir: DataDir,
    /// The directory with the member's files: `dir`, or its set-aside copy.
    source: PathBuf,
    identity: Identity,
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
                && let Some(identity) = Identity::salvage(dir.disk.as_ref(), &source)?
                && identity.member != 0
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
    pub fn member(&self) -> u64 {
        self.identity.member
    }

    /// Returns the state with all readable entries applied, committed or not.
    ///
    /// # Errors
    ///
    /// Fails if [`salvage`] does.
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
    let identity = Identity::load(disk, identity_dir)?;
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

/// Creates `data_dir`, and keeps members from starting there until [`restore`] succeeds. Call it
/// before a step that may fail, such as a download of the backup.
///
/// # Errors
///
/// Fails on a disk error, or if `data_dir` already holds a member's files.
pub fn begin_restore(data_dir: &Path) -> Result<(), StartError> {
    new_cluster_in(&locked_dir(data_dir)?).begin_restore()
}

/// Creates the data directory of a new cluster from a backup, and returns the restored state.
///
/// `own` is the only member. Its first start may give it another address. `prepare` may adjust the
/// state before it is written. For a file from [`Backup::write`](crate::Backup::write), pass
/// [`Trailer::Forbidden`].
///
/// # Errors
///
/// Fails on a disk error, if the backup is corrupt, or if `data_dir` already holds a member's
/// files. In the first two cases, and if `prepare` fails, no member starts from the directory until
/// another restore succeeds.
pub fn restore<S: StateMachine, E: From<StartError>>(
    backup: &Path,
    trailer: Trailer,
    data_dir: &Path,
    own: Member,
    prepare: impl FnOnce(&mut S) -> Result<(), E>,
) -> Result<S, E> {
    let dir = locked_dir(data_dir).map_err(StartError::from)?;
    let new_cluster = new_cluster_in(&dir);
    new_cluster.begin_restore()?;

    let (meta, mut data) = open(backup, trailer).map_err(StartError::from)?;
    let applier = Applier::new(S::initial(BOOTSTRAP.index));
    applier.restore(meta.index, &mut data).map_err(StartError::from)?;
    let mut state = applier.into_state();
    prepare(&mut state)?;

    let BackupMeta { index, term, command_format, members, removed, .. } = meta;
    let from = Meta { index, term, command_format, members, removed, ..Meta::default() };
    new_cluster.bootstrap(own, &from, &state, Vec::new()).map_err(StartError::from)?;
    dir.check_path().map_err(StartError::from)?;
    Ok(state)
}

/// The log position of a state that [`create`] writes. It follows the position of an empty cluster,
/// so a member that joins gets a snapshot.
pub const CREATED: LogPosition = LogPosition { term: BOOTSTRAP.term + 1, index: BOOTSTRAP.index + 1 };

/// Like [`restore`], for a state that the caller has built at [`CREATED`]. Versions with an older
/// command format cannot join the cluster, because they might misread that state. `members` are
/// those of the cluster that the state comes from.
///
/// # Errors
///
/// Fails on a disk error, or if `data_dir` already holds a member's files.
pub fn create<S: StateMachine>(
    state: &S,
    members: Vec<Member>,
    data_dir: &Path,
    own: Member,
) -> Result<(), StartError> {
    let dir = locked_dir(data_dir)?;
    let new_cluster = new_cluster_in(&dir);
    new_cluster.begin_restore()?;
    let meta = Meta { index: CREATED.index, term: CREATED.term, command_format: S::FORMAT, members, ..Meta::default() };
    new_cluster.bootstrap(own, &meta, state, Vec::new())?;
    Ok(dir.check_path()?)
}

/// An open snapshot or backup.
pub struct SnapshotFile {
    /// The position of the last entry in the snapshot.
    pub position: LogPosition,
    /// The cluster that the snapshot was taken from.
    pub cluster_id: Option<ClusterId>,
    /// The command format that the cluster used.
    pub command_format: u32,
    /// Whether version 0.2 wrote the file.
    pub is_from_0_2: bool,
    /// The bytes that [`StateMachine::snapshot`] wrote. They are verified as they are read.
    pub data: Box<dyn io::Read>,
}

/// Opens a snapshot or a backup.
///
/// # Errors
///
/// Fails if the start of the file is unreadable or corrupt.
pub fn open_snapshot(file: &Path, trailer: Trailer) -> Result<SnapshotFile, wal::Error> {
    let (meta, data) = open(file, trailer)?;
    skip_to_state(&meta, data)
}

/// Like [`open_snapshot`], for a file of `file_bytes` that arrives as a stream.
///
/// # Errors
///
/// Fails if the stream fails, or the start of the file is corrupt.
pub fn open_snapshot_stream(
    file: impl io::Read + Send + 'static,
    file_bytes: u64,
    trailer: Trailer,
) -> Result<SnapshotFile, wal::Error> {
    let (meta, data) = SnapshotReader::open_stream(file, file_bytes, trailer)?;
    skip_to_state(&meta, data)
}

fn skip_to_state(meta: &BackupMeta, mut data: SnapshotReader) -> Result<SnapshotFile, wal::Error> {
    SeenRequests::read(&mut data).map_err(wal::Error::SnapshotData)?;
    Ok(SnapshotFile {
        position: LogPosition { term: meta.term, index: meta.index },
        cluster_id: meta.cluster_id,
        command_format: meta.command_format,
        is_from_0_2: meta.is_from_0_2,
        data: Box::new(data),
    })
}

/// Verifies the checksums of a snapshot or a backup without restoring it.
///
/// # Errors
///
/// Fails if the file is unreadable or corrupt.
pub fn verify_snapshot(file: &Path, trailer: Trailer) -> Result<(), wal::Error> {
    let (_, data) = open(file, trailer)?;
    data.verify()
}

fn open(file: &Path, trailer: Trailer) -> Result<(BackupMeta, SnapshotReader), wal::Error> {
    SnapshotReader::open_backup(RealDisk.open(file)?, file, trailer)
}

fn new_cluster_in(dir: &DataDir) -> NewCluster<'_> {
    NewCluster { disk: dir.disk.clone(), data_dir: &dir.path, segment_bytes: SEGMENT_BYTES, now_micros: unix_micros() }
}

/// The log and the snapshots in a data directory.
pub struct Contents {
    /// The first index and the last position, or `None` if the log has no entries.
    pub entries: Option<(u64, LogPosition)>,
    /// The number of log segments.
    pub segments: usize,
    /// Why no later entries can be read.
    pub corruption: Option<wal::Error>,
    /// The position and the path of each snapshot, oldest first.
    pub snapshots: Vec<(LogPosition, PathBuf)>,
}

/// Lists the contents of a data directory without changing it.
///
/// # Errors
///
/// Fails if the log or snapshot directory cannot be listed.
pub fn contents(data_dir: &Path) -> Result<Contents, wal::Error> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let (Recovered { entries, segments, .. }, corruption) = Recovered::read(disk.clone(), &data_dir.join(LOG_DIR))?;
    let last = entries.last().map(|index| LogPosition { term: entries.term(index).unwrap_or(0), index });
    let entries = last.map(|last| (last.index + 1 - entries.len(), last));
    let snapshots = Snapshots::open_read_only(disk, data_dir);
    let found = snapshots.list()?.into_iter();
    let found = found.map(|position| (position, snapshots.path(position.index, position.term)));
    Ok(Contents { entries, segments, corruption, snapshots: found.collect() })
}

/// Restores the newest intact snapshot in memory, and applies the later entries up to the first
/// corruption. The directory stays unchanged.
///
/// # Errors
///
/// Fails if no state can be recovered, or if the state machine cannot read it.
pub fn salvage<S: StateMachine>(data_dir: &Path) -> Result<Salvaged<S>, StartError> {
    real_dir(data_dir)?.salvage()
}

/// Returns whether `path` is a data directory that a running process has locked.
///
/// This misses a directory on NFS.
pub fn is_in_use(path: &Path) -> bool {
    path.join(IDENTITY).exists() && Lock::is_held(path)
}

/// Returns the mark that keeps a member from using a data directory, if it has one.
///
/// # Errors
///
/// Fails on a disk error.
pub fn marked(data_dir: &Path) -> Result<Option<Marked>, wal::Error> {
    real_dir(data_dir)?.marked()
}

/// Removes the marks of a data directory, so that a member can start with it again.
///
/// # Errors
///
/// Fails on a disk error, if the directory is locked, or if an operation on it is unfinished.
pub fn clear_marks(data_dir: &Path) -> Result<(), wal::Error> {
    let dir = locked_dir(data_dir)?;
    check_is_whole(data_dir)?;
    Ok(Mark::clear_all(dir.disk.as_ref(), data_dir)?)
}

/// Fails if the directory has only a part of its files.
fn check_is_whole(data_dir: &Path) -> Result<(), wal::Error> {
    let Some(marked) = marked(data_dir)? else { return Ok(()) };
    match marked.mark.remedy() {
        Remedy::Finish(_) => Err(wal::Error::Marked(marked)),
        Remedy::Heal | Remedy::WaitForOperator => Ok(()),
    }
}

/// Locks a directory and holds it open, so that a volume that is mounted later stays unchanged.
fn locked_dir(path: &Path) -> Result<DataDir, wal::Error> {
    let dir = real_dir(path)?;
    let disk = LockedDisk::new(Lock::take(path)?, path, Durability::Durable)?;
    Ok(DataDir { disk: Arc::new(disk), ..dir })
}

/// Returns a directory for reading. Its member may be running.
fn real_dir(path: &Path) -> Result<DataDir, wal::Error> {
    wal::reject_directory_of_0_2(&RealDisk, path)?;
    let disk = Arc::new(RealDisk);
    let path = path.to_owned();
    let policy = Policy::default();
    Ok(DataDir { disk, path, segment_bytes: SEGMENT_BYTES, policy, replay_hook: None, metrics: Arc::default() })
}

fn disk_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> wal::Error {
    move |source| wal::Error::Disk(DiskError { operation, path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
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

    fn create_files(dir: &Path, member: u64) -> Identity {
        fs::create_dir_all(dir).unwrap();
        let identity = Identity::create(&RealDisk, dir, 7, member, None).unwrap();
        for name in [SNAPSHOT_DIR, LOG_DIR] {
            fs::create_dir_all(dir.join(name).join(member.to_string())).unwrap();
        }
        identity
    }

    fn assert_has_files(dir: &Path, member: u64) {
        assert_eq!(Identity::load(&RealDisk, dir).unwrap().unwrap().member, member);
        for name in [SNAPSHOT_DIR, LOG_DIR] {
            assert!(dir.join(name).join(member.to_string()).exists(), "{name} of member {member}");
        }
    }
}
