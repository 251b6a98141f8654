//! Rejects writes that would make the store outgrow the available memory.
//!
//! The quota is a shared setting, and the member that receives a request checks it. The state
//! machine never checks the quota, because members learn of a new quota at different times, but
//! must all apply the same writes. As a result, concurrent writes through several members can
//! exceed the quota a little.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raftkv_log::{COMMAND_BYTES_MAX, Handle, MemberId, Space};
use tracing::{info, warn};

use super::results;
use crate::command::{Command, Envelope};
use crate::service::Error;
use crate::service::check_timer::CheckTimer;
use crate::settings::{QUOTA_BYTES, UNLIMITED};
use crate::state::{ApplyError, Summary, added_bytes};
use crate::state_machine::Store;

/// A store counts as full if its free space is less than both 2% of the quota and the largest
/// command.
const FULL_DIVISOR: u64 = 50;

/// With less free space than this, each write reads the store's exact size. With more free space,
/// writes skip the check, so that they do not wait for the lock while entries are applied.
const MARGIN_BYTES: u64 = 128 << 20;

/// Results that are stored for retries may use a quarter of the quota, and at least 16 MiB. They
/// are counted apart from the data, so that a full store still accepts a deletion with an
/// `Idempotency-Key`.
///
/// Writes that can return values may use only the first half of that share, so that they cannot
/// lock out the other writes. A burst of large results can still exceed the whole share between two
/// checks. So large results do not count against the other writes' share, and only the store's own
/// limit bounds them.
const RESULTS_DIVISOR: u64 = 4;
const RESULTS_BYTES_MIN: u64 = 16 << 20;

/// One member's view of the quota, and the space that its writes in flight have reserved.
#[derive(Debug, Default)]
pub struct Quota {
    /// Whether the store is known to be at least [`MARGIN_BYTES`] below the quota.
    has_margin: AtomicBool,
    /// The quota at the monitor's last check, so that a write need not lock the shared settings.
    cached_bytes_max: AtomicU64,
    /// The bytes that the writes in flight may add.
    reserved_bytes: AtomicU64,
    /// Whether the results that are stored for retries exceed half of their share.
    has_too_many_values: AtomicBool,
    /// Whether the stored results exceed their whole share, not counting the large results.
    has_too_many_results: AtomicBool,
}

/// Returns the quota in effect.
pub fn quota_bytes(log: &Handle<Store>) -> u64 {
    log.read_settings(|settings| settings.value(QUOTA_BYTES)).unwrap_or(UNLIMITED)
}

/// Returns whether a store of this size is full. A full store is usually still below the quota,
/// because the write that would exceed the quota is rejected.
pub fn is_full(size_bytes: u64, quota_bytes: u64) -> bool {
    size_bytes + (quota_bytes / FULL_DIVISOR).min(COMMAND_BYTES_MAX as u64) > quota_bytes
}

/// Why the store rejects writes that take space. etcd calls this the `NOSPACE` alarm.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AlarmCause {
    /// An operator has raised the alarm in the name of this member.
    Operator { member: MemberId },
    /// The store has reached its quota.
    Quota,
}

/// Returns the cause of the alarm, if there is one. An operator's alarm comes first.
pub fn alarm_cause(log: &Handle<Store>) -> Option<AlarmCause> {
    let (alarm, size_bytes) = log.read_stale(|store| (store.summary().alarm, store.summary().size_bytes));
    match alarm {
        Some(member) => Some(AlarmCause::Operator { member }),
        None => is_full(size_bytes, quota_bytes(log)).then_some(AlarmCause::Quota),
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
    /// Reserves the space that a command may take. Keep the reservation until the command is
    /// applied, so that concurrent writes cannot exceed the quota together.
    ///
    /// Fails with [`Error::StoreFull`] if the store has no space for it.
    pub fn reserve(&self, log: &Handle<Store>, command: &Command<'_>) -> Result<Reservation<'_>, Error> {
        if self.has_margin.load(Ordering::Relaxed) || command.space() != Space::Takes {
            return Ok(Reservation::Nothing);
        }

        let bytes = added_bytes(command);
        let reserved_bytes = self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let reservation = Reservation::Bytes { reserved_bytes: &self.reserved_bytes, bytes };
        let total_bytes = log.read_stale(|store| store.summary().size_bytes) + reserved_bytes;
        if total_bytes <= self.cached_bytes_max.load(Ordering::Relaxed) {
            return Ok(reservation);
        }
        // Check the current quota before rejecting the write, because the quota may have risen
        // since it was cached.
        if total_bytes > quota_bytes(log) { Err(Error::StoreFull) } else { Ok(reservation) }
    }

    /// Fails if the store has no space for the result of a write with an `Idempotency-Key`.
    pub fn check_stored_results(&self, envelope: &Envelope<'_>) -> Result<(), Error> {
        if self.has_too_many_results.load(Ordering::Relaxed) {
            Err(ApplyError::TooManyResults.into())
        } else if self.has_too_many_values.load(Ordering::Relaxed) && results::bytes_max(envelope) > 0 {
            Err(ApplyError::TooManyLargeResults.into())
        } else {
            Ok(())
        }
    }

    /// Tracks the size of the store, and logs when it reaches the quota.
    pub async fn monitor(&self, log: &Handle<Store>) {
        let mut timer = CheckTimer::new(log);
        let mut was_full = false;
        loop {
            let Summary { size_bytes: bytes, stored_results_bytes, large_results_bytes, .. } =
                log.read_stale(Store::summary);
            let quota = quota_bytes(log);
            self.cached_bytes_max.store(quota, Ordering::Relaxed);
            self.has_margin.store(bytes + MARGIN_BYTES <= quota, Ordering::Relaxed);

            let results_bytes_max = RESULTS_BYTES_MIN.max(quota / RESULTS_DIVISOR);
            let has_too_many_results = stored_results_bytes - large_results_bytes > results_bytes_max;
            self.has_too_many_values.store(stored_results_bytes > results_bytes_max / 2, Ordering::Relaxed);
            self.has_too_many_results.store(has_too_many_results, Ordering::Relaxed);

            // Hysteresis: a store that hovers around its quota must not cause a log line each time.
            let is_full = is_full(if was_full { bytes + bytes / FULL_DIVISOR } else { bytes }, quota);
            match (was_full, is_full) {
                (false, true) => warn!(bytes, quota, "the store is full: `raftkv status` shows what fills it"),
                (true, false) => info!(bytes, quota, "the store is below its quota again"),
                (false, false) | (true, true) => {}
            }
            was_full = is_full;
            timer.due().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;

    use super::*;
    use crate::testing::{Member, caller};
    use crate::{Block, KeyRange, LeaseOption, Op, Query};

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

    /// The quota rejects a write in advance, so the store never exceeds it.
    #[tokio::test]
    async fn alarm_is_raised_just_below_the_quota() {
        let member = Member::start();
        member.apply(2, Command::Put { key: b"k", value: &[0; 10_000] });
        for (room_bytes, alarm) in [(1000, None), (100, Some(1))] {
            let bytes = member.service.size_bytes() + room_bytes;
            assert_eq!(member.service.clone().quota(bytes).alarm(), alarm.map(MemberId));
        }
    }

    fn get() -> Vec<Block<'static>> {
        let get = Op::Get(Query::new(KeyRange::One(b"document".into())));
        vec![Block { then: vec![get], ..Block::default() }]
    }

    /// Returns a member with a share of 16 MiB. Through another member, a client has just read a
    /// value `count` times, with the idempotency keys "0", "1" and so on.
    fn start_with_results(count: u64, value_bytes: usize) -> Member {
        let mut member = Member::start();
        member.service = member.service.quota(64 << 20);
        member.apply(2, Command::Put { key: b"document", value: &vec![0; value_bytes] });
        for number in 0..count {
            let id = number.to_string();
            member.apply(3 + number, Envelope { idempotency_key: Some(id.as_bytes()), ..Command::Txn(get()).into() });
        }
        member
    }

    #[tokio::test]
    async fn results_with_values_do_not_block_other_writes() {
        let rejected = |error: ApplyError| Err(Error::from(error));
        for (count, value_bytes, expected_read, expected_release) in [
            (160, 50_000, Ok(()), Ok(())),
            (170, 50_000, rejected(ApplyError::TooManyLargeResults), Ok(())),
            (600, 50_000, rejected(ApplyError::TooManyLargeResults), Ok(())),
            (3000, 3000, rejected(ApplyError::TooManyLargeResults), Ok(())),
            // The share still bounds the memory of smaller results.
            (6000, 3000, rejected(ApplyError::TooManyResults), rejected(ApplyError::TooManyResults)),
        ] {
            let mut member = start_with_results(count, value_bytes);
            let caller = caller();
            let service = member.service.clone();
            let session = service.session(&caller);
            let client = async {
                // The member checks its store before it handles this request.
                session.put(b"key", b"v").await.unwrap();
                let retry = session.transact(get(), Some(b"0")).await.map(drop);
                let read = session.transact(get(), Some(b"new")).await.map(drop);
                let release = session.leave_queue(b"job", 1, Some(b"release")).await.map(drop);
                [retry, read, release].map(|outcome| outcome.map_err(Error::from))
            };
            let outcomes = member.serve(client, Member::commit).await;
            assert_eq!(outcomes, [Ok(()), expected_read, expected_release], "{count} of {value_bytes} bytes");
        }
    }

    #[tokio::test]
    async fn concurrent_writes_count_together() {
        let mut member = start();
        let caller = caller();
        let service = member.service.clone();
        let put = async || service.session(&caller).put(KEY, b"v").await.map(drop).map_err(Error::from);
        assert_eq!(member.serve(join(put(), put()), Member::commit).await, (Ok(()), Err(Error::StoreFull)));
        assert_eq!(service.limits.quota.reserved_bytes.load(Ordering::Relaxed), 0);
    }
}
