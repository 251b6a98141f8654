//! Writes the data directory of a restored or recovered cluster. The caller must hold the
//! directory's lock.
//!
//! The new cluster has one member and a new cluster ID. Its directory holds a snapshot of the
//! state, and an empty log that begins after it. During a restore, the file
//! `mark.unfinished-restore` keeps members from starting there.

use std::path::Path;
use std::sync::Arc;

use raft::eraftpb::HardState;
use raftkv_cluster::{ClusterId, Member, bootstrap_hash};
use raftkv_wal as wal;
use raftkv_wal::disk::Disk;
use raftkv_wal::identity::{DirectoryIdentity, IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use raftkv_wal::mark::Mark;
use raftkv_wal::set_aside::SET_ASIDE;
use raftkv_wal::snapshot::{Meta, Snapshots};
use raftkv_wal::{Append, Wal, set_aside};

use crate::data_dir::Salvaged;
use crate::options::StartError;
use crate::seen::SeenRequests;
use crate::state_machine::StateMachine;

/// Where and when a new cluster is created.
pub struct NewCluster<'a> {
    pub disk: Arc<dyn Disk>,
    pub data_dir: &'a Path,
    pub segment_bytes: u64,
    pub now_micros: u64,
}

impl NewCluster<'_> {
    /// Keeps members from starting in the directory until [`Self::bootstrap`] succeeds, and deletes
    /// the remains of a failed restore.
    pub fn begin_restore(&self) -> Result<(), StartError> {
        if self.has_member()? {
            return Err(StartError::NotEmpty { data_dir: self.data_dir.to_owned() });
        }
        Ok(self.mark_and_clear()?)
    }

    /// Whether the directory holds a member's data. The remains of a failed restore do not count,
    /// nor does the identity file of a member that has never created its log.
    fn has_member(&self) -> Result<bool, wal::Error> {
        if Mark::list(self.disk.as_ref(), self.data_dir)?.contains(&Mark::UnfinishedRestore) {
            return Ok(false);
        }
        let has_files = |name| self.disk.list(&self.data_dir.join(name)).map(|files| !files.is_empty());
        Ok(has_files(LOG_DIR)?
            || has_files(SNAPSHOT_DIR)?
            || DirectoryIdentity::load(self.disk.as_ref(), self.data_dir)?.is_some_and(|identity| identity.has_log))
    }

    /// Marks the restore as unfinished, and empties the log and snapshot directories.
    fn mark_and_clear(&self) -> Result<(), wal::Error> {
        let NewCluster { disk, data_dir, .. } = self;
        Mark::UnfinishedRestore.set(disk.as_ref(), data_dir, "")?;
        // A restore writes the identity file last. So if that file exists, an operator may have put
        // a member's files back after the restore failed. Move the files aside instead of deleting
        // them.
        if disk.size(&data_dir.join(LOG_DIR).join(IDENTITY))?.is_some()
            || matches!(
                DirectoryIdentity::load(disk.as_ref(), data_dir),
                Ok(Some(DirectoryIdentity { has_log: true, .. }))
            )
        {
            set_aside::move_files(disk.as_ref(), data_dir, &data_dir.join(format!("{SET_ASIDE}-{}", self.now_micros)))?;
        }
        for dir in [LOG_DIR, SNAPSHOT_DIR].map(|name| data_dir.join(name)) {
            for name in disk.list(&dir)? {
                disk.remove(&dir.join(name))?;
            }
        }
        Ok(())
    }

    /// Creates the data directory of a new cluster from the state that was salvaged from the member
    /// with this `identity`.
    ///
    /// That member keeps its ID and URLs. The other members count as removed, so their IDs are
    /// never used again.
    pub fn recover<S: StateMachine>(
        &self,
        identity: &DirectoryIdentity,
        salvaged: &Salvaged<S>,
    ) -> Result<(), StartError> {
        let id = identity.member;
        let Salvaged { meta, state, .. } = salvaged;
        let own = meta.members.iter().find(|member| member.id == id).ok_or(StartError::NotListed { id })?;
        let lost = meta.members.iter().map(|member| member.id).filter(|other| *other != id);
        let meta = Meta { removed: meta.removed.iter().copied().chain(lost).collect(), ..meta.clone() };
        let replaces = identity.replaces.iter().copied().chain(meta.cluster_id).collect();
        Ok(self.bootstrap(own.clone(), &meta, state, replaces)?)
    }

    /// Creates the data directory of a new cluster whose only member starts from `state`.
    ///
    /// The log position and the removed IDs carry over from `from`. The members in `from` become
    /// *former members*, whose machines may join without being added first. Members of the clusters
    /// in `replaces` are told to stop.
    pub fn bootstrap<S: StateMachine>(
        &self,
        own: Member,
        from: &Meta,
        state: &S,
        replaces: Vec<ClusterId>,
    ) -> Result<(), wal::Error> {
        let NewCluster { ref disk, data_dir, segment_bytes, now_micros } = *self;
        let id = own.id;
        let initial_members = vec![own];
        let random = || disk.random().map(|number| number.max(1)).map_err(wal::Error::Random);
        let meta = Meta {
            index: from.index,
            term: from.term,
            cluster_id: ClusterId::new(random()?),
            command_format: from.command_format,
            removed: from.removed.clone(),
            former_members: from.members.clone(),
            ..Meta::bootstrap(&initial_members)
        };

        let options = wal::Options { dir: data_dir.join(LOG_DIR), segment_bytes };
        let (mut wal, _) = Wal::create(disk.clone(), &options, &initial_members, now_micros, Arc::default())?;
        let write_state = state.snapshot();
        // `SeenRequests` detects duplicate writes. It starts empty, because the new log has none of
        // the old writes, and so cannot contain duplicates of them.
        let seen = SeenRequests::default();
        let snapshots = Snapshots::open(disk.clone(), data_dir)?;
        snapshots.write(&meta, |out| {
            seen.write(out)?;
            write_state(out)
        })?;

        let hard_state = HardState { term: meta.term, commit: meta.index, ..HardState::default() };
        let snapshot = Some(meta.position());
        wal.append(&[Append { number: 1, snapshot, hard_state: Some(hard_state), ..Append::default() }])?;

        let identity = DirectoryIdentity {
            bootstrap_hash: bootstrap_hash(&initial_members),
            member: id,
            directory_id: random()?,
            // Startup recognizes a restored directory by this ID.
            cluster_id: meta.cluster_id,
            replaces,
            has_log: true,
        };
        identity.save(disk.as_ref(), &options.dir)?;
        identity.save(disk.as_ref(), data_dir)?;
        Ok(Mark::clear_all(disk.as_ref(), data_dir)?)
    }
}
