//! Tracks the long lists that this member's clients are reading: range reads that are streamed in
//! parts, all at one revision.
//!
//! A list consists of that revision and the key range that is still unread. While the history
//! covers the revision, the list needs no copies of values. If an unread key changes later and the
//! history drops that change, the list saves the old version and charges it to its client's memory
//! account. Changes to other keys cost nothing.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raftkv_memory_budget::{Account, Charge, SMALL_BYTES_MAX};

use crate::command::{KeyRange, Query};
use crate::state::{Change, Chunk, Observer, SavedVersions};

/// The open lists. No command reads them or waits for them.
#[derive(Debug, Default)]
pub struct Lists(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    /// One cursor per request, so the memory budget for clients bounds their number.
    cursors: Vec<Weak<Mutex<ListCursor>>>,
    /// The oldest readable revision, as of the last changes that the history has dropped.
    oldest: u64,
}

/// The position of a list, and what it needs to continue from there.
#[derive(Debug)]
pub struct ListCursor {
    revision: u64,
    unread: KeyRange<'static>,
    keys_only: bool,
    saved: Result<SavedVersions, ListAborted>,
    account: Account,
    charge: Charge,
}

/// Why a list cannot continue.
#[derive(Debug, Clone, Copy)]
pub enum ListAborted {
    /// Its saved versions exceed the client memory limit for a single response.
    TooLarge,
    /// Other clients leave no room for its saved versions.
    BudgetFull,
    /// A snapshot replaces the state, so the member will never see the changes in between.
    Snapshot,
}

impl Lists {
    /// Opens a list at a readable revision. It closes when its cursor is dropped.
    ///
    /// Returns `None` if a log entry that is still being applied has already compacted that
    /// revision. This can happen because a slow entry is applied to a copy of the state, while
    /// readers still see the old state.
    pub fn open(&self, query: &Query<'static>, revision: u64, account: Account) -> Option<Arc<Mutex<ListCursor>>> {
        let mut open = self.0.lock();
        if revision < open.oldest {
            return None;
        }
        let saved = Ok(SavedVersions::default());
        let charge = account.charge(0);
        let cursor =
            ListCursor { revision, unread: query.keys.clone(), keys_only: query.keys_only, saved, account, charge };
        let cursor = Arc::new(Mutex::new(cursor));
        open.cursors.retain(|cursor| cursor.strong_count() > 0);
        open.cursors.push(Arc::downgrade(&cursor));
        Some(cursor)
    }

    /// Aborts all lists, because a snapshot replaces the state.
    pub fn abort_all(&self) {
        for cursor in self.0.lock().cursors.iter().filter_map(Weak::upgrade) {
            cursor.lock().abort(ListAborted::Snapshot);
        }
    }
}

impl Observer for Lists {
    fn on_dropped(&self, chunks: &[Arc<Chunk>], oldest: u64) {
        let mut open = self.0.lock();
        open.oldest = oldest;
        let cursors = Vec::from_iter(open.cursors.iter().filter_map(Weak::upgrade));
        drop(open);
        for cursor in cursors {
            if let Err(why) = save_versions(&cursor, chunks) {
                cursor.lock().abort(why);
            }
        }
    }
}

/// Saves the versions that a list needs from the dropped chunks. The chunks may have a million
/// changes, so the list is locked for one change at a time.
fn save_versions(cursor: &Mutex<ListCursor>, dropped: &[Arc<Chunk>]) -> Result<(), ListAborted> {
    let revision = cursor.lock().revision;
    for chunk in dropped.iter().filter(|chunk| chunk.last() > revision) {
        let unread = cursor.lock().unread.clone();
        for change in chunk.changes_of(&unread) {
            cursor.lock().save(change)?;
        }
    }
    Ok(())
}

impl ListCursor {
    /// Returns the saved versions. Together with any state that readers have seen so far, they are
    /// enough to read the remaining keys at the list's revision.
    pub fn saved(&self) -> Result<SavedVersions, ListAborted> {
        self.saved.clone()
    }

    /// Records that the list needs only these keys from now on.
    pub fn advance(&mut self, unread: KeyRange<'static>) {
        if let Ok(saved) = &mut self.saved {
            saved.release_before(unread.start());
            self.charge.resize(saved.size_bytes());
        }
        self.unread = unread;
    }

    fn save(&mut self, change: Change<'_>) -> Result<(), ListAborted> {
        let saved = self.saved.as_mut().map_err(|why| *why)?;
        saved.save(change, self.revision, self.keys_only);

        // This runs in the applier, which cannot wait for free memory or for an evicted client to
        // disconnect.
        let bytes = saved.size_bytes();
        let added_bytes = bytes - self.charge.bytes();
        let budget = self.account.budget();
        let charged_bytes = budget.used_bytes().saturating_sub(budget.socket_bytes());
        if bytes > budget.large_bytes_max() {
            return Err(ListAborted::TooLarge);
        }
        if bytes > SMALL_BYTES_MAX && charged_bytes + added_bytes > budget.bytes_max() {
            return Err(ListAborted::BudgetFull);
        }
        self.charge.resize(bytes);
        Ok(())
    }

    fn abort(&mut self, why: ListAborted) {
        self.saved = Err(why);
        self.charge.resize(0);
    }
}
