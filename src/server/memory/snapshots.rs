//! Aborts a snapshot or a backup whose copy of the store would exhaust the memory.
//!
//! The copy is a copy-on-write view. It keeps overwritten values in memory, and defragmentation
//! cannot move the data that it shares with the store. This cost grows if writes are fast and the
//! disk, the follower or the backup target is slow.

use std::sync::Arc;

use raftkv_store::SnapshotCopies;
use tracing::warn;

use super::measurement::Measurement;

/// The buffers of a snapshot or an upload take less than this. So a member that is short of memory
/// for another reason still finishes its snapshots and backups.
const GROWTH_BYTES_MIN: u64 = 16 << 20;

const REASON: &str = "memory is nearly exhausted, because too much data changed while the store was being copied";

/// Tracks how much the memory has grown while copies exist.
pub struct CopyLimit {
    copies: Arc<SnapshotCopies>,
    /// The memory without the clients, at the last measurement without a copy.
    baseline_bytes: u64,
}

impl CopyLimit {
    pub fn new(copies: Arc<SnapshotCopies>, measurement: &Measurement) -> Self {
        CopyLimit { copies, baseline_bytes: without_clients(measurement) }
    }

    /// Aborts the oldest copy if the memory requires it.
    pub fn enforce(&mut self, measurement: &Measurement) {
        if self.copies.is_empty() {
            self.baseline_bytes = without_clients(measurement);
        } else if must_abort(measurement, self.baseline_bytes) {
            warn!("aborting a snapshot or a backup: {REASON}; give this member more memory");
            self.copies.abort_oldest(REASON);
        }
    }
}

/// Returns whether memory is nearly exhausted, and has grown by more than what is still free.
fn must_abort(measurement: &Measurement, baseline_bytes: u64) -> bool {
    let usage = measurement.tightest();
    let growth_bytes = without_clients(measurement).saturating_sub(baseline_bytes);
    usage.is_nearly_exhausted() && growth_bytes > usage.free_bytes().max(GROWTH_BYTES_MIN)
}

fn without_clients(measurement: &Measurement) -> u64 {
    measurement.heap_bytes.saturating_sub(measurement.clients_bytes)
}

#[cfg(test)]
mod tests {
    use super::super::measurement::LimitUsage;
    use super::*;

    #[test]
    fn copy_gives_way_only_if_that_helps() {
        for (baseline, heap, clients, expected) in [
            (500, 890, 0, false),
            (500, 910, 0, true),
            (700, 910, 200, false),
            (900, 940, 0, false),
            (900, 960, 0, true),
            (1100, 1110, 0, false),
        ] {
            let process = LimitUsage { limit_bytes: 1000 << 20, own_bytes: heap << 20, others_bytes: 0 };
            let measurement =
                Measurement { process, heap_bytes: heap << 20, clients_bytes: clients << 20, ..Measurement::default() };
            assert_eq!(must_abort(&measurement, baseline << 20), expected, "from {baseline} to {heap} MiB");
        }
    }
}
