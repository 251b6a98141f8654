//! Finds the revisions that the files of a target cover, and checks each deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::RangeInclusive;

use raftkv_backup::FileName;

use super::{Checked, Scenario};
use crate::world::lock;

/// The content of a target, by path.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The revisions that each backup covers with its archive files. Unlike the shipped listing, this
/// follows all branches and ignores all times.
pub struct Coverage(Vec<RangeInclusive<u64>>);

impl Coverage {
    pub fn of(files: &[FileName]) -> Self {
        let mut archives = Vec::from_iter(files.iter().filter(|name| name.is_archive()));
        archives.sort_by_key(|name| name.index);
        let mut ranges = Vec::new();
        for backup in files.iter().filter(|name| !name.is_archive()) {
            let mut hashes = BTreeSet::from([backup.hash()]);
            let mut last = backup.revision;
            for archive in &archives {
                if hashes.contains(&archive.previous()) {
                    hashes.insert(archive.hash());
                    last = last.max(archive.revision);
                }
            }
            ranges.push(backup.revision..=last);
        }
        Coverage(ranges)
    }

    /// Whether one chain has all of these revisions.
    pub fn has(&self, revisions: &RangeInclusive<u64>) -> bool {
        self.0.iter().any(|range| range.contains(revisions.start()) && range.contains(revisions.end()))
    }

    /// Whether a chain has this revision or a later one.
    pub fn reaches(&self, revision: u64) -> bool {
        self.0.iter().any(|range| *range.end() >= revision)
    }
}

impl Scenario {
    /// Returns the cluster's complete and intact files in the target.
    pub(super) fn files(&self) -> Vec<FileName> {
        self.intact_files(&self.target.lock().files)
    }

    pub(super) fn intact_files(&self, files: &Files) -> Vec<FileName> {
        let own = files.iter().filter(|(name, _)| !self.foreign.contains(name));
        let intact = own.filter(|(name, content)| self.damaged.get(*name) != Some(content));
        intact.filter_map(|(name, _)| FileName::parse(name)).collect()
    }

    /// Checks that the members have deleted no foreign file, and none that a retained moment needs.
    pub(super) fn check_deletions(&self) -> Checked {
        if let Some(name) = self.foreign.iter().find(|name| !self.target.lock().files.contains_key(*name)) {
            return Err(format!("the foreign file {name} was deleted"));
        }
        let deleted = mem::take(&mut self.target.lock().deleted);
        if deleted.is_empty() {
            return Ok(());
        }
        for name in &deleted {
            lock(&self.world).note(format_args!("a member deletes {name}"));
        }
        let before = Coverage::of(&[self.files(), deleted].concat());
        // The member may have listed a file just before it was lost.
        let after = Coverage::of(&[self.files(), self.lost.clone()].concat());
        for revision in self.oldest_retained()..=self.revision() {
            let moment = revision..=revision;
            if before.has(&moment) && !after.has(&moment) {
                return Err(format!("revision {revision} is within the retention, but its files were deleted"));
            }
        }
        Ok(())
    }
}
