//! Rejects writes that would make the store outgrow the available memory.
//!
//! The quota is a shared setting, and the member that receives a request checks it. The store never
//! does, because members learn of a new quota at different times, and must apply the same writes.
//!
//! Each voter also measures its *capacity*, the largest store that its memory can hold now. The
//! lowest capacity caps the quota. Members exchange capacities only once per second, but check each
//! write against them, so the limit also applies between two reports. Concurrent writes through
//! other members can still exceed it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_log::status::{Positions, Role};
use raftkv_log::{COMMAND_BYTES_MAX, Handle, Space, internal};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tracing::{info, warn};

use crate::command::{Block, Command, KeyRange, Op};
use crate::service::Error;
use crate::settings::{QUOTA_BYTES, UNLIMITED};
use crate::state::{ApplyError, added_bytes};
use crate::state_machine::Store;

const MONITOR_INTERVAL: Duration = Duration::from_millis(100);
const CAPACITY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a voter's last reported capacity counts. A burst of writes can delay the next report
/// just when the limit matters.
const REPORT_AGE_MAX: Duration = Duration::from_secs(4);

/// A deletion takes memory before it frees any. Within its capacity, a voter can delete all keys at
/// once. If the store exceeds the capacity by over an eighth, one deletion may take only an eighth
/// of the capacity.
const DELETION_DIVISOR: u64 = 8;

/// Deleting this many keys takes no more memory than a large write, so it is always allowed.
const DELETION_KEYS_MIN: u64 = 500;

/// A store counts as full if its room is below both 2% of the quota and the largest command.
const FULL_DIVISOR: u64 = 50;

/// With less free space than this, each write reads the store's exact size. With more, writes skip
/// the check, so that they do not wait for the lock while entries are applied.
const MARGIN_BYTES: u64 = 128 << 20;

/// Results that are stored for retries may use a quarter of the quota, and at least 16 MiB. They
/// are counted apart from the data, so that a full store still accepts a deletion with an
/// `Idempotency-Key`.
const RESULTS_DIVISOR: u64 = 4;
const RESULTS_BYTES_MIN: u64 = 16 << 20;

/// One member's view of the quota, and the space that its writes in flight have reserved.
#[derive(Debug, Default)]
pub struct Quota {
    /// Whether the store is known to be at least [`MARGIN_BYTES`] below the quota.
    has_margin: AtomicBool,
    /// The quota at the monitor's last tick, so that a write need not lock the shared settings.
    cached_bytes_max: AtomicU64,
    /// The bytes that the writes in flight may add.
    reserved_bytes: AtomicU64,
    /// Whether the results that are stored for retries exceed their share.
    has_too_many_results: AtomicBool,
    /// The lowest capacity in the voters' last reports.
    capacity: Mutex<Option<Limit>>,
}

/// The size at which the store rejects growing writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    pub bytes: u64,
    /// The voter that has this capacity, or `None` if this is the shared setting.
    pub capped_by: Option<u64>,
}

impl Limit {
    /// Returns whether a store of this size is full. It rarely exceeds the limit, because the write
    /// that would do so is rejected.
    pub fn is_reached(&self, size_bytes: u64) -> bool {
        size_bytes + (self.bytes / FULL_DIVISOR).min(COMMAND_BYTES_MAX as u64) > self.bytes
    }

    fn error(&self) -> Error {
        self.capped_by.map_or(Error::StoreFull, |member| Error::MemoryFull { member })
    }
}

/// The space of a write in flight. Dropping it releases the space.
pub enum Reservation<'a> {
    /// The write takes no space, or the store is far below its quota.
    Nothing,
    /// `bytes` were added to the quota's `reserved_bytes`.
    Bytes { reserved_bytes: &'a AtomicU64, bytes: u64 },
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if let Reservation::Bytes { reserved_bytes, bytes } = *self {
            reserved_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Quota {
    /// Returns the limit in effect.
    pub fn limit(&self, log: &Handle<Store>) -> Limit {
        let setting = Limit { bytes: Quota::setting_bytes(log), capped_by: None };
        match *self.capacity.lock() {
            Some(capacity) if capacity.bytes < setting.bytes => capacity,
            Some(_) | None => setting,
        }
    }

    /// Returns the value of the shared setting.
    pub fn setting_bytes(log: &Handle<Store>) -> u64 {
        log.read_settings(|settings| settings.value(QUOTA_BYTES)).unwrap_or(UNLIMITED)
    }

    /// Reserves the space that a command may take. Keep the reservation until the command is
    /// applied, so that concurrent writes cannot exceed the quota together.
    ///
    /// Fails with [`Error::StoreFull`] or [`Error::MemoryFull`] if the store has no space for it.
    pub fn reserve(&self, log: &Handle<Store>, command: &Command<'_>) -> Result<Reservation<'_>, Error> {
        if self.has_margin.load(Ordering::Relaxed) {
            return Ok(Reservation::Nothing);
        }
        if command.blocks().iter().flat_map(Block::ops).any(|op| deleted_range(op).is_some()) {
            self.check_deletion(log, command)?;
        }
        if command.space() != Space::Takes {
            return Ok(Reservation::Nothing);
        }

        let bytes = added_bytes(command);
        let reserved_bytes = self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = Reservation::Bytes { reserved_bytes: &self.reserved_bytes, bytes };
        let total_bytes = log.read_stale(|store| store.size_bytes()) + reserved_bytes;
        if total_bytes <= self.cached_bytes_max.load(Ordering::Relaxed) {
            return Ok(reservation);
        }
        // Only the current limit rejects a write, because it may have risen since the last tick.
        let limit = self.limit(log);
        if total_bytes > limit.bytes { Err(limit.error()) } else { Ok(reservation) }
    }

    /// Fails if deleting ranges could exhaust a voter's memory. After its restart, the voter would
    /// replay the deletion and run out of memory again.
    fn check_deletion(&self, log: &Handle<Store>, command: &Command<'_>) -> Result<(), Error> {
        let Some(Limit { bytes, capped_by: Some(member) }) = *self.capacity.lock() else { return Ok(()) };
        let allowance_bytes = bytes / DELETION_DIVISOR;
        log.read_stale(|store| {
            if store.size_bytes() <= bytes + allowance_bytes {
                return Ok(());
            }

            let keys_max = (allowance_bytes / store.deletion_bytes(1)).max(DELETION_KEYS_MIN);
            let branch_keys = |ops: &[Op<'_>]| -> u64 {
                ops.iter().filter_map(deleted_range).map(|range| store.count(range).keys as u64).sum()
            };
            let block_keys = |block: &Block<'_>| branch_keys(&block.then).max(branch_keys(&block.or_else));
            let keys: u64 = command.blocks().iter().map(block_keys).sum();
            if keys <= keys_max { Ok(()) } else { Err(Error::DeletionTooLarge { member, keys_max }) }
        })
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
            let limit = self.limit(log);
            let quota = limit.bytes;
            self.cached_bytes_max.store(quota, Ordering::Relaxed);
            self.has_margin.store(bytes + MARGIN_BYTES <= quota, Ordering::Relaxed);

            let results_bytes_max = RESULTS_BYTES_MIN.max(quota / RESULTS_DIVISOR);
            let has_too_many_results = log.read_stale(|store| store.stored_results_bytes()) > results_bytes_max;
            self.has_too_many_results.store(has_too_many_results, Ordering::Relaxed);

            // Hysteresis: a capacity varies a little, and must not cause a log line each time.
            let is_full = limit.is_reached(if was_full { bytes + bytes / FULL_DIVISOR } else { bytes });
            match (was_full, is_full, limit.capped_by) {
                (false, true, None) => {
                    warn!(
                        bytes,
                        quota, "the store is full: delete keys and compact the history, or raise --quota-bytes"
                    );
                }
                (false, true, Some(member)) => {
                    warn!(bytes, quota, "the store fills the memory of member {member}: delete keys, or give it more");
                }
                (true, false, _) => info!(bytes, quota, "the store is below its quota again"),
                (false, false, _) | (true, true, _) => {}
            }
            was_full = is_full;
        }
    }

    /// Asks all members for their capacities regularly.
    pub async fn follow_capacities(&self, log: &Handle<Store>) {
        let mut reports = Reports::default();
        // Voters are compared with this member's index of one round earlier, so that ordinary
        // replication lag does not exclude them.
        let mut applied_before = log.read_stale(|store| store.applied());
        loop {
            let applied = log.read_stale(|store| store.applied());
            // If the node is too busy to ask, the reports age.
            reports.update(&internal::positions(log).await.unwrap_or_default(), applied_before);
            *self.capacity.lock() = reports.lowest();
            applied_before = applied;
            sleep(CAPACITY_INTERVAL).await;
        }
    }
}

fn deleted_range<'o>(op: &'o Op<'_>) -> Option<&'o KeyRange<'o>> {
    let Op::Delete { keys, .. } = op else { return None };
    match keys {
        KeyRange::One(_) => None,
        KeyRange::Prefix(_) | KeyRange::Span { .. } => Some(keys),
    }
}

/// The recent capacity of each voter, with the time of its report.
#[derive(Default)]
struct Reports(BTreeMap<u64, Report>);

struct Report {
    capacity_bytes: u64,
    received: Instant,
}

impl Reports {
    /// Records the voters that have applied the log up to `applied`. A member that is further
    /// behind holds other data, or is loading a snapshot.
    fn update(&mut self, positions: &Positions, applied: u64) {
        self.0.retain(|_, report| report.received.elapsed() < REPORT_AGE_MAX);
        for (id, position) in positions {
            if let Some(bytes) = position.capacity_bytes
                && position.role != Role::Learner
                && position.applied >= applied
            {
                self.0.insert(*id, Report { capacity_bytes: bytes, received: Instant::now() });
            }
        }
    }

    fn lowest(&self) -> Option<Limit> {
        let limits = self.0.iter().map(|(id, report)| Limit { bytes: report.capacity_bytes, capped_by: Some(*id) });
        limits.min_by_key(|limit| limit.bytes)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;
    use raftkv_log::status::Position;

    use super::*;
    use crate::LeaseOption;
    use crate::testing::{Member, caller};

    /// Any key of this length fits once.
    const KEY: &[u8] = &[b'k'; 600];

    fn start() -> Member {
        let mut member = Member::start();
        member.service = member.service.quota(1000);
        member
    }

    #[tokio::test]
    async fn every_kind_of_write_counts_in_advance() {
        let key = || [KEY, KEY].concat().into();
        let value = || b"v".into();
        for op in [
            Op::Put { key: key(), value: Some(value()), lease: LeaseOption::TtlMillis(9), prev: false },
            Op::Append { key: key(), value: value() },
            Op::Add { key: key(), by: 1 },
        ] {
            let mut member = start();
            let caller = caller();
            let service = member.service.clone();
            let txn = vec![Block { or_else: vec![op], ..Block::default() }];
            let written = member.serve(service.session(&caller).transact(txn, None), Member::commit).await;
            assert_eq!(written.map_err(Error::from), Err(Error::StoreFull));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_fresh_report_of_a_caught_up_voter_counts() {
        let position = |role, applied, capacity_bytes| Position {
            role,
            term: 1,
            leader: 1,
            stored: 9,
            committed: 9,
            applied,
            log_terms: Vec::new(),
            round_trip_seconds: None,
            capacity_bytes,
        };
        for (other, member, bytes) in [
            (position(Role::Follower, 7, Some(100)), 2, 100),
            (position(Role::Follower, 6, Some(100)), 1, 500),
            (position(Role::Learner, 9, Some(100)), 1, 500),
            (position(Role::Follower, 9, None), 1, 500),
        ] {
            let positions = Positions::from([(1, position(Role::Leader, 9, Some(500))), (2, other)]);
            let mut reports = Reports::default();
            reports.update(&positions, 7);
            for expected in [Some(Limit { bytes, capped_by: Some(member) }), None] {
                sleep(REPORT_AGE_MAX / 2).await;
                reports.update(&Positions::new(), 7);
                assert_eq!(reports.lowest(), expected);
            }
        }
    }

    /// The store has 920,000 bytes, and 500 keys under each prefix.
    #[tokio::test]
    async fn large_deletion_fails_only_far_above_capacity() {
        let member = Member::start();
        for key in 0..10_000u16 {
            let [high, low] = key.to_be_bytes();
            member.apply(2 + u64::from(key), Command::Put { key: &[(key / 500) as u8, high, low], value: b"v" });
        }
        let size_bytes = member.service.data_memory().size_bytes;
        for (bytes, prefixes, is_allowed) in [
            (size_bytes / 10 * 9, 20, true),
            (size_bytes / 8 * 7, 3, false),
            (size_bytes / 8 * 7, 2, true),
            (0, 2, false),
            (0, 1, true),
        ] {
            *member.service.quota.capacity.lock() = Some(Limit { bytes, capped_by: Some(3) });
            let delete = |prefix| Op::Delete { keys: KeyRange::Prefix(vec![prefix].into()), prev: false };
            let ops: Vec<_> = (0..prefixes).map(delete).collect();
            let command = Command::Txn(vec![Block { when: Vec::new(), then: ops.clone(), or_else: ops }]);
            match member.service.reserve_space(&command).map(drop) {
                Ok(()) if is_allowed => {}
                Err(Error::DeletionTooLarge { member: 3, .. }) if !is_allowed => {}
                other => panic!("{prefixes} prefixes at a capacity of {bytes}: {other:?}"),
            }
        }
    }

    /// The quota rejects a write in advance, so the store never exceeds it.
    #[tokio::test]
    async fn alarm_is_raised_just_below_the_quota() {
        let member = Member::start();
        member.apply(2, Command::Put { key: b"k", value: &[0; 10_000] });
        for (room_bytes, alarm) in [(1000, None), (100, Some(3))] {
            let bytes = member.service.size_bytes() + room_bytes;
            *member.service.quota.capacity.lock() = Some(Limit { bytes, capped_by: Some(3) });
            assert_eq!(member.service.alarm(), alarm);
        }
    }

    #[tokio::test]
    async fn concurrent_writes_count_together() {
        let mut member = start();
        let caller = caller();
        let service = member.service.clone();
        let put = async || service.session(&caller).put(KEY, b"v").await.map(drop).map_err(Error::from);
        assert_eq!(member.serve(join(put(), put()), Member::commit).await, (Ok(()), Err(Error::StoreFull)));
        assert_eq!(service.quota.reserved_bytes.load(Ordering::Relaxed), 0);
    }
}
