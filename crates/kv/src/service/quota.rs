//! Rejects writes that would make the store outgrow the available memory.
//!
//! The member that receives a request checks its own quota. The store never does, because members
//! have different amounts of memory and must apply the same writes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftkv_log::{Handle, Space};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use super::Error;
use crate::command::Command;
use crate::store::{ApplyError, State};

const MONITOR_INTERVAL: Duration = Duration::from_millis(100);

/// With less free space than this, each write reads the store's exact size. With more, writes skip
/// the check, so that they do not wait for the lock while entries are applied.
const MARGIN_BYTES: u64 = 128 << 20;

/// Results that are stored for retries may use the quota divided by this, or the minimum. They are
/// counted apart from the data, so that too much data does not block deletions with a key.
const RESULTS_DIVISOR: u64 = 4;
const RESULTS_BYTES_MIN: u64 = 16 << 20;

#[derive(Debug)]
pub struct Quota {
    pub bytes_max: u64,
    /// Whether the store is within [`MARGIN_BYTES`] of the quota.
    is_near: AtomicBool,
    /// Whether the results that are stored for retries exceed their share.
    has_too_many_results: AtomicBool,
}

impl Quota {
    pub fn new(bytes_max: u64) -> Self {
        Quota { bytes_max, is_near: AtomicBool::new(true), has_too_many_results: AtomicBool::new(false) }
    }

    /// Fails with [`Error::StoreFull`] if the store has no space for this command.
    pub fn check(&self, log: &Handle<State>, command: &Command<'_>) -> Result<(), Error> {
        // One large value could exceed the quota by far. Other commands count once they are applied.
        let bytes = if let Command::Put { value, .. } = command { value.len() as u64 } else { 0 };
        let is_full = self.is_near.load(Ordering::Relaxed)
            && command.space() == Space::Takes
            && log.read_stale(State::size_bytes) + bytes > self.bytes_max;
        if is_full { Err(Error::StoreFull) } else { Ok(()) }
    }

    /// Fails if the store has no space for the result of a write with an `Idempotency-Key`.
    pub fn check_stored_results(&self) -> Result<(), Error> {
        if self.has_too_many_results.load(Ordering::Relaxed) { Err(ApplyError::TooManyResults.into()) } else { Ok(()) }
    }

    /// Tracks the size of the store, and logs when it reaches the quota.
    pub async fn monitor(&self, log: &Handle<State>) {
        let mut ticks = interval(MONITOR_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (quota, mut was_full) = (self.bytes_max, false);
        loop {
            ticks.tick().await;
            let bytes = log.read_stale(State::size_bytes);
            self.is_near.store(bytes + MARGIN_BYTES > quota, Ordering::Relaxed);
            let results_bytes_max = RESULTS_BYTES_MIN.max(quota / RESULTS_DIVISOR);
            let has_too_many_results = log.read_stale(State::stored_results_bytes) > results_bytes_max;
            self.has_too_many_results.store(has_too_many_results, Ordering::Relaxed);
            let is_full = bytes > quota;
            if is_full && !was_full {
                warn!(bytes, quota, "the store is full: delete keys and compact the history, or raise --quota-bytes");
            } else if was_full && !is_full {
                info!(bytes, quota, "the store is below its quota again");
            }
            was_full = is_full;
        }
    }
}
