//! `raftkv txn`.

use clap::Args;
use raftkv_client::{Client, Error};
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::content;
use crate::error::ignore_closed_pipe;

const EXAMPLES: &str = r#"The exit code is 1 if a condition has failed, and the operations in "else" have run instead.

Example:
  raftkv txn '{"if": [{"key": "stock", "value": "1"}],
    "then": [{"delete": {"key": "stock"}},
             {"put": {"key": "order/7", "value": "sold"}}],
    "else": [{"get": {"key": "stock"}}]}'"#;

/// Run a transaction, in the JSON format of `POST /v1/txn`
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Txn {
    /// The transaction, @FILE, or - for stdin. Keys and values may total 4 MiB
    #[arg(default_value = "-")]
    txn: String,
}

impl ClientCommand for Txn {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let json = serde_json::from_slice(&content(self.txn.as_ref())?)
            .map_err(|error| CommandError::Usage(format!("the transaction is not valid JSON: {error}")))?;
        let txn = serde_json::from_value(json)
            .map_err(|error| Error::Rejected(format!("not applied: invalid transaction: {error}").into()))?;
        let result = client.txn(&txn).await?;
        ignore_closed_pipe(out.json(&json!(result)))?;
        if !result.succeeded {
            return Err(Error::Condition("a comparison failed; the \"else\" operations ran".into()).into());
        }
        Ok(())
    }
}
