//! The long lists that clients of this member are reading.
//!
//! A list is a revision and a position. As long as the history has that revision, the list holds no
//! memory. When the history drops a later change of a key that the list has not returned yet, the
//! list saves the old version, and its client is charged for that. Changes of other keys cost it
//! nothing.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raftkv_memory_budget::Charge;

use crate::command::{KeyRange, Query};
use crate::state::{Chunk, Observer, SavedVersions};

/// The open lists. No command reads them or waits for them.
#[derive(Debug, Default)]
pub struct Lists(Mutex<Open>);

#[derive(Debug, Default)]
struct Open {
    /// One for each request, so the client budget bounds them.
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
    charge: Charge,
}

/// Why a list cannot continue.
#[derive(Debug, Clone, Copy)]
pub enum ListAborted {
    /// The client budget has no room for its saved versions.
    OverBudget,
    /// A snapshot replaces the state, so the member will never see the changes in between.
    Snapshot,
}

impl Lists {
    /// Opens a list at a readable revision. It closes when its cursor is dropped.
    ///
    /// Returns `None` if a slow entry, whose effects readers do not see yet, has compacted that
    /// revision.
    pub fn open(&self, query: &Query<'static>, revision: u64, charge: Charge) -> Option<Arc<Mutex<ListCursor>>> {
        let mut open = self.0.lock();
        if revision < open.oldest {
            return None;
        }
        let saved = Ok(SavedVersions::default());
        let cursor = ListCursor { revision, unread: query.keys.clone(), keys_only: query.keys_only, saved, charge };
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
        for cursor in open.cursors.iter().filter_map(Weak::upgrade) {
            let mut cursor = cursor.lock();
            if let Err(why) = cursor.save(chunks) {
                cursor.abort(why);
            }
        }
    }
}

impl ListCursor {
    /// Returns the saved versions. They suffice for any state that readers have seen so far.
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

    fn save(&mut self, dropped: &[Arc<Chunk>]) -> Result<(), ListAborted> {
        let Ok(saved) = &mut self.saved else { return Ok(()) };
        for chunk in dropped.iter().filter(|chunk| chunk.last() > self.revision) {
            for change in chunk.changes_of(&self.unread) {
                saved.save(change, self.revision, self.keys_only);
                // The applier runs this, and must never wait for memory.
                if !self.charge.try_grow(saved.size_bytes()) {
                    return Err(ListAborted::OverBudget);
                }
            }
        }
        Ok(())
    }

    fn abort(&mut self, why: ListAborted) {
        self.saved = Err(why);
        self.charge.resize(0);
    }
}
