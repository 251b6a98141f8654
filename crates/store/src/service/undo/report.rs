//! Collects the decisions of an undo for its result.

use std::collections::BTreeMap;

use raftkv_json_types::{UndoKey, UndoResult};
use raftkv_memory_budget::{Account, Charge};

use super::Undo;
use crate::service::Error;
use crate::service::undo::{ALREADY_UNDONE, ChangedKey, Decision, REQUESTED, Reason, TXN_KEYS_MAX, Tally};

/// A result names up to this many written keys, and as many keys that are not written.
const SAMPLE_KEYS_MAX: usize = 100;

/// The memory of an [`UndoKey`], besides its name.
const UNDO_KEY_BYTES: usize = 160;

/// The decisions so far.
pub struct Report {
    pub tally: Tally,
    /// The number of keys that the request excludes by their name.
    requested: usize,
    lists_skipped: bool,
    skipped: Vec<UndoKey>,
    written: Vec<UndoKey>,
    keys_bytes: usize,
    charge: Charge,
}

impl Report {
    pub fn new(account: &Account, undo: &Undo) -> Self {
        Report {
            tally: Tally::default(),
            requested: 0,
            lists_skipped: undo.lists_skipped,
            skipped: Vec::new(),
            written: Vec::new(),
            keys_bytes: 0,
            charge: account.charge(0),
        }
    }

    pub fn add(&mut self, changed: &ChangedKey, decision: Decision) {
        let inverse = changed.inverse();
        self.tally.add(&inverse, decision);
        self.requested += usize::from(decision == Decision::Ignored);
        let reason = match decision {
            Decision::Pending if inverse.is_write() => None,
            Decision::Excluded(reason) | Decision::Blocked(reason) => Some(reason.into()),
            Decision::Ignored => Some(REQUESTED),
            Decision::AlreadyUndone if self.lists_skipped => Some(ALREADY_UNDONE),
            Decision::Pending | Decision::AlreadyUndone => return,
        };
        let keys = if reason.is_some() { &mut self.skipped } else { &mut self.written };
        if keys.len() < SAMPLE_KEYS_MAX || (reason.is_some() && self.lists_skipped) {
            let key = inverse.key().to_vec();
            self.keys_bytes += UNDO_KEY_BYTES + key.len();
            keys.push(UndoKey { key, action: inverse.action().to_owned(), reason: reason.map(str::to_owned) });
        }
    }

    /// Waits until the budget has room for the named keys. Fails if it never will.
    pub async fn wait_for_memory(&mut self) -> Result<(), Error> {
        Ok(self.charge.grow(self.keys_bytes).await?)
    }

    /// Charges the named keys without waiting, for an undo that must finish.
    pub fn take_memory(&mut self) {
        self.charge.resize(self.keys_bytes);
    }

    /// Returns whether the pending keys fit into one transaction.
    pub fn is_atomic(&self) -> bool {
        self.tally.is_atomic(TXN_KEYS_MAX.get())
    }

    pub fn into_result(self, revision: u64, is_atomic: bool) -> UndoResult {
        let Report { tally, requested, mut skipped, written, .. } = self;
        let mut excluded = by_name(&tally.excluded);
        if requested > 0 {
            excluded.insert(REQUESTED.to_owned(), requested);
        }
        skipped.extend(written);
        UndoResult {
            revision,
            created: tally.counts.created,
            updated: tally.counts.updated,
            deleted: tally.counts.deleted,
            already_undone: tally.already_undone,
            excluded,
            blocked: by_name(&tally.blocked),
            atomic: is_atomic,
            keys: skipped,
        }
    }
}

fn by_name(counts: &BTreeMap<Reason, usize>) -> BTreeMap<String, usize> {
    counts.iter().map(|(reason, keys)| (<&str>::from(reason).to_owned(), *keys)).collect()
}
