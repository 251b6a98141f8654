//! Creates a new cluster from a backup. No running member may use the data directory.
//!
//! Clients of the lost cluster may have seen later revisions than the data has. So the new cluster
//! *bumps* its revision past any that the lost cluster can have reached.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use raftkv_base::counted;
use raftkv_log::offline;
use raftkv_log::{ClusterId, Member, StartError, StateMachine, WalError};
use raftkv_store::backup::{InvalidSnapshot, State, Store, read_key_count, read_revision, read_snapshot};
use raftkv_store::moment::Time;

/// The start of 2025. A system clock that shows an earlier time counts as unset.
const CLOCK_MIN: Duration = Duration::from_secs(1_735_689_600);

/// The highest average rate at which a lost cluster is assumed to have written.
const REVISIONS_PER_SECOND: u128 = 100_000;

/// The highest revision at which a new cluster may start. It leaves room for writes below 2^53,
/// above which many JSON parsers lose precision.
const BUMPED_REVISION_MAX: u64 = 1 << 52;

/// How long a cluster may keep writing at the highest rate after an export to etcd.
const EXPORT_MARGIN: Duration = Duration::from_secs(3600);

/// The minimum revision bump for an etcd snapshot, unless the operator chooses one. Copying the
/// file resets its modification time, so the snapshot's age is unknown.
const ETCD_BUMP_MIN: u64 = 1_000_000_000;

/// How a new cluster chooses its first revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstRevision {
    /// Jumps to a revision that the old cluster cannot have reached by now. This is the default.
    FromClock,
    /// Increases the revision by this number: `--bump-revision`.
    BumpBy(u64),
    /// Continues without a jump, so that watchers can resume: `--keep-revision`.
    Keep,
}

/// Why a restore or an inspection failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error("{} is not a file; save a piped backup to a file first", .0.display())]
    NotAFile(PathBuf),
    #[error("{} is a WAL segment; inspect the data directory that contains it", .0.display())]
    WalSegment(PathBuf),
    #[error("cannot derive a revision above {0} from the system clock; correct the clock, or set --bump-revision")]
    ClockBehind(u64),
    #[error("revision {0} would exceed the limit of {BUMPED_REVISION_MAX}; check the system clock and --bump-revision")]
    RevisionTooHigh(u64),
    #[error(transparent)]
    Backup(#[from] crate::Error),
    #[error(transparent)]
    Snapshot(#[from] InvalidSnapshot),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Wal(#[from] WalError),
}

impl Error {
    /// Returns the path of the file that the error is about, if it names one.
    pub(crate) fn file_mut(&mut self) -> Option<&mut PathBuf> {
        match self {
            Error::Missing(file) | Error::NotAFile(file) | Error::WalSegment(file) => Some(file),
            Error::Wal(error) | Error::Start(StartError::Wal(error)) => file_of(error),
            _ => None,
        }
    }
}

fn file_of(error: &mut WalError) -> Option<&mut PathBuf> {
    match error {
        WalError::Corrupt { file, .. } | WalError::OtherFormat { file, .. } => Some(file),
        WalError::Disk(error) => Some(&mut error.path),
        // The reader of a snapshot's data passes its errors through `io::Read`.
        WalError::SnapshotData(error) => file_of(error.get_mut()?.downcast_mut()?),
        _ => None,
    }
}

/// Describes the content of a store for the operator.
pub fn summarize(state: &State) -> String {
    let keys = counted(state.len(), "key");
    let leases = counted(state.leases().len(), "lease");
    format!("{keys} and {leases} at revision {}", state.revision())
}

/// Describes the users and roles of a store for the operator.
pub fn summarize_auth(state: &State) -> String {
    let auth = state.auth();
    let status = if auth.is_enabled() { "on" } else { "off" };
    let users = counted(auth.users().count(), "user");
    let roles = counted(auth.roles().count(), "role");
    format!("with {users}, {roles} and authentication {status}")
}

/// Describes the moment that a replay has reached.
pub fn describe_reached(state: &State) -> String {
    format!("reached revision {}, as of {}", state.revision(), Time(state.unix_millis_of(state.revision())))
}

/// Where and when a backup was taken.
pub struct BackupHeader {
    pub cluster_id: Option<ClusterId>,
    /// The index of the last log entry in the backup.
    pub index: u64,
    pub revision: u64,
    pub keys: u64,
}

impl BackupHeader {
    /// Reads the start of a backup.
    pub fn read(backup: &Path) -> Result<Self, Error> {
        let open = || offline::open_snapshot(backup, crate::ETCDCTL_TRAILER);
        let file = open()?;
        let revision = read_revision(file.data)?;
        let keys = read_key_count(open()?.data)?;
        Ok(BackupHeader { cluster_id: file.cluster_id, index: file.position.index, revision, keys })
    }
}

/// Checks that a backup is intact, and returns its header.
pub fn verify_backup(backup: &Path) -> Result<BackupHeader, Error> {
    offline::verify_snapshot(backup, crate::ETCDCTL_TRAILER)?;
    BackupHeader::read(backup)
}

/// Returns the state in a backup.
pub fn read_backup(path: &Path) -> Result<State, Error> {
    let backup = offline::open_snapshot(path, crate::ETCDCTL_TRAILER)?;
    match read_snapshot(backup.data) {
        Ok(state) => Ok(state),
        Err(error) => {
            // If the file is corrupt, prefer the error of `verify_backup`, which says where.
            verify_backup(path)?;
            Err(error.into())
        }
    }
}

/// Creates the data directory of a new cluster from a backup. `own` becomes the only member.
/// `replay` applies the archived changes. Returns a summary.
pub fn restore(
    backup: &Path,
    replay: impl FnOnce(&mut State) -> Result<(), crate::Error>,
    data_dir: &Path,
    own: Member,
    first: FirstRevision,
) -> Result<String, Error> {
    let prepare = |store: &mut Store| {
        let state = store.expect_loaded_mut();
        replay(state)?;
        begin_new_cluster(state, first)
    };
    match offline::restore(backup, crate::ETCDCTL_TRAILER, data_dir, own, prepare) {
        Ok(store) => Ok(summarize(store.expect_loaded())),
        Err(_) if backup.exists() && !backup.is_file() => Err(Error::NotAFile(backup.to_owned())),
        // If the backup is corrupt, prefer the error of `verify_backup`, which says where.
        Err(error) => {
            verify_backup(backup)?;
            Err(error)
        }
    }
}

/// Like [`restore`], for the state and the members in a snapshot of etcd. [`FirstRevision::Keep`]
/// also keeps the snapshot's history.
pub fn restore_etcd(
    mut state: State,
    members: Vec<Member>,
    data_dir: &Path,
    own: Member,
    first: FirstRevision,
) -> Result<String, Error> {
    match first {
        FirstRevision::FromClock => {
            let bump = default_bump(&state, Duration::ZERO)?.max(ETCD_BUMP_MIN);
            begin_new_cluster(&mut state, FirstRevision::BumpBy(bump))?;
        }
        FirstRevision::BumpBy(_) => begin_new_cluster(&mut state, first)?,
        FirstRevision::Keep => {
            if state.revision() > BUMPED_REVISION_MAX {
                return Err(Error::RevisionTooHigh(state.revision()));
            }
        }
    }
    let store = Store::from(state);
    offline::create(&store, members, data_dir, own)?;
    Ok(summarize(store.expect_loaded()))
}

/// Creates the data directory of a new cluster without any keys. Its revision jumps ahead as after a
/// restore, because clients may know the revisions of an earlier cluster.
pub fn create_empty(data_dir: &Path, own: Member, first: FirstRevision) -> Result<(), Error> {
    let mut store = Store::initial(offline::CREATED.index);
    begin_new_cluster(store.expect_loaded_mut(), first)?;
    Ok(offline::create(&store, Vec::new(), data_dir, own)?)
}

/// Returns the `--bump-revision` that takes etcd past all revisions of the exported cluster.
pub fn bump_for_etcd(state: &State) -> Result<u64, Error> {
    default_bump(state, EXPORT_MARGIN)
}

/// Returns the default revision bump, assuming that the old cluster keeps writing for `margin`.
fn default_bump(state: &State, margin: Duration) -> Result<u64, Error> {
    let switched = UNIX_EPOCH.elapsed().unwrap_or_default() + margin;
    Ok(first_revision(state, FirstRevision::FromClock, switched)? - state.revision())
}

/// Makes `state` the first state of a new cluster, at the revision that `first` chooses.
pub fn begin_new_cluster(state: &mut State, first: FirstRevision) -> Result<(), Error> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let revision = first_revision(state, first, now)?;
    state.begin_new_cluster(revision, now.as_millis() as u64);
    Ok(())
}

/// Returns the first revision of a new cluster.
fn first_revision(state: &State, first: FirstRevision, now: Duration) -> Result<u64, Error> {
    let last = state.revision();
    let written = Duration::from_millis(state.time().unix_millis.max(state.unix_millis_of(last)));
    let revision = match first {
        FirstRevision::FromClock => revision_from_clock(last, written, now),
        FirstRevision::BumpBy(bump) => last.saturating_add(bump),
        // A backup lacks the events of `last`. A watcher may start at the new cluster's first
        // revision and would miss them, so advance by one.
        FirstRevision::Keep => last.saturating_add(1),
    };
    // With a clock that is unset or behind, `revision_from_clock` returns `last`.
    if revision <= last {
        return Err(Error::ClockBehind(last));
    }
    if revision > BUMPED_REVISION_MAX { Err(Error::RevisionTooHigh(revision)) } else { Ok(revision) }
}

/// Returns a revision that the lost cluster cannot have passed. That cluster was at the revision
/// `last` at the time `written`.
///
/// Usually, this is the revision of a cluster that has written at the highest rate since 2025. It
/// depends only on the clock, so it also exceeds the revisions of clusters from earlier restores.
/// If the data is ahead of that count, for example after `--bump-revision`, the count starts at
/// `last` and `written` instead.
fn revision_from_clock(last: u64, written: Duration, now: Duration) -> u64 {
    let revisions_since = |start: Duration| {
        let elapsed = now.saturating_sub(start.max(CLOCK_MIN));
        u64::try_from(elapsed.as_micros() * REVISIONS_PER_SECOND / 1_000_000).unwrap_or(u64::MAX)
    };
    revisions_since(CLOCK_MIN).max(last.saturating_add(revisions_since(written)))
}

#[cfg(test)]
mod tests {
    use raftkv_log::{MemberId, PeerUrl};
    use raftkv_store::backup::StateBuilder;

    use super::*;

    fn time(seconds: u64) -> Duration {
        CLOCK_MIN + Duration::from_secs(seconds)
    }

    fn state(revision: u64, written: Duration) -> State {
        let mut builder = StateBuilder::new(1, 0, written.as_millis() as u64);
        builder.add_revision(revision, &[]);
        builder.finish()
    }

    fn restored(last: u64, written: u64, now: u64) -> u64 {
        first_revision(&state(last, time(written)), FirstRevision::FromClock, time(now)).unwrap()
    }

    #[test]
    fn revision_depends_only_on_the_clock() {
        for (last, written) in [(7, 1), (900_000, 9), (7, 99)] {
            assert_eq!([10, 11].map(|now| restored(last, written, now)), [1_000_000, 1_100_000]);
        }
        assert!(restored(7, 1, 31 * 366 * 86_400) < 10_u64.pow(14));
    }

    #[test]
    fn bumped_data_counts_from_its_own_revision() {
        assert_eq!(restored(5_000_000, 8, 10), 5_200_000);
        assert_eq!(restored(950_000, 8, 10), 1_150_000);
        assert_eq!(restored(99_999_999_799_999, 8, 10), 99_999_999_999_999);
        assert_eq!(restored(1_735_689_610_000_000, 8, 10), 1_735_689_610_200_000);
    }

    #[test]
    fn wrong_clock_needs_explicit_bump() {
        let wrong = [(7, Duration::from_secs(60)), (1 << 47, CLOCK_MIN / 2), (900_000, time(8)), (7, 30 * CLOCK_MIN)];
        for (last, now) in wrong {
            assert!(first_revision(&state(last, time(9)), FirstRevision::FromClock, now).is_err(), "{last} at {now:?}");
            assert_eq!(first_revision(&state(last, time(9)), FirstRevision::BumpBy(5), now).unwrap(), last + 5);
        }
        assert!(first_revision(&state(7, time(9)), FirstRevision::BumpBy(u64::MAX), time(10)).is_err());
    }

    #[test]
    fn copied_etcd_snapshot_still_raises_the_revision() {
        let copied = state(9 * 10_u64.pow(13), UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(1));
        let dir = tempfile::tempdir().unwrap();
        let own = Member { id: MemberId(1), urls: vec![PeerUrl::default()] };
        let summary = restore_etcd(copied, Vec::new(), dir.path(), own, FirstRevision::FromClock).unwrap();
        assert!(summary.ends_with("revision 90001000000000"), "{summary}");
    }

    #[test]
    fn bump_for_etcd_allows_an_hour_of_writes() {
        let bump = bump_for_etcd(&state(9 * 10_u64.pow(13), UNIX_EPOCH.elapsed().unwrap())).unwrap();
        assert!((360_000_000..400_000_000).contains(&bump), "{bump}");
    }
}
