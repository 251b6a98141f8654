//! `raftkv watch`.

use clap::Args;
use raftkv_client::{Client, Range};

use super::{CommandError, Printer, Request};

/// Watch all keys with a prefix and print their changes
#[derive(Debug, Args)]
pub struct Watch {
    /// The key prefix. Omit it to watch all keys
    #[arg(default_value = "")]
    prefix: String,

    /// Start at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,
}

impl Request for Watch {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let mut watch = client.watch(Range::Prefix(self.prefix.into_bytes()), self.revision);
        loop {
            out.event(&watch.next().await?)?;
        }
    }
}
