//! Records the versions of the keys, and reads them at any revision.

use std::ops::Range;

use bytes::Bytes;
use raftkv_store::command::KeyRange;
use raftkv_store::state::{ApplyError, KeyValue, Output, Revisions};
use raftkv_store::{Event, WatchPosition};

use super::{Keyspace, StoreModel};

/// One key that a revision changed, with its value before and after.
pub type Change = (u64, Vec<u8>, Option<KeyValue>, Option<KeyValue>);

/// The next revision, before it is committed.
pub(super) struct Draft {
    revision: u64,
    pub keys: Keyspace,
    /// The keys that were written or deleted, in the order of the operations.
    changed: Vec<Vec<u8>>,
}

impl Draft {
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: u64) {
        let revision = self.revision;
        let revisions = match self.keys.get(key).map(|found| found.revisions) {
            // Several writes in one revision count as one version.
            Some(before) if before.modify == revision => Revisions { lease, ..before },
            Some(before) => Revisions { modify: revision, version: before.version + 1, lease, ..before },
            None => Revisions { create: revision, modify: revision, version: 1, lease },
        };
        self.keys.insert(key.to_vec(), KeyValue { value: Bytes::copy_from_slice(value), revisions });
        self.changed.push(key.to_vec());
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.keys.remove(key);
        self.changed.push(key.to_vec());
    }
}

impl StoreModel {
    pub(super) fn draft(&self) -> Draft {
        Draft { revision: self.revision + 1, keys: self.newest.clone(), changed: Vec::new() }
    }

    /// Commits the draft. The revision increases if a key has changed.
    pub(super) fn commit(&mut self, Draft { keys, changed, .. }: Draft) {
        // A key that changed several times is ordered by its last change.
        let mut in_order: Vec<Vec<u8>> = Vec::new();
        for key in changed.into_iter().rev() {
            if !in_order.contains(&key) && self.newest.get(&key) != keys.get(&key) {
                in_order.push(key);
            }
        }
        in_order.reverse();
        if !in_order.is_empty() {
            self.revision += 1;
            for key in &in_order {
                self.versions.entry(key.clone()).or_default().insert(self.revision, keys.get(key).cloned());
            }
            self.changed.insert(self.revision, in_order);
        }
        self.newest = keys;
        // A per-key lease is dropped once its key no longer uses it.
        let newest = &self.newest;
        self.leases.retain(|id, lease| !lease.is_of_key || newest.values().any(|found| found.revisions.lease == *id));
    }

    /// Rejects reads before `revision` from now on. The old versions stay, for the checkers.
    pub(super) fn compact(&mut self, revision: u64) -> Result<Output, ApplyError> {
        if revision > self.revision {
            return Err(ApplyError::FutureRevision { revision, newest: self.revision });
        }
        if self.compactions.last().is_some_and(|last| revision <= *last) {
            return Err(ApplyError::Compacted { revision, oldest: self.compacted });
        }
        self.compacted = self.compacted.max(revision);
        self.compactions.insert(revision);
        Ok(Output::Compacted)
    }

    /// Fails if a client cannot read at this revision.
    pub fn check_revision(&self, revision: u64) -> Result<(), ApplyError> {
        if revision > self.revision {
            Err(ApplyError::FutureRevision { revision, newest: self.revision })
        } else if revision < self.compacted {
            Err(ApplyError::Compacted { revision, oldest: self.compacted })
        } else {
            Ok(())
        }
    }

    /// Returns the value of a key at a revision.
    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<KeyValue> {
        self.versions.get(key)?.range(..=revision).next_back()?.1.clone()
    }

    /// Returns the revisions at which a key got this value.
    pub fn revisions_of(&self, key: &[u8], value: &[u8]) -> Vec<u64> {
        let versions = self.versions.get(key).into_iter().flatten();
        let written = versions.filter(|(_, found)| found.as_ref().is_some_and(|found| found.value == value));
        written.map(|(revision, _)| *revision).collect()
    }

    /// Returns all keys at a revision.
    pub fn all_at(&self, revision: u64) -> Vec<(Vec<u8>, KeyValue)> {
        self.versions.keys().filter_map(|key| Some((key.clone(), self.get_at(key, revision)?))).collect()
    }

    /// Returns the changes of `keys` between two positions.
    pub fn events(&self, keys: &KeyRange<'_>, positions: &Range<WatchPosition>) -> Vec<Event> {
        let mut events = Vec::new();
        for (&revision, changed) in self.changed.range(positions.start.revision..=positions.end.revision) {
            for (offset, key) in changed.iter().enumerate() {
                if positions.contains(&WatchPosition { revision, offset }) && keys.contains(key) {
                    let (before, after) = (self.get_at(key, revision - 1), self.get_at(key, revision));
                    events.push(Event { revision, number: offset + 1, key: key.clone().into(), before, after });
                }
            }
        }
        events
    }

    /// Returns the changes since a revision, in order, including compacted versions.
    pub fn changes(&self, from: u64) -> Vec<Change> {
        let changes = self.changed.range(from..).flat_map(|(revision, keys)| keys.iter().map(|key| (*revision, key)));
        let change = |(revision, key): (u64, &Vec<u8>)| {
            (revision, key.clone(), self.get_at(key, revision - 1), self.get_at(key, revision))
        };
        changes.map(change).collect()
    }
}
