//! The messages between the [`Planner`](super::planner::Planner) and the jobs that it starts.
//!
//! A job gets copies of what it needs, and reports what has happened in events.

use std::collections::BTreeSet;

use raftkv_log::ClusterId;
use raftkv_store::backup::{JournalChange, JournalExtent, JournalPosition};
use raftkv_store::moment::Time;
use tokio::time::Instant;

use crate::listing::file_run::FileRun;
use crate::listing::timeline::{Timeline, Timelines, WriterToken};
use crate::writing::status::{FailedAttempt, StatusRecord, WrittenFile};
use crate::{BackupPolicy, FileName, ListedFile, Listing, TimelineId};

/// The clocks and the state of the store at one step of the planner.
#[derive(Clone, Copy)]
pub struct Observation {
    pub instant: Instant,
    /// The cluster's Unix time and its monotonic clock.
    pub time: Time,
    pub clock_millis: u64,
    pub journal: JournalExtent,
    pub journal_bytes_max: u64,
    pub is_journal_too_large: bool,
    pub policy: BackupPolicy,
    /// `None` until every voter has announced its flags.
    pub agreed_policy: Option<BackupPolicy>,
}

#[derive(Debug)]
pub enum Job {
    /// Ends all running jobs without their events.
    CancelAll,
    /// Writes the record and a change of the journal to the log, and confirms the leadership.
    Replicate {
        record: StatusRecord,
        change: JournalChange,
    },
    /// Finds out whether another cluster has continued this timeline.
    Compare {
        record: StatusRecord,
    },
    /// Reads the claims, and updates this cluster's. The `emptied` timelines are marked as deleted.
    Claim {
        record: StatusRecord,
        token: WriterToken,
        emptied: BTreeSet<TimelineId>,
    },
    /// Uploads the journal. If a full backup follows, there must be room for it.
    Archive {
        record: StatusRecord,
        precedes_backup: bool,
    },
    /// Finds out whether the log is short of disk space.
    MeasureDisk,
    /// Lists the newest files, to find out whether the last backup is still usable.
    Survey {
        record: StatusRecord,
    },
    /// Reads the last backup again.
    Reread(ListedFile),
    /// Takes a full backup. Unless it starts a chain, an archive file ends at its snapshot.
    Backup {
        record: StatusRecord,
        index_min: u64,
        starts_chain: bool,
    },
    /// Lists all files.
    List {
        record: StatusRecord,
        timelines: Timelines,
    },
    Delete(Vec<FileRun>),
    /// Reads the files that are marked as corrupt, and those of a round.
    Verify {
        timeline: Timeline,
        round: Option<u64>,
    },
}

pub type Outcome<T> = Result<T, FailedAttempt>;

pub enum Event {
    /// Time has passed, and the journal may have changed.
    Tick,
    Replicated {
        record: Box<StatusRecord>,
        change: JournalChange,
    },
    NotReplicated,
    /// Ends [`Job::Compare`] and [`Job::Claim`].
    Claimed(Outcome<(Ownership, Timelines)>),
    /// The file that the journal continues is missing. `last` was the last backup at the time.
    PredecessorMissing {
        last: Option<FileName>,
    },
    Archived(Outcome<Archived>),
    DiskMeasured {
        is_short: bool,
    },
    Surveyed(Outcome<Survey>),
    /// Whether the last backup is intact.
    Reread(Outcome<bool>),
    /// A [`Job::Backup`] has taken its snapshot, and no longer needs the journal.
    SnapshotTaken(Archived),
    BackedUp(Outcome<(FileName, WrittenFile)>),
    /// `files` counts the listed files, even after a failure.
    Listed {
        files: u64,
        outcome: Outcome<Box<Inventory>>,
    },
    Deleted(Outcome<()>),
    /// A [`Job::Verify`] has found a corrupt or a repaired file.
    ConditionChanged,
    Verified(Outcome<()>),
}

/// Whether this cluster is the writer of its timeline.
pub enum Ownership {
    /// Another cluster has continued the timeline.
    Lost,
    /// No other cluster has, so the leader may issue a token.
    Available,
    /// The target has this cluster's current claim.
    Held,
    /// The claim is out of date, and the target does not accept the new one.
    Unwritten(FailedAttempt),
}

/// The journal's changes before `end` may be released.
pub struct Archived {
    /// `None` if no change needed an upload.
    pub file: Option<WrittenFile>,
    pub end: JournalPosition,
}

pub struct Survey {
    /// The last backup, if it and its archive files reach the start of the journal.
    pub usable: Option<ListedFile>,
    /// With this index or a higher one, a new backup sorts after all listed files.
    pub index_min: u64,
}

/// All files that the cluster had written when a listing began.
pub struct Inventory {
    pub listing: Listing,
    /// The record, the journal and the time when the listing began.
    pub record: StatusRecord,
    pub journal: JournalExtent,
    pub time: Time,
    pub other_clusters: Vec<ClusterId>,
    /// The timelines that are marked as deleted, and have only files that this timeline inherits.
    pub deleted_timelines: BTreeSet<TimelineId>,
    /// The other timelines that are no longer written, and have no files.
    pub emptied_timelines: BTreeSet<TimelineId>,
}
