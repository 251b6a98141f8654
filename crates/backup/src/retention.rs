//! Decides which scheduled backups and archive files may be deleted.
//!
//! A name proves neither who wrote a file nor when. So the record has [`Receipt`]s for the backups
//! that the cluster has taken, and a file expires only if it precedes such a backup.

use std::collections::BTreeSet;

use raftkv_kv::moment::Time;
use raftkv_log::ClusterId;
use serde::{Deserialize, Serialize};

use super::Policy;
use super::listing::{ListedFile, Listing};
use super::name::{Hash, Name};

/// The number of recent backups that all have a receipt.
const RECENT_RECEIPTS: usize = 16;

/// Older receipts are thinned to about this many per retention, or per `--backup-keep` backups.
const STEPS: u64 = 32;

/// Beyond this, the oldest receipt is dropped, which can only delay a deletion.
const RECEIPTS_MAX: usize = 160;

/// Proves that this cluster has taken and verified a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    name: String,
    /// The cluster's monotonic clock when the backup was complete.
    clock_millis: u64,
    /// Counts the backups. A second backup of the same state has the number of the first.
    number: u64,
}

impl Receipt {
    /// Appends the receipt for a new backup, and thins out the older ones.
    pub fn append(receipts: &mut Vec<Receipt>, name: Name, clock_millis: u64, policy: &Policy) {
        let has_changed = |last: &Receipt| Name::parse(&last.name).is_none_or(|last| last.hash() != name.hash());
        let number = receipts.last().map_or(0, |last| last.number + u64::from(has_changed(last)));
        receipts.push(Receipt { name: name.to_string(), clock_millis, number });
        if let [.., before, _, after] = &receipts[..receipts.len().saturating_sub(RECENT_RECEIPTS)]
            && after.clock_millis <= before.clock_millis + policy.retention.as_millis() as u64 / STEPS
            && policy.keep.is_none_or(|keep| after.number <= before.number + keep as u64 / STEPS)
        {
            receipts.remove(receipts.len() - RECENT_RECEIPTS - 2);
        } else if receipts.len() > RECEIPTS_MAX {
            receipts.remove(0);
        }
    }

    /// Whether both clocks say that the backup is older than the retention.
    fn is_expired(&self, policy: &Policy, now: Time, clock_millis: u64) -> bool {
        let retention_millis = policy.retention.as_millis() as u64;
        self.clock_millis + retention_millis <= clock_millis
            && Name::parse(&self.name).is_some_and(|name| name.time.0 + retention_millis <= now.0)
    }
}

/// The scheduled backups and archive files in a target that have a cluster's ID.
pub struct Retention {
    /// From old to new.
    backups: Vec<ListedFile>,
    archives: Vec<ListedFile>,
}

impl Retention {
    pub fn new(listing: &Listing, cluster_id: ClusterId) -> Self {
        let own =
            |files: &[ListedFile]| files.iter().copied().filter(|file| file.name.is_scheduled_by(cluster_id)).collect();
        Retention { backups: own(&listing.backups), archives: own(&listing.archives) }
    }

    pub fn newest(&self) -> Option<Name> {
        self.backups.last().map(|backup| backup.name)
    }

    /// Returns the backup of a receipt, if the target has it.
    pub fn find(&self, receipt: &Receipt) -> Option<Name> {
        Name::parse(&receipt.name).filter(|name| self.backups.iter().any(|backup| backup.name == *name))
    }

    /// Returns the newest backup whose predecessors the policy no longer needs, and drops their
    /// receipts.
    pub fn expire(&self, receipts: &mut Vec<Receipt>, policy: &Policy, now: Time, clock_millis: u64) -> Option<Name> {
        let count = receipts.last()?.number + 1;
        let first_kept = receipts.iter().rposition(|receipt| {
            let keeps_enough = policy.keep.is_some_and(|keep| count - receipt.number >= keep as u64);
            (keeps_enough || receipt.is_expired(policy, now, clock_millis)) && self.find(receipt).is_some()
        })?;
        receipts.drain(..first_kept);
        self.find(&receipts[0])
    }

    /// Returns the oldest files that together free `bytes`, or `None` if that takes the newest
    /// backup.
    pub fn files_to_free(&self, bytes: u64, receipts: &[Receipt]) -> Option<Vec<ListedFile>> {
        // A former leader's own directory may be older than all receipts. A newer file is foreign.
        let last = Name::parse(&receipts.last()?.name)?;
        let unrecorded = self.backups.iter().map(|backup| backup.name).rfind(|name| name.index < last.index);
        let newest = receipts.iter().rev().find_map(|receipt| self.find(receipt)).or(unrecorded)?;
        let freed_bytes = |kept: Name| self.files_before(kept).iter().map(|file| file.size_bytes).sum::<u64>();
        if freed_bytes(newest) < bytes {
            return None;
        }
        let older = &self.backups[..self.position(newest)];
        let first_kept = older.partition_point(|backup| freed_bytes(backup.name) < bytes);
        Some(self.files_before(self.backups[first_kept].name))
    }

    /// Returns the files that precede the backup `first_kept`, and that no later backup needs.
    ///
    /// Each file comes before its predecessor, so an interrupted deletion leaves no orphans.
    pub fn files_before(&self, first_kept: Name) -> Vec<ListedFile> {
        let (older, kept) = self.backups.split_at(self.position(first_kept));
        let [obsolete, needed] = [older, kept].map(|backups| self.reachable(backups));
        let archives = self.archives.iter().filter(|file| {
            // The revision orders a file whose predecessor is lost, or on another machine.
            let is_older = obsolete.contains(&file.name.previous()) || file.name.revision < first_kept.revision;
            is_older && !needed.contains(&file.name.previous())
        });
        older.iter().chain(archives).rev().copied().collect()
    }

    /// Returns the hashes of these backups and of the archive files after them, on all branches.
    fn reachable(&self, backups: &[ListedFile]) -> BTreeSet<Option<Hash>> {
        let mut hashes = BTreeSet::from_iter(backups.iter().map(|backup| backup.name.hash()));
        for archive in &self.archives {
            if hashes.contains(&archive.name.previous()) {
                hashes.insert(archive.name.hash());
            }
        }
        hashes
    }

    fn position(&self, name: Name) -> usize {
        self.backups.iter().position(|backup| backup.name == name).expect("the backup is from this listing")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MINUTE: u64 = 60_000;

    /// Each file is its minute, which is also its index and its revision, and its hashes.
    const FILES: [(u64, &str); 6] = [(10, "a"), (15, "ab"), (20, "b"), (25, "bc"), (30, "c"), (35, "cd")];

    fn name((minute, hashes): (u64, &str)) -> Name {
        let kind = if hashes.len() == 1 { "backup" } else { "archive" };
        let hashes = String::from_iter(hashes.chars().map(|hash| format!("-{hash:0>16}")));
        let text = format!("raftkv-00000000000000aa-19700101T00{minute:02}00.000Z-i{minute}-r{minute}{hashes}.{kind}");
        Name::parse(&text).unwrap()
    }

    fn policy(keep: Option<usize>) -> Policy {
        let interval = Duration::from_millis(100 * MINUTE);
        Policy { interval, retention: interval, keep, allows_plaintext: false }
    }

    /// Returns a target with files of one byte, and the receipts for the backups in [`FILES`].
    fn target(files: &[(u64, &str)]) -> (Retention, Vec<Receipt>) {
        let listing = Listing::new(&files.iter().map(|file| (name(*file).to_string(), 1)).collect());
        let mut receipts = Vec::new();
        for backup in FILES.into_iter().step_by(2) {
            Receipt::append(&mut receipts, name(backup), backup.0 * MINUTE, &policy(None));
        }
        (Retention::new(&listing, ClusterId::new(0xaa).unwrap()), receipts)
    }

    fn expired(files: &[(u64, &str)], keep: Option<usize>, unix_minute: u64, clock_minute: u64) -> Vec<u64> {
        let (retention, mut receipts) = target(files);
        let kept = retention.expire(&mut receipts, &policy(keep), Time(unix_minute * MINUTE), clock_minute * MINUTE);
        kept.into_iter().flat_map(|kept| retention.files_before(kept)).map(|file| file.name.index).collect()
    }

    #[test]
    fn file_expires_only_if_both_clocks_agree() {
        assert!(expired(&FILES, None, 999, 119).is_empty());
        assert!(expired(&FILES, None, 119, 999).is_empty());
        assert_eq!(expired(&FILES, None, 120, 120), [15, 10]);
        assert_eq!(expired(&FILES, None, 999, 999), [25, 15, 20, 10]);
    }

    #[test]
    fn foreign_backup_causes_no_deletion() {
        let files = [&FILES[..], &[(16, "e"), (59, "f")]].concat();
        assert!(expired(&files, Some(3), 119, 119).is_empty());
        assert_eq!(expired(&files, Some(2), 0, 0), [15, 16, 10]);
    }

    #[test]
    fn lost_backup_keeps_its_predecessor() {
        assert!(expired(&[&FILES[..2], &FILES[3..]].concat(), None, 125, 125).is_empty());
    }

    #[test]
    fn early_deletion_frees_enough_or_nothing() {
        let (retention, receipts) = target(&[&FILES[..], &[(59, "f")]].concat());
        let counts = [2, 3, 4, 5].map(|bytes| retention.files_to_free(bytes, &receipts).map(|files| files.len()));
        assert_eq!(counts, [Some(2), Some(4), Some(4), None]);
    }

    #[test]
    fn receipts_stay_few_and_evenly_spaced() {
        let mut receipts = Vec::new();
        for step in 0..1000 {
            Receipt::append(&mut receipts, name(FILES[0]), step * MINUTE / 10, &policy(None));
        }
        assert!(receipts.len() < 60 && receipts[0].clock_millis == 0, "{receipts:?}");
        assert!(receipts.windows(2).all(|pair| pair[1].clock_millis - pair[0].clock_millis <= 100 * MINUTE / STEPS));
    }
}
