//! `raftkv del`.

use clap::Args;
use raftkv_client::{Client, Range};
use serde_json::json;

use super::put::When;
use super::{CommandError, Printer, Request, Result};
use crate::keys;

/// Delete a key, or all keys with a prefix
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
}

impl Request for Del {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let deleted = match self.key.clone() {
            // clap accepts a missing key only with `--all`.
            None => client.delete_all().await?,
            Some(key) if key.is_empty() => {
                return Err(CommandError::usage("KEY is empty; to delete every key, use --all"));
            }
            Some(prefix) if self.prefix => client.delete_range(&Range::Prefix(prefix.into_bytes())).await?,
            Some(key) => {
                let has_existed = client.delete(&key, self.when.condition()).await?;
                if !has_existed {
                    return Err(keys::missing(client, &key).await);
                }
                return out.result(&json!({ "deleted": 1 }), "");
            }
        };
        if deleted == 0 {
            let suggests_prefix = false;
            keys::warn_no_match(self.key.unwrap_or_default().as_bytes(), suggests_prefix);
        }
        out.result(&json!({ "deleted": deleted }), &deleted.to_string())
    }
}
