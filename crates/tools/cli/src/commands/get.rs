//! `raftkv get`.

use clap::Args;
use raftkv_client::{Client, Found, Range};
use raftkv_copy::source::MomentArg;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::keys;
use crate::source::SourceArgs;

/// Print the value of a key
#[derive(Debug, Args)]
pub struct Get {
    /// The key to read
    key: String,

    /// Print all keys that start with KEY, as `list` does
    #[arg(long, conflicts_with = "stale")]
    prefix: bool,

    /// Print the value at a revision, a time with a zone, or a duration ago such as 10m
    #[arg(long, alias = "revision", value_name = "MOMENT", value_parser = MomentArg::parse)]
    at: Option<MomentArg>,

    /// Read one member's local state, which needs no leader but may be stale
    #[arg(long, conflicts_with_all = ["at", "from"])]
    stale: bool,

    #[command(flatten)]
    source: SourceArgs,
}

impl ClientCommand for Get {
    const ALLOWS_TRUNCATION: bool = true;

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let source = self.source.open();
        if self.prefix {
            let ranges = [Range::Prefix(self.key.clone().into())];
            let contents = source.read(client, self.at.as_ref(), &ranges).await?.reject_incomplete()?;
            if contents.entries.is_empty() {
                keys::warn_empty_prefix(self.key.as_bytes());
            }
            return out.entries(&contents.entries, false);
        }
        let found = if source.from.is_some() {
            let range = Range::Key(self.key.clone().into());
            let mut contents = source.read(client, self.at.as_ref(), &[range]).await?.reject_incomplete()?;
            contents.entries.pop().map(|entry| Found { value: entry.value.into(), revision: entry.mod_revision })
        } else if let Some(at) = &self.at {
            client.get_at(&self.key, &at.text).await.map_err(CommandError::suggest_backups)?
        } else if self.stale {
            client.get_stale(&self.key).await?
        } else {
            let Some(found) = client.get(&self.key).await? else { return Err(keys::missing(client, &self.key).await) };
            Some(found)
        };
        let found = found.ok_or_else(|| keys::no_key(&self.key, keys::looks_like_prefix(self.key.as_bytes())))?;
        out.value(&self.key, &found)
    }
}
