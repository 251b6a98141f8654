//! The outcome of scheduled backups, as the leader replicates it and as `/status` shows it.
//!
//! The leader keeps a [`StatusRecord`] in the store. So every member can report on the backups, and
//! a new leader continues where the last one stopped.
//!
//! The *target* is the directory or bucket in `--backup-to`. A [`Gap`] is a period that cannot be
//! restored, and stays *open* until a full backup ends it. A [`Timeline`] is the series of backups
//! that one cluster writes. A cloned or rolled back cluster starts a new one, as in PostgreSQL.

use std::fmt;

use raftkv_base::counted;
use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use raftkv_log::{ClusterId, MemberId};
use raftkv_store::backup::JournalExtent;
use raftkv_store::moment::Time;
use serde::{Deserialize, Serialize};

use super::retention::BackupReceipt;
use crate::listing::timeline::{Head, Timeline, Timelines, WriterTokens};
use crate::{Checksum, ClusterTimeline, Coverage, DamagedFiles, FileName, Gap, GapReason, RestorePoint, Span};

/// The record names at most this many damaged files, other timelines and other clusters.
const NAMED_MAX: usize = 8;

const STOP_THE_CLONE: &str = "stop the clone, or give it another --backup-to";

/// What the leader replicates to all members, as JSON in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusRecord {
    /// The last full backup.
    pub last: Option<WrittenFile>,
    /// The last failure, unless an attempt has succeeded since.
    pub error: Option<FailedAttempt>,
    /// The newest archive file.
    pub archive: Option<WrittenFile>,
    /// The gaps within the retention, from old to new. Only the last can be open.
    pub gaps: Vec<Gap>,
    /// The first and the last moment that can be restored. There may be gaps between them.
    pub oldest: Option<RestorePoint>,
    pub newest: Option<RestorePoint>,
    /// Whether the backups are encrypted, so that a member without public keys must not write any.
    pub requires_encryption: bool,
    /// When the last complete check of the files' presence and size began.
    pub checked: Option<Time>,
    /// When the leader last finished reading all files.
    pub verified: Option<Time>,
    /// Why the leader's last attempt to read the files has failed.
    pub verify_error: Option<FailedAttempt>,
    /// The number of files whose content only their private key can verify.
    pub unverifiable_files: u64,
    /// The number of damaged files.
    pub damaged_files: u64,
    /// The newest damaged files, in at most `NAMED_MAX` entries.
    pub damaged: Vec<DamagedFiles>,
    /// When the leader last found a new gap or a new damaged file.
    pub last_loss: Option<Time>,
    pub timeline: Timeline,
    #[serde(rename = "other_histories")]
    pub other_timelines: Vec<OtherTimeline>,

    // `/status` omits the following fields.
    /// Records of this cluster's verified backups, oldest first. The retention policy uses them to
    /// decide which files to delete.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) receipts: Vec<BackupReceipt>,
    /// The writer tokens that this cluster has issued recently. The leader stores a token in the
    /// target. If it finds another cluster's token there, a clone has written to its timeline.
    #[serde(skip_serializing_if = "WriterTokens::is_empty")]
    pub(crate) tokens: WriterTokens,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) round: Option<VerificationRound>,
    /// Whether the cluster has diverged from its backups, because it was cloned or rolled back.
    /// The next full backup must then start a new chain of archive files.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_diverged: bool,
}

/// The last finished round of the periodic verification. Each round reads a share of the files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VerificationRound {
    pub number: u64,
    /// The cluster's monotonic clock at the start of the round.
    pub clock_millis: u64,
}

/// Another timeline of this cluster in the target, or another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherTimeline {
    pub id: ClusterTimeline,
    /// Whether a clone has written to this timeline within the last minute.
    pub is_live: bool,
}

impl fmt::Display for OtherTimeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id;
        if self.is_live {
            write!(f, "a clone of this cluster backs up to the same location (timeline {id}); ")?;
            write!(f, "{STOP_THE_CLONE}")
        } else {
            write!(
                f,
                "the backup location also has backups of another timeline, {id} (from another cluster, or from \
                 before a restore or rollback); they stay until you run `raftkv delete-backups`"
            )
        }
    }
}

/// A backup or an archive file that the leader has written and verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenFile {
    /// The file has all changes up to this time.
    pub time: Time,
    pub member: MemberId,
    pub url: String,
    pub size_bytes: u64,
    pub revision: u64,
    /// The XXH3-128 of the file.
    pub checksum: String,
    /// A fingerprint of the public keys, if the file is encrypted.
    pub recipients: Option<String>,
}

impl WrittenFile {
    pub(crate) fn name(&self) -> Option<FileName> {
        FileName::from_url(&self.url)
    }

    pub(crate) fn checksum(&self) -> Option<Checksum> {
        Some(Checksum { bytes: self.size_bytes, hash: u128::from_str_radix(&self.checksum, 16).ok()? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedAttempt {
    pub time: Time,
    pub member: MemberId,
    pub message: String,
}

impl StatusRecord {
    /// Parses a record. An unreadable one counts as empty, and so has no receipt that could justify
    /// a deletion.
    pub fn parse(json: &str) -> StatusRecord {
        serde_json::from_str(json).unwrap_or_default()
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a record is serializable")
    }

    /// Returns the newest files that this cluster has verified.
    pub(crate) fn head(&self, journal: JournalExtent) -> Head {
        let index_of =
            |file: &Option<WrittenFile>| file.as_ref().and_then(WrittenFile::name).map_or(0, |name| name.index);
        // The journal queues changes until they are archived, so the archive files reach at least
        // the start of the journal.
        let archive_index = index_of(&self.archive).max(journal.start.index);
        Head { id: self.timeline.id, archive_index, backup_index: index_of(&self.last) }
    }

    /// Whether these claims show that another cluster has taken over the timeline.
    pub(crate) fn is_taken(&self, timelines: &Timelines) -> bool {
        timelines.is_taken(self.timeline.id, &self.tokens)
    }

    /// Advances the newest restorable moment, unless no backup leads to the newest files.
    pub(crate) fn update_newest(&mut self) {
        if self.last.is_some() && !self.has_open_gap() {
            self.newest = self.newest_files().into_iter().map(RestorePoint::end_of).max();
        }
    }

    pub fn has_open_gap(&self) -> bool {
        self.gaps.last().is_some_and(Gap::is_open)
    }

    /// Whether there is a backup, and new changes reach the archive.
    pub fn is_working(&self) -> bool {
        self.last.is_some() && self.error.is_none() && !self.has_open_gap()
    }

    /// Returns the moments that can be restored.
    pub fn spans(&self) -> Vec<Span> {
        let (Some(from), Some(to)) = (self.oldest, self.newest) else { return Vec::new() };
        Span { from, to }.without(&self.gaps)
    }

    /// Adds an open gap, unless one is open already, or the cluster has never had a backup. Returns
    /// whether it has added the gap.
    pub(crate) fn open_gap(&mut self, after: Option<RestorePoint>, reason: &str) -> bool {
        let is_new = self.last.is_some() && !self.has_open_gap();
        if is_new {
            self.gaps.push(Gap { after, until: None, reason: GapReason::Other(reason.to_owned()) });
            Gap::limit(&mut self.gaps);
        }
        is_new
    }

    /// Ends the open gap, if there is one, with a full backup.
    pub(crate) fn close_gap(&mut self, backup: FileName) {
        if let Some(gap) = self.gaps.last_mut() {
            gap.until.get_or_insert(RestorePoint::end_of(backup));
        }
        Gap::limit(&mut self.gaps);
    }

    /// Replaces the gaps and the damaged files with those that a check of the target has found.
    ///
    /// Returns a message for each new gap or damaged file. A gap disappears if its files are back.
    ///
    /// `before` is the record as of the start of the check.
    pub(crate) fn apply_check(
        &mut self,
        before: &StatusRecord,
        Coverage { spans, gaps: mut found_gaps, damaged }: Coverage,
    ) -> Vec<String> {
        let mut losses = self.set_damaged(damaged);

        // Backups continue during a check, so its result may be stale. Keep the recorded gaps that
        // are still open, or that have changed since the check began.
        let mut kept_gaps = self.gaps.clone();
        kept_gaps.retain(|gap| gap.is_open() || !before.gaps.contains(gap));
        // If the check has found an open gap, merge it into the first kept gap.
        if let Some(first_kept) = kept_gaps.first_mut()
            && let Some(open) = found_gaps.pop_if(|gap| gap.is_open())
        {
            first_kept.after = open.after;
        }

        for gap in &mut found_gaps {
            match self.gaps.iter().find(|known| known.contains(gap)) {
                Some(known) => gap.inherit_reason(known),
                None => losses.push(gap.to_string()),
            }
        }
        self.gaps = [found_gaps, kept_gaps].concat();
        Gap::limit(&mut self.gaps);

        self.oldest = spans.first().map(|span| span.from);
        if let Some(open) = self.gaps.last().filter(|gap| gap.is_open()) {
            self.newest = open.after;
        }
        losses
    }

    /// Replaces the list of damaged files. Returns a message for each new entry.
    fn set_damaged(&mut self, mut damaged: Vec<DamagedFiles>) -> Vec<String> {
        let files = damaged.iter().map(|damaged| damaged.files).sum();
        damaged.drain(..damaged.len().saturating_sub(NAMED_MAX));
        let new = damaged.iter().filter(|found| self.damaged.iter().all(|known| known.name != found.name));
        let mut losses = Vec::from_iter(new.map(ToString::to_string));
        if losses.is_empty() && files > self.damaged_files {
            losses.push(format!("found {}", counted(files, "missing or corrupt file")));
        }
        self.damaged = damaged;
        self.damaged_files = files;
        losses
    }

    /// Replaces this cluster's other timelines, listing the live ones first. Keeps the entries for
    /// other clusters, which have no timeline ID.
    pub(crate) fn set_other_timelines(&mut self, mut others: Vec<OtherTimeline>) {
        others.sort_by_key(|other| (!other.is_live, other.id.timeline));
        others.truncate(NAMED_MAX);
        others.extend(self.other_timelines.iter().filter(|other| other.id.timeline.is_none()));
        self.other_timelines = others;
    }

    /// Replaces the entries for other clusters, and keeps this cluster's other timelines.
    pub(crate) fn set_other_clusters(&mut self, clusters: impl Iterator<Item = ClusterId>) {
        self.other_timelines.retain(|other| other.id.timeline.is_some());
        for cluster_id in clusters.take(NAMED_MAX) {
            self.other_timelines.push(OtherTimeline { id: ClusterTimeline::of_cluster(cluster_id), is_live: false });
        }
    }

    /// Returns the oldest retained backup. Its file may be missing from the target.
    pub(crate) fn oldest_backup(&self) -> Option<FileName> {
        self.receipts.first()?.name()
    }

    /// Whether a receipt proves that a backup was once complete.
    pub(crate) fn has_receipt(&self, backup: FileName) -> bool {
        self.receipts.iter().any(|receipt| receipt.name() == Some(backup))
    }

    pub(crate) fn last_backup(&self) -> Option<FileName> {
        self.last.as_ref()?.name()
    }

    /// Returns the last backup, or the newest archive file if that file has a later revision.
    pub(crate) fn newest_file(&self) -> Option<&WrittenFile> {
        let backup = self.last_backup()?;
        let is_later = |archive: &&WrittenFile| archive.name().is_some_and(|name| name.revision > backup.revision);
        self.archive.as_ref().filter(is_later).or(self.last.as_ref())
    }

    /// Returns the names of the last backup and of the newest archive file.
    pub(crate) fn newest_files(&self) -> Vec<FileName> {
        self.last.iter().chain(&self.archive).filter_map(WrittenFile::name).collect()
    }
}

/// The field `backup` of `/status`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    pub to: String,
    /// The value of `--timeline` for these backups.
    #[serde(rename = "history")]
    pub timeline: Option<ClusterTimeline>,
    pub interval_seconds: u64,
    pub retention_seconds: u64,
    pub encrypted: bool,
    /// The size of the changes that are not archived yet.
    pub unarchived_bytes: u64,
    /// Whether backups share this member's data disk, and too little space is left for the WAL.
    pub log_lacks_space: bool,
    /// The moments that can be restored, from old to new.
    pub spans: Vec<Span>,
    #[serde(flatten)]
    pub record: StatusRecord,
}

impl BackupStatus {
    /// Returns the backup problems for the verdict, which is the cluster's health report. `id` is
    /// the member that has this status.
    pub(crate) fn problems(&self, id: MemberId) -> Vec<ClusterProblem> {
        let StatusRecord { error, verify_error, gaps, other_timelines, .. } = &self.record;
        let inspect = format!("run `raftkv inspect {}` on that member", raftkv_base::message::quote(&self.to));
        let mut problems = Vec::new();
        if let Some(FailedAttempt { member, message, .. }) = error {
            let cause = format!("backups are failing on member {member}: {message}");
            let action = format!("{inspect}, to check its access to the backups");
            problems.push(ProblemKind::BackupFailing.problem(Some(*member), cause, action));
        } else if let Some(FailedAttempt { member, message, .. }) = verify_error {
            let cause = format!("member {member} cannot read the backups to verify them: {message}");
            let action = format!("{inspect} to check its access, and wait for its next attempt");
            problems.push(ProblemKind::BackupFailing.problem(Some(*member), cause, action));
        }
        if let Some(gap) = gaps.last().filter(|gap| gap.is_open()) {
            let action = "take a backup now with `raftkv backup FILE`; the leader's next full backup will end the gap";
            problems.push(ProblemKind::BackupDamaged.problem(None, format!("the backups have a {gap}"), action));
        }
        if let Some(other) = other_timelines.iter().find(|other| other.is_live) {
            let cause = format!("a clone of this cluster backs up to the same location (timeline {})", other.id);
            problems.push(ProblemKind::BackupTargetShared.problem(None, cause, STOP_THE_CLONE));
        }
        if self.log_lacks_space {
            let cause = format!("the data disk of member {id} is almost full, and the backups in {} share it", self.to);
            let action = "free some space, or move the backups to another disk";
            problems.push(ProblemKind::BackupsFillingDisk.problem(Some(id), cause, action));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_verification_is_a_problem() {
        let failure = FailedAttempt { time: Time(0), member: MemberId(2), message: "access denied".to_owned() };
        let status = BackupStatus {
            to: "/backups".to_owned(),
            timeline: None,
            interval_seconds: 1,
            retention_seconds: 1,
            encrypted: false,
            unarchived_bytes: 0,
            log_lacks_space: false,
            spans: Vec::new(),
            record: StatusRecord { verify_error: Some(failure), ..StatusRecord::default() },
        };
        assert!(ProblemKind::BackupFailing.is_in(&status.problems(MemberId(1))));
    }
}
