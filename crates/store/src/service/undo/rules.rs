//! The rules of an undo. They do no I/O, so `raftkv undo` can apply them to a revision from backups.
//!
//! The keys of a revision belong together. Suppose that a transaction takes 10 from an account and
//! creates a voucher, which a client later redeems and deletes. The voucher is then back in its
//! earlier state, but a refund would pay twice. So any later change of a key is a conflict, and
//! nothing is written while any key cannot be undone, unless the user excludes that key.
//!
//! An undo divides the keys of the revision into *batches*, in key order, and writes each batch in
//! one transaction. An interruption therefore leaves the first batches without an unchanged key. A
//! repeated undo recognizes that pattern, and continues after those batches.

use std::borrow::Cow;
use std::collections::BTreeMap;

use raftkv_json_types::ListEntry;
use serde::{Deserialize, Serialize};

use super::difference::{Counts, Difference, TxnSize, VALUE_PIECES_MAX};

/// A key that the revision has changed, and what is known about it now.
///
/// A deletion can have millions of these, so they are small.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ChangedKey {
    /// The key before the revision, or `None` if it did not exist.
    pub before: Option<Box<ListEntry>>,
    /// The key as the revision left it, or `None` if it was deleted.
    pub after: Option<Box<ListEntry>>,
    /// What later revisions have done to the key.
    pub since: Since,
    /// Whether the user has excluded the key by its name.
    #[serde(skip)]
    pub is_excluded: bool,
    /// Whether the [lease to attach](Difference::lease_to_attach) no longer exists.
    #[serde(skip)]
    pub has_lease_ended: bool,
    /// Whether the user lacks the permission to restore the key.
    #[serde(skip)]
    pub is_forbidden: bool,
}

/// What has happened to a key since the revision.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Since {
    /// Nothing.
    #[default]
    Unchanged,
    /// The key is still missing, but a client may have created and deleted it unnoticed.
    Unknown,
    /// It has changed, and differs from its state before the revision.
    Changed,
    /// It has changed, and is back in its state before the revision.
    Restored,
}

impl ChangedKey {
    /// Returns the name of the key.
    pub fn key(&self) -> &[u8] {
        &self.before.as_ref().or(self.after.as_ref()).expect("the key has a version").key
    }

    /// Returns the write that takes the change back. It expects the key as the revision left it, so
    /// its condition fails if the key has another version by then.
    pub fn inverse(&self) -> Difference<'_> {
        Difference { wanted: self.before.as_deref(), found: self.after.as_deref().map(Cow::Borrowed) }
    }

    /// Records that a later revision has changed the key, which now has this value and lease ID.
    pub fn set_changed(&mut self, current: Option<(&[u8], u64)>) {
        let before = self.before.as_ref().map(|before| (&before.value[..], before.lease));
        self.since = if current == before { Since::Restored } else { Since::Changed };
    }
}

/// What to do with a key that has a lease or a TTL, and may therefore be a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leased {
    /// The key is left alone, and the request fails.
    Refuse,
    /// The key is changed like any other.
    Include,
    /// The key is left alone.
    Exclude,
}

/// The choices of the user.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// What happens to keys with a lease or a TTL.
    pub leased: Leased,
    /// Whether the keys that have changed again are left out, instead of blocking the undo.
    pub excludes_changed: bool,
}

/// Why a key is not undone.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::EnumString, thiserror::Error,
)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Reason {
    #[error("it has changed again since that revision")]
    Changed,
    #[error("it may have changed again during a gap in the backups")]
    Unknown,
    #[error("it has a lease or a TTL")]
    Leased,
    #[error("its earlier lease has ended, or it had a TTL, which the history does not keep")]
    LeaseEnded,
    #[error("the key or the value exceeds the size limit")]
    TooLarge,
    #[error("the user lacks the permission to write it")]
    Forbidden,
}

/// The `reason` in a result for a key that is [`Decision::Ignored`].
pub const REQUESTED: &str = "requested";
/// The `reason` in a result for a key that is [`Decision::AlreadyUndone`].
pub const ALREADY_UNDONE: &str = "already_undone";

/// What an undo does with one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The key is part of a transaction. If the revision rewrote it without a difference, it gets
    /// only a condition.
    Pending,
    /// An earlier run has restored the key.
    AlreadyUndone,
    /// The user has excluded the key by its name.
    Ignored,
    /// The [`Policy`] leaves the key out.
    Excluded(Reason),
    /// The key prevents the whole undo.
    Blocked(Reason),
}

/// Decides about the keys of one revision, batch by batch.
#[derive(Debug)]
pub struct Rules {
    policy: Policy,
    value_bytes_max: usize,
    /// Whether an earlier run can have written all batches so far.
    is_resuming: bool,
}

impl Rules {
    /// Returns the rules for the first batch.
    pub fn new(policy: Policy, value_bytes_max: usize) -> Self {
        Rules { policy, value_bytes_max, is_resuming: true }
    }

    /// Returns a decision for each key of the next batch.
    pub fn decide(&mut self, batch: &[ChangedKey]) -> Vec<Decision> {
        let awaits_write = |changed: &ChangedKey| {
            let is_untouched = matches!(changed.since, Since::Unchanged | Since::Unknown);
            is_untouched && changed.inverse().is_write() && self.left_out(changed).is_none()
        };
        let is_unfinished = batch.iter().any(awaits_write);
        self.is_resuming &= !is_unfinished;
        batch.iter().map(|changed| self.left_out(changed).unwrap_or_else(|| self.decide_selected(changed))).collect()
    }

    fn left_out(&self, changed: &ChangedKey) -> Option<Decision> {
        if self.policy.leased == Leased::Exclude && changed.inverse().has_lease() {
            Some(Decision::Excluded(Reason::Leased))
        } else {
            changed.is_excluded.then_some(Decision::Ignored)
        }
    }

    fn decide_selected(&self, changed: &ChangedKey) -> Decision {
        let inverse = changed.inverse();
        let reason = match changed.since {
            Since::Restored if self.is_resuming || self.policy.excludes_changed => return Decision::AlreadyUndone,
            Since::Changed if self.policy.excludes_changed => return Decision::Excluded(Reason::Changed),
            Since::Restored | Since::Changed => Reason::Changed,
            Since::Unknown => Reason::Unknown,
            Since::Unchanged if !inverse.is_write() => return Decision::Pending,
            Since::Unchanged if inverse.has_lease() && self.policy.leased == Leased::Refuse => Reason::Leased,
            Since::Unchanged if changed.has_lease_ended => Reason::LeaseEnded,
            Since::Unchanged if !inverse.fits(VALUE_PIECES_MAX * self.value_bytes_max) => Reason::TooLarge,
            Since::Unchanged if changed.is_forbidden => Reason::Forbidden,
            Since::Unchanged => return Decision::Pending,
        };
        Decision::Blocked(reason)
    }
}

/// The totals of the decisions of an undo.
#[derive(Debug, Default)]
pub struct Tally {
    /// The writes.
    pub counts: Counts,
    /// The number of keys that an earlier run has restored.
    pub already_undone: usize,
    /// The number of excluded keys for each reason.
    pub excluded: BTreeMap<Reason, usize>,
    /// The number of blocked keys for each reason.
    pub blocked: BTreeMap<Reason, usize>,
    /// The size of all pending keys.
    size: TxnSize,
}

impl Tally {
    /// Counts the decision about one key.
    pub fn add(&mut self, inverse: &Difference<'_>, decision: Decision) {
        match decision {
            Decision::Pending => {
                self.size = self.size.with(inverse);
                if inverse.is_write() {
                    self.counts.add(inverse);
                }
            }
            Decision::AlreadyUndone => self.already_undone += 1,
            Decision::Ignored => {}
            Decision::Excluded(reason) => *self.excluded.entry(reason).or_default() += 1,
            Decision::Blocked(reason) => *self.blocked.entry(reason).or_default() += 1,
        }
    }

    /// Returns whether the pending keys of all batches fit into one transaction. The undo then
    /// writes them together.
    pub fn is_atomic(&self, keys_max: usize) -> bool {
        self.size.fits(keys_max)
    }
}
