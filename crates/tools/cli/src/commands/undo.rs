//! `raftkv undo`.

use clap::Args;
use raftkv_client::{Client, Error, Range};

use super::{ClientCommand, CommandError, Printer, Result};
use crate::keys;
use crate::reconcile::undo;
use crate::reconcile::undo::UndoOptions;
use crate::source::SourceArgs;
use crate::source::revision::Revision;
use crate::source::saved::SavedSource;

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
    #[arg(value_parser = clap::value_parser!(u64).range(2..))]
    revision: u64,

    /// Undo only the changes under this prefix. Without it, the user must be able to read all keys
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,

    #[command(flatten)]
    options: UndoOptions,

    #[command(flatten)]
    source: SourceArgs,
}

impl ClientCommand for Undo {
    async fn send(mut self, client: &Client, out: &mut Printer) -> Result<()> {
        self.source.select_own_backups(client).await?;
        let range = Range::Prefix(self.prefix.clone().unwrap_or_default().into_bytes());
        let page = client.list(&range, true, None, 1, None).await;
        let newest = page.map_err(|error| keys::suggest_narrowing(error, self.prefix.as_deref()))?.revision;
        let saved = SavedSource::locate(client, "undo", self.revision, std::slice::from_ref(&range)).await?;
        let revision = match &self.source.from {
            Some(url) => Revision::from_backups(client, &self.source.access, url, range, self.revision).await?,
            // Check this in the client. The history is read from the previous revision on, so the
            // server's error would name that revision instead of the user's.
            None if self.revision > newest => {
                let why = format!(
                    "revision {} is in the future; the newest is {newest}, see `raftkv history`",
                    self.revision
                );
                return Err(Error::Rejected(why.into()).into());
            }
            None => Revision::from_history(client, range, &saved).await?,
        };
        if revision.keys.is_empty() {
            return Err(CommandError::Failed(format!(
                "no key matches in revision {}; check the revision and any --prefix with `raftkv history`",
                self.revision
            )));
        }
        let (prefix, from) = (self.prefix.as_deref(), self.source.from.as_deref());
        undo::Undo { client, options: &self.options, prefix, from, saved: &saved }.run(out, revision).await
    }
}
