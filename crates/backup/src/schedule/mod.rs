//! Runs scheduled backups. The leader takes full backups and archives the changes between them, and
//! every member shows the outcome.
//!
//! ```text
//! full_backups.rs  takes one backup per interval, and one after each gap
//! archiver.rs      uploads the journal every few seconds
//! leader.rs        what both share during a term
//! poller.rs        how they wait
//! ```

mod archiver;
mod full_backups;
mod leader;
mod poller;

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use raftkv_kv::backup::{BackupSource, JournalChange};
use raftkv_kv::moment::Time;
use raftkv_log::{ClusterId, DiskUsage};
use tokio::time::sleep;
use tracing::debug;

use self::archiver::Archiver;
use self::full_backups::FullBackups;
use self::leader::Leader;
use self::poller::Poller;
use super::Error;
use super::encryption::Recipients;
use super::listing::Listing;
use super::location::Location;
use super::retention::Retention;
use super::status::{BackupStatus, Metrics, Record};
use super::target::Target;

/// How often a member checks that its backups leave room for the log.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often a leader without a schedule checks that the journal is off.
const JOURNAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Stops the journal, and discards its changes.
const JOURNAL_OFF: JournalChange = JournalChange::Reset { bytes_max: 0 };

/// The values of the `--backup-*` flags.
#[derive(Debug)]
pub struct Schedule {
    pub location: Location,
    /// Whole seconds.
    pub interval: Duration,
    pub retention: Duration,
    pub keep: usize,
    pub recipients: Recipients,
}

impl Schedule {
    /// Runs the schedule until the process exits. It has a thread and a runtime of its own, so that
    /// hashing, encryption and a hung target never hold up clients or the shutdown.
    pub fn start(self, source: BackupSource, log: DiskUsage, metrics: Arc<Metrics>) -> io::Result<()> {
        let scheduler = Scheduler { schedule: self, source, log, metrics };
        scheduler.show(Record::default());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new().name("backup".to_owned()).spawn(move || runtime.block_on(scheduler.run()))?;
        Ok(())
    }

    /// Whether the interval that contains `now` lacks a backup. Intervals count from the Unix
    /// epoch.
    ///
    /// A last backup in the near future comes from a leader whose clock is ahead. One that is more
    /// than an interval ahead proves a wrong clock, which must not stop the backups.
    fn is_due(&self, last: Time, now: Time) -> bool {
        let interval = self.interval.as_secs();
        let is_later_interval = now.seconds() / interval > last.seconds() / interval;
        let is_clock_wrong = last.seconds() > now.seconds() + interval;
        is_later_interval || is_clock_wrong
    }
}

/// Runs on a member without a schedule. While it leads, it turns the journal off, because nothing
/// would archive and release its changes.
pub async fn run_without_schedule(source: BackupSource) {
    let lead = async |term| loop {
        sleep(JOURNAL_CHECK_INTERVAL).await;
        let journal = source.journal();
        if !journal.is_recording() && journal.size_bytes() == 0 {
            continue;
        }
        if let Err(error) = source.replicate(term, &source.record(), JOURNAL_OFF).await {
            debug!(%error, "cannot turn the journal off; retrying");
        }
    };
    source.while_leading(lead).await;
}

struct Scheduler {
    schedule: Schedule,
    source: BackupSource,
    log: DiskUsage,
    metrics: Arc<Metrics>,
}

impl Scheduler {
    async fn run(&self) {
        let lead = self.source.while_leading(|term| self.lead(term));
        tokio::join!(self.observe(), self.keep_room_for_log(), lead);
    }

    /// Copies the replicated record of the backups to the status and the metrics.
    async fn observe(&self) {
        let mut poller = Poller::new();
        loop {
            poller.tick().await;
            self.show(self.read_record());
        }
    }

    fn show(&self, record: Record) {
        let Schedule { location, interval, retention, keep, recipients } = &self.schedule;
        self.metrics.show(BackupStatus {
            to: location.to_string(),
            interval_seconds: interval.as_secs(),
            retention_seconds: retention.as_secs(),
            keep: *keep,
            encrypted: !recipients.is_empty(),
            unarchived_bytes: self.source.journal().size_bytes(),
            record,
        });
    }

    /// Returns the replicated record. An unreadable one counts as empty.
    fn read_record(&self) -> Record {
        serde_json::from_str(&self.source.record()).unwrap_or_default()
    }

    /// Deletes old backups when the store has grown and the log needs their space. Followers do so
    /// too, because they keep the backups from their time as leader.
    async fn keep_room_for_log(&self) {
        if !matches!(self.schedule.location, Location::Path(_)) {
            return;
        }
        loop {
            sleep(SPACE_CHECK_INTERVAL).await;
            if let Ok(cluster_id) = self.source.cluster_id().await
                && let Err(error) = self.make_room_for_log(cluster_id).await
            {
                debug!(%error, "cannot check the space for the log; the next backup reports why");
            }
        }
    }

    async fn make_room_for_log(&self, cluster_id: ClusterId) -> Result<(), Error> {
        let target = Target::open(&self.schedule.location).await?;
        if self.has_room(&target, 0).await? {
            return Ok(());
        }
        let listing = target.list().await?;
        self.retention(&target, &listing, cluster_id).make_room_for_log().await
    }

    /// Whether the target can take `bytes` more. This needs no listing, which may be long.
    async fn has_room(&self, target: &Target, bytes: u64) -> Result<bool, Error> {
        let room_bytes = target.room_bytes(&self.log, self.snapshot_bytes()).await?;
        Ok(room_bytes.is_none_or(|room| room >= bytes.cast_signed()))
    }

    fn retention<'a>(&'a self, target: &'a Target, listing: &Listing, cluster_id: ClusterId) -> Retention<'a> {
        Retention::new(target, listing, cluster_id, &self.log, self.snapshot_bytes())
    }

    /// Estimates the size of a snapshot, which also contains the journal.
    fn snapshot_bytes(&self) -> u64 {
        self.source.size_bytes() + self.source.journal().size_bytes().max(archiver::FILE_BYTES)
    }

    async fn lead(&self, term: u64) {
        let leader = Leader::begin(self, term).await;
        let archiver = Archiver::new(&leader);
        let full_backups = FullBackups { leader: &leader, archiver: &archiver };
        tokio::join!(full_backups.run(), archiver.run(), archiver.discard_stuck_journal(), leader.replicate_record());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_once_per_interval_despite_skew() {
        let (location, interval) = (Location::Path("b".into()), Duration::from_secs(100));
        let schedule = Schedule { location, interval, retention: interval, keep: 1, recipients: Recipients::default() };
        for (now, is_due, story) in [
            (1099, false, "the same interval"),
            (1100, true, "the next interval"),
            (990, false, "a new leader's clock is behind"),
            (900, true, "the clock has jumped back"),
        ] {
            assert_eq!(schedule.is_due(Time(1_001_000), Time(now * 1000)), is_due, "{story}");
        }
    }
}
