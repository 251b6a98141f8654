//! The follower's side of snapshot transfers.
//!
//! 1. The transport stores and verifies the file. [`SnapshotReceiver::open`] opens it.
//! 2. The node passes the leader's message to raft. [`SnapshotReceiver::install`] keeps the file
//!    open.
//! 3. Raft accepts the snapshot, and the WAL records it. [`SnapshotReceiver::finish`] returns the
//!    file, from which the service restores its state.
//!
//! Raft may also ignore the snapshot, for example if the follower has caught up meanwhile.
//! [`SnapshotReceiver::drop_unused`] then deletes the file.

use raft::eraftpb::{Message, SnapshotMetadata};
use raftkv_base::rare_paths::count_reached;
use raftkv_cluster::LogPosition;

use super::tasks::{Received, SnapshotTasks};
use crate::core::Core;

/// The received snapshots that are neither installed nor deleted yet.
#[derive(Default)]
pub struct SnapshotReceiver {
    /// The snapshot that was passed to raft, until its record in the WAL is durable.
    installing: Option<Received>,
    /// The files to delete, except for the one that becomes the newest snapshot.
    maybe_unused: Vec<LogPosition>,
    /// Whether a task is deleting unused files.
    is_removing: bool,
}

impl SnapshotReceiver {
    /// Starts to open the file that arrived with `message`.
    pub(super) fn open(&mut self, message: Message, tasks: &mut SnapshotTasks) {
        let metadata = message.get_snapshot().get_metadata();
        let position = LogPosition { term: metadata.term, index: metadata.index };
        self.maybe_unused.push(position);
        if self.is_removing {
            // The running task may delete this very file. The leader will send another snapshot.
            return;
        }
        tasks.open(position, message);
    }

    /// Whether a snapshot is being installed. The node drops further snapshots meanwhile.
    pub fn is_installing(&self) -> bool {
        self.installing.is_some()
    }

    /// Keeps the snapshot whose message the node is about to pass to raft.
    pub fn install(&mut self, received: Received) {
        self.installing = Some(received);
    }

    /// Returns the snapshot that raft has accepted, now that its record in the WAL is durable.
    pub(super) fn finish(&mut self, metadata: &SnapshotMetadata) -> Received {
        let received = self.installing.take().expect("raft restores what was stepped");
        let restored = LogPosition { term: metadata.term, index: metadata.index };
        assert_eq!(received.meta.position(), restored, "the snapshot that raft restored");
        received
    }

    /// Records that a received snapshot has made this member's own snapshot at `position` obsolete.
    pub(super) fn note_overtaken(&mut self, position: LogPosition) {
        self.maybe_unused.push(position);
    }

    /// Deletes the snapshots that raft ignored, or that a newer snapshot made obsolete. The
    /// snapshot at `newest_index` is in use, and stays.
    pub(super) fn drop_unused(&mut self, newest_index: u64, core: &Core, tasks: &mut SnapshotTasks) {
        if core.is_restoring() {
            return;
        }
        // Raft is not restoring, so it has ignored any snapshot that is still held here.
        self.installing = None;

        // Wait until no task is running. A task may be opening one of the files, or writing a
        // snapshot at the same position.
        if tasks.count() > 0 {
            return;
        }
        let mut unused = std::mem::take(&mut self.maybe_unused);
        unused.retain(|snapshot| snapshot.index != newest_index);
        if unused.is_empty() {
            return;
        }

        count_reached("snapshot: an unused one is removed");
        self.is_removing = true;
        tasks.remove(unused);
    }

    /// Whether a task is deleting unused snapshots.
    pub(super) fn is_removing(&self) -> bool {
        self.is_removing
    }

    /// Records that the task which deletes unused snapshots has ended.
    pub fn on_removed(&mut self) {
        self.is_removing = false;
    }

    /// Panics unless a received file is open exactly while raft restores a snapshot.
    pub(super) fn check_invariants(&self, core: &Core, tasks: &SnapshotTasks) {
        assert_eq!(self.is_installing(), core.is_restoring(), "whether the node and raft install a snapshot");
        assert!(!self.is_removing || tasks.count() > 0, "no task removes the unused snapshots");
    }
}
