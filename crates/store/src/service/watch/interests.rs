//! Records which watcher waits for which keys, and wakes the watchers that a change concerns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::task::AtomicWaker;
use raftkv_base::Preemptible;
use raftkv_base::rare_paths::Threshold;
use raftkv_memory_budget::Account;

use super::WatchPosition;
use super::interval_tree::IntervalTree;
use crate::command::{KeyRange, TokenHash};

/// A watcher with more changes in one batch reads the whole batch. Finding its first change would
/// cost the dispatcher one step for each change of each watcher.
const COMPARED_CHANGES_MAX: Threshold = Threshold { normal: 64, tiny: 1 };

/// What the dispatcher knows of the watchers.
#[derive(Debug, Default)]
pub struct Interests {
    /// The next change to dispatch.
    pub position: WatchPosition,
    /// The version of the users and roles when the dispatcher last looked.
    pub auth_version: u64,
    last_id: u64,
    /// The watchers by their ID.
    pub watchers: BTreeMap<u64, Arc<Signal>>,
    /// The same watchers by their keys.
    pub ranges: IntervalTree<Arc<Signal>>,
}

impl Interests {
    /// Adds a watcher, and returns its ID. `revision` is the store's newest one.
    pub fn add(&mut self, keys: &KeyRange<'_>, revision: u64, signal: Arc<Signal>) -> u64 {
        if self.watchers.is_empty() {
            self.position = WatchPosition::start_of(revision + 1);
        }
        self.last_id += 1;
        self.ranges.insert(keys, self.last_id, signal.clone());
        self.watchers.insert(self.last_id, signal);
        self.last_id
    }

    pub fn remove(&mut self, keys: &KeyRange<'_>, id: u64) {
        self.ranges.remove(keys, id);
        self.watchers.remove(&id);
    }

    /// Returns the slowest of the watchers whose next revision is still available.
    pub fn slowest(&self, is_available: impl Fn(u64) -> bool) -> Option<Slowest> {
        let mut slowest: Option<Slowest> = None;
        for (id, signal) in &self.watchers {
            let Some(needed_revision) = signal.needed_revision() else { continue };
            let is_slower = slowest.is_none_or(|slowest| needed_revision < slowest.needed_revision);
            if is_slower && is_available(needed_revision) {
                slowest = Some(Slowest { id: *id, needed_revision });
            }
        }
        slowest
    }

    pub fn wake_all(&self, revision: u64) {
        for signal in self.watchers.values() {
            signal.wake(revision);
        }
    }

    /// Wakes the watchers that `changes` concern. Each change is a key with its revision, and the
    /// oldest comes first.
    ///
    /// Each watcher is given the revision of its first matching change, or an earlier revision, and
    /// continues reading from there.
    pub fn wake(&self, mut changes: Vec<(Vec<u8>, u64)>) {
        let Some(&(_, oldest)) = changes.first() else { return };
        changes.sort_unstable();
        self.ranges.search(&changes, |signal, matching| {
            let revisions = matching.iter().map(|(_, revision)| *revision);
            let first = if matching.len() <= COMPARED_CHANGES_MAX.get() { revisions.min() } else { None };
            signal.wake(first.unwrap_or(oldest));
        });
    }
}

/// The watcher that is furthest behind.
#[derive(Clone, Copy)]
pub struct Slowest {
    pub id: u64,
    pub needed_revision: u64,
}

/// Wakes one watcher.
#[derive(Debug)]
pub struct Signal {
    /// Set by the dispatcher: the first revision that affects the watcher, and that the watcher may
    /// not have read. It is 0 if there is no such revision.
    pub revision: AtomicU64,
    pub waker: Preemptible<AtomicWaker>,
    /// Set by the watcher: the revision that it reads next, or 0 if it is caught up.
    pub reading: AtomicU64,
    pub account: Account,
    /// The token with which the watcher's client has logged in.
    pub token: Option<TokenHash>,
}

impl Signal {
    /// Returns the oldest revision that the watcher has yet to read.
    fn needed_revision(&self) -> Option<u64> {
        let reading = self.reading.load(Ordering::Acquire);
        if reading != 0 {
            return Some(reading);
        }
        let signaled = self.revision.load(Ordering::Acquire);
        if signaled != 0 { Some(signaled) } else { None }
    }

    pub fn wake(&self, revision: u64) {
        // Keep an earlier revision that the watcher has not read yet.
        if self.revision.compare_exchange(0, revision, Ordering::AcqRel, Ordering::Relaxed).is_ok() {
            self.waker.wake();
        }
    }
}
