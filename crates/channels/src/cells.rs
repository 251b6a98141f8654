//! The *cells*: values that a service and its node share beside the two channels.
//!
//! A cell holds the latest value of something, so reading it needs no message. The cells are
//! grouped by the side that writes them:
//!
//! ```text
//! service ──────── ToNode ────────▶ node
//! service ◀────── FromNode ──────── node
//! service ◀─ clock, leader requests ─▶ node
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use parking_lot::Mutex;
use raftkv_base::Preemptible;
use raftkv_cluster::health::Delays;

use crate::advisor::Advisor;
use crate::clock::Clock;
use crate::leader_requests::LeaderChannel;
use crate::state_checks::StateChecks;
use crate::usage::Usage;

/// All cells of one member. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Cells {
    pub to_node: ToNode,
    pub from_node: Arc<FromNode>,
    /// The node sets the cluster's time, and the service reports the time of the last applied entry.
    pub clock: Arc<Clock>,
    /// The leader's service opens this channel, and the node sends requests into it.
    pub leader_channel: Arc<LeaderChannel>,
}

/// What the service's side writes, and the node reads.
#[derive(Debug, Clone, Default)]
pub struct ToNode {
    pub usage: Arc<Usage>,
    pub checks: Arc<StateChecks>,
    pub advisor: Arc<Advisor>,
    /// Whether any client is watching this member's state for changes.
    pub has_watchers: Arc<AtomicBool>,
}

/// What the node writes, and the service's side reads.
#[derive(Debug, Default)]
pub struct FromNode {
    /// The newest command format that all members support.
    pub command_format: AtomicU32,
    /// The member has just restarted, and no leader has compared its log yet. Clearing this flag
    /// publishes the result in `has_diverged`. So clear the flag with `Release` ordering, and read
    /// it with `Acquire`.
    pub is_unconfirmed: Preemptible<AtomicBool>,
    /// The state has diverged from the cluster's, so no client may read it.
    pub has_diverged: Preemptible<AtomicBool>,
    /// The memory usage of the log entries at the last tick.
    pub log_bytes: AtomicU64,
    /// Whether the disk was hung at the last tick.
    pub is_disk_hung: AtomicBool,
    /// The recent latencies of the disk, the process and the links to the peers. The node updates
    /// them once per second.
    pub delays: Mutex<Delays>,
}
