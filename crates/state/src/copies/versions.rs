//! Lists the versions of all keys by revision, which is the order of etcd's database.
//!
//! The history is already in that order. Older versions are sorted with a temporary index that
//! takes 16 bytes per key. The visitor may block on a client, so the copy is locked only to fetch
//! one version, and the member can abort it in between.

use std::io;

use bytes::Bytes;

use super::snapshot::SnapshotCopy;
use crate::State;
use crate::history::{Change, Version};
use crate::map::value::KeyValue;

/// Where to find a version that was written before the history begins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct OldVersion {
    revision: u64,
    /// The revision that replaced this version, as an offset from `State::compacted`. It is 0 if
    /// the version is still current.
    replaced_after: u32,
    /// For a replaced version, the position of the replacing change within its revision. For a
    /// current version, the position of the key in the map.
    position: u32,
}

impl SnapshotCopy {
    /// Visits the revision, the key and the content of each readable version, from the oldest to
    /// the newest. The content of a deletion is `None`.
    ///
    /// It first compacts the copy if the versions repeat more bytes than the history may hold.
    pub fn visit_versions(
        &self,
        mut visit: impl FnMut(u64, Bytes, Option<KeyValue>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.with(State::limit_repeated_bytes)?;
        let mut old_versions = self.with(|state| state.old_versions())?;
        old_versions.sort_unstable();
        for old in old_versions {
            let (key, content) = self.with(|state| state.read_old_version(old))?;
            visit(old.revision, key, content)?;
        }

        for revision in self.with(|state| state.first_complete_revision()..=state.revision)? {
            for position in 0.. {
                let Some((key, content)) = self.with(|state| state.read_change(revision, position))? else { break };
                visit(revision, key, content)?;
            }
        }
        Ok(())
    }
}

impl State {
    /// Returns the first revision from which the history has all changes. In a backup, that is the
    /// revision after the current one.
    pub fn first_complete_revision(&self) -> u64 {
        let is_complete = self.compacted == 1 || self.history.first() == Some(self.compacted);
        if is_complete { self.compacted } else { self.compacted + 1 }
    }

    /// Compacts the history until its kept values would fit into its limit as separate copies.
    ///
    /// etcd's database repeats the value in each version. 100,000 new TTLs of a value of 200 kB
    /// take about 11 MB here, and would take 20 GB there.
    fn limit_repeated_bytes(&mut self) {
        let repeated_bytes = |change: Change<'_>| match change.after {
            Version::Kept(value) => value.packed_len() as u64,
            Version::Absent | Version::Small(_) | Version::Shared(_) => 0,
        };
        let bytes_max = self.history_bytes_max.max(self.history_bytes_min());
        let mut bytes: u64 = self.changes(0, 0).map(repeated_bytes).sum();
        let mut first = self.compacted;
        for change in self.changes(0, 0) {
            if bytes <= bytes_max {
                break;
            }
            bytes -= repeated_bytes(change);
            first = self.revision.min(change.revision + 1);
        }
        if first > self.compacted {
            self.compact(first, &()).expect("the revision exists, and only earlier ones are compacted");
        }
    }

    /// Locates the readable versions that predate the history: those that are still current, and
    /// those that a change in the history has replaced.
    fn old_versions(&self) -> Vec<OldVersion> {
        let first = self.first_complete_revision();
        let mut versions = Vec::with_capacity(self.keys.len());
        for (position, (_, value)) in (0..).zip(self.keys.iter()) {
            let revision = value.revisions().modify;
            if revision < first {
                versions.push(OldVersion { revision, replaced_after: 0, position });
            }
        }
        for (replaced_after, replaced_at) in (1..).zip(self.compacted + 1..=self.revision) {
            let changes = self.changes(replaced_at, 0).take_while(|change| change.revision == replaced_at);
            for (position, change) in (0..).zip(changes) {
                if let Some((before, _)) = change.before.parts()
                    && before.modify < first
                {
                    versions.push(OldVersion { revision: before.modify, replaced_after, position });
                }
            }
        }
        versions
    }

    fn read_old_version(&self, old: OldVersion) -> (Bytes, Option<KeyValue>) {
        let position = old.position as usize;
        if old.replaced_after == 0 {
            let (key, value) = self.keys.nth(position).expect("a copy does not change");
            return (Bytes::copy_from_slice(key), Some(value.read()));
        }
        let replaced_at = self.compacted + u64::from(old.replaced_after);
        let change = self.changes(replaced_at, position).next().expect("a copy does not change");
        (Bytes::copy_from_slice(change.key), change.before.read())
    }

    /// Returns the key and the new version of a change, or `None` at the end of the revision.
    fn read_change(&self, revision: u64, position: usize) -> Option<(Bytes, Option<KeyValue>)> {
        let change = self.changes(revision, position).next().filter(|change| change.revision == revision)?;
        Some((Bytes::copy_from_slice(change.key), change.after.read()))
    }
}
