//! The valid range of each numeric setting. The flags' parsers enforce these ranges. So does
//! [`check`], because a program can also fill in a [`Config`] without parsing any flags.

use std::fmt::Debug;
use std::ops::RangeInclusive;
use std::time::Duration;

use raftkv_front_end::TXN_OPS_MAX;
use raftkv_log::SEGMENT_BYTES_MIN;

use crate::{Config, MEMORY_BYTES_MIN, VALUE_BYTES_MAX};

const DAY_SECONDS: u64 = 24 * 3600;

/// The WAL also keeps a spare segment of the same size.
pub const WAL_SEGMENT_BYTES: RangeInclusive<u64> = SEGMENT_BYTES_MIN..=1 << 30;
pub const MEMORY_BYTES: RangeInclusive<u64> = MEMORY_BYTES_MIN..=1 << 50;
pub const QUOTA_BYTES: RangeInclusive<u64> = 1 << 20..=1 << 50;
pub const HISTORY_BYTES: RangeInclusive<u64> = 0..=1 << 50;
pub const SNAPSHOT_COUNT: RangeInclusive<u64> = 1..=u64::MAX;
pub const SNAPSHOT_LOG_BYTES: RangeInclusive<u64> = 8 << 10..=1 << 40;
pub const SNAPSHOT_KEEP: RangeInclusive<usize> = 1..=1000;
pub const TICK: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(10);
/// With fewer than three ticks, one delayed heartbeat would start an election.
pub const ELECTION_TICKS: RangeInclusive<usize> = 3..=1000;
pub const REQUEST_TIMEOUT: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(600);
/// The range of `--max-value-bytes`. Like all constants here, it is named after its flag.
pub const MAX_VALUE_BYTES: RangeInclusive<u64> = 1..=VALUE_BYTES_MAX;
pub const MAX_TXN_OPS: RangeInclusive<usize> = 1..=TXN_OPS_MAX;
pub const CLIENT_MEMORY_BYTES: RangeInclusive<u64> = 16 << 20..=1 << 40;
pub const SLOW_REQUEST_THRESHOLD: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_secs(DAY_SECONDS);
pub const WORKER_THREADS: RangeInclusive<usize> = 1..=1024;
pub const ETCD_PROGRESS_INTERVAL: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(DAY_SECONDS);
pub const BACKUP_INTERVAL: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * DAY_SECONDS);
pub const BACKUP_RETENTION: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3660 * DAY_SECONDS);
pub const BACKUP_VERIFY_INTERVAL: RangeInclusive<Duration> = Duration::ZERO..=*BACKUP_RETENTION.end();

/// Checks each numeric setting. The error names the first one that is out of its range.
pub fn check(config: &Config) -> Result<(), String> {
    within("wal-segment-bytes", config.wal_segment_bytes, WAL_SEGMENT_BYTES)?;
    within("memory-bytes", config.memory_bytes, MEMORY_BYTES)?;
    within("quota-bytes", config.quota_bytes, QUOTA_BYTES)?;
    within("history-bytes", config.history_bytes, HISTORY_BYTES)?;
    within("snapshot-count", config.snapshot_count, SNAPSHOT_COUNT)?;
    within("snapshot-log-bytes", config.snapshot_log_bytes, SNAPSHOT_LOG_BYTES)?;
    within("snapshot-keep", config.snapshot_keep, SNAPSHOT_KEEP)?;
    within("tick", config.tick, TICK)?;
    within("election-ticks", config.election_ticks, ELECTION_TICKS)?;
    within("request-timeout", config.request_timeout, REQUEST_TIMEOUT)?;
    within("max-value-bytes", config.max_value_bytes, MAX_VALUE_BYTES)?;
    within("max-txn-ops", config.max_txn_ops, MAX_TXN_OPS)?;
    within("client-memory-bytes", config.client_memory_bytes, CLIENT_MEMORY_BYTES)?;
    within("slow-request-threshold", config.slow_request_threshold, SLOW_REQUEST_THRESHOLD)?;
    within("worker-threads", config.worker_threads, WORKER_THREADS)?;
    within("etcd-progress-interval", config.etcd.etcd_progress_interval, ETCD_PROGRESS_INTERVAL)?;
    within("backup-interval", config.backups.backup_interval, BACKUP_INTERVAL)?;
    within("backup-retention", config.backups.backup_retention, BACKUP_RETENTION)?;
    within("backup-verify-interval", config.backups.backup_verify_interval, BACKUP_VERIFY_INTERVAL)
}

fn within<T: Debug + PartialOrd>(
    flag: &str,
    value: impl Into<Option<T>>,
    range: RangeInclusive<T>,
) -> Result<(), String> {
    match value.into() {
        Some(value) if !range.contains(&value) => {
            Err(format!("--{flag} is {value:?}; use a value from {:?} to {:?}", range.start(), range.end()))
        }
        _ => Ok(()),
    }
}
