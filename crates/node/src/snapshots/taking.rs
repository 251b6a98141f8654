//! Takes this member's own snapshots, one at a time, and compacts the WAL behind them.
//!
//! A snapshot starts when three conditions hold: no other snapshot is running, the backoff after
//! the last attempt is over, and there is a [`Reason`].
//!
//! An entry is *published* once the node has passed it to the service.

use std::future::ready;

use raftkv_base::rare_paths::count_reached;
use raftkv_channels::WriteSnapshot;
use raftkv_cluster::health::SnapshotFailure;
use raftkv_cluster::status::SnapshotStatus;
use raftkv_cluster::{BOOTSTRAP, LogPosition, MemberId};
use raftkv_wal as wal;
use tracing::{info, warn};

use super::meta::{copy_state, meta_at};
use super::repair::Repair;
use super::retention::{Growth, LogRetention};
use super::tasks::{SnapshotTasks, Taken};
use crate::commits::Commits;
use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::membership::members::Members;
use crate::timer::Tick;

/// Ticks before a failed snapshot is retried. On a full disk, a write that frees space also
/// triggers a retry.
const RETRY_TICKS: u64 = 100;

/// On a full disk, the backoff after a snapshot is this many ticks plus `FULL_FACTOR` times the
/// snapshot's duration. Otherwise every deletion could trigger a snapshot.
const FULL_TICKS: u64 = 10;
const FULL_FACTOR: u64 = 10;

/// This member's newest snapshot, and the attempt to take the next one.
pub struct LocalSnapshots {
    id: MemberId,
    /// Whether this member is temporary. A temporary member never restarts, so its snapshots omit
    /// the state. It takes them only to be able to compact the log.
    is_temporary: bool,
    pub(super) retention: LogRetention,
    /// The position of the snapshot that a restart would load.
    pub(super) newest: LogPosition,
    /// Index of the last entry compacted on disk.
    pub(super) log_base: u64,
    /// Whether there may be snapshot files before the newest one.
    has_older_files: bool,
    /// The size of the segments that are kept only for followers.
    retained_bytes: u64,
    /// Writes replayed or published since startup.
    writes: u64,
    /// Size of the log after the last snapshot, as of startup.
    pub(super) recovered_bytes: u64,

    pub(super) running: Option<SnapshotAttempt>,
    /// The end of the backoff that follows a failed attempt, or a snapshot or compaction on a full
    /// disk.
    paused_until: Tick,
    pub(super) triggers: Triggers,
    pub(super) repair: Repair,
    /// The highest index that an operator has asked a snapshot to include, or 0.
    requested_index: u64,
    /// Why the last attempt failed.
    pub(super) error: Option<SnapshotFailure>,
}

/// Why a snapshot is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// A [`Repair`] needs it. The snapshot replaces all older files.
    Repair,
    /// The disk is full, and the state may have shrunk. The snapshot replaces all older files.
    FullDisk,
    /// The log has grown enough, as [`LogRetention`] decides.
    LogGrowth,
    /// An operator has asked for a snapshot, or for an erasure of the files.
    Requested,
    /// The last attempt failed.
    Retry,
    /// A temporary member has received the leader's state in a large file, which it will never read
    /// again. The member replaces that file with a snapshot of its own, which contains no state.
    ReceivedFile,
}

/// The events since the last attempt that make another snapshot due. Each attempt clears them.
#[derive(Default)]
pub(super) struct Triggers {
    /// Whether a snapshot could make room on a full disk.
    may_free_space: bool,
    /// When the failed attempt is retried.
    pub(super) retry_at: Option<Tick>,
    /// See [`Reason::ReceivedFile`].
    has_received_file: bool,
}

/// A snapshot that is being written.
#[derive(Default)]
pub(super) struct SnapshotAttempt {
    /// The log growth that the snapshot covers.
    growth: Growth,
    started_at: Tick,
    /// Whether a snapshot from the leader has made this one unnecessary.
    pub(super) is_overtaken: bool,
}

/// The snapshot and log state at startup.
pub struct StartupSnapshot {
    pub retention: LogRetention,
    /// The position of the restored snapshot.
    pub newest: LogPosition,
    /// Log growth since the restored snapshot. Only applied writes count.
    pub log: Growth,
    /// The index of the last entry before the log.
    pub log_base: u64,
}

impl LocalSnapshots {
    pub(super) fn new(id: MemberId, origin: StartupSnapshot, is_temporary: bool) -> Self {
        LocalSnapshots {
            id,
            is_temporary,
            retention: origin.retention,
            newest: origin.newest,
            log_base: origin.log_base,
            has_older_files: true,
            retained_bytes: 0,
            writes: origin.log.writes,
            recovered_bytes: origin.log.bytes,
            running: None,
            paused_until: Tick::START,
            triggers: Triggers { may_free_space: true, ..Triggers::default() },
            repair: Repair::NotNeeded,
            requested_index: 0,
            error: None,
        }
    }

    pub fn status(&self) -> SnapshotStatus {
        let has_snapshot = self.newest.index > BOOTSTRAP.index;
        let index = if has_snapshot { self.newest.index } else { 0 };
        let error = self.error.as_ref().map(|error| error.message.clone());
        SnapshotStatus { index, log_from: self.log_base + 1, error }
    }

    /// Returns the snapshot that a restart would load, or `None` while a repair replaces it.
    pub fn snapshot_to_verify(&self) -> Option<LogPosition> {
        let is_being_replaced = self.repair.is_pending() && self.running.is_some();
        if is_being_replaced { None } else { Some(self.newest) }
    }

    /// Counts committed writes toward the next snapshot.
    pub fn count_published(&mut self, writes: u64) {
        self.writes += writes;
    }

    /// Records that a write on a full disk may have shrunk the state.
    pub fn note_free_space(&mut self) {
        self.triggers.may_free_space = true;
    }

    /// Makes a snapshot due, unless the newest one includes the published entry at `index`.
    pub(super) fn request(&mut self, index: u64) {
        self.requested_index = self.requested_index.max(index);
    }

    fn log_growth(&self, core: &Core) -> Growth {
        Growth { writes: self.writes, bytes: self.recovered_bytes + core.appended_bytes() }
    }

    /// Starts a snapshot at the published index if one is due.
    pub(super) fn take_if_due<A: 'static>(
        &mut self,
        core: &Core,
        members: &Members,
        commits: &mut Commits<A>,
        wal: &DurableLog,
        tasks: &mut SnapshotTasks,
        now: Tick,
    ) {
        // Keep the trigger set while the disk has space, so that one snapshot starts as soon as the
        // disk becomes full.
        if !wal.is_full() {
            self.triggers.may_free_space = true;
        }
        // While a received snapshot is being made durable, raft is ahead of the published index.
        if core.is_restoring() || self.running.is_some() || now < self.paused_until {
            return;
        }

        // Compacting the log up to the last snapshot may free enough space.
        if wal.is_full() && self.log_base < self.newest.index {
            count_reached("snapshot: a full log is compacted first");
            self.compact(self.newest, wal);
            self.paused_until = now + FULL_TICKS;
            return;
        }

        let index = commits.published();
        self.retention.free_bytes = wal.free_bytes().saturating_add(self.retained_bytes);
        let Some(reason) = self.reason(index, core, members, wal, now) else { return };
        self.triggers = Triggers::default();
        self.running = Some(SnapshotAttempt { growth: self.log_growth(core), started_at: now, is_overtaken: false });

        // Files older than the previous snapshot are purged before the write, to make room. During
        // a repair, the previous snapshot may be corrupt. Index 0 then keeps all files until the
        // new snapshot is durable.
        let previous_index = if self.repair.is_pending() { 0 } else { self.newest.index };
        let keep = if wal.is_full() || reason == Reason::Repair { 1 } else { self.retention.policy().files };
        if self.is_temporary {
            let no_state: WriteSnapshot = Box::new(|_| Ok(()));
            tasks.take(ready((meta_at(index, core, members), no_state)), previous_index, 1);
        } else {
            tasks.take(copy_state(core, members, commits), previous_index, keep);
        }
    }

    /// Returns why a snapshot at `index` is due, if it is.
    fn reason(&self, index: u64, core: &Core, members: &Members, wal: &DurableLog, now: Tick) -> Option<Reason> {
        if self.repair.is_completed_by(index, core) {
            return Some(Reason::Repair);
        }
        // Only a repair needs a second snapshot of the same state.
        if index <= self.newest.index {
            return None;
        }

        // The members take large snapshots one after another, in the order of their IDs.
        let members_before = || members.iter().filter(|member| member.id < self.id).count() as u64;
        if wal.is_full() && self.triggers.may_free_space {
            Some(Reason::FullDisk)
        } else if !wal.is_full() && self.retention.is_due(self.log_growth(core), members_before) {
            Some(Reason::LogGrowth)
        } else if self.requested_index > self.newest.index {
            Some(Reason::Requested)
        } else if self.triggers.retry_at.is_some_and(|retry_at| retry_at <= now) {
            Some(Reason::Retry)
        } else if self.triggers.has_received_file {
            Some(Reason::ReceivedFile)
        } else {
            None
        }
    }

    /// Makes the snapshot that was just written the newest one, and compacts the WAL.
    ///
    /// Returns false if the snapshot is obsolete, because the leader has sent a newer one
    /// meanwhile.
    pub(super) fn on_success(&mut self, taken: Taken, core: &Core, wal: &DurableLog, now: Tick) -> bool {
        let Taken { position, size_bytes } = taken;
        let attempt = self.running.take().expect("a snapshot was being taken");
        info!(index = position.index, bytes = size_bytes, "snapshot taken");
        self.error = None;
        if wal.is_full() {
            self.paused_until = now + FULL_TICKS + attempt.pause_ticks(now);
        }

        if core.is_restoring() || position.index < self.newest.index {
            return false;
        }
        self.retention.on_snapshot(position.index, size_bytes, attempt.growth);
        self.retention.unreported_bytes = size_bytes.saturating_sub(self.retention.state_bytes);
        self.newest = position;
        self.has_older_files = true;

        let completes_repair = self.repair.is_completed_by(position.index, core);
        if completes_repair {
            self.repair = Repair::NotNeeded;
        }
        // Compact even if that drops no entry, because each compaction writes a checkpoint. With
        // the checkpoint, a restart does not need the segments that the snapshot covers.
        let base = if completes_repair || wal.is_full() { position } else { position.min(core.log_start()) };
        self.log_base = self.log_base.max(base.index);
        wal.compact(base);
        true
    }

    /// Deletes the snapshots before the newest one. Keeps them during a repair, because the newest
    /// snapshot may then be corrupt.
    pub(super) fn drop_older_files(&mut self, tasks: &mut SnapshotTasks) {
        if !self.repair.is_pending() && std::mem::take(&mut self.has_older_files) {
            count_reached("snapshot: older ones make room");
            tasks.purge(1, self.newest.index);
        }
    }

    /// Compacts the WAL to the start of the log, if that frees a segment.
    ///
    /// A compaction costs an fsync, so the WAL is not compacted each time the start of the log
    /// advances.
    pub(super) fn release_segments(&mut self, core: &Core, wal: &DurableLog) {
        let position = self.newest.min(core.log_start());
        if wal.reclaimable_bytes(self.log_base, position.index) > 0 {
            self.compact(position, wal);
        }
        self.retained_bytes = wal.reclaimable_bytes(self.log_base, self.newest.min(core.memory_start()).index);
    }

    /// Schedules the retry of a snapshot that could not be written.
    pub(super) fn on_failure(&mut self, error: &wal::Error, wal: &DurableLog, now: Tick) {
        let attempt = self.running.take().expect("a snapshot was being taken");
        // The service may abort an obsolete snapshot to free the old state. That does not count as
        // a failure.
        if attempt.is_overtaken {
            info!(%error, "canceled a snapshot that is no longer needed");
            return;
        }
        count_reached("snapshot: writing it fails");
        // Clear the operator's request, because the retry will take the snapshot. The request would
        // otherwise start the next attempt before the retry is due.
        self.requested_index = 0;
        if self.error.is_none() {
            warn!(%error, "cannot take a snapshot or purge old ones; the WAL keeps growing until the next attempt");
        }
        let state_error = if let wal::Error::SnapshotData(source) = error { Some(source.kind()) } else { None };
        self.error = Some(SnapshotFailure { message: error.to_string(), state_error });

        let pause_ticks = attempt.pause_ticks(now);
        let is_full = wal.is_full() || error.is_disk_full();
        self.paused_until = if is_full { now + FULL_TICKS + pause_ticks } else { now + RETRY_TICKS };
        self.triggers.retry_at = Some(now + RETRY_TICKS + pause_ticks);
    }

    /// Records that a snapshot from the leader has replaced the whole log.
    pub(super) fn on_installed(&mut self, position: LogPosition, size_bytes: u64, core: &Core) {
        self.triggers.has_received_file = self.is_temporary;
        self.retention.on_snapshot(position.index, size_bytes, self.log_growth(core));
        self.newest = position;
        self.has_older_files = true;
        self.log_base = position.index;
        // An earlier failure no longer blocks compaction. Clear the error here, because in an idle
        // cluster no retry would run and clear it.
        self.error = None;
        if let Some(attempt) = &mut self.running {
            attempt.is_overtaken = true;
        }
    }

    /// Drops the entries up to `position` from the WAL, if it still has any of them.
    pub(super) fn compact(&mut self, position: LogPosition, wal: &DurableLog) {
        if position.index > self.log_base {
            wal.compact(position);
            self.log_base = position.index;
        }
    }

    /// Panics unless a restart could load the newest snapshot and continue with the WAL.
    pub(super) fn check_invariants(&self, published: u64, tasks: &SnapshotTasks) {
        let newest = self.newest.index;
        assert!(self.log_base <= newest, "the WAL is compacted to {}, beyond snapshot {newest}", self.log_base);
        assert!(newest <= published, "snapshot {newest} is ahead of the published entry {published}");
        assert_eq!(self.retention.index(), newest, "the snapshot from which log growth counts");
        assert!(self.running.is_none() || tasks.count() > 0, "no task writes the snapshot in progress");
    }
}

impl SnapshotAttempt {
    /// Returns the extra backoff after an attempt that ends now. It is proportional to the
    /// attempt's duration.
    fn pause_ticks(&self, now: Tick) -> u64 {
        FULL_FACTOR * (now - self.started_at)
    }
}
