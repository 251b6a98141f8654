//! Runs scheduled backups. The leader takes full backups and archives the changes between them, and
//! every member shows the outcome.
//!
//! ```text
//! full_backups.rs  takes one backup per interval, and one after each gap
//! archiver.rs      uploads the journal every few seconds, and at a clean stop
//! expiry.rs        deletes old files
//! leader.rs        what they share during a term
//! poller.rs        how they wait
//! ```

mod archiver;
mod expiry;
mod full_backups;
mod leader;
mod poller;

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use bytesize::ByteSize;
use raftkv_kv::backup::{BackupSource, JournalChange};
use raftkv_kv::moment::Time;
use raftkv_log::DiskUsage;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use self::archiver::Archiver;
use self::full_backups::FullBackups;
use self::leader::{Leader, warn_if_not_discarded};
use self::poller::Poller;
use super::status::{BackupStatus, Gap, Metrics, Record};
use super::{Checksum, Error, LeaderError, Location, Name, Parts, Recipients, Target};

/// The limit for archiving at a clean stop. It leaves part of the promised 5 s for the exit.
const STOP_TIMEOUT: Duration = Duration::from_millis(4500);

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
    pub keep: Option<usize>,
    pub recipients: Recipients,
    /// Whether a member without recipients may end the encryption of the backups.
    pub allows_plaintext: bool,
}

impl Schedule {
    /// Runs the schedule on a thread and a runtime of its own, so that hashing, encryption and a
    /// hung target never hold up clients. Awaiting the returned future stops the schedule.
    ///
    /// Dropping the future ends the thread without archiving the last writes, because the member may
    /// have stopped for a corrupt state.
    pub fn start(
        self,
        source: BackupSource,
        log: DiskUsage,
        metrics: Arc<Metrics>,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        metrics.show(self.status(&source, &metrics, Record::default()));
        let (stop, stopped) = (CancellationToken::new(), CancellationToken::new());
        let abort = CancellationToken::new();
        // Boxed, because copies of this large future would overflow the stack of a debug build.
        let run = Box::pin(self.run(source, log, metrics, stop.clone()));
        let run = abort.clone().run_until_cancelled_owned(run);
        let running = stopped.clone().drop_guard();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            runtime.block_on(run);
            // This comes first, because dropping the runtime waits for a hung disk.
            drop(running);
        })?;
        let abort = abort.drop_guard();
        Ok(async move {
            stop.cancel();
            stopped.cancelled().await;
            drop(abort);
        })
    }

    /// Runs the schedule until `stop` is cancelled. Then it archives the last writes that this
    /// member has applied, which needs no quorum and takes less than 5 s.
    pub async fn run(self, source: BackupSource, log: DiskUsage, metrics: Arc<Metrics>, stop: CancellationToken) {
        let scheduler = Scheduler { schedule: self, source, log, metrics };
        stop.run_until_cancelled(scheduler.run()).await;
        match timeout(STOP_TIMEOUT, archiver::upload_at_stop(&scheduler)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "cannot archive the last writes; keep the data directory"),
            Err(_) => warn!("cannot archive the last writes within {STOP_TIMEOUT:?}; keep the data directory"),
        }
    }

    fn status(&self, source: &BackupSource, metrics: &Metrics, record: Record) -> BackupStatus {
        BackupStatus {
            to: self.location.to_string(),
            interval_seconds: self.interval.as_secs(),
            retention_seconds: self.retention.as_secs(),
            keep: self.keep,
            encrypted: !self.recipients.is_empty(),
            unarchived_bytes: source.journal().size_bytes(),
            early_deletions: metrics.early_deletions.get(),
            record: Record { receipts: Vec::new(), ..record },
        }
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
        tokio::join!(self.observe(), expiry::keep_room_for_log(self), lead);
    }

    /// Copies the replicated record of the backups to the status and the metrics.
    async fn observe(&self) {
        let mut poller = Poller::new();
        loop {
            poller.tick().await;
            let mut record = self.read_record();
            // A leader without a schedule stops the journal, and records no gap.
            if record.last.is_some() && !record.has_open_gap() && !self.source.journal().is_recording() {
                let after = record.newest.map(|newest| newest.time);
                record.gap = Some(Gap { after, until: None, reason: LeaderError::JournalStopped.to_string() });
            }
            self.metrics.show(self.schedule.status(&self.source, &self.metrics, record));
        }
    }

    /// Returns the replicated record. An unreadable one counts as empty.
    fn read_record(&self) -> Record {
        serde_json::from_str(&self.source.record()).unwrap_or_default()
    }

    /// Whether this member or an earlier leader encrypts, and the operator has not ended that.
    fn requires_encryption(&self) -> bool {
        let Schedule { recipients, allows_plaintext, .. } = &self.schedule;
        !recipients.is_empty() || (self.read_record().requires_encryption && !allows_plaintext)
    }

    /// Writes a file and verifies it. The name says whether it must be encrypted.
    async fn put(&self, target: &Target, name: Name, about_bytes: u64, parts: impl Parts) -> Result<Checksum, Error> {
        if name.is_encrypted && self.schedule.recipients.is_empty() {
            return Err(Error::NoRecipients(self.source.member()));
        }
        let written = target.put(name, about_bytes, self.schedule.recipients.encrypt(parts)).await;
        if written.is_err() {
            warn_if_not_discarded(target.discard(name).await);
        }
        written
    }

    /// Fails unless the target can take `bytes` more.
    async fn check_room(&self, target: &Target, bytes: u64) -> Result<(), Error> {
        let room_bytes = target.room_bytes(&self.log, self.snapshot_bytes()).await?;
        let Some(room) = room_bytes.filter(|room| *room < bytes.cast_signed()) else { return Ok(()) };
        Err(Error::NoRoom { url: target.url(""), missing: ByteSize(bytes.cast_signed().abs_diff(room)) })
    }

    /// Estimates the size of a snapshot, which also contains the journal.
    fn snapshot_bytes(&self) -> u64 {
        self.source.size_bytes() + self.source.journal().size_bytes().max(archiver::FILE_BYTES)
    }

    async fn lead(&self, term: u64) {
        let leader = Leader::begin(self, term).await;
        let archiver = Archiver::new(&leader);
        let full_backups = FullBackups { leader: &leader, archiver: &archiver };
        let discard = archiver.discard_stuck_journal();
        tokio::join!(full_backups.run(), archiver.run(), discard, expiry::run(&leader), leader.replicate_record());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_due_once_per_interval_despite_skew() {
        let (location, interval) = (Location::Path("b".into()), Duration::from_secs(100));
        let schedule = Schedule {
            location,
            interval,
            retention: interval,
            keep: None,
            recipients: Recipients::default(),
            allows_plaintext: false,
        };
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
