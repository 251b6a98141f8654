//! The size of this member's state, and its disk space.
//!
//! The applier (the task that runs the state machine) records the sizes, and a background task
//! measures the disk. The node (the task that runs raft) reads both.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use raftkv_cluster::health::DiskSpace;
use raftkv_cluster::settings::{Requirements, SharedSettings};

/// The latest figures of this member. The node reports them in its status.
#[derive(Debug, Default)]
pub struct Usage {
    /// The memory usage of the state, which a new member must be able to hold.
    pub state_bytes: AtomicU64,
    /// The size of the state's history.
    pub history_bytes: AtomicU64,
    /// The disk space at the last measurement.
    pub disk: Mutex<DiskSpace>,
}

impl Usage {
    /// Returns what a voter needs to hold the current state.
    pub fn requirements(&self, settings: &SharedSettings) -> Requirements {
        settings.requirements(self.state_bytes.load(Relaxed), self.history_bytes.load(Relaxed))
    }
}
