//! The settings of a node, which do not change while it runs.

use std::time::Duration;

use raftkv_cluster::{MemberId, Process};

use crate::timer::{duration, ticks};

/// This member's identity, timing and limits.
#[derive(Debug)]
pub struct Settings {
    pub id: MemberId,
    pub bootstrap_hash: u64,
    /// The process description that this member announces to its peers.
    pub process: Process,
    pub tick: Duration,
    /// Ticks without a heartbeat before a follower starts an election.
    pub election_ticks: usize,
    /// Seeds the randomized election timeouts, which makes simulation runs reproducible.
    pub seed: u64,
    pub request_timeout: Duration,
    /// Log space reserved for terms and votes on a full disk.
    pub reserve_bytes: u64,
    /// Maximum size of the entries in one message, unless a single entry is larger.
    pub message_bytes_max: u64,
    /// Whether this member leads only if no other voter has a higher priority. Such a member also
    /// campaigns later than the other voters.
    pub is_last_resort: bool,
    /// How often the member verifies its memory and its files.
    pub verify_interval: Duration,
    /// Whether the member loses its data when it stops.
    pub is_temporary: bool,
}

impl Settings {
    /// Returns how long a status request waits for the other members: `default`, scaled by the
    /// election timeout.
    ///
    /// The wait grows with the election timeout, to allow for distant members. It is at most twice
    /// `default`, because a client must get the status in time even if a member is frozen.
    pub(crate) fn status_timeout(&self, default: Duration) -> Duration {
        default.mul_f64(self.election_timeout().as_secs_f64().clamp(1.0, 2.0))
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        duration(self.election_ticks as u64, self.tick)
    }

    /// Returns the request timeout in ticks.
    pub(crate) fn request_ticks(&self) -> u64 {
        ticks(self.request_timeout, self.tick)
    }
}
