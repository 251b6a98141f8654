//! `raftkv del`.

use clap::Args;
use raftkv_client::{Client, Error, Range};
use serde_json::json;

use super::put::When;
use super::{ClientCommand, CommandError, Printer, Result};
use crate::confirm::Confirmation;
use crate::error::warn;
use crate::keys;

/// Delete a key, or all keys with a prefix
///
/// Asks for confirmation if the deletion is too large to undo and there are no working scheduled
/// backups.
#[derive(Debug, Args)]
#[command(aliases = ["delete", "rm"])]
pub struct Del {
    /// The key to delete
    #[arg(required_unless_present = "all")]
    key: Option<String>,

    /// Delete all keys that start with KEY
    #[arg(long, conflicts_with = "When")]
    prefix: bool,

    /// Delete every key of the store
    #[arg(long, conflicts_with_all = ["key", "prefix", "When"])]
    all: bool,

    #[command(flatten)]
    when: When,

    #[command(flatten)]
    confirmation: Confirmation,
}

impl ClientCommand for Del {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let deleted = match self.key.clone() {
            // clap accepts a missing key only with `--all`.
            None => self.delete_many(client, None).await?,
            Some(key) if key.is_empty() => {
                return Err(CommandError::usage("KEY is empty; to delete every key, use --all"));
            }
            Some(prefix) if self.prefix => self.delete_many(client, Some(&Range::Prefix(prefix.into_bytes()))).await?,
            Some(key) => {
                let has_existed = client.delete(&key, self.when.condition()).await?;
                if !has_existed {
                    return Err(keys::missing(client, &key).await);
                }
                return out.result(&json!({ "deleted": 1 }), "");
            }
        };
        if deleted == 0 {
            keys::warn_empty_prefix(self.key.unwrap_or_default().as_bytes());
        }
        out.result(&json!({ "deleted": deleted }), &deleted.to_string())
    }
}

impl Del {
    /// Deletes a range, or every key, and returns the number of keys.
    async fn delete_many(&self, client: &Client, range: Option<&Range>) -> Result<u64> {
        if !self.confirmation.is_given() {
            match client.delete_if_reversible(range).await {
                Err(Error::Condition(why)) => warn(format_args!("{why}. To keep a copy, run `raftkv backup FILE`")),
                other => return Ok(other?),
            }
            self.confirmation.ask("a deletion that cannot be undone")?;
        }
        Ok(match range {
            Some(range) => client.delete_range(range).await?,
            None => client.delete_all().await?,
        })
    }
}
