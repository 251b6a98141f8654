//! Works on data directories without a member that runs: finds out what can be saved, and founds a
//! new cluster with it.
//!
//! A cluster that has lost the majority of its members for good cannot continue: nobody can tell
//! which entries were committed. But one directory holds all entries that its member has
//! acknowledged. So an operator can found a new cluster with everything in it, committed or not,
//! and accept that newer writes may be missing.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raft::eraftpb::HardState;

use super::apply::{Applier, View};
use super::data_dir::DataDir;
use super::seen::SeenRequests;
use super::{StartError, now_micros};
use crate::cluster::{BOOTSTRAP, ClusterId, LogPosition, Member, bootstrap_hash};
use crate::node::Policy;
use crate::state_machine::StateMachine;
use crate::wal::disk::{Disk, DiskError, RealDisk};
use crate::wal::identity::{IDENTITY, Identity, LOG_DIR, Lock, SNAPSHOT_DIR, UNFINISHED_RECOVERY};
use crate::wal::snapshot::{Meta, SnapshotReader, Snapshots};
use crate::wal::{self, Append, Recovered, Wal};

/// The size of the first log segment of a new cluster.
const SEGMENT_BYTES: u64 = 64 << 20;

/// What can be saved of a member, or what a backup holds.
pub struct Saved<S> {
    /// The place in the log, and the members there.
    pub meta: Meta,
    pub state: View<S>,
    /// What cannot be read.
    pub corruption: Vec<wal::Error>,
}

/// A data directory that no member uses.
pub struct Unused {
    pub path: PathBuf,
    pub identity: Identity,
    _lock: Lock,
}

impl Unused {
    /// Locks the directory of a member. Fails while the member runs.
    pub fn open(path: &Path) -> Result<Self, StartError> {
        let lock = Lock::take(path)?;
        let Some(identity) = Identity::load(&RealDisk, path)?.filter(|identity| identity.member != 0) else {
            return Err(StartError::NothingToResume { data_dir: path.to_owned() });
        };
        Ok(Unused { path: path.to_owned(), identity, _lock: lock })
    }

    /// Returns the state with all entries that can be read, committed or not.
    pub fn save<S: StateMachine>(&self) -> Result<Saved<S>, StartError> {
        save(&self.path, &self.identity)
    }

    /// Founds a new cluster in this directory. Its only member has the ID and the URLs of this one,
    /// and tells the members of the lost cluster to stop.
    ///
    /// The old files move into a directory of their own, whose path is returned. After a crash,
    /// [`finish`] goes on.
    pub fn replace<S: StateMachine>(&self, saved: &Saved<S>, state: &S) -> Result<PathBuf, StartError> {
        let id = self.identity.member;
        let own = saved.meta.members.iter().find(|member| member.id == id).cloned();
        let own = own.ok_or(StartError::NotListed { id })?;
        // The IDs of the lost members are not used again.
        let lost = saved.meta.members.iter().map(|member| member.id).filter(|other| *other != id);
        let meta = Meta { removed: saved.meta.removed.iter().copied().chain(lost).collect(), ..saved.meta.clone() };
        for part in [SNAPSHOT_DIR, LOG_DIR].map(|name| self.path.join(name)) {
            check_can_move(&part)?;
        }
        let new = self.path.join(UNFINISHED_RECOVERY);
        if new.exists() {
            fs::remove_dir_all(&new).map_err(disk_error("remove", &new))?;
        }
        let replaces = self.identity.replaces.iter().copied().chain(meta.cluster_id).collect();
        found(&new, own, &meta, state, replaces)?;
        Ok(swap(&self.path)?)
    }
}

/// Completes a rescue that was interrupted. Returns where the old files are, or `None` if there was
/// none.
pub fn finish(data_dir: &Path) -> Result<Option<PathBuf>, wal::Error> {
    if !data_dir.join(UNFINISHED_RECOVERY).exists() || data_dir.join(IDENTITY).exists() {
        // It had not begun to replace anything.
        return Ok(None);
    }
    let _lock = Lock::take(data_dir)?;
    swap(data_dir).map(Some)
}

/// Puts the new cluster into the place of the old one. A crash leaves a directory that refuses to
/// start until this is repeated.
fn swap(data_dir: &Path) -> Result<PathBuf, wal::Error> {
    let new = data_dir.join(UNFINISHED_RECOVERY);
    // The nonce is new, so no earlier rescue has used this name.
    let directory_id = Identity::load(&RealDisk, &new)?.map_or(0, |identity| identity.directory_id);
    let old = data_dir.join(format!("old-cluster-{directory_id:016x}"));
    RealDisk.create_dir(&old)?;
    // Without its identity, the directory belongs to no member.
    for name in [IDENTITY, SNAPSHOT_DIR, LOG_DIR] {
        let (here, next) = (data_dir.join(name), new.join(name));
        if !next.exists() {
            // It has its place since an interrupted rescue.
            continue;
        }
        if here.exists() {
            RealDisk.rename(&here, &old.join(name))?;
            RealDisk.sync_dir(data_dir)?;
        }
        if name != IDENTITY {
            RealDisk.rename(&next, &here)?;
        }
    }
    RealDisk.sync_dir(data_dir)?;
    RealDisk.rename(&new.join(IDENTITY), &data_dir.join(IDENTITY))?;
    RealDisk.sync_dir(data_dir)?;
    fs::remove_dir_all(&new).map_err(disk_error("remove", &new))?;
    Ok(old)
}

/// Fails for a directory that is a disk of its own. The rescue could not move it, and would end in
/// the middle.
fn check_can_move(part: &Path) -> Result<(), wal::Error> {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    if part.exists() && device(part) != part.parent().and_then(device) {
        let reason = "it is a disk of its own; move its files into an ordinary directory of the same name first";
        return Err(disk_error("move", part)(io::Error::other(reason)));
    }
    Ok(())
}

/// Reads a backup.
pub fn read_backup<S: StateMachine>(file: &Path) -> Result<Saved<S>, StartError> {
    let (meta, mut image) = SnapshotReader::open(RealDisk.open(file).map_err(wal::Error::from)?, file)?;
    let applier = Applier::new(S::initial(BOOTSTRAP.index));
    applier.restore(meta.index, &mut image)?;
    Ok(Saved { meta, state: applier.view(), corruption: Vec::new() })
}

/// Opens a snapshot or a backup. Returns its description and the image of the state, which is
/// verified while it is read.
pub fn open_data(file: &Path) -> Result<(Meta, SnapshotReader), wal::Error> {
    let (meta, mut image) = SnapshotReader::open(RealDisk.open(file)?, file)?;
    SeenRequests::read(&mut image).map_err(wal::Error::SnapshotReader)?;
    Ok((meta, image))
}

/// Verifies a backup without restoring it.
pub fn verify_backup(file: &Path) -> Result<Meta, wal::Error> {
    let (meta, image) = SnapshotReader::open(RealDisk.open(file).map_err(wal::Error::from)?, file)?;
    image.verify()?;
    Ok(meta)
}

/// Makes the data directory of a new cluster. Its only member starts from the state, at the same
/// place in the log.
///
/// `from` describes the state. The IDs that it calls removed are never used again. The members of
/// the stores `replaces` are told to stop.
pub fn found<S: StateMachine>(
    data_dir: &Path,
    own: Member,
    from: &Meta,
    state: &S,
    replaces: Vec<ClusterId>,
) -> Result<(), StartError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let _lock = Lock::take(data_dir)?;
    let (id, initial_members) = (own.id, vec![own]);
    let random = || disk.random().map(|number| number.max(1)).map_err(wal::Error::Random);
    let meta = Meta {
        index: from.index,
        term: from.term,
        cluster_id: ClusterId::new(random()?),
        command_format: from.command_format,
        removed: from.removed.clone(),
        ..Meta::bootstrap(&initial_members)
    };
    // A log without an identity keeps a server from taking an unfinished directory for a new one.
    let options = wal::Options { dir: data_dir.join(LOG_DIR), segment_bytes: SEGMENT_BYTES };
    let (mut wal, _) = Wal::create(disk.clone(), &options, &initial_members, now_micros(), Arc::default())?;
    let image = state.snapshot();
    // The new log has none of the old writes, so none of them can come twice.
    let seen = SeenRequests::default();
    Snapshots::open(disk.clone(), data_dir)?.write(&meta, |out| seen.write(out).and_then(|()| image(out)))?;
    let hard_state = HardState { term: meta.term, commit: meta.index, ..HardState::default() };
    let snapshot = Some((meta.index, meta.term));
    wal.append(&[Append { number: 1, snapshot, hard_state: Some(hard_state), ..Append::default() }])?;
    let identity = Identity {
        bootstrap_hash: bootstrap_hash(&initial_members),
        member: id,
        directory_id: random()?,
        cluster_id: None,
        replaces,
        has_log: true,
        is_removed: false,
    };
    // Until now, the directory refuses to start.
    Ok(identity.save(disk.as_ref(), data_dir)?)
}

/// What a data directory has on the disk.
pub struct Contents {
    /// The first entry, and the last one with its term. `None` if there are none.
    pub entries: Option<(u64, LogPosition)>,
    pub segments: usize,
    /// Why no later entries can be read.
    pub corruption: Option<wal::Error>,
    /// Place and file of each snapshot, the oldest first.
    pub snapshots: Vec<(LogPosition, PathBuf)>,
}

/// Looks at the files of a data directory, without changing them.
pub fn contents(data_dir: &Path) -> Result<Contents, wal::Error> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let (Recovered { entries, segments, .. }, corruption) = Recovered::read(disk.clone(), &data_dir.join(LOG_DIR))?;
    let last = entries.last().map(|index| LogPosition { term: entries.term(index).unwrap_or(0), index });
    let entries = last.map(|last| (last.index + 1 - entries.len(), last));
    let snapshots = Snapshots::look(disk, data_dir);
    let found = snapshots.list()?.into_iter();
    let found = found.map(|(index, term)| (LogPosition { term, index }, snapshots.path(index, term)));
    Ok(Contents { entries, segments, corruption, snapshots: found.collect() })
}

/// Returns the newest snapshot that is intact, with the entries after it up to the first damage.
///
/// `identity` says whose directory this is. This changes nothing.
pub fn save<S: StateMachine>(data_dir: &Path, identity: &Identity) -> Result<Saved<S>, StartError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let (mut recovered, corruption) = Recovered::read(disk.clone(), &data_dir.join(LOG_DIR))?;
    let mut corruption: Vec<wal::Error> = corruption.into_iter().collect();
    let snapshots = Snapshots::look(disk.clone(), data_dir);
    let mut newest = None;
    for (index, term) in snapshots.list()?.into_iter().rev() {
        match snapshots.read(index, term).and_then(|(meta, image)| image.verify().map(|()| meta)) {
            Ok(meta) => {
                newest = Some(meta);
                break;
            }
            Err(error) => corruption.push(error),
        }
    }
    let base = newest.as_ref().map_or(BOOTSTRAP, |meta| LogPosition { term: meta.term, index: meta.index });
    let continues = recovered.entries.continues(base.index, base.term);
    if !continues && newest.is_none() {
        return Err(wal::Error::SnapshotMissing { dir: data_dir.join(SNAPSHOT_DIR), index: base.index }.into());
    }
    let before_entries = recovered.entries.last().map(|last| last - recovered.entries.len());
    if let Some(index) = before_entries.or(recovered.compacted.map(|(index, _)| index))
        && index > base.index
    {
        corruption.push(wal::Error::SnapshotMissing { dir: data_dir.join(SNAPSHOT_DIR), index });
    }
    if !continues {
        recovered.entries.clear();
    }
    recovered.hard_state.commit = recovered.entries.last().unwrap_or(base.index);
    let directory = DataDir {
        disk,
        path: data_dir.to_owned(),
        segment_bytes: SEGMENT_BYTES,
        policy: Policy::default(),
        metrics: Arc::default(),
    };
    let (_, replay, applier) = directory.restore(identity, &recovered, &snapshots, newest)?;
    if replay.applied() == BOOTSTRAP.index {
        return Err(StartError::NothingToResume { data_dir: data_dir.to_owned() });
    }
    Ok(Saved { meta: replay.meta(), state: applier.view(), corruption })
}

fn disk_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> wal::Error {
    move |source| wal::Error::Disk(DiskError { operation, path: path.to_owned(), source })
}
