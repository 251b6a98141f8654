//! `raftkv get`.

use clap::Args;
use raftkv_client::Client;

use super::{CommandError, Printer, Request};

/// Print the value of a key
#[derive(Debug, Args)]
pub struct Get {
    /// The key to read
    key: String,

    /// Print the value that the key had at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// Read one member's local state, which needs no leader but may be stale
    #[arg(long, conflicts_with = "revision")]
    stale: bool,
}

impl Request for Get {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let found = match self.revision {
            Some(revision) => client.get_at(&self.key, revision).await?,
            None if self.stale => client.get_stale(&self.key).await?,
            None => client.get(&self.key).await?,
        };
        let found = found.ok_or_else(|| CommandError::no_key(&self.key))?;
        out.value(&self.key, &found)
    }
}
