//! Decides when the leader takes a backup, and when it may delete a file.
//!
//! The [`Planner`] owns the [`StatusRecord`] for one term. It takes [`Event`]s and returns [`Job`]s,
//! and has no I/O and no clock. Each job that uploads, lists or deletes files starts right after a
//! *claim*, which shows that no other cluster has taken over the timeline.
//!
//! ```text
//! changes      Claim ─ Archive ─ Replicate (releases the changes from the journal)
//! full backup  Claim ─ Survey ─ Claim ─ Backup ─ Replicate (adds the receipt)
//! retention    Claim ─ List ─ Replicate (drops the expired receipts) ─ Claim ─ Delete
//! ```
//!
//! These three sequences run concurrently. Only one job at a time reads the journal, so each
//! archive file starts where the previous one ends. The submodules keep the timers.

mod archive;
mod checks;
mod claims;
mod lane;
mod replication;
mod verification;

use std::mem;
use std::time::Duration;

use raftkv_log::{ClusterId, MemberId};
use raftkv_store::backup::JournalChange;
use raftkv_store::moment::Time;
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

pub use self::archive::FILE_BYTES;
use self::archive::{Archive, Stall};
use self::checks::Checks;
use self::claims::Claims;
pub use self::claims::TAKEOVER_DELAY;
use self::lane::Lane;
use self::replication::Replication;
pub use self::verification::ROUNDS;
use self::verification::Verification;
use super::jobs::{Archived, Event, Inventory, Job, Observation, Outcome, Ownership, Survey};
use super::{JOURNAL_OFF, Schedule, VerifyInterval};
use crate::files::name::Hash;
use crate::listing::file_run::{FileRun, count_files};
use crate::listing::timeline::Timelines;
use crate::writing::retention::{BackupReceipt, Retention};
use crate::writing::status::{StatusRecord, WrittenFile};
use crate::{BackupPolicy, ClusterTimeline, Coverage, FileName, LeaderError, ListedFile, RestorePoint, TimelineId};

/// The bounds of the delay between full backups, which doubles with each failure or gap. A quarter
/// of the backup interval also caps the delay.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

pub const BACKUP_MISSING: &str = "the last full backup, or an incremental backup after it, is missing";
const DIVERGED: &str = "the cluster was rolled back or cloned, so its data has diverged from the existing backups";

pub struct Planner<'a> {
    schedule: &'a Schedule,
    cluster_id: ClusterId,
    member: MemberId,
    record: StatusRecord,
    replication: Replication,
    claims: Claims,
    archive: Archive,
    stall: Stall,
    backups: Lane,
    phase: Phase,
    /// Whether the target may lack the last backup, or a file after it.
    doubts_backup: bool,
    checks: Checks,
    expired: Option<Expired>,
    verification: Verification,
}

/// How far a full backup has come.
#[derive(Clone, Copy)]
enum Phase {
    /// No backup is under way, or its survey is.
    Undecided,
    /// The store is unchanged, so the last backup serves for the interval of `time` if it is intact.
    Rereading {
        time: Time,
        otherwise: Plan,
    },
    /// The backup waits for its turn at the journal.
    Waiting(Plan),
    /// The rest of a broken chain is being archived.
    Draining(Plan),
    Snapshotting(Plan),
    Uploading(Plan),
}

#[derive(Clone, Copy)]
struct Plan {
    index_min: u64,
    /// Whether the survey has found the last backup unusable.
    replaces_lost: bool,
    /// Whether the journal was restarted for this backup.
    starts_chain: bool,
    /// Whether the open gap began before the snapshot.
    ends_gap: bool,
}

/// The files that precede the oldest retained backup under `policy`.
struct Expired {
    runs: Vec<FileRun>,
    first_kept: FileName,
    policy: BackupPolicy,
}

/// Work that starts after the next claim.
#[derive(Clone, Copy)]
enum Due {
    Archive,
    Survey,
    Drain(Plan),
    Backup(Plan),
    List,
    Delete,
}

impl<'a> Planner<'a> {
    /// Continues from `record`. The log has the record `committed`.
    pub fn new(
        schedule: &'a Schedule,
        cluster_id: ClusterId,
        member: MemberId,
        mut record: StatusRecord,
        committed: StatusRecord,
        now: &Observation,
    ) -> Self {
        if schedule.verify_interval == VerifyInterval::Never {
            record.verify_error = None;
        }
        let mut backups = Lane::new(RETRY_DELAY_MIN, (schedule.interval / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX));
        // The previous leader's error stays until this leader has a usable backup.
        backups.error = record.error.clone();
        Planner {
            schedule,
            cluster_id,
            member,
            replication: Replication::new(committed),
            claims: Claims::new(&record, now.instant),
            archive: Archive::new(now.instant),
            stall: Stall::new(),
            backups,
            phase: Phase::Undecided,
            // The previous leader may have written to another directory.
            doubts_backup: true,
            checks: Checks::new(schedule.interval, now.instant),
            expired: None,
            verification: Verification::new(schedule.verify_interval, now.instant),
            record,
        }
    }

    /// Applies an event, and returns the jobs to start.
    pub fn step(&mut self, event: Event, now: &Observation) -> Vec<Job> {
        if !now.journal.is_recording {
            self.open_gap(self.record.newest, &LeaderError::JournalStopped.to_string(), now);
        }
        let mut jobs = self.apply(event, now);

        // The record has room for one error.
        let errors = [&self.claims.lane.error, &self.archive.lane.error, &self.backups.error, &self.checks.error];
        self.record.error = errors.into_iter().flatten().next().cloned();

        let is_awaited = !self.due(now).is_empty();
        jobs.extend(self.claims.start(is_awaited, &self.record, &self.replication.committed, now));
        jobs.extend(self.stall.start(self.is_archive_failing(), now));
        jobs.extend(self.verification.start(&self.record, now));
        jobs.extend(self.replication.start(&self.record, now.instant));
        jobs
    }

    fn apply(&mut self, event: Event, now: &Observation) -> Vec<Job> {
        match event {
            Event::Tick => {}
            Event::Replicated { record, change } => self.replication.succeed(*record, change),
            Event::NotReplicated => self.replication.fail(now.instant),
            Event::Claimed(Ok((ownership, timelines))) => return self.claimed(ownership, &timelines, now),
            Event::Claimed(Err(failure)) => self.claims.lane.back_off(Some(failure), now.instant),
            // A newer backup may have made the file expire.
            Event::PredecessorMissing { last } if last != self.record.last_backup() => {}
            // The start of the gap stays unknown until a check has seen which files are left.
            Event::PredecessorMissing { .. } => self.open_gap(None, BACKUP_MISSING, now),
            Event::Archived(outcome) => self.archived(outcome, now),
            Event::DiskMeasured { is_short } => self.disk_measured(is_short, now),
            Event::Surveyed(Ok(survey)) => return Vec::from_iter(self.surveyed(survey, now)),
            Event::Reread(Ok(is_intact)) => self.reread(is_intact),
            Event::SnapshotTaken(archived) => self.snapshot_taken(archived),
            Event::BackedUp(Ok((name, file))) => self.backed_up(name, file, now),
            Event::Surveyed(Err(failure)) | Event::Reread(Err(failure)) | Event::BackedUp(Err(failure)) => {
                self.phase = Phase::Undecided;
                self.doubts_backup = true;
                self.backups.back_off(Some(failure), now.instant);
            }
            Event::Listed { files, outcome } => self.listed(files, outcome, now),
            Event::Deleted(outcome) => self.checks.finish(outcome, now.instant),
            Event::ConditionChanged => self.checks.is_urgent = true,
            Event::Verified(outcome) => self.verification.finish(outcome, &mut self.record, now),
        }
        Vec::new()
    }

    // When work starts.

    fn due(&self, now: &Observation) -> Vec<Due> {
        let mut due = Vec::from_iter(self.next_use_of_journal(now));
        let lacks_backup = self.record.last.as_ref().is_none_or(|last| self.is_outdated(last.time, now));
        if self.backups.is_free(now.instant) && (lacks_backup || self.record.has_open_gap() || self.doubts_backup) {
            due.push(Due::Survey);
        }
        if self.checks.is_due(&self.record, now) {
            due.push(Due::List);
        }
        if self.expired.is_some() && self.replication.committed.oldest_backup() == self.record.oldest_backup() {
            due.push(Due::Delete);
        }
        due
    }

    fn next_use_of_journal(&self, now: &Observation) -> Option<Due> {
        if self.archive.lane.is_running || self.replication.has_change() {
            return None;
        }
        let may_archive = self.archive.lane.is_free(now.instant);
        // A new chain has new hashes, so no file of another timeline can continue it. If files were
        // only lost, the old chain goes on, because the operator may put them back.
        let needs_new_chain = !now.journal.is_recording || self.record.has_diverged;
        match self.phase {
            Phase::Waiting(plan) if needs_new_chain => may_archive.then_some(Due::Drain(plan)),
            Phase::Waiting(plan) => Some(Due::Backup(plan)),
            Phase::Draining(_) | Phase::Snapshotting(_) => None,
            Phase::Undecided | Phase::Rereading { .. } | Phase::Uploading(_) => {
                (may_archive && self.archive.is_due(now)).then_some(Due::Archive)
            }
        }
    }

    /// Whether a backup is from before the current interval. Intervals count from the Unix epoch.
    ///
    /// A backup that is slightly in the future comes from a leader whose clock is ahead. If it is
    /// more than an interval ahead, a clock is wrong, which must not stop the backups.
    fn is_outdated(&self, backup: Time, now: &Observation) -> bool {
        let interval = self.schedule.interval.as_secs();
        let is_later_interval = now.time.seconds() / interval > backup.seconds() / interval;
        let is_clock_wrong = backup.seconds() > now.time.seconds() + interval;
        is_later_interval || is_clock_wrong
    }

    fn claimed(&mut self, ownership: Ownership, timelines: &Timelines, now: &Observation) -> Vec<Job> {
        let mut due = self.due(now);
        match ownership {
            Ownership::Lost => {
                self.diverge(now);
                return vec![Job::CancelAll];
            }
            Ownership::Available => {
                self.claims.lane.is_running = false;
                let nonce = self.nonce(now);
                self.claims.issue_token(&mut self.record, nonce, now);
                due.clear();
            }
            Ownership::Held => self.claims.lane.succeed(),
            Ownership::Unwritten(failure) => {
                self.claims.lane.back_off(Some(failure), now.instant);
                // The target may be full, so the retention must go on.
                due.retain(|work| matches!(work, Due::List | Due::Delete));
            }
        }
        self.claims.observe(timelines, self.cluster_id, &mut self.record, now.instant);
        due.into_iter().filter_map(|work| self.start(work, timelines, now)).collect()
    }

    fn start(&mut self, work: Due, timelines: &Timelines, now: &Observation) -> Option<Job> {
        let record = self.record.clone();
        Some(match work {
            Due::Archive => {
                self.archive.start(self.claims.began);
                Job::Archive { record, precedes_backup: false }
            }
            Due::Survey => {
                self.backups.is_running = true;
                self.doubts_backup = false;
                Job::Survey { record }
            }
            Due::Drain(plan) => {
                self.phase = Phase::Draining(plan);
                self.archive.start(self.claims.began);
                Job::Archive { record, precedes_backup: true }
            }
            Due::Backup(plan) => {
                self.phase = Phase::Snapshotting(Plan { ends_gap: record.has_open_gap(), ..plan });
                Job::Backup { record, index_min: plan.index_min, starts_chain: plan.starts_chain }
            }
            Due::List => {
                self.checks.start(&record, self.claims.settles_at, now);
                Job::List { record, timelines: timelines.clone() }
            }
            Due::Delete => return self.delete(timelines, now),
        })
    }

    // When a full backup is taken.

    /// Decides whether the last backup can stand in for a new one.
    ///
    /// That backup must be encrypted for the current public keys, be verifiable, and have no gap
    /// after it. If the store has changed since, the backup must also be from the current interval.
    fn surveyed(&mut self, Survey { usable, index_min }: Survey, now: &Observation) -> Option<Job> {
        let plan = Plan { index_min, replaces_lost: usable.is_none(), starts_chain: false, ends_gap: false };
        self.phase = Phase::Waiting(plan);
        let (file, last) = usable.zip(self.record.last.clone())?;
        let has_current_keys = last.recipients == self.schedule.recipients.fingerprint();
        if self.record.has_open_gap() || file.needs_key_to_verify() || !has_current_keys {
            return None;
        }
        if !self.is_outdated(file.name.time, now) {
            self.set_last(last);
            self.backups.succeed();
        } else if file.name.hash() == Some(Hash::of(now.journal.end)) {
            self.phase = Phase::Rereading { time: now.time, otherwise: plan };
            return Some(Job::Reread(ListedFile { checksum: last.checksum(), ..file }));
        }
        None
    }

    fn reread(&mut self, is_intact: bool) {
        let Phase::Rereading { time, otherwise } = self.phase else { panic!("no backup is being reread") };
        match self.record.last.clone() {
            Some(last) if is_intact => {
                self.set_last(WrittenFile { time, ..last });
                self.backups.succeed();
            }
            Some(_) | None => self.phase = Phase::Waiting(otherwise),
        }
    }

    fn snapshot_taken(&mut self, archived: Archived) {
        let Phase::Snapshotting(plan) = self.phase else { panic!("no snapshot is being taken") };
        self.phase = Phase::Uploading(plan);
        self.release(archived);
    }

    fn backed_up(&mut self, name: FileName, file: WrittenFile, now: &Observation) {
        let Phase::Uploading(plan) = self.phase else { panic!("the backup {name} has no snapshot") };
        BackupReceipt::append(&mut self.record.receipts, name, now.clock_millis, &now.policy);
        self.record.requires_encryption = name.is_encrypted;
        self.record.oldest.get_or_insert(RestorePoint::end_of(name));
        if plan.ends_gap {
            self.record.close_gap(name);
        }
        self.set_last(file);
        self.checks.is_urgent |= plan.replaces_lost || plan.ends_gap;
        // Back off after a gap as after a failure. If the target cannot keep up with the writes,
        // one gap follows another, and each would otherwise start a full backup at once.
        if plan.ends_gap || !now.journal.is_recording {
            self.backups.back_off(None, now.instant);
        } else {
            self.backups.succeed();
        }
    }

    fn set_last(&mut self, backup: WrittenFile) {
        self.phase = Phase::Undecided;
        self.record.last = Some(backup);
        self.record.update_newest();
    }

    // When a file may be deleted.

    fn listed(&mut self, files: u64, outcome: Outcome<Box<Inventory>>, now: &Observation) {
        self.checks.limit_rate(files);
        let inventory = match outcome {
            Ok(inventory) => inventory,
            Err(failure) => return self.checks.finish(Err(failure), now.instant),
        };
        self.expired = self.expire(&inventory, now);
        self.record_coverage(*inventory, now);
        if self.expired.is_none() {
            self.checks.finish(Ok(()), now.instant);
        }
    }

    /// Drops the expired receipts, and returns the files that precede the remaining ones.
    ///
    /// Nothing expires until the policies of all voters are known, and any previous writer of the
    /// timeline has had time to notice this leader. Nothing expires without a receipt either, so an
    /// empty record cannot cause a deletion.
    fn expire(&mut self, inventory: &Inventory, now: &Observation) -> Option<Expired> {
        let policy = now.agreed_policy?;
        if self.claims.settles_at.is_some_and(|time| now.instant < time) {
            return None;
        }
        let mut timelines = inventory.deleted_timelines.clone();
        timelines.insert(self.record.timeline.id);
        let retention = Retention::new(&inventory.listing, timelines);
        let first_kept = retention.expire(&mut self.record.receipts, &policy, now.time, now.clock_millis)?;
        let runs = retention.files_before(first_kept);
        (!runs.is_empty()).then_some(Expired { runs, first_kept, policy })
    }

    /// Returns the job that deletes the expired files, given the claims that were just read.
    fn delete(&mut self, timelines: &Timelines, now: &Observation) -> Option<Job> {
        // The log and the claim must name the new oldest backup first. Otherwise the next leader or
        // `raftkv inspect` would report the deleted files as lost.
        if self.claims.announced_oldest != self.record.oldest_backup() {
            return None;
        }
        let Expired { mut runs, first_kept, policy } = self.expired.take()?;
        runs.retain(|FileRun { first, .. }| {
            let is_own = first.timeline == self.record.timeline.id || timelines.is_deleted(first.timeline);
            is_own && !timelines.is_inherited(first)
        });
        if runs.is_empty() || now.agreed_policy != Some(policy) {
            self.checks.finish(Ok(()), now.instant);
            return None;
        }
        info!(files = count_files(&runs), before = %first_kept.time, "deleting backups older than --backup-retention");
        Some(Job::Delete(runs))
    }

    /// Records what can be restored from the listed files.
    fn record_coverage(&mut self, inventory: Inventory, now: &Observation) {
        let Inventory { listing, record: before, journal, .. } = &inventory;
        let oldest = self.record.oldest_backup();
        let mut coverage = Coverage::of(listing, oldest);
        let backups = listing.retained_backups(oldest);
        // The journal holds the unarchived changes, so the archive must reach its start.
        if before.has_open_gap() || (journal.is_recording && !listing.leads_to(&backups, Hash::of(journal.start))) {
            coverage.open_gap(listing);
        }
        // An encrypted backup without a checksum counts as lost, because the leader cannot verify
        // it.
        let newest = backups.last().copied().filter(|backup| !listing.backup(*backup).needs_key_to_verify());
        self.doubts_backup |= newest != before.last_backup();

        for loss in self.record.apply_check(before, coverage) {
            warn!("the backups are damaged: {loss}; run `raftkv inspect` with the --backup-to URL");
            self.record.last_loss = Some(now.time);
        }
        self.record.unverifiable_files = listing.unverifiable_files();
        self.record.checked = Some(inventory.time);
        self.record.set_other_clusters(inventory.other_clusters.into_iter());
        self.claims.emptied = inventory.emptied_timelines;
    }

    // What happens to the journal and the timeline.

    fn archived(&mut self, outcome: Outcome<Archived>, now: &Observation) {
        match &outcome {
            Ok(archived) => self.archive.succeed(archived.file.is_some()),
            Err(failure) => self.archive.lane.back_off(Some(failure.clone()), now.instant),
        }
        match (self.phase, outcome) {
            (Phase::Draining(plan), Ok(_)) => {
                self.phase = Phase::Waiting(Plan { starts_chain: true, ..plan });
                self.record.archive = None;
                self.record.has_diverged = false;
                self.replication.change = JournalChange::Reset { bytes_max: now.journal_bytes_max };
            }
            (Phase::Draining(plan), Err(_)) => self.phase = Phase::Waiting(plan),
            (_, Ok(archived)) if archived.file.is_some() => self.release(archived),
            (_, Ok(_) | Err(_)) => {}
        }
    }

    fn release(&mut self, Archived { file, end }: Archived) {
        if file.is_some() {
            self.record.archive = file;
            self.record.update_newest();
        }
        // Otherwise the whole journal is about to be discarded.
        if !self.replication.has_change() {
            self.replication.change = JournalChange::Release(end);
        }
    }

    fn is_archive_failing(&self) -> bool {
        self.claims.lane.error.is_some() || self.archive.lane.error.is_some()
    }

    fn disk_measured(&mut self, is_short: bool, now: &Observation) {
        let reason = self.stall.finish(is_short, self.is_archive_failing(), now);
        // A pending change is about to shrink the journal anyway.
        if let Some(reason) = reason.filter(|_| !self.replication.has_change()) {
            self.open_gap(self.record.newest, reason, now);
            self.replication.change = JOURNAL_OFF;
            warn!("dropped changes from the backup queue: {reason}; the backups have a gap until the next full backup");
        }
    }

    fn open_gap(&mut self, after: Option<RestorePoint>, reason: &str, now: &Observation) {
        if self.record.open_gap(after, reason) {
            let after = after.map(|point| point.to_string());
            warn!(after, reason, "some changes are missing from the backups; taking a full backup");
            self.record.last_loss = Some(now.time);
            self.checks.is_urgent = true;
        }
    }

    /// Leaves the timeline to the other writer, and starts over on a new one, as a new leader would.
    fn diverge(&mut self, now: &Observation) {
        let head = self.record.head(now.journal);
        // The ID 0 belongs to the first timeline.
        let id = TimelineId(self.nonce(now).max(1));
        let [old, new] = [head.id, id].map(|timeline| ClusterTimeline::new(self.cluster_id, timeline));
        warn!(%old, %new, "{DIVERGED}: the backups continue as a new timeline");
        self.record.timeline = self.record.timeline.branch(head, id);
        self.record.has_diverged = true;
        self.open_gap(self.record.newest, DIVERGED, now);

        let record = mem::take(&mut self.record);
        let committed = mem::take(&mut self.replication.committed);
        *self = Planner::new(self.schedule, self.cluster_id, self.member, record, committed, now);
    }

    /// Returns a number that differs between two copies of a cluster. It is not random, so that the
    /// simulation can repeat a run.
    fn nonce(&self, now: &Observation) -> u32 {
        let seed = [now.time.0, now.clock_millis, self.member.0, now.journal.end.log_hash];
        xxh3_64(seed.map(u64::to_le_bytes).as_flattened()) as u32
    }
}
