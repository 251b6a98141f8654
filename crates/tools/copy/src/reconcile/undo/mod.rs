//! Previews an undo, and has it written.
//!
//! A member (`member.rs`) decides about the keys and writes them. If the revision comes from backups
//! or from a file, or if the member refuses, `local.rs` sends the transactions of `revert`.

mod local;
mod member;
mod plan;

use std::ffi::OsStr;

use raftkv_base::counted;
use raftkv_base::message::flag_with_value;
use raftkv_client::{Client, Range};
use raftkv_store::undo::{ChangedKey, Counts, Difference, Reason};

use self::plan::{Decisions, Plan};
use super::ReconcileOptions;
use super::hints::Selection;
use super::report::Report;
use super::transactions::{check_quota, check_reversible, warn_unless_atomic};
use crate::error::{CopyError, Result};
use crate::observer::Observer;
use crate::source::revision::Revision;
use crate::source::saved::SavedSource;

#[derive(Debug, Default)]
pub struct UndoOptions {
    /// Whether the keys that have changed again since the revision are left out.
    pub exclude_changed: bool,
    pub common: ReconcileOptions,
}

/// One run of `raftkv undo`.
pub struct Undo<'a> {
    pub client: &'a Client,
    pub options: &'a UndoOptions,
    pub prefix: Option<&'a str>,
    /// The backups that have the revision, unless it comes from the cluster's history.
    pub from: Option<&'a OsStr>,
    /// The file for a revision from the cluster's history.
    pub saved: &'a SavedSource,
    pub observer: Observer,
}

/// An undo that the user has seen, and that no key blocks.
pub struct Previewed {
    revision: Revision,
    /// What the writes would do.
    pub counts: Counts,
    is_on_member: bool,
    /// Whether the history will still have the values that the undo replaces.
    is_reversible: bool,
}

impl Undo<'_> {
    /// Checks all keys, and reports the differences. Returns `None` after a dry run, or if there is
    /// nothing to write.
    pub async fn plan(&self, report: &mut dyn Report, mut revision: Revision) -> Result<Option<Previewed>> {
        let Undo { client, options, observer, .. } = *self;
        options.common.check_excludes(revision.keys.iter().map(ChangedKey::key), observer)?;
        for changed in &mut revision.keys {
            changed.is_excluded = options.common.excludes(changed.key());
        }
        let previewed = if self.from.is_none() { member::preview(client, &revision, options).await? } else { None };
        let is_on_member = previewed.is_some();
        let decisions = match previewed {
            Some(decisions) => decisions,
            None => local::decide(client, &mut revision, options, observer).await?,
        };

        let plan = Plan::new(&revision, &decisions);
        let writes = plan.writes();
        report.writes(&writes)?;
        self.check_blocked(report, &revision, &plan)?;
        check_quota(client, plan.tally.counts).await?;
        warn_unless_atomic(plan.transactions.len(), is_on_member, observer);
        let is_reversible = decisions.is_atomic
            || check_reversible(client, &first_key(&revision), decisions.revision, plan.tally.counts, observer).await?;
        if writes.iter().any(Difference::has_lease) {
            observer
                .warn("warning: this changes keys with a lease or a TTL. If one is a lock, two clients may hold it");
        }
        if options.common.dry_run {
            plan.report_result(report, observer)?;
            return Ok(None);
        }
        if writes.is_empty() {
            self.saved.remove();
            plan.report_result(report, observer)?;
            return Ok(None);
        }
        let counts = plan.tally.counts;
        Ok(Some(Previewed { revision, counts, is_on_member, is_reversible }))
    }

    /// Writes the keys, and reports the result.
    pub async fn apply(&self, report: &mut dyn Report, previewed: Previewed) -> Result<()> {
        let Undo { client, options, observer, .. } = *self;
        let Previewed { mut revision, is_on_member, is_reversible, .. } = previewed;
        let before = client.list(&first_key(&revision), true, None, 1, None).await?.revision;
        let done = self.write(report, &mut revision, is_on_member).await?;
        let done = Plan::new(&revision, &done);
        self.suggest_undo(&done, is_reversible.then_some(before));
        done.report_result(report, observer)?;
        done.check_skipped(options.exclude_changed)?;
        self.saved.remove();
        Ok(())
    }

    /// Checks all keys again, because the confirmation may have taken minutes, and writes them.
    async fn write(&self, report: &mut dyn Report, revision: &mut Revision, is_on_member: bool) -> Result<Decisions> {
        let Undo { client, options, observer, .. } = *self;
        if is_on_member && let Some(done) = member::write(client, revision, options, observer).await? {
            return Ok(done);
        }
        let decisions = local::decide(client, revision, options, observer).await?;
        self.check_blocked(report, revision, &Plan::new(revision, &decisions))?;
        local::write(client, revision, decisions, self.from.is_none().then_some(self.saved), options, observer).await
    }

    /// Reports the keys that cannot be undone, and fails if there are any.
    fn check_blocked(&self, report: &mut dyn Report, revision: &Revision, plan: &Plan<'_>) -> Result<()> {
        if plan.blocked.is_empty() {
            return Ok(());
        }
        let mut why = "nothing was written, because some keys cannot be undone".to_owned();
        for (reason, keys) in &plan.blocked {
            report.skipped(keys, &reason.to_string())?;
            why += &format!("\n  {}: {reason}; {}", counted(keys.len(), "key"), self.advice(*reason, revision));
        }
        Err(CopyError::Failed(why))
    }

    fn advice(&self, reason: Reason, revision: &Revision) -> String {
        let revert = || {
            let keys = Vec::from_iter(revision.keys.iter().map(ChangedKey::key));
            let selection = self.prefix.map_or_else(|| Selection::covering(&keys), Selection::prefix);
            let mut flags = self.options.common.suggested_flags();
            flags.extend(self.from.map(|url| flag_with_value("--from", url)));
            selection.advise_revert(revision.number - 1, &flags)
        };
        match reason {
            Reason::Changed => format!(
                "to keep the newer writes and undo the rest, add --exclude-changed. To take them back too, {}",
                revert()
            ),
            Reason::Unknown => format!("skip it with --exclude, or {}", revert()),
            Reason::Leased => "add --include-leased or --exclude-leased".into(),
            Reason::LeaseEnded => format!(
                "skip it with --exclude-leased, or restore its value with `raftkv revert KEY --to {} --include-leased`",
                revision.number - 1
            ),
            Reason::TooLarge => "see --max-value-bytes, or skip it with --exclude".into(),
            Reason::Forbidden => "narrow the undo with --prefix, or skip it with --exclude".into(),
        }
    }

    /// Suggests the command that takes this undo back. `before` is the revision before its writes,
    /// unless they may have pushed that out of the history.
    fn suggest_undo(&self, done: &Plan<'_>, before: Option<u64>) {
        let writes = done.writes();
        let mut flags = Vec::from_iter(writes.iter().any(Difference::has_lease).then(|| "--include-leased".to_owned()));
        flags.extend_from_slice(&self.options.common.connection_flags);
        if writes.is_empty() {
            // Other clients have changed all keys.
        } else if done.is_atomic {
            // Without the prefix, `undo` needs the permission to read all keys.
            flags.extend(self.prefix.map(|prefix| flag_with_value("--prefix", prefix)));
            let undo = [&[format!("raftkv undo {}", done.revision)], &flags[..]].concat().join(" ");
            self.observer.warn(format_args!("wrote revision {}; to take it back, run `{undo}`", done.revision));
        } else if let Some(before) = before {
            let revert =
                Selection::covering(&Vec::from_iter(writes.iter().map(Difference::key))).advise_revert(before, &flags);
            self.observer
                .warn(format_args!("wrote several revisions; to take them back, along with later writes, {revert}"));
        }
    }
}

/// Returns a small range that the user may read.
fn first_key(revision: &Revision) -> Range {
    Range::Key(revision.keys[0].key().to_vec())
}
