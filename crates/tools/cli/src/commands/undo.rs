//! `raftkv undo`.

use clap::Args;
use raftkv_client::{Client, Range};
use raftkv_copy::reconcile::undo::{self, UndoOptions};
use raftkv_copy::source::revision::Revision;
use raftkv_copy::source::saved::SavedSource;

use super::{ClientCommand, Printer, Result};
use crate::differences::DifferenceArgs;
use crate::keys;
use crate::observer::STDERR;
use crate::source::SourceArgs;

const EXAMPLES: &str = "\
Shows the differences, asks for confirmation, and then writes. It writes nothing if a key has changed again since (even
back to its old value), or if a key's lease or TTL cannot be restored. --exclude-changed, --exclude-leased and --exclude
skip such keys.

Up to 2,000 keys and 4 MB change atomically. A larger undo skips the keys that other clients change while it writes, and
the exit code is then 1. If it is interrupted, run it again.

Examples:
  raftkv undo 4711
  raftkv undo 4711 --exclude-changed
  raftkv undo 4711 --exclude app/heartbeat --from s3://backups/prod";

/// Revert exactly the keys that one revision has changed
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Undo {
    /// The revision, as `raftkv history` shows it
    #[arg(value_parser = revision)]
    revision: u64,

    /// Undo only the changes under this prefix. Without it, the user must be able to read all keys
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,

    /// Leave out the keys that have changed again since the revision, and undo the rest
    #[arg(long)]
    exclude_changed: bool,

    #[command(flatten)]
    differences: DifferenceArgs,

    #[command(flatten)]
    source: SourceArgs,
}

fn revision(text: &str) -> Result<u64, &'static str> {
    match text.parse() {
        Ok(revision @ 2..) => Ok(revision),
        Ok(_) => Err("the first change of a store has the revision 2"),
        Err(_) => Err("expected a revision number, as `raftkv history` shows it"),
    }
}

impl ClientCommand for Undo {
    fn keep_connection_flags(&mut self, flags: Vec<String>) {
        self.differences.connection_flags = flags;
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut source = self.source.open();
        source.select_own_backups(client).await?;
        let range = Range::Prefix(self.prefix.clone().unwrap_or_default().into_bytes());
        let page = client.list(&range, true, None, 1, None).await;
        let newest = page.map_err(|error| keys::suggest_narrowing(error, self.prefix.as_deref()))?.revision;
        let saved = SavedSource::locate(client, "undo", self.revision, std::slice::from_ref(&range), STDERR).await?;
        let revision = Revision::read(client, &source, range, &saved, newest).await?;

        let options = UndoOptions { exclude_changed: self.exclude_changed, common: self.differences.options() };
        let (prefix, from) = (self.prefix.as_deref(), source.from.as_deref());
        let undo = undo::Undo { client, options: &options, prefix, from, saved: &saved, observer: STDERR };
        let mut report = self.differences.report(out);
        // A dry run ends here.
        let Some(previewed) = undo.plan(&mut report, revision).await? else { return Ok(()) };
        self.differences.confirm(previewed.counts)?;
        Ok(undo.apply(&mut report, previewed).await?)
    }
}
