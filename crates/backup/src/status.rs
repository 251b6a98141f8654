//! The outcome of scheduled backups, for `/status` and the metrics.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_kv::moment::Time;
use raftkv_log::metrics::add;
use serde::{Deserialize, Serialize};

use super::name::Name;
use super::retention::Receipt;

/// What the leader replicates to all members, as JSON in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub last: Option<Success>,
    /// The last failure, unless an attempt has succeeded since.
    pub error: Option<FailedAttempt>,
    /// The newest archive file.
    pub archive: Option<Success>,
    /// The last gap in the archive, until it is older than the retention.
    pub gap: Option<Gap>,
    /// The first and the last moment that can be restored. There may be gaps between them.
    pub oldest: Option<RestorePoint>,
    pub newest: Option<RestorePoint>,
    /// Whether a member without public keys must refuse to write.
    pub requires_encryption: bool,
    /// From old to new. The status omits them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) receipts: Vec<Receipt>,
}

/// A moment that can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RestorePoint {
    pub revision: u64,
    pub time: Time,
}

impl RestorePoint {
    pub(super) fn end_of(file: Name) -> Self {
        RestorePoint { revision: file.revision, time: file.time }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Success {
    /// The file has all changes up to this time.
    pub time: Time,
    pub member: u64,
    pub url: String,
    pub size_bytes: u64,
    pub revision: u64,
    /// The XXH3-128 of the file.
    pub checksum: String,
    /// A fingerprint of the public keys, if the file is encrypted.
    pub recipients: Option<String>,
}

impl Success {
    pub(super) fn name(&self) -> Option<Name> {
        let (_, file_name) = self.url.rsplit_once('/')?;
        Name::parse(file_name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub time: Time,
    pub member: u64,
    pub message: String,
}

/// A time span that cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last covered moment before it, if it is known.
    pub after: Option<Time>,
    /// The time of the full backup that has ended it, or `None` while the gap is open.
    pub until: Option<Time>,
    pub reason: String,
}

impl Record {
    pub fn has_open_gap(&self) -> bool {
        self.gap.as_ref().is_some_and(|gap| gap.until.is_none())
    }

    /// Ends the open gap, if there is one, with a full backup at `time`.
    pub(super) fn close_gap(&mut self, time: Time) {
        if let Some(gap) = &mut self.gap {
            gap.until.get_or_insert(time);
        }
    }

    /// Forgets the gap if it has ended before `oldest`.
    pub(super) fn forget_gap_before(&mut self, oldest: Time) {
        self.gap.take_if(|gap| gap.until.is_some_and(|until| until < oldest));
    }

    /// Returns the names of the last backup and of the newest archive file.
    pub(super) fn newest_files(&self) -> Vec<Name> {
        self.last.iter().chain(&self.archive).filter_map(Success::name).collect()
    }
}

/// The field `backup` of `/status`.
#[derive(Debug, Clone, Serialize)]
pub struct BackupStatus {
    pub to: String,
    pub interval_seconds: u64,
    pub retention_seconds: u64,
    pub keep: Option<usize>,
    pub encrypted: bool,
    /// The size of the changes that are not archived yet.
    pub unarchived_bytes: u64,
    /// How often this member has deleted backups to make room for its log, since its start.
    pub early_deletions: u64,
    #[serde(flatten)]
    pub record: Record,
}

/// The metrics of scheduled backups, and the status that they show.
#[derive(Debug)]
pub struct Metrics {
    /// `None` without `--backup-to`.
    status: Mutex<Option<BackupStatus>>,
    pub(super) failures: Counter,
    pub(super) early_deletions: Counter,
    oldest: Gauge,
    newest: Gauge,
    failing: Gauge,
    interval: Gauge,
    last_success: Gauge,
    size: Gauge,
    gap: Gauge,
    unarchived: Gauge,
}

impl Metrics {
    pub fn new(to: &mut Registry) -> Self {
        Metrics {
            status: Mutex::default(),
            failures: add(to, "backup_failures", "Scheduled backups and archive files that failed on this member"),
            early_deletions: add(to, "backup_early_deletions", "Times that backups were deleted to save the log"),
            oldest: add(to, "backup_oldest_restorable_timestamp_seconds", "Unix time of the oldest restorable moment"),
            newest: add(to, "backup_newest_restorable_timestamp_seconds", "Unix time of the newest restorable moment"),
            failing: add(to, "backup_failing", "1 if the cluster's last attempt at a backup or an archive file failed"),
            interval: add(to, "backup_interval_seconds", "The value of --backup-interval, or 0 without --backup-to"),
            last_success: add(
                to,
                "backup_last_success_timestamp_seconds",
                "Unix time of the cluster's last scheduled backup, or 0 if none is known",
            ),
            size: add(to, "backup_size_bytes", "Size of the cluster's last scheduled backup"),
            gap: add(to, "backup_gap", "1 while changes are missing from the archive, until the next full backup"),
            unarchived: add(to, "backup_unarchived_bytes", "Size of the changes that are not archived yet"),
        }
    }

    pub(super) fn show(&self, status: BackupStatus) {
        let Record { last, error, oldest, newest, .. } = &status.record;
        self.oldest.set(oldest.map_or(0, |point| point.time.seconds().cast_signed()));
        self.newest.set(newest.map_or(0, |point| point.time.seconds().cast_signed()));
        self.gap.set(status.record.has_open_gap().into());
        self.unarchived.set(status.unarchived_bytes.cast_signed());
        self.failing.set(error.is_some().into());
        self.interval.set(status.interval_seconds.cast_signed());
        self.last_success.set(last.as_ref().map_or(0, |last| last.time.seconds().cast_signed()));
        self.size.set(last.as_ref().map_or(0, |last| last.size_bytes.cast_signed()));
        *self.status.lock() = Some(status);
    }

    /// Returns the status, or `None` without `--backup-to`.
    pub fn status(&self) -> Option<BackupStatus> {
        self.status.lock().clone()
    }
}
