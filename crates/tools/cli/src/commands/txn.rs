//! `raftkv txn`.

use std::path::{Path, PathBuf};

use clap::Args;
use raftkv_base::message::quote_path;
use raftkv_base::text::{decode, decode_body, read_limited};
use raftkv_client::{Client, Error};
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::read_input;
use crate::error::ignore_closed_pipe;

/// The server's limit for the JSON of a transaction.
const JSON_BYTES_MAX: u64 = 8 << 20;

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

    /// Read the transaction from this file, or from stdin for -
    #[arg(long, value_name = "FILE", conflicts_with = "txn")]
    file: Option<PathBuf>,
}

impl Txn {
    fn json(&self) -> Result<Vec<u8>> {
        let path = match (&self.file, self.txn.strip_prefix('@')) {
            (Some(path), _) => path,
            (None, Some(path)) => Path::new(path),
            (None, None) if self.txn == "-" => Path::new("-"),
            (None, None) if Path::new(&self.txn).exists() => {
                let file = quote_path(&self.txn);
                return Err(CommandError::Usage(format!(
                    "{file} is a file; to read it, write @{file} or --file {file}"
                )));
            }
            (None, None) => return Ok(decode_body(self.txn.as_bytes()).into_owned()),
        };
        read_input(path, |input| read_limited(decode(input), JSON_BYTES_MAX))
    }
}

impl ClientCommand for Txn {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        // Parsing into a `Value` first would silently drop the first of two equal fields.
        let txn = raftkv_client::Txn::from_json(&self.json()?).map_err(CommandError::Usage)?;
        let result = client.txn(&txn).await?;
        ignore_closed_pipe(out.json(&json!(result)))?;
        if !result.succeeded {
            return Err(Error::Condition("a comparison failed; the \"else\" operations ran".into()).into());
        }
        Ok(())
    }
}
