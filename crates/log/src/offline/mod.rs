//! Backup restore, disaster recovery and inspection, for data directories without a running member.
//!
//! A cluster that has permanently lost its quorum cannot continue, because it is unknown which
//! entries were committed. But a data directory holds every entry that its member acknowledged. An
//! operator can bootstrap a new cluster from those entries, committed or not, and accept that newer
//! writes may be lost.
//!
//! All functions here block on the disk. They refuse a data directory of an unknown format.
//!
//! A *mark* is a file that keeps members from starting with an unsafe or half-written directory.

mod log_tail;
pub(crate) mod new_cluster;
mod recovery;
mod snapshot_file;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_cluster::{BOOTSTRAP, LogPosition, Member};
use raftkv_node::SnapshotPolicy;
use raftkv_transport::unix_micros;
use raftkv_wal as wal;
use raftkv_wal::Recovered;
use raftkv_wal::disk::{Disk, RealDisk};
use raftkv_wal::identity::{DirectoryIdentity, DirectoryLock};
pub use raftkv_wal::identity::{IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use raftkv_wal::locked_disk::{Durability, LockedDisk};
use raftkv_wal::mark::{Mark, Marked, Remedy};
pub use raftkv_wal::snapshot::Trailer;
use raftkv_wal::snapshot::{Meta, Snapshots};

pub use self::log_tail::{EntryContent, LogTail};
use self::new_cluster::NewCluster;
pub use self::recovery::{LockedDir, NEW_CLUSTER, finish_recovery};
pub use self::snapshot_file::{SnapshotFile, open_snapshot, open_snapshot_stream, verify_snapshot};
use crate::apply::Applier;
use crate::data_dir::DataDir;
pub use crate::data_dir::{SET_ASIDE, Salvaged};
use crate::options::StartError;
use crate::state_machine::StateMachine;

/// The size of the first log segment of a new cluster.
const SEGMENT_BYTES: u64 = 64 << 20;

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
/// `own` is the only member of the new cluster, and may get another address at its first start.
/// `prepare` may adjust the state before it is written. For a file from
/// [`Backup::write`](crate::Backup::write), pass [`Trailer::Forbidden`].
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

    let (meta, mut data) = snapshot_file::open(backup, trailer).map_err(StartError::from)?;
    let applier = Applier::new(S::initial(BOOTSTRAP.index));
    applier.restore(meta.index, &mut data).map_err(StartError::from)?;
    let mut state = applier.into_state();
    prepare(&mut state)?;

    let Meta { index, term, command_format, members, removed, .. } = meta;
    let from = Meta { index, term, command_format, members, removed, ..Meta::default() };
    new_cluster.bootstrap(own, &from, &state, Vec::new()).map_err(StartError::from)?;
    dir.check_path().map_err(StartError::from)?;
    Ok(state)
}

/// The log position of a state that [`create`] writes.
///
/// It is later than the position of an empty cluster. A member that joins therefore gets a
/// snapshot, which it needs because no log entry contains the state.
pub const CREATED: LogPosition = LogPosition { term: BOOTSTRAP.term + 1, index: BOOTSTRAP.index + 1 };

/// Like [`restore`], for a state that the caller has built at [`CREATED`].
///
/// `members` are the members of the cluster that the state comes from. Versions with an older
/// command format cannot join the new cluster, because they might misread the state.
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
    let meta = Meta {
        index: CREATED.index,
        term: CREATED.term,
        command_format: S::newest_format(),
        members,
        ..Meta::default()
    };
    new_cluster.bootstrap(own, &meta, state, Vec::new())?;
    Ok(dir.check_path()?)
}

fn new_cluster_in(dir: &DataDir) -> NewCluster<'_> {
    NewCluster { disk: dir.disk.clone(), data_dir: &dir.path, segment_bytes: SEGMENT_BYTES, now_micros: unix_micros() }
}

/// The log and the snapshots in a data directory.
#[derive(Debug)]
pub struct DirectoryContents {
    /// The first index and the last position, or `None` if the log has no entries.
    pub entries: Option<(u64, LogPosition)>,
    /// The number of log segments.
    pub segments: usize,
    /// The error that has ended the scan of the log, if any. No later entries can be read.
    pub corruption: Option<wal::Error>,
    /// The position and the path of each snapshot, oldest first.
    pub snapshots: Vec<(LogPosition, PathBuf)>,
}

/// Lists the contents of a data directory without changing it.
///
/// # Errors
///
/// Fails if the log or snapshot directory cannot be listed.
pub fn contents(data_dir: &Path) -> Result<DirectoryContents, wal::Error> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let (Recovered { entries, segments, .. }, corruption) = Recovered::read(disk.clone(), &data_dir.join(LOG_DIR))?;
    let bounds = entries.last().map(|last_index| {
        let first_index = last_index + 1 - entries.len();
        let term = entries.term(last_index).unwrap_or(0);
        (first_index, LogPosition { term, index: last_index })
    });

    let snapshot_dir = Snapshots::open_read_only(disk, data_dir);
    let mut snapshots = Vec::new();
    for position in snapshot_dir.list()? {
        snapshots.push((position, snapshot_dir.path(position)));
    }
    Ok(DirectoryContents { entries: bounds, segments, corruption, snapshots })
}

/// Checks that a member could load a data directory, without changing the directory. Its marks are
/// ignored.
///
/// # Errors
///
/// Fails with the error that a start would get from these files.
pub fn check_start<S: StateMachine>(data_dir: &Path) -> Result<(), StartError> {
    real_dir(data_dir)?.check_start::<S>()
}

/// Returns what would keep a member from moving its corrupt files aside, and what the operator must
/// do about it. Returns `None` if there is no obstacle.
///
/// # Errors
///
/// Fails on a disk error.
pub fn set_aside_obstacle(data_dir: &Path) -> Result<Option<String>, wal::Error> {
    real_dir(data_dir)?.set_aside_obstacle(Mark::Corrupt)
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

/// Returns whether a restore or a recovery has written the directory, and no member has added an
/// entry since. Returns false for an unreadable directory.
pub fn is_newly_restored(data_dir: &Path) -> bool {
    let Ok(Some(identity)) = DirectoryIdentity::load(&RealDisk, data_dir) else { return false };
    let Ok((log, None)) = Recovered::read(Arc::new(RealDisk), &data_dir.join(LOG_DIR)) else { return false };
    let is_alone = matches!(&log.initial_members[..], [only] if only.id == identity.member);
    is_alone && identity.cluster_id.is_some() && log.entries.last().is_none()
}

/// Returns whether `path` is a data directory that a running process has locked.
///
/// This misses a directory on NFS.
pub fn is_in_use(path: &Path) -> bool {
    path.join(IDENTITY).exists() && DirectoryLock::is_held(path)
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

/// Fails if a mark says that an operation on the directory is unfinished, so files may be missing.
fn check_is_whole(data_dir: &Path) -> Result<(), wal::Error> {
    let Some(marked) = marked(data_dir)? else { return Ok(()) };
    match marked.mark.remedy() {
        Remedy::Finish(_) => Err(wal::Error::Marked(marked)),
        Remedy::Heal | Remedy::MoveAside => Ok(()),
    }
}

/// Locks a directory and holds it open. If a volume is later mounted at `path`, writes still go to
/// the original directory, and leave the volume unchanged.
fn locked_dir(path: &Path) -> Result<DataDir, wal::Error> {
    let dir = real_dir(path)?;
    let disk = LockedDisk::new(DirectoryLock::take(path)?, path, Durability::Durable)?;
    Ok(DataDir { disk: Arc::new(disk), ..dir })
}

/// Returns a directory for reading. Its member may be running.
fn real_dir(path: &Path) -> Result<DataDir, wal::Error> {
    wal::reject_other_format(&RealDisk, path)?;
    let disk = Arc::new(RealDisk);
    let path = path.to_owned();
    let policy = SnapshotPolicy::default();
    Ok(DataDir { disk, path, segment_bytes: SEGMENT_BYTES, policy, replay_hook: None, metrics: Arc::default() })
}
