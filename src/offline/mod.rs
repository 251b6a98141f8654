//! Operations on files that no running member uses: restore, disaster recovery and inspection.

mod inspect;

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftkv_kv::store::{InvalidSnapshot, State, read_revision};
use raftkv_log::offline::{self, LockedDir, Salvaged};
use raftkv_log::{Member, StartError, WalError};

pub use self::inspect::{Findings, inspect};

/// Why an offline operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error("{} is not a file; save a piped backup to a file first", .0.display())]
    NotAFile(PathBuf),
    #[error("{} is a WAL segment; inspect the data directory that contains it", .0.display())]
    WalSegment(PathBuf),
    #[error(
        "{} belongs to user {uid}, who could not read the new files; run this command with: sudo -u '#{uid}'",
        data_dir.display()
    )]
    OtherUser { data_dir: PathBuf, uid: u32 },
    #[error(transparent)]
    Snapshot(#[from] InvalidSnapshot),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Wal(#[from] WalError),
}

/// What a new cluster starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    pub keys: usize,
    pub leases: usize,
    /// The first revision of the new cluster.
    pub revision: u64,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { keys, leases, revision } = self;
        write!(f, "{keys} keys and {leases} leases at revision {revision}")
    }
}

impl Summary {
    fn of(state: &State) -> Self {
        Summary { keys: state.len(), leases: state.leases().len(), revision: state.revision() }
    }
}

/// Checks that a backup is intact, and returns its revision.
pub fn verify_backup(backup: &Path) -> Result<u64, Error> {
    offline::verify_snapshot(backup)?;
    Ok(read_revision(offline::open_snapshot(backup)?.data)?)
}

/// Creates the data directory of a new cluster from a backup. `own` is its only member.
pub fn restore(backup: &Path, data_dir: &Path, own: Member, skipped_revisions: u64) -> Result<Summary, Error> {
    if backup.exists() && !backup.is_file() {
        return Err(Error::NotAFile(backup.to_owned()));
    }
    let random = getrandom::u64().map_err(WalError::Random)?;
    let prepare = |state: &mut State| state.begin_new_cluster(skipped_revisions, random);
    Ok(Summary::of(&offline::restore(backup, data_dir, own, prepare)?))
}

/// A surviving member of a cluster that has lost quorum.
pub struct Survivor {
    directory: LockedDir,
    pub salvaged: Salvaged<State>,
}

impl Survivor {
    /// Reads all recoverable data. Fails if a running member uses the directory.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        if !data_dir.exists() {
            return Err(Error::Missing(data_dir.to_owned()));
        }
        if let Ok(file) = data_dir.join(offline::IDENTITY).metadata()
            && file.uid() != rustix::process::geteuid().as_raw()
        {
            return Err(Error::OtherUser { data_dir: data_dir.to_owned(), uid: file.uid() });
        }
        let directory = LockedDir::open(data_dir)?;
        let salvaged = directory.salvage()?;
        Ok(Survivor { directory, salvaged })
    }

    pub fn member(&self) -> u64 {
        self.directory.member()
    }

    /// Bootstraps a new cluster in the directory. Also returns where the old files were moved.
    pub fn recover(mut self, skipped_revisions: u64) -> Result<(Summary, PathBuf), Error> {
        self.salvaged.state.begin_new_cluster(skipped_revisions, getrandom::u64().map_err(WalError::Random)?);
        let old = self.directory.recover(&self.salvaged)?;
        Ok((Summary::of(&self.salvaged.state), old))
    }
}
