//! Finds the batches of the [`DiskLog`](super::disk_log::DiskLog) that followers are waiting for.
//!
//! Raft needs no notification when a batch arrives. Flow control retries in the next iteration, and
//! raft repeats a probe after the next heartbeat.

use raft::ProgressState;

use super::Core;
use super::disk_log::{Batch, Fetched};

impl Core {
    /// Evicts the fetched batches that no follower needs next. Returns the batches to fetch.
    ///
    /// Call it after the messages of an iteration are sent, because sending an append needs the log
    /// hashes of its batch.
    pub fn update_fetched(&mut self) -> Vec<Batch> {
        let disk = &self.raft.store().disk;
        let mut needed = Vec::new();
        let mut missing = Vec::new();
        for (_, progress) in self.raft.peers().filter(|_| self.is_leader()) {
            if disk.batch(progress.next_idx).is_none() {
                continue;
            }
            // A follower that is down never responds to its probe, so it stays paused and causes no
            // fetch.
            let is_waiting = match progress.state {
                ProgressState::Probe => !progress.paused,
                ProgressState::Replicate => true,
                ProgressState::Snapshot => continue,
            };
            needed.push(progress.next_idx);
            if is_waiting && !disk.is_fetched(progress.next_idx) {
                missing.extend(disk.batch_to_fetch(progress.next_idx));
            }
        }
        self.raft.mut_store().disk.retain(&needed);
        missing
    }

    /// Whether `batch` is still part of the log.
    pub fn has_batch(&self, batch: Batch) -> bool {
        self.raft.store().disk.has(batch)
    }

    /// Stores the fetched entries of a batch. `None` reports a failed fetch, after which the
    /// followers that need the batch get a snapshot.
    pub fn on_fetched(&mut self, batch: Batch, fetched: Option<Fetched>) {
        self.raft.mut_store().disk.insert(batch, fetched);
    }
}
