//! Decides which scheduled backups and archive files may be deleted.
//!
//! File names cannot be trusted for this: another cluster or a wrong clock may have produced them.
//! So the replicated [`StatusRecord`](crate::StatusRecord) has [`BackupReceipt`]s for the backups
//! that this cluster has taken, and a file expires only if it precedes such a backup.

use std::collections::BTreeSet;

use raftkv_store::moment::Time;
use serde::{Deserialize, Serialize};

use crate::listing::file_run::FileRun;
use crate::{BackupPolicy, FileName, Listing, TimelineId};

/// This many of the newest receipts are never thinned out.
const RECENT_RECEIPTS: usize = 16;

/// Older receipts are thinned to about this many per retention.
const STEPS: u64 = 32;

/// Beyond this many receipts, the oldest receipt is dropped, which can only delay a deletion.
const RECEIPTS_MAX: usize = 160;

/// Proves that this cluster has taken and verified a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReceipt {
    name: String,
    /// The cluster's monotonic clock when the backup was complete.
    clock_millis: u64,
}

impl BackupReceipt {
    /// Appends the receipt for a new backup, and thins out the older ones.
    pub fn append(receipts: &mut Vec<BackupReceipt>, name: FileName, clock_millis: u64, policy: &BackupPolicy) {
        receipts.push(BackupReceipt { name: name.to_string(), clock_millis });

        // Of the last three older receipts, drop the middle one if its neighbors are close
        // together.
        let older = receipts.len().saturating_sub(RECENT_RECEIPTS);
        if let [.., before, _, after] = &receipts[..older]
            && before.is_within_step_of(after, policy)
        {
            receipts.remove(older - 2);
        } else if receipts.len() > RECEIPTS_MAX {
            receipts.remove(0);
        }
    }

    /// Whether a `later` receipt follows within one of the [`STEPS`].
    fn is_within_step_of(&self, later: &BackupReceipt, policy: &BackupPolicy) -> bool {
        let step_millis = policy.retention.as_millis() as u64 / STEPS;
        later.clock_millis <= self.clock_millis + step_millis
    }

    pub fn name(&self) -> Option<FileName> {
        FileName::parse(&self.name)
    }

    /// Whether both the monotonic clock and Unix time say that the backup is older than the
    /// retention.
    fn is_expired(&self, policy: &BackupPolicy, now: Time, clock_millis: u64) -> bool {
        let retention_millis = policy.retention.as_millis() as u64;
        self.clock_millis + retention_millis <= clock_millis
            && self.name().is_some_and(|name| name.time.0 + retention_millis <= now.0)
    }
}

/// The files that the writer of a timeline may delete.
pub struct Retention<'a> {
    listing: &'a Listing,
    /// The writer's timeline, and its ancestors that an operator has deleted.
    timelines: BTreeSet<TimelineId>,
    /// The usable scheduled backups, from old to new. Some may be from an ancestor of the timeline.
    scheduled: Vec<FileName>,
}

impl<'a> Retention<'a> {
    pub fn new(listing: &'a Listing, timelines: BTreeSet<TimelineId>) -> Self {
        Retention { listing, timelines, scheduled: listing.scheduled_backups().collect() }
    }

    /// Returns the backup of a receipt, if the target has it.
    fn find(&self, receipt: &BackupReceipt) -> Option<FileName> {
        receipt.name().filter(|name| self.scheduled.contains(name))
    }

    /// Returns the first backup to keep, and drops the receipts before it. Returns `None` if the
    /// policy lets no file expire yet.
    pub fn expire(
        &self,
        receipts: &mut Vec<BackupReceipt>,
        policy: &BackupPolicy,
        now: Time,
        clock_millis: u64,
    ) -> Option<FileName> {
        // The newest expired backup is itself kept: restoring the oldest moments within the
        // retention starts from it.
        let is_expired = |receipt: &BackupReceipt| receipt.is_expired(policy, now, clock_millis);
        let first_kept = receipts.iter().rposition(|receipt| is_expired(receipt) && self.find(receipt).is_some())?;
        receipts.drain(..first_kept);
        self.find(&receipts[0])
    }

    /// Returns the files that precede the backup `first_kept`, and that no later backup needs.
    /// Manual backups and the files of other timelines are never among them.
    ///
    /// Each file comes after its predecessor. So a deletion from the end leaves no orphans if it is
    /// interrupted.
    pub fn files_before(&self, first_kept: FileName) -> Vec<FileRun> {
        let Listing { backups, archives, damaged, unfinished, absent, .. } = self.listing;
        let (older, kept) = self.scheduled.split_at(self.position(first_kept));
        // The archive runs that some backups lead to, each identified by the hash at its start.
        let starts = |backups| BTreeSet::from_iter(self.listing.reachable(backups).map(FileRun::previous));
        let obsolete = starts(older);
        let needed = starts(kept);

        let older_files = backups.iter().take_while(|file| file.name != first_kept);
        let mut runs = Vec::from_iter(older_files.map(|file| FileRun::of(*file)));
        let unusable = damaged.iter().chain(unfinished).chain(absent);
        runs.extend(unusable.filter(|run| run.first.precedes(&first_kept)));
        runs.extend(archives.iter().filter(|run| {
            // No backup leads to a file whose predecessor is lost or on another machine, so
            // `precedes` judges that file by its revision.
            let is_older = obsolete.contains(&run.previous()) || run.first.precedes(&first_kept);
            is_older && !needed.contains(&run.previous())
        }));
        runs.retain(|run| self.timelines.iter().any(|id| run.first.is_scheduled_on(*id)));
        runs
    }

    fn position(&self, name: FileName) -> usize {
        self.scheduled.iter().position(|backup| *backup == name).expect("the backup is from this listing")
    }
}
