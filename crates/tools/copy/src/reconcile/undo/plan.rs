//! Sorts the keys of a revision by what an undo does with them, and reports the result.

use std::collections::BTreeMap;

use raftkv_base::counted;
use raftkv_store::undo::{ChangedKey, Decision, Difference, Reason, TXN_KEYS_MAX, Tally};

use crate::error::{CopyError, Result};
use crate::observer::Observer;
use crate::reconcile::report::{Report, Summary};
use crate::source::revision::Revision;

/// What an undo would do, or has done.
pub struct Decisions {
    /// One for each key of the revision.
    pub keys: Vec<Decision>,
    pub is_atomic: bool,
    /// The cluster's revision at the check, or after the writes.
    pub revision: u64,
}

/// The keys of a revision, by what happens to them. Each list is in key order.
#[derive(Default)]
pub struct Plan<'r> {
    /// The keys of each transaction.
    pub transactions: Vec<Vec<Difference<'r>>>,
    pub blocked: BTreeMap<Reason, Vec<Difference<'r>>>,
    /// The keys that are left out, except by `--exclude` and `--exclude-leased`.
    skipped: BTreeMap<Reason, Vec<Difference<'r>>>,
    pub tally: Tally,
    pub is_atomic: bool,
    pub revision: u64,
}

/// Divides the keys of a revision as a member does, so that either can finish what the other began.
pub fn batches(revision: &Revision) -> Vec<&[ChangedKey]> {
    raftkv_store::undo::batches(&revision.keys, TXN_KEYS_MAX.get(), |size, changed| size.with(&changed.inverse()))
}

impl<'r> Plan<'r> {
    pub fn new(revision: &'r Revision, decisions: &Decisions) -> Self {
        let mut plan = Plan { is_atomic: decisions.is_atomic, revision: decisions.revision, ..Plan::default() };
        let mut decisions = decisions.keys.iter();
        for batch in batches(revision) {
            let mut pending = Vec::new();
            for (changed, &decision) in batch.iter().zip(&mut decisions) {
                let inverse = changed.inverse();
                plan.tally.add(&inverse, decision);
                match decision {
                    Decision::Pending => pending.push(inverse),
                    Decision::Blocked(reason) => plan.blocked.entry(reason).or_default().push(inverse),
                    Decision::Excluded(Reason::Leased) | Decision::AlreadyUndone | Decision::Ignored => {}
                    Decision::Excluded(reason) => plan.skipped.entry(reason).or_default().push(inverse),
                }
            }
            plan.transactions.push(pending);
        }
        if plan.is_atomic {
            plan.transactions = vec![plan.transactions.concat()];
        }
        plan.transactions.retain(|keys| keys.iter().any(Difference::is_write));
        plan
    }

    pub fn writes(&self) -> Vec<Difference<'r>> {
        self.transactions.iter().flatten().filter(|inverse| inverse.is_write()).cloned().collect()
    }

    /// Reports what the undo leaves out, and its totals.
    pub fn report_result(&self, report: &mut dyn Report, observer: Observer) -> Result<()> {
        for (reason, keys) in &self.skipped {
            report.skipped(keys, &reason.to_string())?;
        }
        if self.tally.already_undone > 0 {
            observer.warn(format_args!("already undone: {}", counted(self.tally.already_undone, "key")));
        }
        let excluded = |reason| self.tally.excluded.get(&reason).copied().unwrap_or(0);
        let summary = Summary {
            counts: self.tally.counts,
            leased: excluded(Reason::Leased),
            changed: excluded(Reason::Changed),
            is_atomic: self.is_atomic,
            revision: self.revision,
        };
        Ok(report.summary(summary)?)
    }

    /// Fails if a finished undo has skipped keys that the user has not excluded.
    pub fn check_skipped(&self, excludes_changed: bool) -> Result<()> {
        let unexpected = self.skipped.iter().filter(|(reason, _)| !(excludes_changed && **reason == Reason::Changed));
        match unexpected.map(|(_, keys)| keys.len()).sum() {
            0 => Ok(()),
            keys => Err(CopyError::Failed(format!(
                "the undo has skipped {} because of changes while it ran, and has written all others",
                counted(keys, "key")
            ))),
        }
    }
}
