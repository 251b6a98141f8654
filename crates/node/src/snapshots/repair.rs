//! Replaces corrupt log segments and snapshots with a new snapshot of the state in memory.
//!
//! For example, the verifier finds a bad segment while the log ends at entry 500. The WAL continues
//! in a new segment. Once entry 500 is applied, the member takes a snapshot, which makes all older
//! files unnecessary.

use raftkv_cluster::BOOTSTRAP;

use crate::core::Core;
use crate::disk::durable_log::DurableLog;

/// Whether this member's files wait to be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repair {
    NotNeeded,
    /// The files to replace hold the entries up to `last_index`.
    Pending {
        last_index: u64,
    },
}

impl Repair {
    /// Begins a repair, unless one is pending.
    pub fn begin(&mut self, core: &Core, wal: &DurableLog) {
        if !self.is_pending() {
            wal.retire_segments();
            *self = Repair::Pending { last_index: core.last_index() };
        }
    }

    pub fn is_pending(self) -> bool {
        self != Repair::NotNeeded
    }

    /// Whether a repair is pending, and a snapshot at `index` covers all entries in the old files.
    pub fn is_completed_by(self, index: u64, core: &Core) -> bool {
        let Repair::Pending { last_index } = self else { return false };
        // A new leader may have truncated the log since the repair began.
        let needed = last_index.min(core.last_index());
        // At the bootstrap index, no entry has been applied, so there is no snapshot to take.
        index > BOOTSTRAP.index && index >= needed
    }
}
