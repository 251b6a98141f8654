//! Steps the leader's planner through elections, backups and deletions.

use std::collections::BTreeSet;
use std::time::Duration;

use raftkv_log::MemberId;
use raftkv_store::backup::{JournalChange, JournalExtent};
use tokio::time::Instant;

use super::timelines::claim;
use super::*;
use crate::listing::timeline::{Head, Timeline, TimelineClaim, Timelines};
use crate::writing::retention::BackupReceipt;
use crate::writing::schedule::TAKEOVER_DELAY;
use crate::writing::schedule::jobs::{Archived, Event, Inventory, Job, Observation, Ownership, Survey};
use crate::writing::schedule::planner::Planner;
use crate::writing::status::{FailedAttempt, WrittenFile};
use crate::{BackupPolicy, Recipients, Schedule, StatusRecord, VerifyInterval};

const POLICY: BackupPolicy = BackupPolicy { retention: Duration::from_millis(100 * MINUTE), allows_plaintext: false };

/// Takes the first running job that matches a pattern.
macro_rules! take {
    ($term:expr, $pattern:pat) => {
        $term.take(|job| matches!(job, $pattern))
    };
}

/// A leader's term. Jobs run until the test ends them.
struct Term {
    planner: Planner<'static>,
    now: Observation,
    running: Vec<Job>,
    committed: StatusRecord,
    /// The claims in the target.
    timelines: Timelines,
}

impl Term {
    /// Elects a leader at a minute. The last write was at minute 30.
    fn new(record: StatusRecord, minute: u64) -> Self {
        let schedule = Schedule {
            mount_point: Default::default(),
            location: Location::Path("/backups".into()),
            interval: Duration::from_millis(10 * MINUTE),
            recipients: Recipients::default(),
            verify_interval: VerifyInterval::Never,
        };
        let now = Observation {
            instant: Instant::now(),
            time: Time(minute * MINUTE),
            clock_millis: minute * MINUTE,
            journal: JournalExtent { is_recording: true, start: at(30), end: at(30), size_bytes: 0 },
            journal_bytes_max: 1 << 30,
            is_journal_too_large: false,
            policy: POLICY,
            agreed_policy: Some(POLICY),
        };
        let schedule = Box::leak(Box::new(schedule));
        let planner = Planner::new(schedule, cluster_id(), MemberId(1), record.clone(), record.clone(), &now);
        Term { planner, now, running: Vec::new(), committed: record, timelines: Timelines::default() }
    }

    fn step(&mut self, event: Event) {
        self.running.extend(self.planner.step(event, &self.now));
    }

    fn wait(&mut self, duration: Duration) {
        self.now.instant += duration;
        self.step(Event::Tick);
    }

    fn take(&mut self, is_wanted: impl Fn(&Job) -> bool) -> Option<Job> {
        Some(self.running.remove(self.running.iter().position(is_wanted)?))
    }

    /// Commits all that the planner replicates, and returns the changes of the journal.
    fn commit(&mut self) -> Vec<JournalChange> {
        let mut changes = Vec::new();
        while let Some(Job::Replicate { record, change }) = take!(self, Job::Replicate { .. }) {
            changes.extend((change != JournalChange::None).then_some(change));
            self.committed = record.clone();
            self.step(Event::Replicated { record: record.into(), change });
        }
        changes
    }

    /// Ends the running claim, and returns the record that it has announced.
    fn claim(&mut self, ownership: Ownership) -> Option<StatusRecord> {
        let Job::Claim { record, .. } = take!(self, Job::Claim { .. })? else { return None };
        self.step(Event::Claimed(Ok((ownership, self.timelines.clone()))));
        Some(record)
    }

    fn take_over(&mut self) {
        self.step(Event::Tick);
        take!(self, Job::Compare { .. }).unwrap();
        self.step(Event::Claimed(Ok((Ownership::Available, self.timelines.clone()))));
        assert!(take!(self, Job::Claim { .. }).is_none(), "the token is not committed yet");
        self.commit();
        self.claim(Ownership::Held).unwrap();
    }

    async fn list(&mut self, files: &Files) {
        let Some(Job::List { record, .. }) = take!(self, Job::List { .. }) else { panic!("{:?}", self.running) };
        let inventory = Inventory {
            listing: files.listing().await,
            record,
            journal: self.now.journal,
            time: self.now.time,
            other_clusters: Vec::new(),
            deleted_timelines: BTreeSet::new(),
            emptied_timelines: BTreeSet::new(),
        };
        self.step(Event::Listed { files: 0, outcome: Ok(inventory.into()) });
    }

    /// Ends the survey, which has found the last backup, and returns whether a new one starts.
    async fn survey(&mut self, files: &Files) -> bool {
        take!(self, Job::Survey { .. }).unwrap();
        let usable = files.listing().await.backups.last().copied();
        self.step(Event::Surveyed(Ok(Survey { usable, index_min: 0 })));
        self.claim(Ownership::Held);
        take!(self, Job::Backup { .. }).is_some()
    }

    fn archive_nothing(&mut self) {
        take!(self, Job::Archive { .. }).unwrap();
        self.step(Event::Archived(Ok(Archived { file: None, end: self.now.journal.end })));
    }

    /// Lets all commits and claims succeed, and returns the indexes of the files that are deleted.
    fn deleted(&mut self) -> Vec<u64> {
        self.commit();
        while self.claim(Ownership::Held).is_some() {}
        let Some(Job::Delete(runs)) = take!(self, Job::Delete(_)) else { return Vec::new() };
        runs.iter().map(|run| run.first.index).collect()
    }
}

fn written(name: FileName) -> WrittenFile {
    WrittenFile {
        time: name.time,
        member: MemberId(2),
        url: format!("/backups/{name}"),
        size_bytes: 6,
        revision: name.revision,
        checksum: String::new(),
        recipients: None,
    }
}

fn failure() -> FailedAttempt {
    FailedAttempt { time: Time(0), member: MemberId(1), message: "no space".to_owned() }
}

/// Returns a target with backups at the minutes 10, 20 and 30, and the record of their leader. At
/// minute 120, the first backup and the first archive file have expired.
fn filled() -> (Files, StatusRecord) {
    let (files, mut record) = (Files::new(), StatusRecord::default());
    files.archives([10, 20, 30]);
    for minute in [10, 20, 30] {
        let name = files.backup(minute);
        BackupReceipt::append(&mut record.receipts, name, minute * MINUTE, &POLICY);
        record.last = Some(written(name));
    }
    (files, record)
}

#[tokio::test]
async fn deletion_follows_the_commit_and_the_claim() {
    let (files, record) = filled();
    let mut term = Term::new(record, 120);
    term.take_over();
    // This claim begins before the receipts expire, and so announces the former oldest backup.
    term.wait(Duration::from_secs(5));
    term.list(&files).await;
    term.commit();
    assert_eq!(term.claim(Ownership::Held).unwrap().oldest_backup().unwrap().index, 10);
    assert!(take!(term, Job::Delete(_)).is_none());

    // A full target cannot take the claim, and needs the deletion all the more.
    assert_eq!(term.claim(Ownership::Unwritten(failure())).unwrap().oldest_backup().unwrap().index, 20);
    assert_eq!(term.deleted(), [10, 20]);
}

#[tokio::test]
async fn new_leader_deletes_only_after_the_takeover_delay() {
    let (files, record) = filled();
    let mut term = Term::new(record, 120);
    term.timelines.set(claim(Timeline::default(), 1));
    term.take_over();
    term.list(&files).await;
    assert_eq!(term.deleted(), [0; 0]);

    term.wait(TAKEOVER_DELAY);
    term.claim(Ownership::Held);
    term.list(&files).await;
    assert_eq!(term.deleted(), [10, 20]);
}

#[tokio::test]
async fn successor_finishes_an_interrupted_deletion() {
    let (files, record) = filled();
    let mut first = Term::new(record, 120);
    first.take_over();
    first.list(&files).await;
    first.commit();
    files.remove(files.archives([10, 20])[0]);

    let mut second = Term::new(StatusRecord::parse(&first.committed.to_json()), 120);
    second.take_over();
    second.list(&files).await;
    assert_eq!(second.deleted(), [10]);
    assert_eq!(second.committed.gaps, []);
}

#[tokio::test]
async fn change_after_the_listing_stops_the_deletion() {
    type Change = fn(&mut Term);
    let changes: [(&str, Change); 4] = [
        ("a voter wants a longer retention", |term| {
            term.now.agreed_policy = Some(BackupPolicy { retention: 2 * POLICY.retention, ..POLICY })
        }),
        ("a new voter has not announced its flags", |term| term.now.agreed_policy = None),
        ("a clone has inherited the files", |term| {
            let head = Head { id: TimelineId(0), archive_index: 30, backup_index: 30 };
            let timeline = Timeline::default().branch(head, TimelineId(7));
            term.timelines.set(TimelineClaim { oldest: None, ..claim(timeline, 1) });
        }),
        ("a clone has taken over", |term| {
            term.commit();
            term.claim(Ownership::Lost).unwrap();
            take!(term, Job::CancelAll).unwrap();
            term.take_over();
            assert!(term.committed.has_open_gap() && term.committed.timeline.id != TimelineId(0));
        }),
    ];
    for (story, change) in changes {
        let (files, record) = filled();
        let mut term = Term::new(record, 120);
        term.take_over();
        term.list(&files).await;
        change(&mut term);
        assert_eq!(term.deleted(), [0; 0], "{story}");
    }
}

#[tokio::test]
async fn unreadable_record_causes_no_deletion() {
    let (files, record) = filled();
    let mut term = Term::new(StatusRecord::parse(&record.to_json().replace("\"gaps\":[]", "\"gaps\":0")), 999);
    term.take_over();
    term.archive_nothing();
    assert!(term.survey(&files).await);
    let name = files.backup_of(at(30), 999);
    term.step(Event::SnapshotTaken(Archived { file: None, end: at(30) }));
    term.step(Event::BackedUp(Ok((name, written(name)))));
    term.claim(Ownership::Held);
    term.list(&files).await;
    assert_eq!(term.deleted(), [0; 0]);
    assert_eq!(term.committed.oldest_backup(), Some(name));
}

#[tokio::test]
async fn backup_is_due_once_per_interval_despite_skew() {
    let (files, record) = filled();
    for (minute, is_due, story) in [
        (39, false, "the same interval"),
        (40, true, "the next interval"),
        (29, false, "a new leader's clock is behind"),
        (19, true, "the clock has jumped back"),
    ] {
        let mut term = Term::new(record.clone(), minute);
        term.now.journal.end = at(31);
        term.take_over();
        term.archive_nothing();
        assert_eq!(term.survey(&files).await, is_due, "{story}");
    }
}

#[tokio::test]
async fn stopped_journal_is_drained_before_it_restarts() {
    let (files, record) = filled();
    let mut term = Term::new(record, 35);
    term.now.journal.is_recording = false;
    term.take_over();
    term.archive_nothing();
    assert!(!term.survey(&files).await && term.commit().is_empty() && term.committed.has_open_gap());

    term.archive_nothing();
    assert!(term.claim(Ownership::Held).is_none(), "the backup waits for the reset");
    term.now.journal.is_recording = true;
    assert_eq!(term.commit(), [JournalChange::Reset { bytes_max: 1 << 30 }]);
    term.claim(Ownership::Held);
    take!(term, Job::Backup { starts_chain: true, .. }).unwrap();
    let name = files.backup(35);
    term.step(Event::SnapshotTaken(Archived { file: None, end: at(35) }));
    term.step(Event::BackedUp(Ok((name, written(name)))));
    assert_eq!(term.commit(), [JournalChange::Release(at(35))]);
    assert!(term.committed.is_working());
}

#[test]
fn slow_upload_keeps_its_claim_and_its_turn() {
    let mut term = Term::new(filled().1, 35);
    term.now.journal.size_bytes = 1;
    term.take_over();
    take!(term, Job::Archive { .. }).unwrap();
    for _ in 0..3 {
        term.wait(Duration::from_secs(5));
        term.claim(Ownership::Held).unwrap();
        assert!(take!(term, Job::Archive { .. }).is_none());
    }
    assert_eq!(term.commit(), []);
}
