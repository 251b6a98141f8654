//! `raftkv status`.

use clap::Args;
use raftkv_client::Client;
use serde_json::json;

use super::{Failure, Printer, Request};

const COLUMNS: &[&str] =
    &["endpoint", "status/id", "status/role", "status/term", "status/revision", "status/keys", "error"];

/// Print the status of each endpoint
#[derive(Debug, Args)]
pub struct Status {}

impl Request for Status {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure> {
        let mut failure = None;
        for (index, endpoint) in client.endpoints().iter().enumerate() {
            match client.status(index).await {
                Ok(status) => {
                    let field =
                        |name: &str| status[name].as_str().map_or_else(|| status[name].to_string(), str::to_owned);
                    let [id, role, term, revision, keys] = ["id", "role", "term", "revision", "keys"].map(field);
                    let plain =
                        format!("{endpoint}\tmember {id}\t{role}\tterm {term}\trevision {revision}\t{keys} keys");
                    out.row(&json!({ "endpoint": endpoint, "status": status }), COLUMNS, &plain)?;
                }
                Err(error) => {
                    let plain = format!("{endpoint}\t{error}");
                    out.row(&json!({ "endpoint": endpoint, "error": error.to_string() }), COLUMNS, &plain)?;
                    failure = Some(error);
                }
            }
        }
        failure.map_or(Ok(()), |error| Err(error.into()))
    }
}
