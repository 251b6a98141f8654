//! `raftkv list`.

use clap::Args;
use indicatif::ProgressBar;
use raftkv_client::{Client, Range};
use serde_json::json;

use super::{CommandError, Printer, Request};

/// Print all keys with a prefix
#[derive(Debug, Args)]
pub struct List {
    /// The key prefix. Omit it to list all keys
    #[arg(default_value = "")]
    prefix: String,

    /// Print only the number of keys
    #[arg(long)]
    count: bool,

    /// Print the keys without their values
    #[arg(long)]
    keys_only: bool,
}

impl Request for List {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let range = Range::Prefix(self.prefix.into_bytes());
        if self.count {
            let count = client.count(&range).await?;
            return out.result(&json!({ "count": count }), &count.to_string());
        }
        let mut page = client.list(&range, self.keys_only, None).await?;
        // Show progress only for several pages, and only if it does not mix with the output.
        let is_hidden = page.cursor.is_none() || out.is_terminal();
        let progress = if is_hidden { ProgressBar::hidden() } else { ProgressBar::new(page.count) };
        loop {
            for entry in &page.kvs {
                out.entry(entry, self.keys_only)?;
            }
            // One table per page keeps memory bounded.
            out.flush()?;
            progress.inc(page.kvs.len() as u64);
            let Some(cursor) = page.cursor else { break };
            page = client.list(&range, self.keys_only, Some(&cursor)).await?;
        }
        progress.finish_and_clear();
        Ok(())
    }
}
