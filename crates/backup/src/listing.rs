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
//! cluster was rolled back. The log index orders such branches, because Unix time may step back.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, iter};

use raftkv_kv::moment::{Moment, Time};
use raftkv_log::ClusterId;

use super::PARTIAL;
use super::name::{Hash, Kind, Name};

/// The backups and archive files in a target. Files with other names are left out.
#[derive(Debug, Default)]
pub struct Listing {
    /// The verified backups: by cluster, and then from old to new.
    pub backups: Vec<ListedFile>,
    /// The verified archive files, in the same order.
    pub archives: Vec<ListedFile>,
    /// Files that are being written, or were abandoned before they were verified.
    pub unfinished: Vec<Name>,
    /// By hash: the archive files that follow, by the end of their branch.
    successors: BTreeMap<Hash, BTreeMap<End, Name>>,
    /// By hash: when the last backup with that hash was taken.
    taken: BTreeMap<Hash, Time>,
}

/// A verified backup or archive file.
#[derive(Debug, Clone, Copy)]
pub struct ListedFile {
    pub name: Name,
    pub size_bytes: u64,
}

/// The last moment that a backup covers. Ends are ordered by their log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct End {
    pub index: u64,
    pub time: Time,
    pub revision: u64,
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, at revision {}", self.time, self.revision)
    }
}

impl Listing {
    /// Sorts files, given their names and sizes.
    pub(super) fn new(sizes: &BTreeMap<String, u64>) -> Self {
        let mut listing = Listing::default();
        let mut files = Vec::new();
        for (file_name, &size_bytes) in sizes {
            if let Some(unfinished) = file_name.strip_suffix(PARTIAL) {
                listing.unfinished.extend(Name::parse(unfinished));
            } else if let Some(name) = Name::parse(file_name) {
                files.push(ListedFile { name, size_bytes });
            }
        }
        files.retain(|file| !listing.unfinished.contains(&file.name));
        files.sort_by_key(|file| (file.name.cluster_id.get(), file.name.index, file.name.time));
        (listing.archives, listing.backups) = files.into_iter().partition(|file| file.name.is_archive());

        listing.taken = listing.backups.iter().filter_map(|file| Some((file.name.hash()?, file.name.time))).collect();
        // From new to old, because the end of a branch depends on the later files.
        for ListedFile { name, .. } in listing.archives.iter().rev() {
            let previous = name.previous().expect("it is an archive file");
            let end = listing.end(name);
            listing.successors.entry(previous).or_default().insert(end, *name);
        }
        listing
    }

    fn names(&self) -> impl Iterator<Item = Name> {
        self.backups.iter().chain(&self.archives).map(|file| file.name)
    }

    /// Returns the backups of one cluster, from old to new.
    pub(super) fn backups_of(&self, cluster_id: ClusterId) -> impl DoubleEndedIterator<Item = Name> {
        self.backups.iter().map(|file| file.name).filter(move |name| name.cluster_id == cluster_id)
    }

    /// Returns the index in the name of a new backup that has the log up to `log_index`.
    ///
    /// It is at least `log_index` and the index of every archive file, and above that of every
    /// backup. So the new backup sorts last, even after a clock error or a rollback to VM
    /// snapshots.
    pub fn next_index(&self, cluster_id: ClusterId, log_index: u64) -> u64 {
        let mut index = log_index;
        for name in self.names().filter(|name| name.cluster_id == cluster_id) {
            let index_min = if name.is_archive() { name.index } else { name.index.saturating_add(1) };
            index = index.max(index_min);
        }
        index
    }

    /// Returns the archive files that lead from a file toward a moment, or to the newest state.
    pub fn chain(&self, file: &Name, moment: Option<Moment>) -> impl Iterator<Item = Name> {
        let first = self.successor(file, moment);
        // Only renamed files can form a cycle.
        iter::successors(first, move |file| self.successor(file, moment)).take(self.archives.len())
    }

    /// Returns the next file of the first branch that reaches the time, or else of the branch that
    /// ends last.
    fn successor(&self, file: &Name, moment: Option<Moment>) -> Option<Name> {
        let branches = self.successors.get(&file.hash()?)?;
        if let Some(Moment::UnixMillis(millis)) = moment
            && let Some((_, next)) = branches.iter().find(|(end, _)| end.time.0 >= millis)
        {
            return Some(*next);
        }
        branches.values().next_back().copied()
    }

    /// Whether a backup or one of its successors, on any branch, ends at `hash`.
    pub(super) fn leads_to(&self, backup: &Name, hash: Hash) -> bool {
        self.reachable(iter::once(*backup)).contains_key(&hash)
    }

    /// Returns these backups and all archive files that they lead to, by hash.
    fn reachable(&self, backups: impl Iterator<Item = Name>) -> BTreeMap<Hash, Name> {
        let mut files = BTreeMap::from_iter(backups.filter_map(|name| Some((name.hash()?, name))));
        for ListedFile { name, .. } in &self.archives {
            if let Kind::Archive { previous, hash } = name.kind
                && files.contains_key(&previous)
            {
                files.entry(hash).or_insert(*name);
            }
        }
        files
    }

    /// Returns the nearest backup before an archive file, and the files from there through `last`.
    pub(super) fn chain_to(&self, last: Name) -> Option<(Name, Vec<Name>)> {
        let reachable = self.reachable(self.backups_of(last.cluster_id));
        let mut files = Vec::from_iter(iter::successors(Some(last), |file| reachable.get(&file.previous()?).copied()));
        let base = files.pop().filter(|first| !first.is_archive())?;
        files.reverse();
        Some((base, files))
    }

    /// Returns the archive files of a cluster, from old to new. A rollback repeats log indexes, so
    /// each file also ranks above its predecessor, and thus above the backup that starts its chain.
    pub(super) fn archives_in_order(&self, cluster_id: ClusterId) -> Vec<Name> {
        let mut files =
            Vec::from_iter(self.names().filter(|name| name.cluster_id == cluster_id && name.hash().is_some()));
        let mut ranks = BTreeMap::<Option<Hash>, u64>::new();
        for file in &files {
            let rank_min = ranks.get(&file.previous()).map_or(0, |rank| rank.saturating_add(1));
            let rank = ranks.entry(file.hash()).or_insert(file.index);
            *rank = rank_min.max(*rank);
        }
        files.retain(Name::is_archive);
        files.sort_by_key(|file| ranks[&file.hash()]);
        files
    }

    /// Returns the highest revision in a backup and in the later archive files, on any branch.
    pub(super) fn highest_revision_from(&self, backup: &Name) -> u64 {
        let is_later = |name: &Name| name.cluster_id == backup.cluster_id && name.index >= backup.index;
        let later_archives = self.archives.iter().filter(|file| is_later(&file.name));
        later_archives.map(|file| file.name.revision).fold(backup.revision, u64::max)
    }

    /// Returns the last moment that a file and its successors cover.
    pub fn end(&self, file: &Name) -> End {
        let mut end = End { time: file.time, index: file.index, revision: file.revision };
        let Some(hash) = file.hash() else { return end };
        // A backup with the same hash proves that nothing has changed until it was taken.
        if let Some(&taken) = self.taken.get(&hash) {
            end.time = end.time.max(taken);
        }
        if let Some(branches) = self.successors.get(&hash)
            && let Some((last, _)) = branches.last_key_value()
        {
            end = *last;
        }
        end
    }

    /// Returns the backup of a cluster from which a moment can be restored. Without a moment,
    /// returns the one that leads to the newest state.
    pub fn base(&self, cluster_id: ClusterId, moment: Option<Moment>) -> Option<Name> {
        let Some(moment) = moment else { return self.newest_base(cluster_id) };
        // Prefer an earlier backup with its archive. Changes to users do not raise the revision, so
        // a backup at exactly this revision may include some from after the moment.
        for backup in self.backups_of(cluster_id).rev() {
            let end = self.end(&backup);
            let starts_before = compare(backup.time, backup.revision, moment).is_lt();
            let reaches_moment = compare(end.time, end.revision, moment).is_ge();
            if starts_before && reaches_moment {
                return Some(backup);
            }
        }
        self.backups_of(cluster_id).rfind(|backup| compare(backup.time, backup.revision, moment).is_eq())
    }

    fn newest_base(&self, cluster_id: ClusterId) -> Option<Name> {
        let newest = self.backups_of(cluster_id).next_back()?;
        // A manual backup has no archive, so prefer the newest scheduled backup if its archive
        // ends later.
        if let Some(scheduled) = self.backups_of(cluster_id).rfind(|name| name.kind != Kind::Manual) {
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
    pub fn orphans(&self) -> impl Iterator<Item = Name> {
        let hashes = BTreeSet::from_iter(self.names().filter_map(|name| name.hash()));
        let is_orphan = move |name: &Name| name.previous().is_some_and(|previous| !hashes.contains(&previous));
        self.archives.iter().map(|file| file.name).filter(is_orphan)
    }
}

/// Compares the time or the revision of a file with a moment.
pub fn compare(time: Time, revision: u64, moment: Moment) -> Ordering {
    match moment {
        Moment::Revision(other) => revision.cmp(&other),
        Moment::UnixMillis(other) => time.0.cmp(&other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each file is its minute, which is also its index and its revision, and its hashes.
    fn listing(files: &[(u64, &str)]) -> Listing {
        let name = |(minute, hashes): &(u64, &str)| {
            let kind = [".manual.backup", ".backup", ".archive"][hashes.len()];
            let hashes = String::from_iter(hashes.chars().map(|hash| format!("-{hash:0>16}")));
            (format!("raftkv-00000000000000aa-19700101T00{minute:02}00.000Z-i{minute}-r{minute}{hashes}{kind}"), 0)
        };
        Listing::new(&files.iter().map(name).collect())
    }

    fn base(listing: &Listing, minute: Option<u64>) -> Option<u64> {
        let moment = minute.map(|minute| Moment::UnixMillis(minute * 60_000));
        Some(listing.base(ClusterId::new(0xaa)?, moment)?.index)
    }

    #[test]
    fn moment_in_a_gap_has_no_backup() {
        let listing = listing(&[(10, "a"), (12, "ab"), (20, "b"), (30, "c"), (31, ""), (32, "cd")]);
        let bases = [9, 10, 15, 20, 25, 31, 32, 33].map(|minute| base(&listing, Some(minute)));
        assert_eq!(bases, [None, Some(10), Some(10), Some(10), None, Some(30), Some(30), None]);
        assert_eq!((base(&listing, None), listing.orphans().count()), (Some(30), 0));
    }

    /// The first leader has uploaded `ab`, and failed before it could record that.
    #[test]
    fn chain_follows_the_branch_that_ends_later() {
        let listing = listing(&[(10, "a"), (11, "ab"), (12, "ac"), (13, "cd"), (15, "ef")]);
        let chain = |moment| Vec::from_iter(listing.chain(&listing.backups[0].name, moment).map(|name| name.index));
        assert_eq!((chain(None), chain(Some(Moment::UnixMillis(11 * 60_000)))), (vec![12, 13], vec![11]));
        assert!(listing.orphans().map(|name| name.index).eq([15]));
    }

    /// Two members have uploaded overlapping files while they stopped.
    #[test]
    fn backup_leads_to_the_end_of_each_branch() {
        let listing = listing(&[(10, "a"), (11, "ab"), (12, "ac"), (15, "ef")]);
        let backup = listing.backups[0].name;
        for ListedFile { name, .. } in &listing.archives {
            let is_linked = name.index < 15;
            assert_eq!(listing.leads_to(&backup, name.hash().unwrap()), is_linked);
            assert_eq!(listing.chain_to(*name), is_linked.then(|| (backup, vec![*name])));
        }
    }

    #[test]
    fn files_after_a_rollback_sort_last() {
        let listing = listing(&[(10, "a"), (30, "ab"), (30, "c"), (12, "cd"), (13, "de")]);
        let files = listing.archives_in_order(ClusterId::new(0xaa).unwrap());
        assert!(files.iter().map(|name| name.index).eq([30, 12, 13]));
    }
}
