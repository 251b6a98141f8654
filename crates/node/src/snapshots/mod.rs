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
//! | `rewrite` | replaces all files on request, to erase deleted data |
//! | `sending` | retries the leader's transfers |
//! | `receiving` | installs a snapshot from the leader, or deletes it |
//! | `tasks`, `meta` | the background tasks and the metadata that these jobs share |
//!
//! This file has the steps that involve several of these parts.

pub(crate) mod meta;
mod receiving;
mod repair;
pub mod retention;
mod rewrite;
mod sending;
mod taking;
mod tasks;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::{Message, SnapshotMetadata};
use raftkv_base::rare_paths::count_reached;
use raftkv_channels as channel;
use raftkv_channels::usage::Usage;
use raftkv_cluster::MemberId;
use raftkv_wal as wal;
use raftkv_wal::snapshot::Snapshots;
use tokio::sync::oneshot;
use tokio::task::JoinError;
use tracing::info;

use self::meta::copy_state;
pub use self::meta::metadata;
use self::receiving::SnapshotReceiver;
use self::retention::{SnapshotPolicy, is_short_of_space, retained_bytes, retained_bytes_max};
use self::rewrite::Rewriter;
use self::sending::SnapshotSender;
use self::taking::LocalSnapshots;
pub use self::taking::StartupSnapshot;
pub use self::tasks::{Finished, Received};
use self::tasks::{SnapshotTasks, Taken};
use crate::commits::Commits;
use crate::core::Core;
use crate::disk::durable_log::DurableLog;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// Election timeouts for which the leader keeps entries for a member that sends no message.
const SLOW_TIMEOUTS: u64 = 10;

/// The parts of the node that handle snapshots.
pub struct Snapshotter {
    pub local: LocalSnapshots,
    pub sender: SnapshotSender,
    pub receiver: SnapshotReceiver,
    pub rewriter: Rewriter,
    tasks: SnapshotTasks,
    /// The pending snapshot requests: the index that the snapshot must include, and the reply
    /// channel of the waiting client.
    requests: Vec<(u64, oneshot::Sender<()>)>,
}

impl Snapshotter {
    pub fn new(
        id: MemberId,
        files: Arc<Snapshots>,
        origin: StartupSnapshot,
        tick: Duration,
        is_temporary: bool,
    ) -> Self {
        Snapshotter {
            local: LocalSnapshots::new(id, origin, is_temporary),
            sender: SnapshotSender::new(tick),
            receiver: SnapshotReceiver::default(),
            rewriter: Rewriter::default(),
            tasks: SnapshotTasks::new(files),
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

    /// Requests a snapshot that includes the published entry at `index`. Unlike a rewrite, this
    /// follows the normal retention policy.
    pub fn request(&mut self, index: u64, reply: oneshot::Sender<()>) {
        self.local.request(index);
        self.requests.retain(|(_, reply)| !reply.is_closed());
        self.requests.push((index, reply));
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

    /// Handles the result of [`Snapshotter::take_if_due`].
    pub fn on_taken(&mut self, result: Result<Taken, wal::Error>, core: &Core, wal: &DurableLog, now: Tick) {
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
        commits: &mut Commits<A>,
    ) {
        let has_begun = core.begin_snapshot_transfer(&message, commits.published());
        if has_begun {
            let state = copy_state(core, members, commits);
            self.tasks.copy(state, message, self.local.retention.file_bytes());
        }
    }

    /// Opens a snapshot from the leader, whose file is verified and durable.
    pub fn open(&mut self, message: Message) {
        self.receiver.open(message, &mut self.tasks);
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
    pub fn trim_log(
        &mut self,
        core: &mut Core,
        members: &Members,
        table: &PeerTable,
        wal: &DurableLog,
        usage: &Usage,
        now: Tick,
    ) {
        if core.is_restoring() {
            return;
        }
        let snapshot_bytes = self.local.retention.snapshot_bytes(usage);
        if self.local.running.is_none() {
            self.local.retention.state_bytes = snapshot_bytes;
        }
        let has_peers = members.iter().count() > 1;
        let needed_after = slowest_follower(core, members, table, now).unwrap_or(u64::MAX);
        core.trim(needed_after, if has_peers { retained_bytes(snapshot_bytes) } else { 0 });
        core.trim(u64::MAX, retained_bytes_max(snapshot_bytes));

        let disk = *usage.disk.lock();
        self.rewriter.is_short_of_space = disk.free_bytes < disk.needed_bytes;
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

    /// Takes the next steps of a rewrite. The rewrite keeps the entries that a reachable follower
    /// needs.
    pub fn advance_rewrite(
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
        self.rewriter.start_if_due(&self.local, wal, core.last_index(), replicated, now);
        let may_delete = self.rewriter.advance(&mut self.local, published, replicated, now);
        if may_delete {
            // Drop the old entries from memory too. A new member could otherwise still receive the
            // deleted data from there.
            core.shrink(self.local.retention.index().min(needed_after), 0);
            core.trim(needed_after, 0);
            let base = self.local.newest.min(core.log_start());
            self.local.compact(base, wal);
            self.rewriter.delete(base.index, &self.local, wal, &mut self.tasks);
        }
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
