//! What an administrator does with files while no member uses them: restore a backup, rescue a lost
//! cluster, and see what a file holds.

mod inspect;

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftkv_log::cluster::Member;
use raftkv_log::replica::StartError;
use raftkv_log::replica::rescue::{self, Saved, Unused};
use raftkv_log::wal::{self, identity};

pub use self::inspect::{Findings, inspect};
use raftkv_kv::store::{InvalidSnapshot, State, read_revision};

/// Why nothing was done.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "{} has files of a member; choose another directory, or delete it if it is left from an interrupted restore",
        .0.display()
    )]
    InUse(PathBuf),
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error("{} is not a file; a backup that comes through a pipe must be saved first", .0.display())]
    NotAFile(PathBuf),
    #[error("{} is a part of a log; inspect the data directory that has it", .0.display())]
    PartOfLog(PathBuf),
    #[error(
        "{} belongs to user {uid}, who could not read the new files; run this command with: sudo -u '#{uid}'",
        data_dir.display()
    )]
    OtherUser { data_dir: PathBuf, uid: u32 },
    #[error(transparent)]
    SnapshotReader(#[from] InvalidSnapshot),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Wal(#[from] wal::Error),
}

/// What a new cluster starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    pub keys: usize,
    pub leases: usize,
    /// The revision of the new store.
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
    rescue::verify_backup(backup)?;
    let (_, image) = rescue::open_data(backup)?;
    Ok(read_revision(image)?)
}

/// Makes the data directory of a new cluster from a backup. `own` is its only member.
pub fn restore(backup: &Path, data_dir: &Path, own: Member, skipped_revisions: u64) -> Result<Summary, Error> {
    if backup.exists() && !backup.is_file() {
        return Err(Error::NotAFile(backup.to_owned()));
    }
    if [identity::IDENTITY, identity::LOG_DIR, identity::SNAPSHOT_DIR].iter().any(|name| data_dir.join(name).exists()) {
        return Err(Error::InUse(data_dir.to_owned()));
    }
    let Saved { meta, state, .. } = rescue::read_backup::<State>(backup)?;
    let state = in_new_cluster(&state.state(), skipped_revisions)?;
    rescue::found(data_dir, own, &meta, &state, Vec::new())?;
    Ok(Summary::of(&state))
}

/// Returns a copy of the state that can continue in a new store.
fn in_new_cluster(state: &State, skipped_revisions: u64) -> Result<State, Error> {
    let mut state = state.clone();
    state.begin_new_cluster(skipped_revisions, getrandom::u64().map_err(wal::Error::Random)?);
    Ok(state)
}

/// The last member of a cluster that has lost its majority.
pub struct Survivor {
    directory: Unused,
    pub saved: Saved<State>,
}

impl Survivor {
    /// Completes an earlier rescue that was interrupted. Returns where the old files are, if there
    /// was one.
    pub fn finish(data_dir: &Path) -> Result<Option<PathBuf>, Error> {
        Ok(rescue::finish(data_dir)?)
    }

    /// Reads everything that the directory has. Fails while a member uses it.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        if !data_dir.exists() {
            return Err(Error::Missing(data_dir.to_owned()));
        }
        if let Ok(file) = data_dir.join(identity::IDENTITY).metadata()
            && file.uid() != rustix::process::geteuid().as_raw()
        {
            return Err(Error::OtherUser { data_dir: data_dir.to_owned(), uid: file.uid() });
        }
        let directory = Unused::open(data_dir)?;
        let saved = directory.save()?;
        Ok(Survivor { directory, saved })
    }

    pub fn member(&self) -> u64 {
        self.directory.identity.member
    }

    /// Founds a new cluster in the directory. Returns where the old files are now.
    pub fn rescue(&self, skipped_revisions: u64) -> Result<(Summary, PathBuf), Error> {
        let state = in_new_cluster(&self.saved.state.state(), skipped_revisions)?;
        let old = self.directory.replace(&self.saved, &state)?;
        Ok((Summary::of(&state), old))
    }
}
