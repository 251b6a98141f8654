//! Opens a member's data directory, and rebuilds the state from its snapshots and its log.
//!
//! The *identity* file names the member and the cluster that own the directory. A *mark* is a file
//! that declares the directory unsafe, for example after corruption. A marked member may *heal*: it
//! sets its files aside in a subdirectory, and rejoins under a new ID. To *salvage* is to read as
//! much as possible from files that may be corrupt.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use raftkv_base::blocking;
use raftkv_base::rare_paths::Threshold;
use raftkv_channels::usage::Usage;
use raftkv_cluster::health::DiskSpace;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::settings::{MemberSettings, Requirements, SharedSettings};
use raftkv_cluster::{BOOTSTRAP, ClusterId, LogPosition, Member, MemberId};
use raftkv_node::{Replay, SnapshotPolicy, Stopped};
use raftkv_wal as wal;
use raftkv_wal::disk::{Disk, DiskError};
use raftkv_wal::identity::{DirectoryIdentity, LOG_DIR, SNAPSHOT_DIR};
use raftkv_wal::mark::{Mark, Marked, Remedy, clear_reloaded, set_reloaded};
pub use raftkv_wal::set_aside::SET_ASIDE;
use raftkv_wal::snapshot::{Meta, Snapshots};
use raftkv_wal::{Options, Recovered, Scrubber, Wal, set_aside};
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::apply::Applier;
use crate::disk_usage::{dir_bytes, used_bytes};
use crate::options::StartError;
use crate::state_machine::StateMachine;

/// The interval between progress messages during startup.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A snapshot of this size takes seconds to read, so startup logs a message first.
const LARGE_BYTES: u64 = 64 << 20;

/// The [`ReplayHook`] runs after this many bytes of entries, or after `1 / HOOK_DIVISOR` of the
/// state's size if that is more. The hook runs less often for a larger state, because that state
/// takes longer to defragment.
const HOOK_BYTES_MIN: Threshold<u64> = Threshold { normal: 8 << 20, tiny: 1 << 10 };
const HOOK_DIVISOR: u64 = 4;

const MARK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often a member checks that its data directory was not replaced. The check needs no sync.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Where a data directory is, and how its log is written.
#[derive(Clone)]
pub struct DataDir {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    pub segment_bytes: u64,
    pub policy: SnapshotPolicy,
    pub replay_hook: Option<ReplayHook>,
    pub metrics: Arc<Metrics>,
}

/// A hook that runs at intervals while the log is replayed at startup. The server uses it to
/// defragment the store.
#[derive(Clone)]
pub struct ReplayHook(Arc<ChangeState>);

/// Takes the state as `Any`, because `DataDir` is not generic over the state machine.
type ChangeState = dyn Fn(&mut dyn Any) + Send + Sync;

impl ReplayHook {
    /// `hook` must not alter anything that a command, a reader or a snapshot can see. The replay
    /// panics if the member's state machine is not an `S`.
    pub fn new<S: StateMachine>(hook: impl Fn(&mut S) + Send + Sync + 'static) -> Self {
        ReplayHook(Arc::new(move |state| hook(state.downcast_mut().expect("the hook is for this state machine"))))
    }
}

/// An open data directory, with the state as of the last entry that is known to be committed.
pub struct Opened<S> {
    pub identity: DirectoryIdentity,
    pub wal: Wal,
    pub recovered: Recovered,
    pub snapshots: Arc<Snapshots>,
    /// The newest snapshot, or the synthetic one that every initial member starts from.
    #[cfg_attr(not(any(debug_assertions, feature = "testing")), expect(dead_code, reason = "the simulation reads it"))]
    pub meta: Meta,
    /// The log and the membership from which the node starts.
    pub replay: Replay,
    pub applier: Applier<S>,
}

impl<S: StateMachine> Opened<S> {
    /// Whether a restore or a disaster recovery created the directory.
    ///
    /// Only in those cases is the member the sole initial member, and also has a cluster ID in its
    /// identity file. A member that bootstraps has no cluster ID there, and a member that joins has
    /// other initial members.
    pub fn is_restored(&self) -> bool {
        let DirectoryIdentity { member: id, cluster_id, .. } = self.identity;
        cluster_id.is_some() && self.recovered.initial_members.iter().all(|member| member.id == id)
    }

    /// Whether the member enters an existing cluster without that cluster's state. The member is
    /// either joining, or is an initial member that has missed the bootstrap.
    pub fn is_new_member(&self) -> bool {
        let has_missed_bootstrap = self.identity.cluster_id.is_some() && self.replay.applied() == BOOTSTRAP.index;
        self.replay.is_joining() || has_missed_bootstrap
    }

    /// Returns the cluster's requirements if starting with the settings `own` would lower a
    /// cluster-wide limit. Only a voter's settings can do that. The requirements are based on the
    /// data in this directory.
    pub fn requirements_if_lowered(&self, own: &MemberSettings) -> Option<Requirements> {
        let settings = SharedSettings { own: own.clone(), ..self.replay.watch_settings().borrow().clone() };
        let requirements = self.applier.view().cells.to_node.usage.requirements(&settings);
        let is_voter = settings.voters.contains_key(&self.identity.member);
        (is_voter && !requirements.reductions(own).is_empty()).then_some(requirements)
    }
}

/// The state that can be recovered from a data directory.
#[derive(Debug)]
pub struct Salvaged<S> {
    pub(super) meta: Meta,
    /// The state after the last readable entry, committed or not.
    pub state: S,
    /// The errors from everything that was unreadable.
    pub corruption: Vec<wal::Error>,
    /// The member that the directory belongs to, unless its identity is lost.
    owner: Option<MemberId>,
}

impl<S> Salvaged<S> {
    /// Returns whether the directory's owner is known, and is in the member list. A disaster
    /// recovery requires both.
    pub fn lists_owner(&self) -> bool {
        self.meta.members.iter().any(|member| Some(member.id) == self.owner)
    }

    /// Returns the position of the last entry in the state.
    pub fn position(&self) -> LogPosition {
        self.meta.position()
    }

    /// Returns the ID of the cluster that the state belongs to.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.meta.cluster_id
    }

    /// Returns the members as of that entry.
    pub fn members(&self) -> &[Member] {
        &self.meta.members
    }
}

/// What can still be read about a healing member from its old files.
#[derive(Default)]
pub struct FormerMember {
    pub directory_id: Option<u64>,
    pub cluster_id: Option<ClusterId>,
    /// The other members in its log.
    pub peers: Vec<Member>,
}

/// The result of [`DataDir::rebuild`]. The fields are those of [`Opened`].
struct Rebuilt<S> {
    meta: Meta,
    replay: Replay,
    applier: Applier<S>,
}

impl DataDir {
    fn log(&self) -> Options {
        Options { dir: self.path.join(LOG_DIR), segment_bytes: self.segment_bytes }
    }

    /// Returns the identity that an earlier start has stored in the directory. Returns `None` if no
    /// earlier start got as far as contacting other members. Fails if the directory has a mark.
    pub fn identity(&self) -> Result<Option<DirectoryIdentity>, StartError> {
        if let Some(marked) = self.marked()? {
            return Err(wal::Error::Marked(marked).into());
        }
        let disk = self.disk.as_ref();
        let Some(identity) = DirectoryIdentity::load(disk, &self.path)? else { return Ok(None) };

        let log = self.log().dir;
        match (identity.has_log, Wal::exists(disk, &log)?) {
            (true, true) => Ok(Some(identity)),
            (true, false) => Err(wal::Error::LogMissing { log }.into()),
            // The member has crashed while creating the log, perhaps before it synced the
            // directory.
            (false, true) => {
                disk.sync_dir(&log).map_err(wal::Error::from)?;
                Ok(Some(identity.record_log(disk, &self.path)?))
            }
            (false, false) => Ok(None),
        }
    }

    /// Returns the identity of a directory without a log, and creates it if needed. The identity
    /// records the first cluster that the member has `seen`, so that the member does not bootstrap
    /// a new one after a restart.
    pub fn provisional_identity(&self, seen: Option<ClusterId>) -> Result<DirectoryIdentity, wal::Error> {
        self.check_no_log()?;
        match DirectoryIdentity::load(self.disk.as_ref(), &self.path)? {
            Some(identity) if identity.cluster_id.is_some() || seen.is_none() => {
                // The process that wrote the file may have failed before it synced the directory.
                self.disk.sync_dir(&self.path)?;
                Ok(identity)
            }
            // The bootstrap hash and the member ID are not known yet, so both are 0.
            _ => DirectoryIdentity::create(self.disk.as_ref(), &self.path, 0, MemberId(0), seen),
        }
    }

    /// Fails if a log has appeared in a directory that had none at startup. A member may wait a
    /// long time for its cluster. Without this check, it would then overwrite that log with a new
    /// one.
    fn check_no_log(&self) -> Result<(), wal::Error> {
        let log = self.log().dir;
        if Wal::exists(self.disk.as_ref(), &log)? { Err(wal::Error::ForeignFiles { path: log }) } else { Ok(()) }
    }

    /// Deletes a log that has no vote and no entry. The directory keeps its ID.
    pub fn discard_unused_log<S>(&self, opened: Opened<S>) -> Result<(), wal::Error> {
        let identity = DirectoryIdentity { has_log: false, ..opened.identity.clone() };
        let log = self.log().dir;
        drop(opened);
        identity.save(self.disk.as_ref(), &self.path)?;
        Wal::remove(self.disk.as_ref(), &log)?;
        info!("deleted an empty WAL left by an interrupted first start");
        Ok(())
    }

    /// Fails if the path no longer leads to the directory that the member has opened.
    pub fn check_path(&self) -> Result<(), wal::Error> {
        match self.disk.moved_dir() {
            Some(moved) => Err(wal::Error::DirectoryReplaced { dir: moved.path }),
            None => Ok(()),
        }
    }

    /// Like [`DataDir::check_path`], for a member that is starting. A changed path is tolerated if
    /// the opened directory has data, and the directory that is now at the path has none. Failing
    /// would be worse, because a restart would open the empty directory, and no longer find the
    /// data.
    pub fn check_path_at_startup(&self) -> Result<(), wal::Error> {
        let Some(moved) = self.disk.moved_dir() else { return Ok(()) };
        let has_data = Wal::exists(self.disk.as_ref(), &self.log().dir)? || self.has_set_aside()?;
        if has_data && !moved.has_other_store { Ok(()) } else { Err(wal::Error::DirectoryReplaced { dir: moved.path }) }
    }

    /// Repeats a `check` on a blocking thread until it fails.
    pub async fn watch(
        self,
        check: impl Fn(&DataDir) -> Result<(), wal::Error> + Clone + Send + 'static,
    ) -> wal::Error {
        loop {
            let dir = self.clone();
            let check = check.clone();
            if let Err(error) = blocking::run(move || check(&dir)).await {
                return error;
            }
            sleep(WATCH_INTERVAL).await;
        }
    }

    /// Monitors the opened files, and completes if another store has replaced them.
    ///
    /// Each check also updates what the node reports: the free disk space, the files that were set
    /// aside or that `find_copies` returns, and whether the opened files were moved or deleted.
    pub fn watch_files<S: StateMachine>(
        self,
        opened: &Opened<S>,
        find_copies: fn(&Path) -> Vec<PathBuf>,
    ) -> impl Future<Output = wal::Error> + use<S> {
        let identity = opened.identity.clone();
        let scrubber = Scrubber::new(&opened.wal, identity.clone());
        let checks = opened.applier.view().cells.to_node.checks.clone();
        let usage = opened.applier.view().cells.to_node.usage.clone();
        let check = move |dir: &DataDir| {
            let DataDir { disk, path, metrics, .. } = dir;
            // If a measurement fails, keep the previous value until the next check.
            if let Ok(space) = dir.measure_space(&usage) {
                metrics.disk_free_bytes.set(space.free_bytes.try_into().unwrap_or(i64::MAX));
                *usage.disk.lock() = space;
            }
            if let Ok(mut dirs) = set_aside::list(disk.as_ref(), path) {
                dirs.extend(find_copies(path));
                *checks.set_aside.lock() = dirs;
            }
            identity.check_owner(disk.as_ref(), path)?;
            // Another store may have been mounted since `check_owner`. The next check then stops the
            // member, and the advice to put the directory back would be wrong.
            let moved = disk.moved_dir().filter(|moved| !moved.has_other_store);
            *checks.moved_dir.lock() = moved.map(|moved| moved.path);
            checks.is_last_frame_lost.store(scrubber.is_last_frame_lost(), Relaxed);
            Ok(())
        };
        self.watch(check)
    }

    /// Measures the space that the member has, and estimates what it needs.
    fn measure_space(&self, usage: &Usage) -> Result<DiskSpace, DiskError> {
        let state_bytes = usage.state_bytes.load(Relaxed) + usage.history_bytes.load(Relaxed);
        // The snapshots of a temporary member omit the state, so they need no space for it.
        let snapshot_bytes = if self.disk.is_temporary() { 0 } else { state_bytes };
        let mut space = DiskSpace {
            free_bytes: self.disk.free_bytes(&self.path)?,
            needed_bytes: snapshot_bytes + self.segment_bytes,
            used_bytes: used_bytes(self.disk.as_ref(), &self.path)?,
            peak_bytes: self.policy.disk_bytes_max(snapshot_bytes, self.segment_bytes),
            shortfalls: 0,
        };
        // If the log has a volume of its own, only the snapshots count here.
        if self.disk.is_mount_point(&self.log().dir) {
            space.used_bytes = dir_bytes(self.disk.as_ref(), &self.path.join(SNAPSHOT_DIR))?;
            space.peak_bytes = 2 * snapshot_bytes;
        }
        if space.free_bytes.saturating_add(space.used_bytes) < space.peak_bytes {
            space.shortfalls = usage.disk.lock().shortfalls + 1;
        }
        Ok(space)
    }

    pub fn marked(&self) -> Result<Option<Marked>, wal::Error> {
        Ok(Marked::find(self.disk.as_ref(), &self.path)?)
    }

    /// Marks the directory as unsafe. Retries until that is durable, because the member must not
    /// exit without the mark.
    pub async fn mark(&self, mark: Mark, details: String) {
        loop {
            let DataDir { disk, path, .. } = self.clone();
            let text = format!("{details}\n");
            let Err(cause) = blocking::run(move || mark.set(disk.as_ref(), &path, &text)).await else { return };
            error!(%cause, "cannot mark the data directory as unsafe; retrying. Do not restart this member: {details}");
            sleep(MARK_RETRY_DELAY).await;
        }
    }

    /// Marks the directory as unsafe if the reason for the node's stop requires that.
    pub async fn mark_if_unsafe(&self, stopped: &Stopped, cluster_id: Option<ClusterId>) {
        // If the state in memory is corrupt, a restart reloads it from the disk. Only a repeated
        // fault marks the directory.
        if let Stopped::CorruptState { detail } = stopped {
            let DataDir { disk, path, .. } = self.clone();
            match blocking::run(move || set_reloaded(disk.as_ref(), &path)).await {
                // This is the first such fault.
                Ok(true) => {}
                Ok(false) => {
                    self.mark(Mark::Corrupt, format!("the integrity check failed again after a restart: {detail}"))
                        .await
                }
                Err(cause) => error!(
                    %cause,
                    "cannot record the failed integrity check on disk; if it fails again, this member will restart \
                     again instead of rejoining with fresh data"
                ),
            }
        }

        let Some(mark) = stopped.mark() else { return };
        // Without a cluster ID, the removal notice may have come from an older cluster.
        if mark == Mark::Removed && cluster_id.is_none() {
            return;
        }
        self.mark(mark, stopped.to_string()).await;
    }

    /// Whether the member has set its files aside before, and that copy still exists.
    pub fn has_set_aside(&self) -> Result<bool, wal::Error> {
        Ok(!self.disk.list(&self.path.join(SET_ASIDE))?.is_empty())
    }

    /// Returns the log or snapshot directory if it is a mount point, which cannot be moved.
    pub fn mount_point(&self) -> Option<PathBuf> {
        set_aside::mount_point(self.disk.as_ref(), &self.path)
    }

    /// Returns why the member cannot set its files aside, and what the operator must do.
    pub fn set_aside_obstacle(&self, mark: Mark) -> Result<Option<String>, wal::Error> {
        let copy = self.path.join(SET_ASIDE);
        // A second fault suggests a bad disk, which an operator must check. Being replaced by
        // another member does not count as a fault.
        if self.has_set_aside()?
            && mark != Mark::MemberReplaced
            && Mark::list(self.disk.as_ref(), &copy)? != [Mark::MemberReplaced]
        {
            return Ok(Some(format!(
                "{} still holds the files from an earlier repair; check the disk, then move or delete them",
                copy.display()
            )));
        }
        Ok(self.mount_point().map(|dir| {
            format!(
                "{} is a mount point, so this member cannot move it aside. Stop the member, move the contents of \
                 wal/ and snap/, the file `identity` and the mark.* files out of the data directory, and start again",
                dir.display()
            )
        }))
    }

    /// Reads the directory ID, the cluster ID and the peers from files that may be corrupt.
    pub fn former_member<S: StateMachine>(&self) -> Result<FormerMember, wal::Error> {
        let mut former = FormerMember::default();
        let mut own_id = None;
        match DirectoryIdentity::salvage(self.disk.as_ref(), &self.path) {
            Ok(Some(identity)) => {
                own_id = Some(identity.member);
                former.directory_id = Some(identity.directory_id);
                former.cluster_id = identity.cluster_id;
            }
            // An error that calls for a mark, such as corruption, is expected in these files.
            Err(error) if error.mark().is_none() => return Err(error),
            Ok(None) | Err(_) => {}
        }

        match self.salvage::<S>() {
            Ok(Salvaged { meta, .. }) => {
                // An initial member has its cluster ID only in its log.
                former.cluster_id = former.cluster_id.or(meta.cluster_id);
                former.peers = meta.members.into_iter().filter(|member| Some(member.id) != own_id).collect();
            }
            Err(error) => info!(%error, "cannot read the member list from the old data files"),
        }
        Ok(former)
    }

    /// Makes room for [`DataDir::set_aside`]: appends `boot` to the name of an earlier copy.
    pub fn rename_set_aside(&self, boot: u64) -> Result<(), wal::Error> {
        if self.has_set_aside()? {
            self.disk.rename(&self.path.join(SET_ASIDE), &self.path.join(format!("{SET_ASIDE}-{boot}")))?;
            self.disk.sync_dir(&self.path)?;
        }
        Ok(())
    }

    /// Moves the member's files and its marks to [`SET_ASIDE`], or completes an interrupted move.
    /// The data directory itself stays, because it may be a mount point.
    pub fn set_aside(&self) -> Result<(), wal::Error> {
        let disk = self.disk.as_ref();
        let target = self.path.join(SET_ASIDE);
        Mark::UnfinishedSetAside.set(disk, &self.path, "")?;
        set_aside::move_files(disk, &self.path, &target)?;
        for mark in Mark::list(disk, &self.path)?.into_iter().filter(|mark| mark.remedy() == Remedy::Heal) {
            disk.rename(&self.path.join(mark.file_name()), &target.join(mark.file_name()))?;
        }
        clear_reloaded(disk, &self.path)?;
        disk.sync_dir(&target)?;
        disk.sync_dir(&self.path)?;
        warn!(
            to = %target.display(),
            "moved the unusable data files aside; delete them once this member has rejoined"
        );
        Ok(Mark::clear_all(disk, &self.path)?)
    }

    /// Restores the newest intact snapshot in memory, and applies the later entries up to the first
    /// corruption, committed or not. The directory stays unchanged.
    pub fn salvage<S: StateMachine>(&self) -> Result<Salvaged<S>, StartError> {
        let DataDir { disk, path: data_dir, .. } = self;
        let (mut recovered, corruption) = Recovered::read(disk.clone(), &data_dir.join(LOG_DIR))?;
        let mut corruption: Vec<wal::Error> = corruption.into_iter().collect();
        // The state is the same for every member, so it can be read without the identity. Any
        // member ID will do, except the 0 of a member that waits for its cluster.
        let identity = DirectoryIdentity::salvage(disk.as_ref(), data_dir).unwrap_or_else(|error| {
            corruption.push(error);
            None
        });
        let owner = identity.as_ref().map(|identity| identity.member);
        let identity = identity.unwrap_or_default();
        let identity = DirectoryIdentity { member: identity.member.max(MemberId(1)), ..identity };

        let snapshots = Snapshots::open_read_only(disk.clone(), data_dir);
        let newest = newest_intact_snapshot(&snapshots, &mut corruption)?;
        let base = newest.as_ref().map_or(BOOTSTRAP, Meta::position);
        // The corruption may be in old segments that were kept only for followers. So try reading
        // only the log after the snapshot.
        if !corruption.is_empty()
            && recovered.entries.last() <= Some(base.index)
            && let Some(later) = Recovered::read_after(disk.clone(), &data_dir.join(LOG_DIR), base)?
        {
            recovered = later;
        }
        let continues = recovered.entries.continues(base);
        if !continues && newest.is_none() {
            return Err(wal::Error::SnapshotMissing { dir: data_dir.join(SNAPSHOT_DIR), index: base.index }.into());
        }
        // Report the gap if the log begins after the snapshot.
        let log_begins_after = match recovered.entries.last() {
            Some(last) => Some(last - recovered.entries.len()),
            None => recovered.compacted.map(|compacted| compacted.index),
        };
        if let Some(index) = log_begins_after
            && index > base.index
        {
            corruption.push(wal::Error::SnapshotMissing { dir: data_dir.join(SNAPSHOT_DIR), index });
        }
        if !continues {
            recovered.entries.clear();
        }

        // Treat every readable entry as committed.
        recovered.hard_state.commit = recovered.entries.last().unwrap_or(base.index);
        let Rebuilt { replay, applier, .. } = self.rebuild(&identity, &recovered, &snapshots, newest)?;
        if replay.applied() == BOOTSTRAP.index {
            return Err(StartError::NothingToResume { data_dir: data_dir.to_owned() });
        }
        Ok(Salvaged { meta: replay.meta(), state: applier.into_state(), corruption, owner })
    }

    /// Opens the existing log and snapshots, and rebuilds the state from them.
    pub fn recover<S: StateMachine>(
        &self,
        identity: DirectoryIdentity,
        now_micros: u64,
    ) -> Result<Opened<S>, StartError> {
        let (wal, recovered) = Wal::open(self.disk.clone(), &self.log(), now_micros, self.metrics.clone())?;
        let snapshots =
            Arc::new(Snapshots::open(self.disk.clone(), &self.path)?.checked_by(Applier::<S>::check_snapshot));
        let Rebuilt { meta, replay, applier } = self.load(&identity, &recovered, &snapshots)?;
        Ok(Opened { identity, wal, recovered, snapshots, meta, replay, applier })
    }

    /// Fails if [`DataDir::recover`] would fail because of these files. The check changes nothing
    /// in the directory, and ignores its marks.
    pub fn check_start<S: StateMachine>(&self) -> Result<(), StartError> {
        let identity = DirectoryIdentity::load(self.disk.as_ref(), &self.path)?;
        let identity = identity.ok_or_else(|| StartError::NothingToResume { data_dir: self.path.clone() })?;
        let log = self.log().dir;
        if !Wal::exists(self.disk.as_ref(), &log)? {
            return Err(wal::Error::LogMissing { log }.into());
        }
        let recovered = Recovered::read_needed(self.disk.clone(), &log)?;
        self.load::<S>(&identity, &recovered, &Snapshots::open_read_only(self.disk.clone(), &self.path)).map(drop)
    }

    /// Rebuilds the state from the log, and from the newest intact snapshot that the log continues.
    fn load<S: StateMachine>(
        &self,
        identity: &DirectoryIdentity,
        recovered: &Recovered,
        snapshots: &Snapshots,
    ) -> Result<Rebuilt<S>, StartError> {
        let base = recovered.compacted.unwrap_or(BOOTSTRAP);
        let last = recovered.entries.last().unwrap_or(base.index);
        let newest = snapshots.newest(base, last, |index| recovered.entries.term(index))?;
        self.rebuild(identity, recovered, snapshots, newest)
    }

    /// Restores a snapshot, or the initial state, and applies the entries after it that are known
    /// to be committed.
    fn rebuild<S: StateMachine>(
        &self,
        identity: &DirectoryIdentity,
        recovered: &Recovered,
        snapshots: &Snapshots,
        newest: Option<Meta>,
    ) -> Result<Rebuilt<S>, StartError> {
        let applier = Applier::new(S::initial(BOOTSTRAP.index));
        let (meta, snapshot_bytes) = match newest {
            Some(meta) => {
                let (_, mut data) = snapshots.read(meta.position())?;
                let bytes = data.size_bytes();
                if bytes >= LARGE_BYTES {
                    info!(index = meta.index, bytes, "reading the snapshot");
                }
                applier.restore(meta.index, &mut data)?;
                (meta, bytes)
            }
            None => (Meta { cluster_id: identity.cluster_id, ..Meta::bootstrap(&recovered.initial_members) }, 0),
        };
        if let Some(cluster_id) = meta.cluster_id {
            applier.identify(cluster_id);
        }

        let mut replay = Replay::new(identity.member, recovered, &meta, snapshot_bytes, self.policy.clone());
        self.apply_log(recovered, &mut replay, &applier)?;
        applier.set_joining(replay.is_joining());
        Ok(Rebuilt { meta, replay, applier })
    }

    /// Passes all entries to `replay`, and applies those that it returns as committed.
    fn apply_log<S: StateMachine>(
        &self,
        recovered: &Recovered,
        replay: &mut Replay,
        applier: &Applier<S>,
    ) -> Result<(), StartError> {
        let view = applier.view();
        let last = recovered.entries.last();
        let mut logged = Instant::now();
        let mut bytes_since_hook = 0;
        for entry in recovered.entries.read() {
            let entry = entry?;
            bytes_since_hook += entry.data.len() as u64;
            applier.apply(replay.take(entry)?)?;

            if let Some(ReplayHook(hook)) = &self.replay_hook
                && bytes_since_hook >= HOOK_BYTES_MIN.get().max(view.state().size_bytes() / HOOK_DIVISOR)
            {
                bytes_since_hook = 0;
                hook(&mut *view.state_mut());
            }
            if logged.elapsed() >= PROGRESS_INTERVAL {
                logged = Instant::now();
                info!(applied = replay.applied(), last, "replaying the WAL");
            }
        }
        Ok(())
    }

    /// Creates the directory of a member that starts for the first time. A joining member knows the
    /// `cluster_id`.
    pub fn create<S: StateMachine>(
        &self,
        bootstrap_hash: u64,
        id: MemberId,
        cluster_id: Option<ClusterId>,
        initial_members: &[Member],
        now_micros: u64,
    ) -> Result<Opened<S>, StartError> {
        self.check_no_log()?;
        let disk = self.disk.clone();
        let identity = DirectoryIdentity::create(disk.as_ref(), &self.path, bootstrap_hash, id, cluster_id)?;
        let (wal, recovered) =
            Wal::create(disk.clone(), &self.log(), initial_members, now_micros, self.metrics.clone())?;
        let identity = identity.record_log(disk.as_ref(), &self.path)?;
        // Keep a copy of the identity in the log directory. If the member crashes before this step,
        // the next start recreates the log, which is still unused.
        identity.save(disk.as_ref(), &self.log().dir)?;
        let snapshots = Arc::new(Snapshots::open(disk, &self.path)?.checked_by(Applier::<S>::check_snapshot));
        let Rebuilt { meta, replay, applier } = self.rebuild(&identity, &recovered, &snapshots, None)?;
        Ok(Opened { identity, wal, recovered, snapshots, meta, replay, applier })
    }
}

/// Returns the newest snapshot that passes verification. Adds the errors of newer ones to
/// `corruption`.
fn newest_intact_snapshot(snapshots: &Snapshots, corruption: &mut Vec<wal::Error>) -> Result<Option<Meta>, StartError> {
    for position in snapshots.list()?.into_iter().rev() {
        match snapshots.verify(position) {
            Ok(meta) => return Ok(Some(meta)),
            Err(error) => corruption.push(error),
        }
    }
    Ok(None)
}
