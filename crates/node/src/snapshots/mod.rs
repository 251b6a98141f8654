//! Takes, sends and installs snapshots, and compacts the log behind them (Raft paper, section 7).
//!
//! The service returns a function that serializes its state. That function runs on another thread,
//! so writes continue. A snapshot is always of the *published* index: the last committed entry that
//! the node has passed to the service.
//!
//! | file | job |
//! |---|---|
//! | `taking` | takes this member's own snapshots, and compacts the WAL |
//! | `repair` | replaces corrupt files with a new snapshot |
//! | `erasure` | replaces all files on request, so that they hold no deleted data |
//! | `sending` | retries the leader's transfers |
//! | `receiving` | installs a snapshot from the leader, or deletes it |
//! | `tasks`, `meta` | the background tasks and the metadata that these jobs share |
//!
//! This file has the steps that involve several of these parts.

mod erasure;
pub(crate) mod meta;
mod receiving;
mod repair;
pub mod retention;
mod sending;
mod taking;
mod tasks;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{Entry, Message, SnapshotMetadata};
use raftkv_base::rare_paths::count_reached;
use raftkv_channels as channel;
use raftkv_channels::usage::Usage;
use raftkv_cluster::MemberId;
use raftkv_cluster::health::Symptom;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::SnapshotStatus;
use raftkv_transport::Peers;
use raftkv_wal as wal;
use raftkv_wal::snapshot::Snapshots;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tracing::{info, warn};

use self::erasure::Eraser;
use self::meta::copy_state;
pub use self::meta::metadata;
use self::receiving::SnapshotReceiver;
use self::retention::{SnapshotPolicy, is_short_of_space, retained_bytes, retained_bytes_max};
use self::sending::SnapshotSender;
use self::taking::LocalSnapshots;
pub use self::taking::StartupSnapshot;
pub use self::tasks::{Finished, Received};
use self::tasks::{SnapshotTasks, Taken};
use crate::Rules;
use crate::commits::Commits;
use crate::core::Core;
use crate::core::memory_log::entry_writes;
use crate::disk::durable_log::DurableLog;
use crate::integrity::Integrity;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// Election timeouts for which the leader keeps entries for a member that sends no message.
const SLOW_TIMEOUTS: u64 = 10;

/// The parts of the node that handle snapshots.
pub struct Snapshotter {
    local: LocalSnapshots,
    sender: SnapshotSender,
    receiver: SnapshotReceiver,
    eraser: Eraser,
    tasks: SnapshotTasks,
    /// The size of the state and the free disk space.
    usage: Arc<Usage>,
    /// The pending snapshot requests: the index that the snapshot must include, and the reply
    /// channel of the waiting client.
    requests: Vec<(u64, oneshot::Sender<()>)>,
}

impl Snapshotter {
    pub fn new(
        id: MemberId,
        files: Arc<Snapshots>,
        origin: StartupSnapshot,
        usage: Arc<Usage>,
        tick: Duration,
        is_temporary: bool,
    ) -> Self {
        Snapshotter {
            local: LocalSnapshots::new(id, origin, is_temporary),
            sender: SnapshotSender::new(tick),
            receiver: SnapshotReceiver::default(),
            eraser: Eraser::default(),
            tasks: SnapshotTasks::new(files),
            usage,
            requests: Vec::new(),
        }
    }

    /// Returns the limits for snapshots and for the log's memory.
    pub fn policy(&self) -> &SnapshotPolicy {
        self.local.retention.policy()
    }

    /// Waits for the next background task to finish.
    pub async fn done(&mut self) -> Option<Result<Finished, JoinError>> {
        self.tasks.next().await
    }

    /// Requests a snapshot that includes the published entry at `index`. Unlike an erasure, this
    /// follows the normal retention policy.
    pub fn request(&mut self, index: u64, reply: oneshot::Sender<()>) {
        self.local.request(index);
        self.requests.retain(|(_, reply)| !reply.is_closed());
        self.requests.push((index, reply));
    }

    /// Requests an erasure of this member's files. `reply` gets whether all older files are gone.
    pub fn request_erasure(&mut self, reply: oneshot::Sender<bool>) {
        self.eraser.request(reply);
    }

    /// Counts a published entry toward the next snapshot.
    pub fn on_published(&mut self, entry: &Entry, wal: &DurableLog, rules: &Rules) {
        self.local.count_published(entry_writes(entry));
        if wal.is_full() && rules.may_free_space(entry) {
            self.local.note_free_space();
        }
    }

    /// Starts a snapshot of this member's state if one is due, and responds to the requests for
    /// one.
    pub fn take_if_due<A: 'static>(
        &mut self,
        core: &Core,
        members: &Members,
        commits: &mut Commits<A>,
        wal: &DurableLog,
        now: Tick,
    ) {
        // Wait until unused files are deleted. One of them may have the same position as the new
        // snapshot, and thus the same file name.
        if self.receiver.is_removing() {
            return;
        }
        self.local.take_if_due(core, members, commits, wal, &mut self.tasks, now);

        // A request waits only while a snapshot is being written. It does not wait for the backoff
        // after a failure or on a full disk, because that could outlast the client's timeout.
        let local = &self.local;
        let is_done = |(index, _): &mut (u64, _)| *index <= local.newest.index || local.running.is_none();
        for (_, reply) in self.requests.extract_if(.., is_done) {
            channel::respond(reply, ());
        }
    }

    /// Handles the result of a background task.
    ///
    /// Returns a snapshot from the leader once its file is open, along with the leader's message.
    /// The caller validates both, and then calls [`Snapshotter::install`].
    pub fn on_finished(
        &mut self,
        finished: Finished,
        core: &Core,
        wal: &DurableLog,
        peers: &dyn Peers,
        metrics: &Metrics,
        now: Tick,
    ) -> Option<(Message, Received)> {
        match finished {
            Finished::Taken(taken) => {
                if taken.is_err() {
                    metrics.snapshot_failures.inc();
                }
                self.on_taken(taken, core, wal, now);
            }
            Finished::Copied(message, snapshot) => {
                // This member may have lost its leadership while the service made the copy.
                if core.awaits_transfer(&message) {
                    peers.send_snapshot(*message, snapshot);
                }
            }
            Finished::Removed(removed) => {
                self.receiver.on_removed();
                if let Err(error) = removed {
                    warn!(%error, "cannot remove unused snapshots; retrying after the next snapshot");
                }
            }
            Finished::Erased(deleted) => {
                let deleted = deleted.inspect_err(|error| warn!(%error, "cannot delete the old snapshots"));
                self.eraser.finish(deleted.unwrap_or(false));
            }
            Finished::Purged(Ok(())) => {}
            Finished::Purged(Err(error)) => {
                warn!(%error, "cannot purge old snapshots; retrying after the next snapshot")
            }
            // A further snapshot is dropped while one is being installed.
            Finished::Opened(_, Ok(_)) if self.receiver.is_installing() => {}
            Finished::Opened(message, Ok(received)) => return Some((*message, received)),
            Finished::Opened(message, Err(error)) => {
                warn!(from = message.from, %error, "cannot open the snapshot from the leader; waiting for another one")
            }
        }
        None
    }

    /// Handles the result of [`Snapshotter::take_if_due`].
    fn on_taken(&mut self, result: Result<Taken, wal::Error>, core: &Core, wal: &DurableLog, now: Tick) {
        match result {
            Ok(taken) => {
                let is_newest = self.local.on_success(taken, core, wal, now);
                if !is_newest {
                    self.receiver.note_overtaken(taken.position);
                }
            }
            Err(error) => self.local.on_failure(&error, wal, now),
        }
    }

    /// Copies the state for the follower to which raft's snapshot `message` is addressed.
    ///
    /// The follower gets the current state, not the newest snapshot file. So a leader with a full,
    /// hung or corrupt disk can still bring the follower up to date.
    pub fn copy_for<A: 'static>(
        &mut self,
        message: Message,
        core: &mut Core,
        members: &Members,
        table: &PeerTable,
        commits: &mut Commits<A>,
        now: Tick,
    ) {
        let to = MemberId(message.to);
        if table.get(to).health.is_hung {
            // A transfer to a hung follower would stall. Report it as failed right away, which
            // avoids copying the state.
            return self.on_sent(to, false, core, now);
        }
        let has_begun = core.begin_snapshot_transfer(&message, commits.published());
        if has_begun {
            let state = copy_state(core, members, commits);
            self.tasks.copy(state, message, self.local.retention.file_bytes());
        }
    }

    /// Handles the end of a transfer to a follower.
    pub fn on_sent(&mut self, follower: MemberId, is_delivered: bool, core: &mut Core, now: Tick) {
        self.sender.on_sent(follower, is_delivered, core, now);
    }

    /// Retries the transfers that have failed. Call it once per tick.
    pub fn retry_transfers(&mut self, core: &mut Core, members: &Members, table: &mut PeerTable, now: Tick) {
        self.sender.tick(core, members, table, now);
    }

    /// Opens a snapshot from the leader, whose file is verified and durable.
    pub fn open(&mut self, message: Message) {
        self.receiver.open(message, &mut self.tasks);
    }

    /// Passes a validated snapshot to raft, and keeps its file open for [`Snapshotter::restore`].
    pub fn install(&mut self, message: Message, received: Received, core: &mut Core) {
        self.receiver.install(received);
        core.step(message);
    }

    /// Deletes the snapshot files that were received or written, but never came into use.
    pub fn drop_unused(&mut self, core: &Core) {
        self.receiver.drop_unused(self.local.retention.index(), core, &mut self.tasks);
    }

    /// Restores the membership and the service's state from the received snapshot, now durable.
    pub fn restore<A>(
        &mut self,
        metadata: &SnapshotMetadata,
        core: &mut Core,
        members: &mut Members,
        commits: &mut Commits<A>,
    ) {
        let Received { meta, size_bytes, data } = self.receiver.finish(metadata);
        count_reached("snapshot: a received one is installed");
        info!(index = meta.index, "snapshot installed");

        members.restore(&meta);
        core.set_hashes(&meta);
        self.local.on_installed(meta.position(), size_bytes, core);
        self.tasks.purge(self.policy().files, meta.index);
        commits.restore(meta.index, meta.cluster_id, data);
    }

    /// Drops the applied entries from memory, except for the tail that is kept for followers.
    /// Returns whether any entry was dropped.
    pub fn shrink_memory(&self, core: &mut Core, published: u64) -> bool {
        let start = core.memory_start();
        if !core.is_restoring() {
            core.shrink(published, self.policy().tail_bytes());
        }
        // A full disk or a repair may have compacted the WAL beyond the start of memory.
        core.compact(self.local.log_base);
        core.memory_start() != start
    }

    /// Compacts the log by the rules in [`retention`], and then compacts the WAL to match. If disk
    /// space is short, this drops all entries and snapshots that a restart does not need.
    pub fn trim_log(&mut self, core: &mut Core, members: &Members, table: &PeerTable, wal: &DurableLog, now: Tick) {
        if core.is_restoring() {
            return;
        }
        let snapshot_bytes = self.local.retention.snapshot_bytes(&self.usage);
        if self.local.running.is_none() {
            self.local.retention.state_bytes = snapshot_bytes;
        }
        let has_peers = members.iter().count() > 1;
        let needed_after = slowest_follower(core, members, table, now).unwrap_or(u64::MAX);
        core.trim(needed_after, if has_peers { retained_bytes(snapshot_bytes) } else { 0 });
        core.trim(u64::MAX, retained_bytes_max(snapshot_bytes));

        let disk = *self.usage.disk.lock();
        // The size of an incoming snapshot is not known in advance. So the only sign that it needs
        // more space is that writing it has failed.
        let is_short =
            self.tasks.files.take_lack_of_space() || wal.is_full() || is_short_of_space(disk, wal.free_bytes());
        if is_short {
            core.compact(self.local.retention.index());
            self.local.drop_older_files(&mut self.tasks);
        }
        self.local.release_segments(core, wal);
    }

    /// Takes the next steps of an erasure. The erasure keeps the entries that a reachable follower
    /// needs.
    pub fn advance_erasure(
        &mut self,
        core: &mut Core,
        members: &Members,
        table: &PeerTable,
        wal: &DurableLog,
        published: u64,
        now: Tick,
    ) {
        if core.is_restoring() {
            return;
        }
        let needed_after = slowest_follower(core, members, table, now).unwrap_or(u64::MAX);
        let replicated = published.min(needed_after);
        let disk = *self.usage.disk.lock();
        let has_space = disk.free_bytes >= disk.needed_bytes;
        self.eraser.start_if_due(&self.local, wal, has_space, core.last_index(), replicated, now);
        let may_delete = self.eraser.advance(&mut self.local, published, replicated, now);
        if may_delete {
            // Drop the old entries from memory too. A new member could otherwise still receive the
            // deleted data from there.
            core.shrink(self.local.retention.index().min(needed_after), 0);
            core.trim(needed_after, 0);
            let base = self.local.newest.min(core.log_start());
            self.local.compact(base, wal);
            self.eraser.delete(base.index, &self.local, wal, &mut self.tasks);
        }
    }

    /// Begins a repair if a verification has just found a corrupt file. Otherwise starts the next
    /// verification if it is due.
    pub fn repair_or_verify<A>(
        &mut self,
        integrity: &mut Integrity,
        core: &Core,
        commits: &mut Commits<A>,
        wal: &DurableLog,
        now: Tick,
    ) {
        let needs_repair = integrity.collect_verification(now);
        if needs_repair {
            self.local.repair.begin(core, wal);
        } else if let Some(snapshot) = self.local.snapshot_to_verify() {
            integrity.verify_if_due(commits, snapshot, now);
        }
    }

    /// Describes the newest snapshot and the start of the log.
    pub fn status(&self) -> SnapshotStatus {
        self.local.status()
    }

    /// Returns the symptom of a failed snapshot, until a later snapshot succeeds.
    pub fn symptom(&self) -> Option<Symptom> {
        self.local.error.clone().map(Symptom::SnapshotFailed)
    }

    /// Panics if the snapshots are inconsistent with the log, or if a job waits for a task that
    /// does not exist.
    pub fn check_invariants(&self, core: &Core, published: u64) {
        self.local.check_invariants(published, &self.tasks);
        self.receiver.check_invariants(core, &self.tasks);
    }
}

/// Returns the lowest index reached by any follower that was recently reachable or is receiving a
/// snapshot. Returns `None` unless this member is the leader.
///
/// A follower that is receiving a snapshot needs the entries after that snapshot. If the leader
/// compacted them, the follower would need another snapshot.
fn slowest_follower(core: &Core, members: &Members, table: &PeerTable, now: Tick) -> Option<u64> {
    let ids = members.iter().map(|member| member.id);
    let followers =
        ids.filter(|id| table.was_reachable_within(SLOW_TIMEOUTS, *id, now) || core.is_sending_snapshot(*id));
    followers.filter_map(|id| core.reached(id)).min()
}
