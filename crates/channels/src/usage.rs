//! Resource usage of this member: its memory, its disk space and its latencies.
//!
//! The node (the task that runs raft), the applier (the task that runs the state machine) and the
//! clients' handles share these figures.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use raftkv_cluster::health::{Delays, DiskSpace};
use raftkv_cluster::settings::{Requirements, SharedSettings};

/// The latest figures of this member. The node reports them in its status.
#[derive(Debug, Default)]
pub struct Usage {
    /// The memory usage of the state, which a new member must be able to hold.
    pub state_bytes: AtomicU64,
    /// The size of the state's history.
    pub history_bytes: AtomicU64,
    /// The memory usage of the log entries at the last tick.
    pub log_bytes: AtomicU64,
    /// The disk space at the last measurement.
    pub disk: Mutex<DiskSpace>,
    /// Whether the disk was hung at the last tick.
    pub is_disk_hung: AtomicBool,
    /// The recent latencies of the disk, the process and the links to the peers. The node updates
    /// them once per second.
    pub delays: Mutex<Delays>,
}

impl Usage {
    /// Returns what a voter needs to hold the current state.
    pub fn requirements(&self, settings: &SharedSettings) -> Requirements {
        settings.requirements(self.state_bytes.load(Relaxed), self.history_bytes.load(Relaxed))
    }
}
