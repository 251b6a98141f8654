//! The metrics of scheduled backups.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::add;
use raftkv_store::moment::Time;

use super::status::{BackupStatus, StatusRecord};

/// The metrics of scheduled backups, and the status from which they were last set.
#[derive(Debug)]
pub struct Metrics {
    /// `None` without `--backup-to`.
    status: Mutex<Option<BackupStatus>>,
    pub(crate) failures: Counter,
    oldest: Gauge,
    newest: Gauge,
    failing: Gauge,
    interval: Gauge,
    last_success: Gauge,
    size: Gauge,
    gap: Gauge,
    gaps: Gauge,
    damaged: Gauge,
    last_loss: Gauge,
    last_check: Gauge,
    other_writers: Gauge,
    unarchived: Gauge,
}

impl Metrics {
    pub fn new(to: &mut Registry) -> Self {
        Metrics {
            status: Mutex::default(),
            failures: add(to, "backup_failures", "Full and incremental backups that failed on this member"),
            oldest: add(
                to,
                "backup_oldest_restorable_timestamp_seconds",
                "Unix time of the oldest restore point in the backups",
            ),
            newest: add(
                to,
                "backup_newest_restorable_timestamp_seconds",
                "Unix time of the newest restore point in the backups",
            ),
            failing: add(to, "backup_failing", "1 if the cluster's last full or incremental backup failed"),
            interval: add(to, "backup_interval_seconds", "The value of --backup-interval, or 0 without --backup-to"),
            last_success: add(
                to,
                "backup_last_success_timestamp_seconds",
                "Unix time of the cluster's last scheduled backup, or 0 if none is known",
            ),
            size: add(to, "backup_size_bytes", "Size of the cluster's last scheduled backup"),
            gap: add(
                to,
                "backup_gap",
                "1 while recent changes are missing from the backups, until the next full backup",
            ),
            gaps: add(to, "backup_gaps", "Number of time spans within --backup-retention that cannot be restored"),
            damaged: add(to, "backup_damaged_files", "Backup files that are known to be missing or corrupt"),
            last_loss: add(
                to,
                "backup_last_loss_timestamp_seconds",
                "Unix time at which a new gap or damaged file was last found in the backups",
            ),
            last_check: add(
                to,
                "backup_last_check_timestamp_seconds",
                "Unix time of the last check that all backup files exist",
            ),
            other_writers: add(
                to,
                "backup_other_writers",
                "Clones of this cluster that write to the same backup location",
            ),
            unarchived: add(to, "backup_unarchived_bytes", "Size of the changes that are not backed up yet"),
        }
    }

    pub(crate) fn show(&self, status: BackupStatus) {
        let StatusRecord { last, error, oldest, newest, .. } = &status.record;
        self.oldest.set(timestamp(oldest.map(|point| point.time)));
        self.newest.set(timestamp(newest.map(|point| point.time)));
        self.gaps.set(status.record.gaps.len() as i64);
        self.damaged.set(status.record.damaged_files.cast_signed());
        self.last_loss.set(timestamp(status.record.last_loss));
        self.last_check.set(timestamp(status.record.checked));
        self.other_writers.set(status.record.other_timelines.iter().filter(|other| other.is_live).count() as i64);
        self.gap.set(status.record.has_open_gap().into());
        self.unarchived.set(status.unarchived_bytes.cast_signed());
        self.failing.set(error.is_some().into());
        self.interval.set(status.interval_seconds.cast_signed());
        self.last_success.set(timestamp(last.as_ref().map(|last| last.time)));
        self.size.set(last.as_ref().map_or(0, |last| last.size_bytes.cast_signed()));
        *self.status.lock() = Some(status);
    }

    /// Returns the status, or `None` without `--backup-to`.
    pub fn status(&self) -> Option<BackupStatus> {
        self.status.lock().clone()
    }
}

/// Returns a Unix time in seconds, or 0 if it is unknown.
fn timestamp(time: Option<Time>) -> i64 {
    time.map_or(0, |time| time.seconds().cast_signed())
}
