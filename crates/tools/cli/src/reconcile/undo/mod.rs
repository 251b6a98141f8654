//! Previews an undo, asks for confirmation, and has it written.
//!
//! A [member](member) decides about the keys and writes them. If the revision comes from backups or
//! from a file, or if the member refuses, the command [sends the transactions](local) of `revert`.

mod local;
mod member;
mod plan;

use std::ffi::OsStr;

use clap::Args;
use raftkv_base::counted;
use raftkv_base::message::flag_with_value;
use raftkv_client::{Client, Range};
use raftkv_store::undo::{ChangedKey, Difference, Reason};

use self::plan::{Decisions, Plan};
use super::ReconcileOptions;
use super::hints::Selection;
use super::report::{self, Preview};
use super::transactions::{check_quota, check_reversible, warn_unless_atomic};
use crate::error::{CommandError, Result, warn};
use crate::printer::Printer;
use crate::source::revision::Revision;
use crate::source::saved::SavedSource;

#[derive(Debug, Args)]
pub struct UndoOptions {
    /// Leave out the keys that have changed again since the revision, and undo the rest
    #[arg(long)]
    exclude_changed: bool,

    #[command(flatten)]
    common: ReconcileOptions,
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
}

impl Undo<'_> {
    /// Checks all keys, shows the differences, asks, and writes them.
    pub async fn run(&self, out: &mut Printer, mut revision: Revision) -> Result<()> {
        let Undo { client, options, .. } = *self;
        options.common.check_excludes(revision.keys.iter().map(ChangedKey::key))?;
        for changed in &mut revision.keys {
            changed.is_excluded = options.common.excludes(changed.key());
        }
        let previewed = if self.from.is_none() { member::preview(client, &revision, options).await? } else { None };
        let is_on_member = previewed.is_some();
        let decisions = match previewed {
            Some(decisions) => decisions,
            None => local::decide(client, &mut revision, options).await?,
        };

        let preview = options.common.preview(out);
        let plan = Plan::new(&revision, &decisions);
        let writes = plan.writes();
        report::print(out, &writes, None, preview)?;
        self.check_blocked(out, &revision, &plan, preview)?;
        check_quota(client, plan.tally.counts).await?;
        warn_unless_atomic(plan.transactions.len());
        let is_reversible = decisions.is_atomic
            || check_reversible(client, &first_key(&revision), decisions.revision, plan.tally.counts).await?;
        if writes.iter().any(Difference::has_lease) {
            warn("warning: this changes keys with a lease or a TTL. If one is a lock, two clients may hold it");
        }
        if preview.is_dry_run {
            return plan.print_result(out, preview);
        }
        if writes.is_empty() {
            self.saved.remove();
            return plan.print_result(out, preview);
        }

        options.common.confirm(plan.tally.counts)?;
        let before = client.list(&first_key(&revision), true, None, 1, None).await?.revision;
        let done = self.write(out, &mut revision, is_on_member).await?;
        let done = Plan::new(&revision, &done);
        self.suggest_undo(&done, is_reversible.then_some(before));
        done.print_result(out, preview)?;
        done.check_skipped(options.exclude_changed)?;
        self.saved.remove();
        Ok(())
    }

    /// Checks all keys again, because the confirmation may have taken minutes, and writes them.
    async fn write(&self, out: &mut Printer, revision: &mut Revision, is_on_member: bool) -> Result<Decisions> {
        let Undo { client, options, .. } = *self;
        if is_on_member && let Some(done) = member::write(client, revision, options).await? {
            return Ok(done);
        }
        let decisions = local::decide(client, revision, options).await?;
        self.check_blocked(out, revision, &Plan::new(revision, &decisions), Preview::NAMES)?;
        local::write(client, revision, decisions, self.from.is_none().then_some(self.saved), options).await
    }

    /// Prints the keys that cannot be undone, and fails if there are any.
    fn check_blocked(&self, out: &mut Printer, revision: &Revision, plan: &Plan<'_>, preview: Preview) -> Result<()> {
        if plan.blocked.is_empty() {
            return Ok(());
        }
        let mut why = "nothing was written, because some keys cannot be undone".to_owned();
        for (reason, keys) in &plan.blocked {
            report::print(out, keys, Some(&reason.to_string()), preview)?;
            why += &format!("\n  {}: {reason}; {}", counted(keys.len(), "key"), self.advice(*reason, revision));
        }
        Err(CommandError::Failed(why))
    }

    fn advice(&self, reason: Reason, revision: &Revision) -> String {
        let revert = || {
            let keys = Vec::from_iter(revision.keys.iter().map(ChangedKey::key));
            let selection = self.prefix.map_or_else(|| Selection::covering(&keys), Selection::prefix);
            let mut flags = self.options.common.selecting_flags();
            flags.extend(self.from.map(|url| flag_with_value("--from", url)));
            selection.revert(revision.number - 1, &flags)
        };
        match reason {
            Reason::Changed => format!(
                "to take back the newer writes too, run `{}`. To keep them and undo the rest, add --exclude-changed",
                revert()
            ),
            Reason::Unknown => format!("run `{}`, or skip it with --exclude", revert()),
            Reason::Leased => "add --include-leased or --exclude-leased".into(),
            Reason::LeaseEnded => {
                "skip it with --exclude-leased, or restore its value with `revert --include-leased`".into()
            }
            Reason::TooLarge => "see --max-value-bytes, or skip it with --exclude".into(),
            Reason::Forbidden => "narrow the undo with --prefix, or skip it with --exclude".into(),
        }
    }

    /// Prints the command that takes this undo back. `before` is the revision before its writes,
    /// unless they may have pushed that out of the history.
    fn suggest_undo(&self, done: &Plan<'_>, before: Option<u64>) {
        let writes = done.writes();
        let mut flags = Vec::from_iter(writes.iter().any(Difference::has_lease).then(|| "--include-leased".to_owned()));
        if writes.is_empty() {
            // Other clients have changed all keys.
        } else if done.is_atomic {
            // Without the prefix, `undo` needs the permission to read all keys.
            flags.extend(self.prefix.map(|prefix| flag_with_value("--prefix", prefix)));
            let undo = [&[format!("raftkv undo {}", done.revision)], &flags[..]].concat().join(" ");
            warn(format_args!("wrote revision {}; to take it back, run `{undo}`", done.revision));
        } else if let Some(before) = before {
            let revert =
                Selection::covering(&Vec::from_iter(writes.iter().map(Difference::key))).revert(before, &flags);
            warn(format_args!("wrote several revisions; to take them back, along with later writes, run `{revert}`"));
        }
    }
}

/// Returns a small range that the user may read.
fn first_key(revision: &Revision) -> Range {
    Range::Key(revision.keys[0].key().to_vec())
}
