//! Keeps the revision of an undo, and reads it one batch at a time.
//!
//! A revision never spans two chunks of the history, so the undo shares that one chunk. This costs
//! nothing while the history has the chunk, too. After that, the chunk counts toward the budget.
//!
//! A check keeps nothing between its reads, because any number of previews can wait for their turn.

use std::sync::Arc;

use raftkv_base::blocking;
use raftkv_memory_budget::{Account, Charge};

use super::Undo;
use crate::command::{Command, KeyRange};
use crate::service::session::Guarded;
use crate::service::undo::{ChangedKey, Since, TXN_KEYS_MAX, TxnSize, entry};
use crate::service::{Caller, Error, Failed, Session};
use crate::state::{Chunk, FREED_INLINE_CHANGES_MAX, Requirement, State, Version, WorkLimit};

/// The memory of a [`ChangedKey`] and its part of a transaction, besides its key and its values.
const CHANGED_KEY_BYTES: usize = 256;

/// A dropped chunk takes at most the budget divided by this, so that the member keeps serving its
/// clients. The rest of a larger chunk stays in the memory that the history had for it.
const BUDGET_DIVISOR: usize = 2;

/// The changes that an undo takes back, and a position among them.
pub struct Source {
    /// The chunk with the revision, or `None` during the check.
    kept: Option<Arc<Chunk>>,
    /// The keys after the last batch, or `None` at the end.
    rest: Option<KeyRange<'static>>,
    /// The number of keys before `rest`.
    position: usize,
    /// For each key, whether the check has found a later change. A compaction makes the store forget
    /// that a key was created and deleted again.
    had_changed: Vec<bool>,
    batch_charge: Option<Charge>,
    chunk_charge: Charge,
}

impl Source {
    pub fn new(account: &Account, undo: &Undo) -> Self {
        Source {
            kept: None,
            rest: Some(undo.keys.clone()),
            position: 0,
            had_changed: Vec::new(),
            batch_charge: None,
            chunk_charge: account.charge(0),
        }
    }

    pub fn is_at_end(&self) -> bool {
        self.rest.is_none()
    }

    /// Ends the check, and returns to the first batch. From now on, the batches no longer need the
    /// history. Fails if it has just dropped the revision.
    pub fn keep(&mut self, session: Session<'_>, undo: &Undo) -> Result<(), Failed> {
        let chunk = session.read_local(|state| {
            let state = state.require(Requirement::Read(&undo.keys))?;
            Ok(find_chunk(state, undo.revision)?)
        })?;
        self.kept = chunk.value;
        self.rest = Some(undo.keys.clone());
        self.position = 0;
        self.batch_charge = None;
        Ok(())
    }

    /// Reads the next batch, with the current condition of its keys. After a failure, the next call
    /// reads the same batch.
    pub async fn next_batch(&mut self, session: Session<'_>, undo: &Undo) -> Result<Vec<ChangedKey>, Failed> {
        self.batch_charge = None;
        let Some(keys) = self.rest.clone() else { return Ok(Vec::new()) };
        if let Some(chunk) = &self.kept
            && !session.service.has_changes_after(undo.revision - 1)
        {
            let bytes_max = session.account().budget().bytes_max() / BUDGET_DIVISOR;
            self.chunk_charge.resize(bytes_max.min(chunk.size_bytes() as usize));
        }

        let (revision, kept) = (undo.revision, self.kept.clone());
        let caller = session.caller.clone();
        let keys_max = TXN_KEYS_MAX.get();
        let read = move |state: Guarded<'_>, work_limit: &WorkLimit| {
            let state = state.require(Requirement::Read(&keys))?;
            let chunk = if kept.is_some() { kept.clone() } else { find_chunk(state, revision)? };
            let changes = chunk.iter().flat_map(|chunk| chunk.changes_of(&keys));
            let mut batch: Vec<ChangedKey> = Vec::new();
            let mut size = TxnSize::default();
            for change in changes.filter(|change| change.revision == revision) {
                size = size.with_bytes(change.key.len(), value_bytes(change.before));
                if !size.fits(keys_max) {
                    let rest = batch.last().map(|last| keys.after(last.key()));
                    return Ok((batch, rest));
                }
                let values_bytes = value_bytes(change.before) + value_bytes(change.after);
                work_limit.copy(CHANGED_KEY_BYTES + change.key.len() + values_bytes)?;
                let copy = |version: Version<'_>| version.read().map(|found| Box::new(entry(change.key, &found)));
                let (before, after) = (copy(change.before), copy(change.after));
                let mut changed = ChangedKey { before, after, ..ChangedKey::default() };
                examine(state, &caller, revision, &mut changed);
                batch.push(changed);
            }
            Ok((batch, None))
        };
        let (read, charge) = session.read_long_charged(read).await?;
        let (mut batch, rest) = read.value;
        self.rest = rest;
        self.batch_charge = Some(charge);

        for changed in &mut batch {
            changed.is_excluded = undo.excluded.contains(changed.key());
            if self.kept.is_none() {
                self.had_changed.push(changed.since != Since::Unchanged);
            } else if self.had_changed[self.position] && changed.since == Since::Unchanged {
                changed.since = Since::Changed;
            }
            self.position += 1;
        }
        Ok(batch)
    }
}

impl Drop for Source {
    /// This may be the last owner of a million values.
    fn drop(&mut self) {
        if let Some(chunk) = self.kept.take().filter(|chunk| chunk.len() > FREED_INLINE_CHANGES_MAX.get()) {
            blocking::drop_later(chunk);
        }
    }
}

/// Returns the chunk with a revision, or `None` if the history has no changes from there on.
fn find_chunk(state: &State, revision: u64) -> Result<Option<Arc<Chunk>>, Error> {
    if !state.has_changes_after(revision - 1) {
        return Err(Error::BeforeHistory(state.oldest_moment()));
    }
    state.check_revision(revision)?;
    Ok(state.share_changes(revision))
}

fn value_bytes(version: Version<'_>) -> usize {
    version.parts().map_or(0, |(_, value)| value.len())
}

/// Records what has happened to a key since `revision`, and whether the caller may restore it.
pub fn examine(state: &State, caller: &Caller, revision: u64, changed: &mut ChangedKey) {
    let last_change = state.last_change(changed.key());
    // The store forgets a deletion when the history drops it.
    let is_still_deleted = last_change == 0 && changed.after.is_none();
    if last_change != revision && !is_still_deleted {
        let current = state.get(changed.key());
        changed.set_changed(current.as_ref().map(|current| (&current.value[..], current.revisions.lease)));
    }

    let is_denied = |requirement: Requirement<'_>| caller.authorize(state, requirement).is_err();
    changed.is_forbidden = is_denied(Requirement::Write(&KeyRange::One(changed.key().into())));
    if let Some(lease) = changed.inverse().lease_to_attach() {
        changed.has_lease_ended = state.leases().get(lease).is_none();
        // Attaching a key to a lease needs the same permission as revoking that lease.
        changed.is_forbidden |= is_denied(Requirement::Command(&Command::Revoke { lease }));
    }
}
