//! What the applier, the node and the handles share about the memory, the disk and the links.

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
    /// The recent delays. The node updates them once per second.
    pub delays: Mutex<Delays>,
}

impl Usage {
    /// Returns what a voter needs to hold the current state.
    pub fn requirements(&self, settings: &SharedSettings) -> Requirements {
        settings.requirements(self.state_bytes.load(Relaxed), self.history_bytes.load(Relaxed))
    }
}
