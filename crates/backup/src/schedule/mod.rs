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
use raftkv_kv::settings::BACKUP_TO;
use raftkv_log::DiskUsage;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::archiver::Archiver;
use self::full_backups::FullBackups;
use self::leader::{Leader, warn_if_not_discarded};
use self::poller::Poller;
use super::status::{BackupStatus, FailedAttempt, Gap, Metrics, Record};
use super::{Checksum, Error, LeaderError, Location, Name, Parts, Policy, Recipients, Target};

/// The limit for archiving at a clean stop. It leaves part of the promised 5 s for the exit.
const STOP_TIMEOUT: Duration = Duration::from_millis(4500);

/// How often a leader without a schedule checks that the journal is off.
const JOURNAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Stops the journal, and discards its changes.
const JOURNAL_OFF: JournalChange = JournalChange::Reset { bytes_max: 0 };

/// Where this member writes backups while it leads. The member must also announce a [`Policy`].
#[derive(Debug)]
pub struct Schedule {
    pub location: Location,
    pub recipients: Recipients,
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
        let policy = source.read_settings(Policy::in_effect);
        BackupStatus {
            to: self.location.to_string(),
            interval_seconds: policy.interval.as_secs(),
            retention_seconds: policy.retention.as_secs(),
            keep: policy.keep,
            encrypted: !self.recipients.is_empty(),
            unarchived_bytes: source.journal().size_bytes(),
            early_deletions: metrics.early_deletions.get(),
            record: Record { receipts: Vec::new(), ..record },
        }
    }
}

/// Runs on a member without a schedule. While it leads, it turns the journal off if no voter has a
/// schedule. Otherwise the journal keeps the changes, up to its limit, for a later leader to archive.
pub async fn run_without_schedule(source: BackupSource) {
    source.while_leading(|term| lead_without_schedule(&source, term)).await;
}

async fn lead_without_schedule(source: &BackupSource, term: u64) {
    loop {
        sleep(JOURNAL_CHECK_INTERVAL).await;
        let journal = source.journal();
        let is_off = !journal.is_recording() && journal.size_bytes() == 0;
        // The read barrier makes the settings current.
        if is_off || source.leads(term).await != Ok(true) {
            continue;
        }
        let reason = if source.read_settings(|settings| settings.agreed(BACKUP_TO)) == Some(0) {
            "no voter has --backup-to"
        } else if source.is_journal_too_large() {
            "the unarchived changes exceed the limit of the history"
        } else {
            warn!("this member leads without --backup-to; it keeps the changes for a leader that has the flag");
            continue;
        };
        match source.replicate(term, &source.record(), JOURNAL_OFF).await {
            Ok(()) => info!("{reason}: stopped recording changes for the archive"),
            Err(error) => debug!(%error, "cannot turn the journal off; retrying"),
        }
    }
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
            // A leader without a schedule records neither an error nor a gap.
            record.error = self.leader_without_schedule().or(record.error);
            if record.last.is_some() && !record.has_open_gap() && !self.source.journal().is_recording() {
                let after = record.newest.map(|newest| newest.time);
                record.gap = Some(Gap { after, until: None, reason: LeaderError::JournalStopped.to_string() });
            }
            self.metrics.show(self.schedule.status(&self.source, &self.metrics, record));
        }
    }

    /// Returns a failure if the current leader takes no backups.
    fn leader_without_schedule(&self) -> Option<FailedAttempt> {
        let member = self.source.leader();
        let lacks_target = self
            .source
            .read_settings(|settings| settings.by_voter(BACKUP_TO).any(|(id, to)| id == member && to.value == 0));
        lacks_target.then(|| FailedAttempt {
            time: self.source.now(),
            member,
            message: format!("member {member} leads, and has no --backup-to; set it there, or transfer leadership"),
        })
    }

    fn policy(&self) -> Policy {
        self.source.read_settings(Policy::in_effect)
    }

    /// Returns the replicated record. An unreadable one counts as empty.
    fn read_record(&self) -> Record {
        serde_json::from_str(&self.source.record()).unwrap_or_default()
    }

    /// Whether this member or an earlier leader encrypts, and the voters have not ended that.
    fn requires_encryption(&self) -> bool {
        let allows_plaintext = self.source.read_settings(Policy::agreed).is_some_and(|policy| policy.allows_plaintext);
        !self.schedule.recipients.is_empty() || (self.read_record().requires_encryption && !allows_plaintext)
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
