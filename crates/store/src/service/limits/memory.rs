//! Lets a server that measures its memory defragment the store, and report its usage.
//!
//! The server's memory monitor calls these methods. A *defragmentation* copies values to new
//! allocations, so that the allocator can release sparsely used pages. Values that a copy of the
//! store still shares cannot move.
//!
//! A [long read](crate::service::session) runs on such a copy.

use std::sync::Arc;

use raftkv_json_types::MemoryStatus;
use raftkv_log::MemberId;
use raftkv_log::internal::Memory;
use tokio::sync::RwLockWriteGuard;

use crate::service::Service;
use crate::state::{Defragmentation, State};
use crate::state_machine::{Loading, SnapshotCopies};
use raftkv_diagnosis::{ClusterProblem, ProblemKind};

/// The *headroom* is a tenth of the memory limit. With less than that free, memory is *nearly
/// exhausted*.
pub const HEADROOM_DIVISOR: u64 = 10;

/// One step of a defragmentation holds the store's lock for as long as it takes to copy this much.
const STEP_BYTES: usize = 64 << 10;

/// The estimated memory of a member's data.
#[derive(Debug, Clone, Copy, Default)]
pub struct DataMemory {
    /// The keys, values, leases, and results that are stored for retries.
    pub store_bytes: u64,
    /// The changes that are kept for watchers and historical reads. A value that they share
    /// with the store counts for both.
    pub history_bytes: u64,
    /// The log entries in memory, and the changes that wait for the backup archive.
    pub log_bytes: u64,
    /// Whether a snapshot, a backup, a long read or a script holds a copy of the store.
    pub has_copies: bool,
}

impl DataMemory {
    /// Returns the sum of all parts.
    pub fn total_bytes(&self) -> u64 {
        self.store_bytes + self.history_bytes + self.log_bytes
    }
}

fn problem(status: &MemoryStatus, id: MemberId) -> Option<ClusterProblem> {
    status.is_nearly_exhausted.then(|| {
        let cause = format!("the memory of member {id} is nearly exhausted");
        let action = "run `raftkv status` at that member to see what uses the memory, or add memory";
        ProblemKind::MemoryHigh.problem(Some(id), cause, action)
    })
}

impl Service {
    /// Estimates the memory of this member's data.
    pub fn data_memory(&self) -> DataMemory {
        let (summary, has_copies) =
            self.log.read_stale(|store| (store.summary(), store.loaded().is_ok_and(State::has_copies)));
        DataMemory {
            store_bytes: summary.size_bytes + summary.stored_results_bytes,
            history_bytes: summary.history_memory_bytes,
            log_bytes: Memory(&self.log).log_bytes() + summary.journal.size_bytes,
            has_copies,
        }
    }

    /// Publishes a measurement.
    pub fn report_memory(&self, status: MemoryStatus) {
        *self.limits.memory.lock() = Some(status);
        self.report_problems("memory", Vec::from_iter(problem(&status, self.id())));
    }

    /// Returns the last measurement. An embedded member has none.
    pub fn memory(&self) -> Option<MemoryStatus> {
        *self.limits.memory.lock()
    }

    /// Returns the copies of the store that snapshots and backups hold.
    pub fn snapshot_copies(&self) -> Arc<SnapshotCopies> {
        self.log.read_stale(|store| store.copies.clone())
    }

    /// Waits for the running long reads, and keeps new ones waiting until the guard is dropped.
    ///
    /// Each long read holds a copy of the store, and shared values cannot move. Without a pause,
    /// overlapping reads could block defragmentation forever.
    pub async fn pause_long_reads(&self) -> RwLockWriteGuard<'_, ()> {
        self.long_reads.defragmentation.write().await
    }

    /// Runs one step of a pass, which takes about 50 µs. Returns whether the pass is complete.
    pub fn defragment(&self, pass: &mut Defragmentation) -> bool {
        Memory(&self.log).reorganize(|store| match store.loaded_mut() {
            Ok(state) => state.defragment(pass, STEP_BYTES),
            Err(Loading) => true,
        })
    }
}
