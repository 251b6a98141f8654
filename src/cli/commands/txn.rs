//! `raftkv txn`.

use clap::Args;
use raftkv_client::{Client, Error};
use serde_json::Value;

use super::{CommandError, Printer, Request};
use crate::cli::client::content;

/// Run a transaction, in the JSON format of `POST /v1/txn`
#[derive(Debug, Args)]
pub struct Txn {
    /// The transaction, @FILE, or - for stdin. Keys and values may total 4 MiB
    #[arg(default_value = "-")]
    txn: String,
}

impl Request for Txn {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let txn: Value = serde_json::from_slice(&content(&self.txn)?)
            .map_err(|error| CommandError::Usage(format!("the transaction is not valid JSON: {error}")))?;
        let response = client.txn(&txn).await?;
        out.json(&response)?;
        match response["succeeded"].as_bool() {
            Some(true) => Ok(()),
            _ => Err(Error::Condition("a comparison failed; the \"else\" operations ran".to_owned()).into()),
        }
    }
}
