//! The leader's task that checks the target and deletes expired backups.
//!
//! A *check* lists all files without reading them. It compares the files with the replicated
//! [`StatusRecord`] of the backups, and records any gaps and damaged files. Then it deletes the
//! files that are older than the retention period.
//!
//! A new leader's takeover of the [timeline](crate::listing::timeline) has *settled* once any
//! previous writer has had time to notice it.

use std::collections::BTreeSet;
use std::time::Duration;

use raftkv_store::backup::JournalChange;
use tokio::time::Instant;
use tracing::{info, warn};

use super::writer::TimelineWriter;
use super::{Leader, Poller};
use crate::files::file::FileCondition;
use crate::files::name::Hash;
use crate::listing::file_run::{FileRun, count_files};
use crate::listing::timeline::{Head, Timelines};
use crate::writing::retention::Retention;
use crate::writing::status::StatusRecord;
use crate::{
    BackupPolicy, Coverage, Damage, Error, FileKind, FileName, ListedFile, Listing, Target, TargetScan, TimelineId,
};

/// The time between two checks of a small target, unless the backup interval is shorter.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A failed check is retried after this delay. The rate limit may extend the delay, but by at most
/// `RETRY_PAUSE_FACTOR` times the duration of the failed check.
const RETRY_DELAY: Duration = Duration::from_secs(15);
const RETRY_PAUSE_FACTOR: u32 = 10;

/// The rate limit for checks. They list at most this many files per backup interval, or per hour if
/// the interval is longer. With the default retention, a target has about 125,000 files.
const FILES_PER_INTERVAL: f64 = 150_000.0;
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// A deletion lists this many runs of files at a time. A run spans at most one hour, so this limit
/// bounds the deletion's memory usage.
const BATCH_RUNS: usize = 16;

pub struct Checker<'a> {
    pub leader: &'a Leader<'a>,
    pub writer: &'a TimelineWriter<'a>,
}

impl Checker<'_> {
    /// Checks the target periodically, even while uploads fail. A new backup or policy starts a
    /// check as soon as the rate limit allows. A sign of damage starts a check immediately.
    pub async fn run(&self) {
        let leader = self.leader;
        let scheduler = leader.scheduler;
        let backup_and_policy =
            || (leader.record.lock().last.clone(), scheduler.source.read_settings(BackupPolicy::agreed));
        let mut poller = Poller::new();
        poller.until(|| leader.record.lock().last.is_some()).await;
        loop {
            let began = Instant::now();
            let seen = backup_and_policy();
            scheduler.needs_check.clear();
            let mut files = 0;
            let outcome = self.check(&mut files).await;

            let interval = scheduler.schedule.interval.min(INTERVAL_MAX);
            // `earliest` is the rate limit, and `due` is the next periodic check.
            let mut earliest = began + interval.mul_f64(files as f64 / FILES_PER_INTERVAL);
            let mut due = began + interval.min(CHECK_INTERVAL);
            if let Err(error) = &outcome {
                warn!(%error, "cannot check the backups or delete old ones; retrying");
                due = Instant::now() + interval.min(RETRY_DELAY);
                // The status shows the error until a check succeeds, so a retry may exceed the
                // usual rate limit.
                earliest = earliest.min(due + RETRY_PAUSE_FACTOR * began.elapsed());
            } else if let Some(settles_at) = self.writer.settles_at().await.filter(|time| *time > began) {
                due = due.min(settles_at);
            }
            *leader.check_error.lock() = outcome.err().map(|error| leader.failure(&error));

            let is_due = || Instant::now() >= earliest && (Instant::now() >= due || backup_and_policy() != seen);
            poller.until(|| scheduler.needs_check.is_set() || is_due()).await;
        }
    }

    /// Checks the files that the cluster has written so far, and counts the listed `files`. The
    /// rate limit needs that count even after an error.
    async fn check(&self, files: &mut u64) -> Result<(), Error> {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let target = leader.scheduler.target().await?;
        let timelines = self.writer.examine(target).await?;
        let clusters = target.clusters().await?;
        leader.record.lock().set_other_clusters(clusters.into_iter().filter(|id| *id != leader.cluster_id));

        // A listing is not atomic, so it may include a new file but miss that file's predecessor.
        // The check therefore ignores all files after the *head*, which is the newest file that the
        // leader has verified so far.
        let before = leader.record.lock().clone();
        let head = leader.head();
        let journal = source.journal();
        // The journal holds the unarchived changes, so the archive must reach the start of the
        // journal.
        let archived = if journal.is_recording { Some(Hash::of(journal.start)) } else { None };
        let time = leader.now();
        let mut filter = FileFilter::new(&before, head, &timelines);
        let select = |file| {
            *files += 1;
            filter.select(file)
        };
        let listing = leader.scan(target).list_split(archived.as_slice(), select).await?;
        self.writer.forget(filter.empty_timelines).await;
        // Confirm that this member is still the leader, because a later leader may have deleted
        // files during the listing.
        leader.confirm().await?;
        if leader.timeline_id() != head.id {
            return Ok(());
        }

        let policy = self.settled_policy().await;
        let retention = Retention::new(&listing, filter.deleted_timelines.into_iter().chain([head.id]).collect());
        let first_kept = policy.and_then(|policy| {
            retention.expire(&mut leader.record.lock().receipts, &policy, source.now(), source.clock_millis())
        });
        self.record_coverage(&listing, &before, archived);
        leader.record.lock().checked = Some(time);
        match first_kept {
            Some(first_kept) => self.expire(target, &retention, first_kept, policy).await?,
            None => {}
        }
        target.delete_abandoned().await
    }

    /// Returns the policy that determines which files expire. Returns `None` until any previous
    /// writer of the timeline has had time to notice this leader, and the policies of all voters
    /// are known.
    async fn settled_policy(&self) -> Option<BackupPolicy> {
        let is_settled = self.writer.settles_at().await.is_none_or(|time| time <= Instant::now());
        if is_settled { self.leader.scheduler.source.read_settings(BackupPolicy::agreed) } else { None }
    }

    /// Records what can be restored from the files in a listing. `before` is the record when the
    /// listing began, and `archived` is the hash that the archive had to reach at that time.
    fn record_coverage(&self, listing: &Listing, before: &StatusRecord, archived: Option<Hash>) {
        let leader = self.leader;
        let mut record = leader.record.lock();
        record.unverifiable_files = listing.unverifiable_files();
        let oldest = record.oldest_backup();
        let mut coverage = Coverage::of(listing, oldest);
        let backups = listing.retained_backups(oldest);
        if before.has_open_gap() || archived.is_some_and(|hash| !listing.leads_to(&backups, hash)) {
            coverage.open_gap(listing);
        }
        // Ask for a new backup if the last recorded one is lost. An encrypted backup without a
        // checksum counts as lost, because the leader cannot verify it.
        let newest = backups.last().copied().filter(|backup| !listing.backup(*backup).needs_key_to_verify());
        if newest != before.last_backup() {
            leader.needs_backup.set();
        }
        for loss in record.apply_check(before, coverage) {
            warn!("the backups are damaged: {loss}; run `raftkv inspect` with the --backup-to URL");
            record.last_loss = Some(leader.now());
        }
    }

    /// Deletes the files before `first_kept`, if `policy`, which determined that file, still
    /// applies.
    async fn expire(
        &self,
        target: &Target,
        retention: &Retention<'_>,
        first_kept: FileName,
        policy: Option<BackupPolicy>,
    ) -> Result<(), Error> {
        let leader = self.leader;
        let mut runs = retention.files_before(first_kept);
        if runs.is_empty() {
            return Ok(());
        }
        // Update the record and the claim first. Otherwise the status, the next leader or `raftkv
        // inspect` would report the deleted files as lost.
        leader.replicate(JournalChange::None).await?;
        if let Err(error) = self.writer.claim(target).await {
            warn!(%error, "cannot write to the backup storage; deleting expired backups in case it is full");
        }
        let timelines = self.writer.examine(target).await?;
        leader.confirm().await?;

        let id = leader.timeline_id();
        runs.retain(|FileRun { first, .. }| {
            (first.timeline == id || timelines.is_deleted(first.timeline)) && !timelines.is_inherited(first)
        });
        if runs.is_empty() || leader.scheduler.source.read_settings(BackupPolicy::agreed) != policy {
            return Ok(());
        }
        let files = count_files(&runs);
        info!(files, before = %first_kept.time, "deleting backups older than --backup-retention");
        delete(leader.scan(target), &runs).await
    }
}

/// Selects the files that a check covers, and notes which timelines still have files.
struct FileFilter<'a> {
    /// The record when the listing began.
    before: &'a StatusRecord,
    head: Head,
    /// The timelines that are marked as deleted. A timeline is removed from this set if it has a
    /// file that the current timeline has not inherited. Either the timeline has not been deleted
    /// yet, or its files were put back.
    deleted_timelines: BTreeSet<TimelineId>,
    /// The timelines that are no longer written, and have had no file in the listing so far.
    empty_timelines: BTreeSet<TimelineId>,
}

impl<'a> FileFilter<'a> {
    fn new(before: &'a StatusRecord, head: Head, timelines: &Timelines) -> Self {
        let claimed = timelines.claims.iter().map(|claim| claim.timeline.id);
        let deleted_timelines = claimed.filter(|id| timelines.is_deleted(*id)).collect();
        let idle = before.other_timelines.iter().filter(|other| !other.is_live);
        let empty_timelines = idle.filter_map(|other| other.id.timeline).collect();
        FileFilter { before, head, deleted_timelines, empty_timelines }
    }

    /// Returns the file if the check covers it. An absent file with a receipt counts as damaged.
    fn select(&mut self, mut file: ListedFile) -> Option<ListedFile> {
        self.empty_timelines.remove(&file.name.timeline);
        if file.name.kind == FileKind::Manual {
            return None;
        }
        if file.condition == FileCondition::Absent && self.before.has_receipt(file.name) {
            file.condition = FileCondition::Damaged(Damage::Missing);
        }
        let is_own = self.head.includes(&file.name) || self.before.timeline.inherits(&file.name);
        if !is_own {
            self.deleted_timelines.remove(&file.name.timeline);
        }
        (is_own || file.condition == FileCondition::Unfinished).then_some(file)
    }
}

/// Deletes files, from the last to the first. One failure does not stop the deletion of the others.
/// Returns the first error.
async fn delete(scan: TargetScan<'_>, runs: &[FileRun]) -> Result<(), Error> {
    let mut outcome = Ok(());
    for batch in runs.rchunks(BATCH_RUNS) {
        for file in scan.files_of(batch).await?.into_iter().rev() {
            let deleted = scan.target.delete(file).await;
            if outcome.is_ok() {
                outcome = deleted;
            }
        }
    }
    outcome
}
