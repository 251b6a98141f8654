//! `raftkv incr`.

use clap::Args;
use raftkv_client::Client;
use serde_json::json;

use super::{ClientCommand, Printer, Result};

/// Increment an integer and print its new value
#[derive(Debug, Args)]
pub struct Incr {
    /// The key to increment. A missing key counts as 0
    key: String,

    /// The number to add
    #[arg(default_value = "1", allow_negative_numbers = true)]
    by: i64,
}

impl ClientCommand for Incr {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let number = client.add(&self.key, self.by).await?;
        out.result(&json!({ "key": self.key, "value": number }), &number.to_string())
    }
}
