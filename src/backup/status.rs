//! The outcome of scheduled backups, for `/status` and the metrics.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::add;
use serde::{Deserialize, Serialize};

use super::name::Time;

/// What the leader replicates to all members, as JSON in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub last: Option<Success>,
    /// The last failure, unless an attempt has succeeded since.
    pub error: Option<FailedAttempt>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Success {
    /// When the backup began, on its member's clock.
    pub time: Time,
    pub member: u64,
    pub url: String,
    pub size_bytes: u64,
    pub revision: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub time: Time,
    pub member: u64,
    pub message: String,
}

/// The field `backup` of `/status`.
#[derive(Debug, Clone, Serialize)]
pub struct Status {
    pub to: String,
    pub interval_seconds: u64,
    pub keep: usize,
    #[serde(flatten)]
    pub record: Record,
}

/// The metrics of scheduled backups, and the status that they show.
#[derive(Debug)]
pub struct Metrics {
    /// `None` without `--backup-to`.
    status: Mutex<Option<Status>>,
    pub(super) failures: Counter,
    failing: Gauge,
    interval: Gauge,
    last_success: Gauge,
    size: Gauge,
}

impl Metrics {
    pub fn new(to: &mut Registry) -> Self {
        Metrics {
            status: Mutex::default(),
            failures: add(to, "backup_failures", "Scheduled backups that failed on this member"),
            failing: add(to, "backup_failing", "1 if the cluster's last attempt at a scheduled backup failed"),
            interval: add(to, "backup_interval_seconds", "The value of --backup-interval, or 0 without --backup-to"),
            last_success: add(
                to,
                "backup_last_success_timestamp_seconds",
                "Unix time of the cluster's last scheduled backup, or 0 if none is known",
            ),
            size: add(to, "backup_size_bytes", "Size of the cluster's last scheduled backup"),
        }
    }

    pub(super) fn show(&self, status: Status) {
        let Record { last, error } = &status.record;
        self.failing.set(error.is_some().into());
        self.interval.set(status.interval_seconds.cast_signed());
        self.last_success.set(last.as_ref().map_or(0, |last| last.time.0.cast_signed()));
        self.size.set(last.as_ref().map_or(0, |last| last.size_bytes.cast_signed()));
        *self.status.lock() = Some(status);
    }

    /// Returns the status, or `None` without `--backup-to`.
    pub fn status(&self) -> Option<Status> {
        self.status.lock().clone()
    }
}
