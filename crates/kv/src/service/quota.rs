//! Refuses writes that would make the store outgrow the memory.
//!
//! Only the member that takes a request decides this. The store itself never does, because members
//! have different memory and must apply the same writes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use crate::command::Command;
use crate::store::State;
use raftkv_log::channel::Space;
use raftkv_log::replica::Handle;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Quota {
    pub bytes_max: u64,
    /// The size of the store at the last look.
    used_bytes: AtomicU64,
}

impl Quota {
    pub fn new(bytes_max: u64) -> Self {
        Quota { bytes_max, used_bytes: AtomicU64::new(0) }
    }

    /// Returns whether the store has no room for this command.
    pub fn rejects(&self, command: &Command<'_>) -> bool {
        // One large value could exceed the quota by far. Other commands are judged when they have
        // been applied.
        let bytes = if let Command::Put { value, .. } = command { value.len() as u64 } else { 0 };
        command.space() == Space::Takes && self.used_bytes.load(Ordering::Relaxed) + bytes > self.bytes_max
    }

    pub fn is_full(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.bytes_max
    }

    /// Watches the size of the store.
    pub async fn keep(&self, log: &Handle<State>) {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut had_short_history = false;
        loop {
            ticks.tick().await;
            let (bytes, has_short_history) = {
                let state = log.state();
                (state.size_bytes(), state.has_short_history())
            };
            if has_short_history && !had_short_history {
                warn!(
                    "the history has no room for the changes of 10 minutes: raise --history-bytes, or clients must start anew"
                );
            }
            had_short_history = has_short_history;
            let was_full = self.is_full();
            self.used_bytes.store(bytes, Ordering::Relaxed);
            let is_full = self.is_full();
            if is_full != was_full {
                let quota = self.bytes_max;
                match is_full {
                    true => warn!(
                        bytes,
                        quota, "the store is full: delete keys and compact the history, or raise --quota-bytes"
                    ),
                    false => info!(bytes, quota, "the store has room again"),
                }
            }
        }
    }
}
