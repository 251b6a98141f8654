//! Runs scheduled backups. The leader takes full backups and archives the changes between them, and
//! every member shows the outcome.
//!
//! ```text
//! planner/         owns the record, and decides what the leader does next
//! jobs.rs          the jobs that the planner returns, and the events that it takes
//! driver.rs        runs those jobs during a term:
//!   writer.rs        claims the timeline
//!   archiver.rs      uploads the journal, also at a clean stop
//!   full_backups.rs  takes a full backup
//!   checker.rs       lists the target, and deletes files
//!   verifier.rs      reads the files again
//!   leader.rs        what all jobs know about the term
//! observer.rs      shows the status on every member
//! target_check.rs  checks that a follower sees the leader's target
//! ```
//!
//! The [crate documentation](crate) defines the target, the journal, the record and gaps.

mod archiver;
mod checker;
mod driver;
mod full_backups;
pub(crate) mod jobs;
mod leader;
mod observer;
pub(crate) mod planner;
mod target_check;
mod verifier;
mod writer;

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use bytesize::ByteSize;
use raftkv_log::DiskUsage;
use raftkv_store::backup::{BackupSource, JournalChange, ServiceError};
use raftkv_store::moment::Time;
use raftkv_store::settings::{BACKUP_RECIPIENTS, BACKUP_TO};
use tokio::sync::OnceCell;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

pub(crate) use self::planner::TAKEOVER_DELAY;
use super::status::{BackupStatus, FailedAttempt, StatusRecord};
use crate::listing::scan::start_of_hour;
use crate::listing::timeline::WriterTokens;
use crate::storage::room::DiskAmount;
use crate::{
    BackupParts, BackupPolicy, ClusterTimeline, Error, FileName, Location, Metrics, MountPoint, Recipients, Retries,
    Target,
};

/// How often the schedule looks at the store. The journal changes with every write, so
/// notifications would cost more than polling.
const TICK: Duration = Duration::from_millis(250);

/// The timeout for archiving the journal during a graceful shutdown. The whole shutdown may take
/// 5 s.
const STOP_TIMEOUT: Duration = Duration::from_millis(4500);

/// How often a leader without a schedule checks that the journal is off.
const JOURNAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Stops the journal, and discards its changes.
const JOURNAL_OFF: JournalChange = JournalChange::Reset { bytes_max: 0 };

/// Where this member writes backups while it is the leader. The member must also announce a
/// [`BackupPolicy`].
#[derive(Debug)]
pub struct Schedule {
    pub location: Location,
    /// The time between full backups, in whole seconds and at least 1 s.
    pub interval: Duration,
    pub recipients: Recipients,
    pub verify_interval: VerifyInterval,
    /// Where a target directory was last mounted. The caller may keep it across restarts.
    pub mount_point: MountPoint,
}

/// How often the leader reads all retained files again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyInterval {
    /// Once per retention period, so the leader reads about as much as it writes.
    Retention,
    Every(Duration),
    Never,
}

impl Schedule {
    /// Runs the schedule on a thread and a runtime of its own, so that hashing, encryption and a
    /// hung target never hold up clients. Awaiting the returned future stops the schedule.
    ///
    /// Dropping the future ends the thread without archiving the last writes, because the member
    /// may have stopped due to a corrupt state.
    pub fn start(
        self,
        source: BackupSource,
        log: DiskUsage,
        metrics: Arc<Metrics>,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        metrics.show(self.status(&source, StatusRecord::default()));

        // `stop` asks for a clean stop, `abort` ends the thread at once, and `stopped` reports its
        // end.
        let stop = CancellationToken::new();
        let abort = CancellationToken::new();
        let stopped = CancellationToken::new();
        // Boxed, because copies of this large future would overflow the stack of a debug build.
        let run = Box::pin(self.run(source, log, metrics, stop.clone()));
        let run = abort.clone().run_until_cancelled_owned(run);
        let running = stopped.clone().drop_guard();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new().name("backup".to_owned()).spawn(move || {
            runtime.block_on(run);
            // Report the end of the thread before the runtime is dropped, because dropping it waits
            // for a hung disk.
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
        let scheduler = Scheduler { schedule: self, source, log, metrics, target: OnceCell::new() };
        let lead = scheduler.source.while_leading(|term| driver::lead(&scheduler, term));
        stop.run_until_cancelled(async { tokio::join!(observer::run(&scheduler), lead) }).await;
        match timeout(STOP_TIMEOUT, archiver::upload_at_stop(&scheduler)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                warn!(%error, "cannot back up the last writes before shutdown; do not delete the data directory")
            }
            Err(_) => warn!(
                "cannot back up the last writes within {STOP_TIMEOUT:?} of shutdown; do not delete the data directory"
            ),
        }
    }

    fn status(&self, source: &BackupSource, record: StatusRecord) -> BackupStatus {
        let policy = source.read_settings(BackupPolicy::in_effect);
        BackupStatus {
            to: self.location.to_string(),
            timeline: source.known_cluster_id().map(|cluster_id| ClusterTimeline::new(cluster_id, record.timeline.id)),
            interval_seconds: self.interval.as_secs(),
            retention_seconds: policy.retention.as_secs(),
            encrypted: !self.recipients.is_empty(),
            unarchived_bytes: source.journal().size_bytes,
            log_lacks_space: false,
            spans: record.spans(),
            // The status omits the record's internal fields.
            record: StatusRecord {
                receipts: Vec::new(),
                tokens: WriterTokens::default(),
                round: None,
                has_diverged: false,
                ..record
            },
        }
    }
}

/// Runs on a member without a schedule. While it leads, it turns the journal off if no voter has a
/// schedule. Otherwise the journal keeps the changes, up to its limit, for a later leader to
/// archive.
pub async fn run_without_schedule(source: BackupSource) {
    source.while_leading(|term| lead_without_schedule(&source, term)).await;
}

async fn lead_without_schedule(source: &BackupSource, term: u64) {
    // Only the leader changes the record, so one report lasts for the term.
    let mut has_reported = false;
    loop {
        if !has_reported {
            match report_missing_target(source, term).await {
                Ok(is_reported) => has_reported = is_reported,
                Err(error) => {
                    debug!(%error, "cannot report to the cluster that this leader has no --backup-to; retrying")
                }
            }
        }
        sleep(JOURNAL_CHECK_INTERVAL).await;

        let journal = source.journal();
        let is_off = !journal.is_recording && journal.size_bytes == 0;
        // The read barrier makes the settings current.
        if is_off || source.leads(term).await != Ok(true) {
            continue;
        }

        let reason = if source.read_settings(|settings| settings.agreed(BACKUP_TO)) == Some(0) {
            "no voter has --backup-to"
        } else if source.is_journal_too_large() {
            "the backup queue exceeds --history-bytes"
        } else {
            warn!("backups are paused, because this member is the leader and has no --backup-to; set that flag");
            continue;
        };
        match source.replicate(term, &source.record(), JOURNAL_OFF).await {
            Ok(()) => info!("stopped queuing changes for backups, because {reason}"),
            Err(error) => debug!(%error, "cannot stop queuing changes for backups; retrying"),
        }
    }
}

/// Records a failure if the cluster has backups, so that the members with a schedule show it.
/// Returns whether it has recorded one.
async fn report_missing_target(source: &BackupSource, term: u64) -> Result<bool, ServiceError> {
    let has_backups = source.read_settings(|settings| settings.value(BACKUP_TO)) == Some(1);
    if !has_backups || !source.leads(term).await? {
        return Ok(false);
    }
    let member = source.member();
    let message = format!("member {member} is the leader, but has no --backup-to; set that flag on all voters");
    let mut record = StatusRecord::parse(&source.record());
    record.error = Some(FailedAttempt { time: source.now(), member, message });
    source.replicate(term, &record.to_json(), JournalChange::None).await?;
    Ok(true)
}

/// Returns a timer whose first tick is immediate.
fn ticks() -> Interval {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// A running [`Schedule`], with its access to the store and the target.
struct Scheduler {
    schedule: Schedule,
    source: BackupSource,
    log: DiskUsage,
    metrics: Arc<Metrics>,
    target: OnceCell<Target>,
}

impl Scheduler {
    async fn target(&self) -> Result<&Target, Error> {
        let open = || async {
            let target = Target::open(&self.schedule.location, Retries::Brief).await?;
            if let Target::Directory(directory) = &target {
                directory.track_mount(self.schedule.mount_point.clone());
            }
            Ok(target)
        };
        self.target.get_or_try_init(open).await
    }

    /// Returns the hour at which a listing must start to include the last backup, the newest
    /// archive file and the next archive file.
    fn newest_since(&self, record: &StatusRecord) -> Time {
        let mut earliest = self.source.now();
        for name in record.newest_files() {
            earliest = earliest.min(name.time);
        }
        let journal = self.source.journal();
        if journal.size_bytes > 0 {
            earliest = earliest.min(Time(journal.end.unix_millis));
        }
        start_of_hour(earliest)
    }

    /// Returns the replicated record.
    fn read_record(&self) -> StatusRecord {
        StatusRecord::parse(&self.source.record())
    }

    /// Whether new files must be encrypted.
    fn requires_encryption(&self) -> bool {
        self.has_begun_encryption()
            || self.source.read_settings(|settings| settings.value(BACKUP_RECIPIENTS)) != Some(0)
    }

    /// Whether this member has public keys, or an earlier leader has encrypted and the voters have
    /// not agreed to allow plaintext.
    fn has_begun_encryption(&self) -> bool {
        let allows_plaintext =
            self.source.read_settings(BackupPolicy::agreed).is_some_and(|policy| policy.allows_plaintext);
        !self.schedule.recipients.is_empty() || (self.read_record().requires_encryption && !allows_plaintext)
    }

    /// Returns the content of a file as it is stored. The name says whether it must be encrypted.
    fn encrypt(&self, name: FileName, parts: impl BackupParts) -> Result<impl BackupParts, Error> {
        if name.is_encrypted && self.schedule.recipients.is_empty() {
            return Err(Error::NoRecipients(self.source.member()));
        }
        Ok(self.schedule.recipients.encrypt(parts))
    }

    /// Fails unless the target has room for `wanted`. If the target shares the log's disk, enough
    /// space must remain for the store to double in size. That space could not be reclaimed later,
    /// because no backup is deleted before it expires.
    async fn check_room(&self, target: &Target, wanted: DiskAmount) -> Result<(), Error> {
        let url = target.url("");
        let room = target.room(&self.log, self.snapshot_bytes() + self.source.size_bytes()).await?;
        match room.shortage(wanted) {
            DiskAmount { bytes: 0, files: 0 } => Ok(()),
            DiskAmount { bytes: 0, .. } => Err(Error::NoInodes { url }),
            DiskAmount { bytes, .. } if room.reserved.is_zero() => Err(Error::NoRoom { url, missing: ByteSize(bytes) }),
            DiskAmount { bytes, .. } => Err(Error::NoRoomBesideLog { url, missing: ByteSize(bytes) }),
        }
    }

    /// Estimates the size of a snapshot, which also contains the journal. The estimate assumes that
    /// the journal has at least the size that triggers an early upload.
    fn snapshot_bytes(&self) -> u64 {
        let journal_bytes = self.source.journal().size_bytes.max(planner::FILE_BYTES);
        self.source.size_bytes() + self.source.long_history_bytes() + journal_bytes
    }
}
