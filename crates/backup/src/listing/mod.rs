//! The files in a target, and the time span that each backup covers together with the archive.
//!
//! Each archive file names the hash of its predecessor. Here, the first backup covers all of the
//! time from 14:00 to 15:02:
//!
//! ```text
//! backup a, 14:00 ◀── archive a-b, 14:20 ◀── archive b-c, 14:59 ◀── archive c-d, 15:02
//!                                            backup c, 15:00    ◀──┘
//! ```
//!
//! Two files have the same predecessor if two members have uploaded the same changes, or if the
//! cluster was *rolled back*: reset to older copies of its disks, such as VM snapshots. The index in
//! a file's name orders such branches, because Unix time may step back.
//!
//! That index is usually the log index, which a rollback repeats. Say that the old branch ends at
//! 30, and the cluster returns to 11. Its next backup is then named with index 30, and the archive
//! files 12 and 13 sort after that backup.
//!
//! Consecutive archive files are summarized as one [`FileRun`]. A file whose predecessor is missing
//! is an *orphan*.
//!
//! `scan` lists the files hour by hour, and `file_run` summarizes the archive files. `coverage`
//! computes the spans between two `restore_point`s, and the gaps. `timeline` tells two writers
//! apart.

pub mod coverage;
pub mod file_run;
pub mod restore_point;
pub mod scan;
pub mod timeline;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, iter};

use raftkv_store::moment::{Moment, Time};

use self::file_run::FileRun;
use super::RestorePoint;
use crate::files::file::{FileCondition, ListedFile};
use crate::files::name::{FileKind, FileName, Hash};

/// The files of one cluster. Its memory grows with the backups and the hours, not with the files.
#[derive(Debug, Default)]
pub struct Listing {
    /// The usable backups, from old to new.
    pub backups: Vec<ListedFile>,
    /// The usable archive files, by log index.
    pub archives: Vec<FileRun>,
    /// Damaged backups and archive files, by revision. They are not part of the chain.
    pub damaged: Vec<FileRun>,
    /// Files that are being written, or were abandoned before they were verified.
    pub unfinished: Vec<FileRun>,
    /// Files of which only a marker exists. This does not prove that data was lost.
    pub absent: Vec<FileRun>,
    /// For each hash, the branch that starts at it. Of several, this is the one that ends last.
    successors: BTreeMap<Hash, Branch>,
    /// For each hash, when the last backup with that hash was taken.
    taken: BTreeMap<Hash, Time>,
}

/// A chain of archive files. Branches are ordered by their ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Branch {
    end: End,
    /// The position of its first run in [`Listing::archives`].
    start: usize,
}

/// The last moment that a backup covers. Ends are ordered by their log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct End {
    pub index: u64,
    pub time: Time,
    pub revision: u64,
}

impl End {
    pub(super) fn point(self) -> RestorePoint {
        RestorePoint { revision: self.revision, time: self.time }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, at revision {}", self.time, self.revision)
    }
}

impl Listing {
    pub(super) fn new(mut runs: Vec<FileRun>) -> Self {
        let mut listing = Listing::default();
        runs.sort_unstable_by_key(|run| (run.last.name.index, run.last.name.time));
        for run in &runs {
            match run.last.condition {
                FileCondition::Usable if run.first.is_archive() => {}
                FileCondition::Usable => listing.backups.push(run.last),
                FileCondition::Unfinished => listing.unfinished.push(*run),
                FileCondition::Absent => listing.absent.push(*run),
                FileCondition::Damaged(_) => listing.damaged.push(*run),
            }
        }
        runs.retain(|run| run.last.condition == FileCondition::Usable && run.first.is_archive());
        listing.archives = runs;
        listing.damaged.sort_by_key(|run| RestorePoint::end_of(run.first));

        listing.taken = listing.backups.iter().filter_map(|file| Some((file.name.hash()?, file.name.time))).collect();
        // From new to old, because the end of a branch depends on the later files.
        for (position, run) in listing.archives.iter().enumerate().rev() {
            let branch = Branch { end: listing.end(&run.last.name), start: position };
            let last = listing.successors.entry(run.previous().expect("it is an archive file")).or_insert(branch);
            *last = branch.max(*last);
        }
        listing
    }

    /// Returns the backups and the last file of each run, whether usable or damaged.
    pub(super) fn names(&self) -> impl Iterator<Item = FileName> {
        self.backup_names().chain(self.archives.iter().chain(&self.damaged).map(|run| run.last.name))
    }

    /// Returns the usable backups, from old to new.
    pub(super) fn backup_names(&self) -> impl DoubleEndedIterator<Item = FileName> {
        self.backups.iter().map(|file| file.name)
    }

    /// Returns the usable backups of the schedule, from old to new.
    pub fn scheduled_backups(&self) -> impl DoubleEndedIterator<Item = FileName> {
        self.backup_names().filter(|name| name.kind != FileKind::Manual)
    }

    /// Whether the scheduled backups were copied out of their hours, without any archive file.
    pub(super) fn lacks_archive(&self) -> bool {
        let is_flat = self.scheduled_backups().all(|name| name.is_at_top_level);
        is_flat && self.scheduled_backups().next().is_some() && !self.names().any(|name| name.is_archive())
    }

    /// Returns the usable backups of the schedule from the backup `oldest` on, or all of them.
    pub(super) fn retained_backups(&self, oldest: Option<FileName>) -> Vec<FileName> {
        self.scheduled_backups().filter(|backup| backup.is_retained(oldest)).collect()
    }

    /// Returns the number of usable files that only their private key can verify.
    pub(super) fn unverifiable_files(&self) -> u64 {
        let runs = self.backups.iter().copied().map(FileRun::of).chain(self.archives.iter().copied());
        runs.filter(|run| run.last.needs_key_to_verify()).map(|run| run.files).sum()
    }

    /// Returns an archive file that has a later time than the newest state, and does not lead to
    /// it.
    pub(super) fn later_branch(&self) -> Option<FileName> {
        let end = self.end(&self.base(None)?);
        let ends = self.archives.iter().map(|run| run.last.name);
        ends.filter(|name| name.time > end.time && self.end(name) != end).max_by_key(|name| name.time)
    }

    /// Returns the file of a backup from this listing.
    pub(super) fn backup(&self, name: FileName) -> ListedFile {
        *self.backups.iter().rfind(|file| file.name == name).expect("the backup is from this listing")
    }

    /// Returns the index in the name of a new backup that has the log up to `log_index`.
    ///
    /// It is at least `log_index` and the index of every archive file, and above that of every
    /// backup. So the new backup sorts last, even after a clock error or a rollback to VM
    /// snapshots.
    pub fn next_index(&self, log_index: u64) -> u64 {
        let mut index = log_index;
        for name in self.names() {
            let index_min = if name.is_archive() { name.index } else { name.index.saturating_add(1) };
            index = index.max(index_min);
        }
        index
    }

    /// Returns the archive files that follow a file, on the branch that ends last.
    pub(super) fn chain(&self, file: &FileName) -> impl Iterator<Item = FileRun> {
        let successor = |hash: Option<Hash>| self.successors.get(&hash?).map(|branch| self.archives[branch.start]);
        // The limit stops a cycle, which renamed files could form.
        iter::successors(successor(file.hash()), move |run| successor(run.hash())).take(self.archives.len())
    }

    /// Whether one of the backups, or one of their successors on any branch, ends at `hash`.
    pub(super) fn leads_to(&self, backups: &[FileName], hash: Hash) -> bool {
        backups.iter().any(|backup| backup.hash() == Some(hash)) || self.archived_hashes(backups).contains(&Some(hash))
    }

    /// Returns the hashes to which archive files lead from these backups.
    pub(super) fn archived_hashes(&self, backups: &[FileName]) -> BTreeSet<Option<Hash>> {
        self.reachable(backups).map(FileRun::hash).collect()
    }

    /// Returns the archive files that these backups lead to, on all branches.
    pub(super) fn reachable(&self, backups: &[FileName]) -> impl Iterator<Item = &FileRun> + use<'_> {
        let mut hashes = BTreeSet::from_iter(backups.iter().map(FileName::hash));
        self.archives.iter().filter(move |run| {
            let is_reachable = hashes.contains(&run.previous());
            if is_reachable {
                hashes.insert(run.hash());
            }
            is_reachable
        })
    }

    /// Returns the nearest backup before a run, and the runs from there through `last`.
    pub(super) fn chain_to(&self, last: FileRun) -> Option<(FileName, Vec<FileRun>)> {
        let backups = Vec::from_iter(self.scheduled_backups());
        let bases = BTreeMap::from_iter(backups.iter().map(|backup| (backup.hash(), *backup)));
        let mut by_hash = BTreeMap::new();
        for run in self.reachable(&backups) {
            by_hash.entry(run.hash()).or_insert(run);
        }
        let mut runs = vec![last];
        loop {
            let previous = runs.last()?.previous();
            if let Some(base) = bases.get(&previous) {
                runs.reverse();
                return Some((*base, runs));
            }
            runs.push(*by_hash.remove(&previous)?);
        }
    }

    /// Returns the archive files from old to new.
    ///
    /// The log index alone cannot order them, because a rollback repeats indexes. So they are
    /// sorted by a *rank*: the log index, raised if necessary so that each run follows its
    /// predecessor, and thus the backup that starts its chain.
    pub(super) fn archives_in_order(&self) -> Vec<FileRun> {
        let mut ranks = BTreeMap::<Option<Hash>, u64>::new();
        for backup in self.scheduled_backups() {
            ranks.entry(backup.hash()).or_insert(backup.index);
        }
        for run in &self.archives {
            let rank_min = ranks.get(&run.previous()).map_or(0, |rank| rank.saturating_add(run.files));
            let rank = ranks.entry(run.hash()).or_insert(run.last.name.index);
            *rank = rank_min.max(*rank);
        }
        let mut runs = self.archives.clone();
        runs.sort_by_key(|run| ranks[&run.hash()]);
        runs
    }

    /// Whether a copy of this cluster, or this cluster before a rollback, has written changes that
    /// the leader lacks. The leader's journal of unarchived changes starts at `journal_start`, its
    /// store is at `revision`, and its last backup has `backup_index`.
    ///
    /// The cluster itself may have uploaded one file after `journal_start`. But it advances the
    /// journal before it uploads the next. So a second file proves that another cluster wrote it.
    pub(super) fn is_ahead_of(&self, journal_start: Hash, revision: u64, backup_index: u64) -> bool {
        let mut unreleased = self.archives.iter().filter(|run| run.previous() == Some(journal_start));
        let is_continued = |run: &FileRun| self.chain(&run.last.name).next().is_some() || run.files > 1;
        if unreleased.any(is_continued) {
            return true;
        }
        // Otherwise, look for a revision that the store has not reached. Only files after the last
        // backup or at the journal's start count, because older ones may be from before a rollback.
        self.names().any(|name| {
            let is_later = name.index > backup_index || name.previous() == Some(journal_start);
            is_later && name.revision > revision
        })
    }

    /// Returns the last moment that a file and its successors cover.
    pub fn end(&self, file: &FileName) -> End {
        let mut end = End { time: file.time, index: file.index, revision: file.revision };
        let Some(hash) = file.hash() else { return end };
        // A backup with the same hash proves that nothing has changed until it was taken.
        if let Some(&taken) = self.taken.get(&hash) {
            end.time = end.time.max(taken);
        }
        self.successors.get(&hash).map_or(end, |branch| branch.end)
    }

    /// Whether a backup proves that nothing has changed from the end of a file until a time.
    pub(super) fn has_backup_after(&self, file: &FileName, millis: u64) -> bool {
        file.hash().and_then(|hash| self.taken.get(&hash)).is_some_and(|taken| taken.0 >= millis)
    }

    /// Returns the backup from which a moment can be restored. Without a moment,
    /// returns the one that leads to the newest state.
    pub fn base(&self, moment: Option<Moment>) -> Option<FileName> {
        let Some(moment) = moment else { return self.newest_base() };
        // Prefer an earlier backup with its archive. Changes to users do not raise the revision, so
        // a backup at exactly this revision may include some from after the moment.
        for backup in self.backup_names().rev() {
            let end = self.end(&backup);
            let starts_before = compare(backup.time, backup.revision, moment).is_lt();
            let reaches_moment = compare(end.time, end.revision, moment).is_ge();
            if starts_before && reaches_moment {
                return Some(backup);
            }
        }
        self.backup_names().rfind(|backup| compare(backup.time, backup.revision, moment).is_eq())
    }

    fn newest_base(&self) -> Option<FileName> {
        let newest = self.backup_names().next_back()?;
        // A manual backup has no archive, so prefer the newest scheduled backup if its archive
        // ends later. The exception is a rollback between the two backups, after which the newer
        // one has the lower revision.
        if let Some(scheduled) = self.scheduled_backups().next_back() {
            let end = self.end(&scheduled);
            let ends_later = (end.revision, end.index) > (newest.revision, newest.index);
            let was_rolled_back = scheduled.revision > newest.revision;
            if ends_later && !was_rolled_back {
                return Some(scheduled);
            }
        }
        Some(newest)
    }

    /// Returns the archive files whose predecessor is missing.
    pub fn orphans(&self) -> impl Iterator<Item = &FileRun> {
        let hashes = BTreeSet::from_iter(self.names().map(|name| name.hash()));
        self.archives.iter().filter(move |run| !hashes.contains(&run.previous()))
    }

    /// Returns the files at which the chain is broken: the damaged ones, and the orphans.
    pub(super) fn unusable(&self) -> impl Iterator<Item = &FileRun> {
        self.damaged.iter().chain(self.orphans())
    }

    /// Returns the first unusable file after the chain of `base`, unless a scheduled backup lies
    /// between them.
    pub(super) fn next_unusable(&self, base: FileName) -> Option<&FileRun> {
        let end = self.end(&base);
        let end_hash = self.chain(&base).last().map_or(base.hash(), |run| run.hash());
        // Whether a file comes after the end of the chain.
        let is_later = |name: &FileName| {
            // If `base` was taken after a rollback, the abandoned files can have higher revisions.
            // But `next_index` has put `base` at or above them, and they are older. The time is
            // needed because the new archive files have low indexes, too.
            let is_abandoned = name.index <= base.index && name.time < end.time;
            let has_same_state = end_hash.is_some() && name.hash() == end_hash;
            let continues = end_hash.is_some() && name.previous() == end_hash;
            let is_newer = (name.revision, name.index) > (end.revision, end.index);
            continues || (is_newer && !is_abandoned && !has_same_state)
        };

        let later = self.unusable().filter(|run| is_later(&run.last.name) || is_later(&run.first));
        let next = later.min_by_key(|run| run.first.index)?;
        let next_backup = self.scheduled_backups().find(is_later);
        match next_backup {
            Some(backup) if backup.index < next.first.index => None,
            Some(_) | None => Some(next),
        }
    }
}

/// Compares the time or the revision of a file with a moment.
pub fn compare(time: Time, revision: u64, moment: Moment) -> Ordering {
    match moment {
        Moment::Revision(other) => revision.cmp(&other),
        Moment::UnixMillis(other) => time.0.cmp(&other),
    }
}
