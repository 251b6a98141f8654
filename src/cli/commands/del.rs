//! `raftkv del`.

use clap::Args;
use raftkv_client::{Client, Range};
use serde_json::json;

use super::put::When;
use super::{CommandError, Printer, Request};

/// Delete a key, or all keys with a prefix
#[derive(Debug, Args)]
pub struct Del {
    /// The key to delete
    key: String,

    /// Delete all keys that start with KEY
    #[arg(long, conflicts_with = "When")]
    prefix: bool,

    #[command(flatten)]
    when: When,
}

impl Request for Del {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        if self.prefix {
            let deleted = client.delete_range(&Range::Prefix(self.key.into_bytes())).await?;
            return out.result(&json!({ "deleted": deleted }), &deleted.to_string());
        }
        match client.delete(&self.key, self.when.condition()).await? {
            true => out.result(&json!({ "deleted": 1 }), ""),
            false => Err(CommandError::no_key(&self.key)),
        }
    }
}
