//! Rejects writes that would make the store outgrow the available memory.
//!
//! The quota is a shared setting, and the member that receives a request checks it. The store never
//! does, because members learn of a new quota at different times, and must apply the same writes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftkv_log::{Handle, Space};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use super::Error;
use crate::command::Command;
use crate::settings::{QUOTA_BYTES, UNLIMITED};
use crate::state_machine::Store;
use crate::store::{ApplyError, added_bytes};

const MONITOR_INTERVAL: Duration = Duration::from_millis(100);

/// With less free space than this, each write reads the store's exact size. With more, writes skip
/// the check, so that they do not wait for the lock while entries are applied.
const MARGIN_BYTES: u64 = 128 << 20;

/// Results that are stored for retries may use the quota divided by this, or the minimum. They are
/// counted apart from the data, so that too much data does not block deletions with a key.
const RESULTS_DIVISOR: u64 = 4;
const RESULTS_BYTES_MIN: u64 = 16 << 20;

#[derive(Debug, Default)]
pub struct Quota {
    /// Whether the store is known to be at least [`MARGIN_BYTES`] below the quota.
    has_margin: AtomicBool,
    /// The quota at the monitor's last tick. It spares each write the lock of the shared settings.
    cached_bytes_max: AtomicU64,
    /// The bytes that the writes in flight may add.
    reserved_bytes: AtomicU64,
    /// Whether the results that are stored for retries exceed their share.
    has_too_many_results: AtomicBool,
}

/// The space of a write in flight. Dropping it releases the space.
pub struct Reservation<'a>(Option<(&'a AtomicU64, u64)>);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Some((reserved_bytes, bytes)) = self.0 {
            reserved_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Quota {
    /// Returns the quota in effect.
    pub fn bytes_max(log: &Handle<Store>) -> u64 {
        log.read_settings(|settings| settings.value(QUOTA_BYTES)).unwrap_or(UNLIMITED)
    }

    /// Reserves the space that a command may take. Keep the reservation until the command is
    /// applied, so that concurrent writes cannot exceed the quota together.
    ///
    /// Fails with [`Error::StoreFull`] if the store has no space for it.
    pub fn reserve(&self, log: &Handle<Store>, command: &Command<'_>) -> Result<Reservation<'_>, Error> {
        if self.has_margin.load(Ordering::Relaxed) || command.space() != Space::Takes {
            return Ok(Reservation(None));
        }
        let bytes = added_bytes(command);
        let reserved_bytes = self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = Reservation(Some((&self.reserved_bytes, bytes)));
        let total_bytes = log.read_stale(|store| store.size_bytes()) + reserved_bytes;
        // Only the current quota rejects a write, because it may have risen since the last tick.
        let is_full =
            total_bytes > self.cached_bytes_max.load(Ordering::Relaxed) && total_bytes > Quota::bytes_max(log);
        if is_full { Err(Error::StoreFull) } else { Ok(reservation) }
    }

    /// Fails if the store has no space for the result of a write with an `Idempotency-Key`.
    pub fn check_stored_results(&self) -> Result<(), Error> {
        if self.has_too_many_results.load(Ordering::Relaxed) { Err(ApplyError::TooManyResults.into()) } else { Ok(()) }
    }

    /// Tracks the size of the store, and logs when it reaches the quota.
    pub async fn monitor(&self, log: &Handle<Store>) {
        let mut ticks = interval(MONITOR_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut was_full = false;
        loop {
            ticks.tick().await;
            let bytes = log.read_stale(|store| store.size_bytes());
            let quota = Quota::bytes_max(log);
            self.cached_bytes_max.store(quota, Ordering::Relaxed);
            self.has_margin.store(bytes + MARGIN_BYTES <= quota, Ordering::Relaxed);
            let results_bytes_max = RESULTS_BYTES_MIN.max(quota / RESULTS_DIVISOR);
            let has_too_many_results = log.read_stale(|store| store.stored_results_bytes()) > results_bytes_max;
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

#[cfg(test)]
mod tests {
    use futures_util::future::join;

    use super::*;
    use crate::testing::{Member, caller};
    use crate::{Block, LeaseOption, Op};

    /// Any key of this length fits once.
    const KEY: &[u8] = &[b'k'; 600];

    fn start() -> Member {
        let mut member = Member::start();
        member.service = member.service.quota(1000);
        member
    }

    #[tokio::test]
    async fn every_kind_of_write_counts_in_advance() {
        let (key, value) = (|| [KEY, KEY].concat().into(), || b"v".into());
        for op in [
            Op::Put { key: key(), value: Some(value()), lease: LeaseOption::TtlMillis(9), prev: false },
            Op::Append { key: key(), value: value() },
            Op::Add { key: key(), by: 1 },
        ] {
            let (mut member, caller) = (start(), caller());
            let (service, txn) = (member.service.clone(), vec![Block { or_else: vec![op], ..Block::default() }]);
            let written = member.serve(service.session(&caller).transact(txn, None), Member::commit).await;
            assert_eq!(written.map_err(Error::from), Err(Error::StoreFull));
        }
    }

    #[tokio::test]
    async fn concurrent_writes_count_together() {
        let (mut member, caller) = (start(), caller());
        let service = member.service.clone();
        let put = async || service.session(&caller).put(KEY, b"v").await.map(drop).map_err(Error::from);
        assert_eq!(member.serve(join(put(), put()), Member::commit).await, (Ok(()), Err(Error::StoreFull)));
        assert_eq!(service.quota.reserved_bytes.load(Ordering::Relaxed), 0);
    }
}
