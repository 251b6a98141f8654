//! `raftkv revert`.

use clap::{ArgGroup, Args};
use raftkv_client::Client;
use raftkv_copy::reconcile::hints::Selection;
use raftkv_copy::reconcile::{Guarantee, Reconcile};
use raftkv_copy::revert;
use raftkv_copy::source::MomentArg;
use raftkv_copy::source::saved::SavedSource;

use super::{ClientCommand, Printer, Result};
use crate::differences::DifferenceArgs;
use crate::error::warn;
use crate::keys::{self, KeySelection};
use crate::observer::STDERR;
use crate::source::{Completeness, SourceArgs};

const EXAMPLES: &str = "\
Shows the differences, asks for confirmation, and writes only the keys that differ. It also deletes the keys that were
created since. These are ordinary writes: watchers see them, and another revert undoes them.

Up to 2,000 keys and 4 MB change atomically. If a larger revert is interrupted, run it again with the revision that it
has printed. Keys that another client changes meanwhile are reported and not overwritten, and the exit code is then 1.
So it is if keys with a lease or a TTL are skipped without --exclude-leased.

Examples:
  raftkv revert config/db --to 4711
  raftkv revert config/ --prefix --to 10m --dry-run
  raftkv revert config/ users/ --prefix --to 2026-03-06T17:00:00Z \\
    --from s3://backups/prod --yes
  raftkv revert config/ --prefix --from config.jsonl";

/// Revert keys to their values at an earlier revision or time
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
#[command(group(ArgGroup::new("selection").args(["names", "all"]).required(true)))]
pub struct Revert {
    #[command(flatten)]
    keys: KeySelection,

    /// Revert the whole store, instead of KEY
    #[arg(long)]
    all: bool,

    /// A revision, a time with a zone, or a duration ago such as 10m [default with --from: the newest
    /// state]
    #[arg(long, value_name = "MOMENT", value_parser = MomentArg::parse, required_unless_present = "from")]
    to: Option<MomentArg>,

    #[command(flatten)]
    differences: DifferenceArgs,

    #[command(flatten)]
    completeness: Completeness,

    #[command(flatten)]
    source: SourceArgs,
}

impl ClientCommand for Revert {
    fn keep_connection_flags(&mut self, flags: Vec<String>) {
        self.differences.connection_flags = flags;
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let ranges = self.keys.ranges()?;
        let mut source = self.source.open();
        source.select_own_backups(client).await?;
        let wanted = revert::read_keys(client, &source, self.to.as_ref(), &ranges).await?;
        wanted.check_complete(self.completeness.allow_incomplete)?;
        let empty = revert::empty_ranges(client, &wanted, &ranges).await?;
        keys::check_empty(client, &source, self.to.as_ref(), &empty, ranges.len()).await?;

        if self.to.is_some() {
            // To repeat the revert, the user needs the revision: `--to 10m` moves with the clock.
            warn(format_args!("reverting to revision {}", wanted.revision));
        }
        let saved = SavedSource::locate(client, "revert", wanted.revision, &ranges, STDERR).await?;
        let reconcile = Reconcile {
            client,
            ranges: &ranges,
            source: &wanted,
            deletes: true,
            guarantee: Guarantee::EachKey,
            saved: source.from.is_none().then_some(&saved),
            options: &self.differences.options(),
            observer: STDERR,
        };
        let mut report = self.differences.report(out);
        // A dry run ends here.
        let Some(plan) = reconcile.plan(&mut report).await? else { return Ok(()) };
        if plan.counts.total() > 0 {
            reconcile.check_permissions(&mut report, &plan).await?;
            self.differences.confirm(plan.counts)?;
            if let Some(revision) = plan.reversible_to {
                warn(format_args!("to undo this, run `{}`", self.way_back(revision)));
            }
        }
        Ok(reconcile.apply(&mut report, plan).await?)
    }
}

impl Revert {
    /// Returns the command that reverts the same keys to `revision`.
    fn way_back(&self, revision: u64) -> String {
        let selection = Selection { names: self.keys.names.clone(), are_prefixes: self.keys.prefix };
        selection.revert(revision, &self.differences.options().suggested_flags())
    }
}
