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
//! Two files have the same predecessor if a leader has failed right after an upload, or if the
//! cluster was rolled back. A restore follows the branch that ends later, unless it
//! asks for a time that the other one covers.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use raftkv_kv::moment::{Moment, Time};
use raftkv_log::ClusterId;

use super::PARTIAL;
use super::name::{Hash, Kind, Name};

/// The backups and archive files in a target. Files with other names are left out.
#[derive(Debug, Default)]
pub struct Listing {
    /// The verified backups with their sizes in bytes: by cluster, and then from old to new.
    pub backups: Vec<(Name, u64)>,
    /// The verified archive files, in the same order.
    pub archives: Vec<(Name, u64)>,
    /// Files that are being written, or were abandoned before they were verified.
    pub unfinished: Vec<Name>,
    /// By hash: the archive files that follow, by the end of their branch.
    successors: BTreeMap<Hash, BTreeMap<End, Name>>,
    /// By hash: when the last backup with that hash was taken.
    taken: BTreeMap<Hash, Time>,
}

/// The last moment that a backup covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct End {
    pub time: Time,
    pub index: u64,
    pub revision: u64,
}

impl Listing {
    /// Sorts files, given their names and sizes.
    pub(super) fn new(sizes: &BTreeMap<String, u64>) -> Self {
        let unfinished = Vec::from_iter(sizes.keys().filter_map(|file| Name::parse(file.strip_suffix(PARTIAL)?)));
        let named = sizes.iter().filter_map(|(file, bytes)| Some((Name::parse(file)?, *bytes)));
        let mut files = Vec::from_iter(named.filter(|(name, _)| !unfinished.contains(name)));
        files.sort_by_key(|(name, _)| (name.cluster_id.get(), name.index, name.time));
        let (archives, backups): (Vec<_>, Vec<_>) = files.into_iter().partition(|(name, _)| name.is_archive());
        let taken = backups.iter().filter_map(|(name, _)| Some((name.hash()?, name.time))).collect();
        let mut listing = Listing { backups, unfinished, taken, ..Listing::default() };
        for (name, _) in archives.iter().rev() {
            let (previous, end) = (name.previous().expect("it is an archive file"), listing.end(name));
            listing.successors.entry(previous).or_default().insert(end, *name);
        }
        Listing { archives, ..listing }
    }

    /// Returns the index in the name of a new backup that has the log up to `log_index`.
    ///
    /// It is at least `log_index` and the index of every archive file, and above that of every
    /// backup. So the new backup sorts last, even after a clock error or a rollback to VM
    /// snapshots.
    pub fn next_index(&self, cluster_id: ClusterId, log_index: u64) -> u64 {
        let earlier = self.backups.iter().chain(&self.archives).filter(|(name, _)| name.cluster_id == cluster_id);
        earlier.map(|(name, _)| name.index.saturating_add((!name.is_archive()).into())).fold(log_index, u64::max)
    }

    /// Returns the archive files that lead from a file toward a moment, or to the newest state.
    pub fn chain(&self, file: &Name, moment: Option<Moment>) -> impl Iterator<Item = Name> {
        let reaches_moment =
            move |end: &End| matches!(moment, Some(Moment::UnixMillis(millis)) if end.time.0 >= millis);
        let next = move |name: &Name| {
            let branches = self.successors.get(&name.hash()?)?;
            branches.iter().find(|(end, _)| reaches_moment(end)).or(branches.last_key_value()).map(|(_, name)| *name)
        };
        // Only renamed files can form a cycle.
        iter::successors(next(file), next).take(self.archives.len())
    }

    /// Returns the last moment that a file and its successors cover.
    pub fn end(&self, file: &Name) -> End {
        let Name { time, index, revision, .. } = *file;
        // A backup with the same hash proves that nothing has changed until it was taken.
        let time = file.hash().and_then(|hash| self.taken.get(&hash)).map_or(time, |taken| time.max(*taken));
        match file.hash().and_then(|hash| self.successors.get(&hash)?.last_key_value()) {
            Some((end, _)) => End { time: end.time.max(time), ..*end },
            None => End { time, index, revision },
        }
    }

    /// Returns the backup of a cluster from which a moment can be restored. Without a moment,
    /// returns the one that leads to the newest state.
    pub fn base(&self, cluster_id: ClusterId, moment: Option<Moment>) -> Option<Name> {
        let newest = || self.backups.iter().rev().map(|(name, _)| *name).filter(|name| name.cluster_id == cluster_id);
        let Some(moment) = moment else {
            let last = newest().next()?;
            // A manual backup has no archive, so prefer the newest scheduled backup if its archive
            // ends later. If its revision is higher, the cluster has since been rolled back.
            let is_ahead = |name: &Name| {
                let end = self.end(name);
                name.revision <= last.revision && (end.revision, end.time) > (last.revision, last.time)
            };
            let scheduled = newest().find(|name| name.kind != Kind::Manual);
            return Some(scheduled.filter(is_ahead).unwrap_or(last));
        };
        let starts = |name: &Name| compare(name.time, name.revision, moment);
        let reaches = |name: &Name| {
            let End { time, revision, .. } = self.end(name);
            compare(time, revision, moment).is_ge()
        };
        // Prefer an earlier backup with its archive. Changes to users do not raise the revision, so
        // a backup at exactly this revision may include some from after the moment.
        newest()
            .find(|name| starts(name).is_lt() && reaches(name))
            .or_else(|| newest().find(|name| starts(name).is_eq()))
    }

    /// Returns the archive files whose predecessor is missing.
    pub fn orphans(&self) -> impl Iterator<Item = Name> {
        let hashes = BTreeSet::from_iter(self.backups.iter().chain(&self.archives).filter_map(|(name, _)| name.hash()));
        let names = self.archives.iter().map(|(name, _)| *name);
        names.filter(move |name| name.previous().is_some_and(|previous| !hashes.contains(&previous)))
    }
}

/// Compares the time or the revision of a file with a moment.
pub fn compare(time: Time, revision: u64, moment: Moment) -> std::cmp::Ordering {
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
        let chain = |moment| Vec::from_iter(listing.chain(&listing.backups[0].0, moment).map(|name| name.index));
        assert_eq!((chain(None), chain(Some(Moment::UnixMillis(11 * 60_000)))), (vec![12, 13], vec![11]));
        assert!(listing.orphans().map(|name| name.index).eq([15]));
    }
}
