//! The settings of a simulated process. An operator may change them across restarts.

use std::time::Duration;

use fastrand::Rng;
use raftkv_log::Profile;
use raftkv_log::settings::{MemberSettings, Setting};
use raftkv_log::testing::{DataDir, Opened, WireOptions};
use raftkv_node as node;
use raftkv_node::SnapshotPolicy;
use raftkv_store::Store;
use raftkv_store::settings::{HISTORY_BYTES, QUOTA_BYTES};

use crate::world::faults::pick;
use crate::world::process::VALUE_BYTES_MAX;

pub const LOG_RESERVE_BYTES: u64 = 1 << 10;
pub const MESSAGE_BYTES_MAX: u64 = 1 << 10;

/// The shared limits, with their smallest values. No run fills the quota. The history has its limit
/// only in the runs in which its minimum is tiny.
const LIMITS: [(&str, u64); 2] = [(HISTORY_BYTES, 1 << 10), (QUOTA_BYTES, 1 << 30)];

/// The values are small, so that rare situations occur often.
#[derive(Debug, Clone)]
pub struct Settings {
    pub segment_bytes: u64,
    pub snapshot_count: u64,
    pub snapshot_log_bytes: u64,
    pub snapshot_keep: usize,
    pub request_timeout: Duration,
    /// The shared settings of the store and the backups.
    pub shared: MemberSettings,
    pub election_ticks: usize,
    pub verify_interval: Duration,
    pub is_last_resort: bool,
    /// Lengths of two queues, which an operator cannot change.
    pub requests_max: usize,
    pub peer_events_max: usize,
    pub message_bytes_max: u64,
    pub value_bytes_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            segment_bytes: 16 << 10,
            snapshot_count: 100,
            snapshot_log_bytes: 128 << 10,
            snapshot_keep: 2,
            request_timeout: Duration::from_secs(5),
            shared: MemberSettings::new(),
            election_ticks: 10,
            verify_interval: Duration::from_secs(30 * 60),
            is_last_resort: false,
            requests_max: 256,
            peer_events_max: 256,
            message_bytes_max: MESSAGE_BYTES_MAX,
            value_bytes_max: VALUE_BYTES_MAX,
        }
    }
}

impl Settings {
    /// Returns the options with which a process is wired.
    pub fn wire_options(&self, opened: &Opened<Store>, profile: Profile, seed: u64, data_dir: &DataDir) -> WireOptions {
        let Settings { election_ticks, request_timeout, requests_max, peer_events_max, .. } = *self;
        let settings = self.shared.clone();
        let defaults = WireOptions::new(opened, Profile { settings, ..profile }, seed, data_dir.metrics.clone());
        // The sizes are small, like the simulated segments.
        let (reserve_bytes, message_bytes_max) = (LOG_RESERVE_BYTES, self.message_bytes_max);
        let node = node::Settings {
            election_ticks,
            request_timeout,
            verify_interval: self.verify_interval,
            is_last_resort: self.is_last_resort,
            reserve_bytes,
            message_bytes_max,
            ..defaults.node
        };
        WireOptions { node, requests_max, peer_events_max, ..defaults }
    }

    pub fn random(rng: &mut Rng) -> Self {
        Settings {
            segment_bytes: pick(rng, &[12 << 10, 16 << 10, 64 << 10]) + rng.u64(0..8),
            snapshot_count: pick(rng, &[5, 20, 50, 200, 1_000_000]),
            snapshot_log_bytes: pick(rng, &[1 << 10, 16 << 10, 128 << 10]),
            snapshot_keep: pick(rng, &[1, 2, 3]),
            request_timeout: Duration::from_secs(pick(rng, &[2, 5])),
            shared: LIMITS.into_iter().map(|(name, unit)| (name.to_owned(), random_limit(rng, unit))).collect(),
            election_ticks: pick(rng, &[10, 10, 15]),
            requests_max: pick(rng, &[4, 256]),
            peer_events_max: pick(rng, &[4, 32, 256]),
            verify_interval: Duration::from_secs(pick(rng, &[2, 10, 30, 1800])),
            is_last_resort: rng.u32(0..3) == 0,
            message_bytes_max: MESSAGE_BYTES_MAX,
            value_bytes_max: VALUE_BYTES_MAX,
        }
    }

    pub fn policy(&self) -> SnapshotPolicy {
        SnapshotPolicy {
            writes: self.snapshot_count,
            log_bytes: self.snapshot_log_bytes,
            files: self.snapshot_keep,
            ..SnapshotPolicy::default()
        }
    }
}

/// Returns a limit, which a small machine sometimes caps.
fn random_limit(rng: &mut Rng, unit: u64) -> Setting {
    let cap = (rng.u32(0..8) == 0).then_some(2 * unit);
    Setting { cap, ..Setting::new(unit * pick(rng, &[1, 1, 1, 2, 3])) }
}
