//! `raftkv revert`.

use clap::{ArgGroup, Args};
use raftkv_client::{Client, Error, Range};
use raftkv_store::Moment;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;
use crate::keys::KeySelection;
use crate::reconcile::hints::Selection;
use crate::reconcile::{Guarantee, Reconcile, ReconcileOptions};
use crate::source::saved::SavedSource;
use crate::source::{Completeness, Contents, MomentArg, SourceArgs};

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
    options: ReconcileOptions,

    #[command(flatten)]
    completeness: Completeness,

    #[command(flatten)]
    source: SourceArgs,
}

impl ClientCommand for Revert {
    async fn send(mut self, client: &Client, out: &mut Printer) -> Result<()> {
        let ranges = self.keys.ranges()?;
        self.source.select_own_backups(client).await?;
        let source = self.read_source(client, &ranges).await?;
        self.completeness.check(&source)?;

        // A range that has no keys in the source or in the cluster is probably a typo.
        let mut empty = Vec::new();
        for range in &ranges {
            let is_in_source = source.entries.iter().any(|entry| range.contains(&entry.key));
            if !is_in_source && client.count(range).await? == 0 {
                empty.push(range.clone());
            }
        }
        self.source.check_empty(client, self.to.as_ref(), &empty, ranges.len()).await?;

        if self.to.is_some() {
            // To repeat the revert, the user needs the revision: `--to 10m` moves with the clock.
            warn(format_args!("reverting to revision {}", source.revision));
        }
        let saved = SavedSource::locate(client, "revert", source.revision, &ranges).await?;
        let reconcile = Reconcile {
            client,
            ranges: &ranges,
            source: &source,
            deletes: true,
            guarantee: Guarantee::EachKey,
            saved: self.source.from.is_none().then_some(&saved),
            options: &self.options,
        };
        // A dry run ends here.
        let Some(plan) = reconcile.plan(out).await? else { return Ok(()) };
        if plan.counts.total() > 0 {
            reconcile.check_permissions(out, &plan).await?;
            reconcile.confirm(&plan)?;
            if let Some(revision) = plan.reversible_to {
                warn(format_args!("to undo this, run `{}`", self.way_back(revision)));
            }
        }
        reconcile.apply(out, plan).await
    }
}

impl Revert {
    /// Returns the command that reverts the same keys to `revision`.
    fn way_back(&self, revision: u64) -> String {
        let selection = Selection { names: self.keys.names.clone(), are_prefixes: self.keys.prefix };
        selection.revert(revision, &self.options.selecting_flags())
    }

    /// Reads the keys at the target moment. If an interrupted revert has pushed that revision out
    /// of the history, they come from its file.
    async fn read_source(&self, client: &Client, ranges: &[Range]) -> Result<Contents> {
        let read = self.source.read(client, self.to.as_ref(), ranges).await;
        if let Err(CommandError::Client(Error::Compacted(_))) = read
            && let Some(MomentArg { moment: Moment::Revision(revision), .. }) = self.to
            && let Some(entries) = SavedSource::locate(client, "revert", revision, ranges).await?.load()?
        {
            return Ok(Contents::whole(entries, revision));
        }
        read
    }
}
