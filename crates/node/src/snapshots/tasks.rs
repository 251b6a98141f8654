//! Runs the snapshotter's slow work in background tasks, because the node must never block.
//!
//! Each task ends with a [`Finished`], which the node's event loop receives.

use std::io;
use std::sync::Arc;

use raft::eraftpb::Message;
use raftkv_base::blocking;
use raftkv_channels::WriteSnapshot;
use raftkv_cluster::LogPosition;
use raftkv_transport::OutgoingSnapshot;
use raftkv_wal as wal;
use raftkv_wal::snapshot::{Meta, Snapshots};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};

use super::meta::{configuration, metadata};
use crate::core::raft_rs;

/// The running tasks, and the snapshot files that they work on.
pub struct SnapshotTasks {
    pub files: Arc<Snapshots>,
    running: JoinSet<Finished>,
}

/// The result of a task.
pub enum Finished {
    /// This member has written its own snapshot.
    Taken(Result<Taken, wal::Error>),
    /// The state for a follower is ready to be sent with this message.
    Copied(Box<Message>, OutgoingSnapshot),
    /// The snapshot that arrived with this message is ready to be installed.
    Opened(Box<Message>, Result<Received, wal::Error>),
    /// The oldest snapshots, beyond the number to keep, were deleted.
    Purged(Result<(), wal::Error>),
    /// Snapshots that never came into use were deleted, such as one that raft ignored.
    Removed(Result<(), wal::Error>),
    /// An erasure has deleted the older snapshots. The flag is true if no old WAL file remains and
    /// no incoming transfer was in progress.
    Erased(Result<bool, wal::Error>),
}

/// A durable snapshot file with this member's own state.
#[derive(Clone, Copy)]
pub struct Taken {
    pub position: LogPosition,
    pub size_bytes: u64,
}

/// A snapshot file received from the leader.
pub struct Received {
    pub meta: Box<Meta>,
    pub size_bytes: u64,
    /// Reads the service's state. The checksums are already verified.
    pub data: Box<dyn io::Read + Send>,
}

impl Received {
    /// Whether the file is the one that the leader's message describes.
    pub fn matches(&self, message: &Message) -> bool {
        let announced = message.get_snapshot().get_metadata();
        announced.index == self.meta.index
            && announced.term == self.meta.term
            && *announced.get_conf_state() == (&configuration(&self.meta)).into()
    }
}

impl SnapshotTasks {
    pub fn new(files: Arc<Snapshots>) -> Self {
        SnapshotTasks { files, running: JoinSet::new() }
    }

    /// Returns the number of tasks whose result the node has not received yet.
    pub fn count(&self) -> usize {
        self.running.len()
    }

    /// Waits for the next task to finish. Returns `None` if there is no task.
    pub async fn next(&mut self) -> Option<Result<Finished, JoinError>> {
        self.running.join_next().await
    }

    /// Writes `state` to a snapshot file, and purges all but `keep` files.
    ///
    /// The snapshot at `previous_index` stays until the new file is durable.
    pub fn take(
        &mut self,
        state: impl Future<Output = (Meta, WriteSnapshot)> + Send + 'static,
        previous_index: u64,
        keep: usize,
    ) {
        let files = self.files.clone();
        self.running.spawn(async move {
            let (meta, data) = state.await;
            let meta = Meta { is_local: true, ..meta };
            let write = move || {
                files.purge(keep, previous_index)?;
                let size_bytes = files.write(&meta, data)?;
                files.purge(keep, meta.index)?;
                Ok(Taken { position: meta.position(), size_bytes })
            };
            Finished::Taken(blocking::run(write).await)
        });
    }

    /// Prepares `state` for a transfer with raft's snapshot `message`, without writing a file.
    /// `estimated_bytes` is the expected size of the snapshot.
    pub fn copy(
        &mut self,
        state: impl Future<Output = (Meta, WriteSnapshot)> + Send + 'static,
        mut message: Message,
        estimated_bytes: u64,
    ) {
        let files = self.files.clone();
        self.running.spawn(async move {
            let (meta, data) = state.await;
            raft_rs::set_snapshot_metadata(&mut message, metadata(&meta));
            let write: WriteSnapshot = Box::new(move |out| files.send(&meta, out, data).map_err(io::Error::other));
            Finished::Copied(Box::new(message), OutgoingSnapshot { estimated_bytes, write })
        });
    }

    /// Opens the file that arrived with `message`.
    pub fn open(&mut self, position: LogPosition, message: Message) {
        let files = self.files.clone();
        self.running.spawn(async move {
            let opened = blocking::run(move || files.read(position)).await;
            let received = opened.map(|(meta, data)| {
                let size_bytes = data.size_bytes();
                Received { meta: Box::new(meta), size_bytes, data: Box::new(data) }
            });
            Finished::Opened(Box::new(message), received)
        });
    }

    /// Deletes all but the newest `keep` snapshots up to `index`.
    pub fn purge(&mut self, keep: usize, index: u64) {
        let files = self.files.clone();
        self.running.spawn(async move {
            let purged = blocking::run(move || files.purge(keep, index)).await;
            Finished::Purged(purged)
        });
    }

    /// Deletes the snapshots before `index`, and waits for the WAL to report whether any of its old
    /// files remain.
    pub fn finish_erasure(&mut self, index: u64, has_retired_files: oneshot::Receiver<bool>) {
        let files = self.files.clone();
        self.running.spawn(async move {
            let purge = move || {
                // A stalled incoming transfer may hold an old state, which makes the erasure
                // incomplete. Check for transfers before the purge: if a transfer ends before this
                // check, the purge deletes its snapshot.
                let has_incoming = files.has_incoming()?;
                files.purge(1, index).map(|()| has_incoming)
            };
            let purged = blocking::run(purge).await;
            let is_wal_new = has_retired_files.await == Ok(false);
            Finished::Erased(purged.map(|has_incoming| is_wal_new && !has_incoming))
        });
    }

    /// Deletes the snapshots at these positions.
    pub fn remove(&mut self, positions: Vec<LogPosition>) {
        let files = self.files.clone();
        self.running.spawn(async move {
            let removed = blocking::run(move || files.remove(&positions)).await;
            Finished::Removed(removed)
        });
    }
}
