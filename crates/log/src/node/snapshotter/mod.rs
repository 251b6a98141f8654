//! Takes, sends and installs snapshots, and compacts the log behind them.
//!
//! The service returns a function that serializes its state. It runs on another thread, so writes
//! continue. The node adds the log position and the membership at that position.
//!
//! A member that needs a snapshot gets the current state, not the newest file. So a leader with a
//! full, hung or corrupt disk can still bring it up to date.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raft::eraftpb::{ConfState, Message, SnapshotMetadata};
use raftkv_base::blocking;
use raftkv_base::rare_paths::count_reached;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tracing::{info, warn};

use super::commits::Commits;
use super::core::{Core, raft_rs};
use super::durable_log::DurableLog;
use super::members::Members;
use super::peer_table::PeerTable;
use super::retention::{Growth, Retention};
use crate::channel::WriteSnapshot;
use crate::cluster::{BOOTSTRAP, LogPosition};
use crate::status::SnapshotStatus;
use crate::transport::OutgoingSnapshot;
use crate::wal;
use crate::wal::snapshot::{Meta, Snapshots};

/// Election timeouts for which a silent member counts as slow rather than down.
const SLOW_TIMEOUTS: u64 = 10;

/// Election timeouts after which a live member that accepts no entries gets a snapshot instead.
const STUCK_TIMEOUTS: u64 = 30;

/// Backoff after a failed transfer. It grows linearly up to the maximum.
const FAILURE_TICKS: u64 = 5;
const FAILURE_TICKS_MAX: u64 = 50;

/// Ticks before a failed snapshot is retried. On a full disk, a write that frees space also
/// triggers a retry.
const RETRY_TICKS: u64 = 100;

/// On a full disk, snapshots are `FULL_TICKS` plus `FULL_FACTOR` times their duration apart.
/// Otherwise every deletion could trigger one.
const FULL_TICKS: u64 = 10;
const FULL_FACTOR: u64 = 10;

/// A reader for the verified data in a snapshot file.
pub type SnapshotData = Box<dyn io::Read + Send>;

/// The result of a background snapshot task.
pub enum Finished {
    /// This member's own snapshot, and the size of its file.
    Taken(Result<(LogPosition, u64), wal::Error>),
    /// The state for a member, ready to be sent.
    Copied(Box<Message>, OutgoingSnapshot),
    Purged(Result<(), wal::Error>),
    /// Unused snapshots were deleted.
    Removed(Result<(), wal::Error>),
    /// A received snapshot, ready to be installed.
    Opened(Box<Message>, Result<Received, wal::Error>),
}

/// A snapshot file received from the leader.
pub struct Received {
    meta: Box<Meta>,
    size_bytes: u64,
    data: SnapshotData,
}

impl Received {
    /// Whether the file is the one that the leader's message describes.
    pub fn matches(&self, message: &Message) -> bool {
        let (announced, meta) = (message.get_snapshot().get_metadata(), &self.meta);
        (announced.index, announced.term, announced.get_conf_state()) == (meta.index, meta.term, &conf_state(meta))
    }
}

/// Tracks snapshots in progress and log retention.
pub struct Snapshotter {
    id: u64,
    files: Arc<Snapshots>,
    retention: Retention,
    /// The position of the newest snapshot file.
    newest: LogPosition,
    /// Writes published since startup.
    writes: u64,
    /// Size of the log after the last snapshot, as of startup.
    recovered_bytes: u64,
    /// Index of the last entry compacted on disk.
    log_base: u64,
    /// For the snapshot in progress, the log growth that it covers and its start tick.
    taking: Option<(Growth, u64)>,
    not_before: u64,
    /// The tick at which a failed snapshot is retried.
    retry_at: Option<u64>,
    /// Whether the state may have shrunk since the last snapshot.
    may_free_space: bool,
    /// While bad files are being replaced, the last entry in them.
    replace_through: Option<u64>,
    /// Why the last attempt to take a snapshot failed.
    error: Option<String>,
    /// A received snapshot that was passed to raft but is not durable in the log yet.
    received: Option<Received>,
    /// Received snapshots that raft may not use, and local ones that a received one has overtaken.
    maybe_unused: Vec<LogPosition>,
    /// Files of such snapshots are being removed.
    is_removing: bool,
    /// The members whose last transfer failed.
    failed: BTreeMap<u64, FailedTransfers>,
    work: JoinSet<Finished>,
}

/// Consecutive failed snapshot transfers to a member.
#[derive(Debug, Default, PartialEq)]
struct FailedTransfers {
    failures: u64,
    /// The tick at which raft learns of the last failure.
    report_at: u64,
}

/// The snapshot and log state at startup.
pub struct Origin {
    pub retention: Retention,
    /// The position of the restored snapshot.
    pub newest: LogPosition,
    /// Log growth since the restored snapshot. Only applied writes count.
    pub log: Growth,
    /// The index of the last entry before the log.
    pub log_base: u64,
}

impl Snapshotter {
    pub fn new(id: u64, files: Arc<Snapshots>, origin: Origin) -> Self {
        let Origin { retention, newest, log: Growth { writes, bytes: recovered_bytes }, log_base } = origin;
        Snapshotter {
            id,
            files,
            retention,
            newest,
            writes,
            recovered_bytes,
            log_base,
            taking: None,
            not_before: 0,
            retry_at: None,
            may_free_space: true,
            replace_through: None,
            error: None,
            received: None,
            maybe_unused: Vec::new(),
            is_removing: false,
            failed: BTreeMap::new(),
            work: JoinSet::new(),
        }
    }

    /// Waits for the next background task to finish.
    pub async fn done(&mut self) -> Option<Result<Finished, JoinError>> {
        self.work.join_next().await
    }

    pub fn status(&self) -> SnapshotStatus {
        let index = Some(self.retention.index()).filter(|index| *index > BOOTSTRAP.index).unwrap_or(0);
        SnapshotStatus { index, log_from: self.log_base + 1, error: self.error.clone() }
    }

    /// Returns the limit for the log entries in memory.
    pub fn memory_bytes_max(&self) -> u64 {
        self.retention.policy().memory_bytes_max
    }

    pub fn in_flight_bytes_max(&self) -> u64 {
        self.retention.policy().in_flight_bytes_max()
    }

    /// Returns the snapshot that a restart would load, or `None` while a repair replaces it.
    pub fn settled(&self) -> Option<LogPosition> {
        (self.replace_through.is_none() || self.taking.is_none()).then_some(self.newest)
    }

    /// Replaces all log segments and snapshots with a new snapshot, once their entries are applied.
    pub fn replace_files(&mut self, core: &Core, wal: &DurableLog) {
        if self.replace_through.is_none() {
            wal.retire_segments();
            self.replace_through = Some(core.last_index());
        }
    }

    /// Whether a snapshot at `index` replaces bad files.
    fn is_repair(&self, index: u64, core: &Core) -> bool {
        index > BOOTSTRAP.index && self.replace_through.is_some_and(|last| index >= last.min(core.last_index()))
    }

    pub fn count_published(&mut self, writes: u64) {
        self.writes += writes;
    }

    /// Records that a write on a full disk may have shrunk the state.
    pub fn note_free_space(&mut self) {
        self.may_free_space = true;
    }

    fn log(&self, core: &Core) -> Growth {
        Growth { writes: self.writes, bytes: self.recovered_bytes + core.appended_bytes() }
    }

    /// Starts a snapshot at the published index if one is due.
    ///
    /// On a full disk, a snapshot is due once, and again after each write that may have freed
    /// space. It then replaces all older files. A failed attempt is retried.
    pub fn take_if_due<A: 'static>(
        &mut self,
        core: &Core,
        members: &Members,
        commits: &mut Commits<A>,
        wal: &DurableLog,
        now: u64,
    ) {
        // Deletions from before the disk filled up count too.
        self.may_free_space |= !wal.is_full();
        // While a received snapshot is being made durable, raft is ahead of what is published.
        if core.is_restoring() || self.taking.is_some() || self.not_before > now {
            return;
        }
        // Compacting the log up to the last snapshot may free enough space.
        if wal.is_full() && self.compact(self.newest, wal) {
            count_reached("snapshot: a full log is compacted first");
            self.not_before = now + FULL_TICKS;
            return;
        }
        let index = commits.published();
        let is_repair = self.is_repair(index, core);
        if index <= self.newest.index && !is_repair {
            return;
        }
        let log = self.log(core);
        self.retention.free_bytes = wal.free_bytes();
        let members_before = || members.iter().filter(|member| member.id < self.id).count() as u64;
        let is_due = if wal.is_full() { self.may_free_space } else { self.retention.is_due(log, members_before, now) };
        if !is_due && !is_repair && self.retry_at.is_none_or(|at| at > now) {
            return;
        }
        self.may_free_space = false;
        self.retry_at = None;
        let copy = copy_state(core, members, commits);
        self.taking = Some((log, now));
        let files = self.files.clone();
        // The last snapshot may be the bad file. An older one must then stay until this one is durable.
        let last = if self.replace_through.is_some() { 0 } else { self.retention.index() };
        let keep = if wal.is_full() || is_repair { 1 } else { self.retention.policy().files };
        self.work.spawn(async move {
            let (meta, data) = copy.await;
            let taken = blocking::run(move || take(&files, last, meta, data, keep)).await;
            Finished::Taken(taken)
        });
    }

    /// Copies the state at the published index for the receiver of raft's snapshot `message`.
    pub fn copy_for<A: 'static>(
        &mut self,
        mut message: Message,
        core: &mut Core,
        members: &Members,
        commits: &mut Commits<A>,
    ) {
        if !core.begin_snapshot_transfer(&message, commits.published()) {
            return;
        }
        let copy = copy_state(core, members, commits);
        let files = self.files.clone();
        let about_bytes = self.retention.file_bytes();
        self.work.spawn(async move {
            let (meta, data) = copy.await;
            raft_rs::set_snapshot_metadata(&mut message, metadata(&meta));
            let write: WriteSnapshot = Box::new(move |out| files.send(&meta, out, data).map_err(io::Error::other));
            Finished::Copied(Box::new(message), OutgoingSnapshot { about_bytes, write })
        });
    }

    /// Handles the result of a local snapshot.
    pub fn on_taken(&mut self, taken: Result<(LogPosition, u64), wal::Error>, core: &Core, wal: &DurableLog, now: u64) {
        let (growth, start) = self.taking.take().expect("a snapshot was being taken");
        let is_full = wal.is_full() || taken.as_ref().is_err_and(wal::Error::is_disk_full);
        let pause = FULL_FACTOR * (now - start);
        if is_full {
            self.not_before = now + FULL_TICKS + pause;
        }
        let has_failed_before = self.error.is_some();
        self.error = taken.as_ref().err().map(ToString::to_string);
        match taken {
            Ok((position, bytes)) => {
                info!(index = position.index, bytes, "snapshot taken");
                // A snapshot that was received meanwhile is newer.
                if !core.is_restoring() && position.index >= self.retention.index() {
                    self.retention.on_snapshot(position.index, bytes, growth, now);
                    self.newest = position;
                    let is_repair = self.is_repair(position.index, core);
                    self.replace_through.take_if(|_| is_repair);
                    // Usually the entries in memory stay on disk, for slow followers after a restart.
                    let in_memory = if is_repair || wal.is_full() { self.newest } else { core.compacted_to() };
                    self.compact(self.newest.min(in_memory), wal);
                } else {
                    self.maybe_unused.push(position);
                }
            }
            Err(error) => {
                if !has_failed_before {
                    warn!(%error, "cannot take a snapshot or purge old ones: the log grows until the next attempt");
                }
                count_reached("snapshot: writing it fails");
                self.retry_at = Some(now + RETRY_TICKS + pause);
                if !is_full {
                    self.not_before = now + RETRY_TICKS;
                }
            }
        }
    }

    /// Handles the result of a transfer. Raft retries as soon as it learns of a failure, so
    /// failures are reported after a backoff.
    pub fn on_sent(&mut self, peer: u64, delivered: bool, core: &mut Core, now: u64) {
        if delivered {
            self.failed.remove(&peer);
            core.report_snapshot(peer, true);
            return;
        }
        let FailedTransfers { failures, report_at } = self.failed.entry(peer).or_default();
        count_reached("snapshot: a transfer fails");
        *failures += 1;
        *report_at = now + (*failures * FAILURE_TICKS).min(FAILURE_TICKS_MAX);
    }

    /// Retries the failed transfers that are due, and starts those for stuck members.
    pub fn tick(&self, core: &mut Core, members: &Members, table: &mut PeerTable, now: u64) {
        for (peer, _) in self.failed.iter().filter(|(_, failed)| failed.report_at == now) {
            core.report_snapshot(*peer, false);
        }
        Self::snapshot_stuck_members(core, members, table, now);
    }

    /// Makes raft send a snapshot to live members that accept no entries.
    ///
    /// A stuck member still responds to empty appends. If it does not, they are merely queued
    /// behind entries on a slow link.
    ///
    /// Its disk may be full, and deletions may since have shrunk the state enough for a snapshot to
    /// fit.
    fn snapshot_stuck_members(core: &mut Core, members: &Members, table: &mut PeerTable, now: u64) {
        for id in members.iter().map(|member| member.id) {
            let is_stuck = table.stalled_ticks(id, now) >= STUCK_TIMEOUTS * table.timeout_ticks();
            let responds = now - table.get(id).append_response_at <= table.timeout_ticks();
            if is_stuck
                && responds
                && let Some(reached) = core.reached(id)
            {
                info!(member = id, "the member is not accepting entries: sending a snapshot");
                // Without the next entry, raft has nothing else to send.
                core.shrink(reached + 1, 0);
                table.reset_stall(id);
            }
        }
    }

    /// Opens a received snapshot, whose file is verified and durable. It takes effect once the log
    /// records it.
    pub fn open(&mut self, message: Message) {
        let metadata = message.get_snapshot().get_metadata();
        let (index, term) = (metadata.index, metadata.term);
        self.maybe_unused.push(LogPosition { term, index });
        if self.is_removing {
            // This file may be among those being removed. The leader will resend it.
            return;
        }
        let files = self.files.clone();
        self.work.spawn(async move {
            let opened = blocking::run(move || files.read(index, term)).await;
            let received = opened.map(|(meta, data)| {
                let size_bytes = data.size_bytes();
                Received { meta: Box::new(meta), size_bytes, data: Box::new(data) }
            });
            Finished::Opened(Box::new(message), received)
        });
    }

    /// Whether a snapshot is being installed. Others are dropped meanwhile, and the leader retries.
    pub fn is_installing(&self) -> bool {
        self.received.is_some()
    }

    /// Keeps a received snapshot until raft has made it durable.
    pub fn install(&mut self, received: Received) {
        self.received = Some(received);
    }

    /// Removes received snapshots that raft ignored, and overtaken local ones.
    ///
    /// Waits until no snapshot task is running, so that none of the files is about to be installed
    /// or replaced by a local snapshot at the same position.
    pub fn drop_unused(&mut self, core: &Core) {
        if core.is_restoring() {
            return;
        }
        self.received = None;
        if !self.work.is_empty() {
            return;
        }
        let mut unused = std::mem::take(&mut self.maybe_unused);
        unused.retain(|snapshot| snapshot.index != self.retention.index());
        if unused.is_empty() {
            return;
        }
        count_reached("snapshot: an unused one is removed");
        self.is_removing = true;
        let files = self.files.clone();
        self.work.spawn(async move { Finished::Removed(blocking::run(move || files.remove(&unused)).await) });
    }

    /// Records that the unused snapshots have been removed.
    pub fn on_removed(&mut self) {
        self.is_removing = false;
    }

    /// Restores the membership and the service's state from the received snapshot, now durable.
    pub fn restore<A>(
        &mut self,
        metadata: &SnapshotMetadata,
        core: &mut Core,
        members: &mut Members,
        commits: &mut Commits<A>,
        now: u64,
    ) {
        let Received { meta, size_bytes, data } = self.received.take().expect("raft restores what was stepped");
        assert_eq!((meta.index, meta.term), (metadata.index, metadata.term), "the snapshot that raft restored");
        count_reached("snapshot: a received one is installed");
        info!(index = meta.index, "snapshot installed");
        members.restore(&meta);
        core.set_log_hash(meta.index, meta.log_hash);
        self.retention.on_snapshot(meta.index, size_bytes, self.log(core), now);
        self.newest = meta.position();
        self.log_base = meta.index;
        let files = self.files.clone();
        let keep = self.retention.policy().files;
        let index = meta.index;
        self.work.spawn(async move { Finished::Purged(blocking::run(move || files.purge(keep, index)).await) });
        commits.restore(meta.index, meta.cluster_id, data);
    }

    /// Returns the lowest index reached by a member that is up or receiving a snapshot.
    ///
    /// The entries after that snapshot must be retained, or the member would need another one.
    fn slowest_follower(&self, core: &Core, members: &Members, table: &PeerTable, now: u64) -> Option<u64> {
        let ids = members.iter().map(|member| member.id);
        let followers = ids.filter(|id| table.was_up_within(SLOW_TIMEOUTS, *id, now) || core.is_sending_snapshot(*id));
        followers.filter_map(|id| core.reached(id)).min()
    }

    /// Trims the in-memory log. Entries that a slow follower needs stay, up to `slow_bytes_max`.
    /// Beyond that, only those after the newest snapshot stay, up to `memory_bytes_max`.
    pub fn shrink_memory(&self, core: &mut Core, members: &Members, table: &PeerTable, published: u64, now: u64) {
        let policy = self.retention.policy();
        if core.log_memory_bytes() <= policy.memory_bytes() || core.is_restoring() {
            return;
        }
        let needed = self.slowest_follower(core, members, table, now).unwrap_or(published);
        core.shrink(published.min(needed), policy.memory_bytes());
        // Entries after the newest snapshot stay, or a slow follower could not catch up at all.
        core.shrink(self.retention.index(), policy.slow_bytes_max());
        // At the limit, it has to wait until the writes slow down.
        core.shrink(published, policy.memory_bytes_max);
    }

    /// Compacts the on-disk entries up to a position. Returns whether there were any.
    fn compact(&mut self, LogPosition { term, index }: LogPosition, wal: &DurableLog) -> bool {
        let is_longer = index > self.log_base;
        if is_longer {
            wal.compact(index, term);
            self.log_base = index;
        }
        is_longer
    }
}

/// Asks the service for its state at the published index.
fn copy_state<A>(
    core: &Core,
    members: &Members,
    commits: &mut Commits<A>,
) -> impl Future<Output = (Meta, WriteSnapshot)> + use<A> {
    let index = commits.published();
    let term = core.term_at(index).expect("the last entry applied is held");
    let log_hash = core.log_hash(index).expect("the last entry applied is held");
    let meta = members.meta(index, term, log_hash, core.conf_state());
    let (reply, data) = oneshot::channel();
    commits.request_snapshot(reply);
    async move {
        // The service only drops the request when the process exits.
        let Ok(data) = data.await else { return std::future::pending().await };
        (meta, data)
    }
}

/// Writes a snapshot and purges all but `keep` files. `last` is the previous snapshot's index.
fn take(
    files: &Snapshots,
    last: u64,
    meta: Meta,
    data: WriteSnapshot,
    keep: usize,
) -> Result<(LogPosition, u64), wal::Error> {
    // Keep the previous snapshot until the new one is durable.
    files.purge(keep, last)?;
    let bytes = files.write(&meta, data)?;
    files.purge(keep, meta.index)?;
    Ok((meta.position(), bytes))
}

/// Converts snapshot metadata to raft's type.
pub fn metadata(meta: &Meta) -> SnapshotMetadata {
    let mut metadata = SnapshotMetadata { index: meta.index, term: meta.term, ..SnapshotMetadata::default() };
    metadata.set_conf_state(conf_state(meta));
    metadata
}

/// Converts a snapshot's voters and learners to raft's type.
pub fn conf_state(meta: &Meta) -> ConfState {
    ConfState {
        voters: meta.voters.clone(),
        learners: meta.learners.clone(),
        voters_outgoing: meta.voters_outgoing.clone(),
        learners_next: meta.learners_next.clone(),
        auto_leave: meta.auto_leave,
        ..ConfState::default()
    }
}

#[cfg(test)]
mod tests;
