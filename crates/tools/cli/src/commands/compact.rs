//! `raftkv compact`.

use clap::Args;
use raftkv_client::{Client, Error, Range};
use serde_json::json;

use super::{ClientCommand, Printer, Result};
use crate::source::MomentArg;

const EXAMPLES: &str = "\
This frees the space of replaced and deleted values. Older revisions can then be read or reverted only from backups.

Examples:
  Discard the history before a revision:
    raftkv compact 4711
  Discard the whole history:
    raftkv compact 0s";

/// Discard the history before a revision or a time
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Compact {
    /// A revision, an RFC 3339 time, or a duration ago such as 10m
    #[arg(value_parser = MomentArg::parse)]
    moment: MomentArg,
}

impl ClientCommand for Compact {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        match compact(client, &self.moment).await {
            Ok(revision) => out.result(&json!({ "revision": revision }), &format!("compacted to revision {revision}")),
            Err(Error::Compacted(_)) => {
                out.result(&json!({ "revision": null }), "nothing to compact: there is no earlier history")
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Compacts the history, and returns the revision of the moment.
async fn compact(client: &Client, moment: &MomentArg) -> Result<u64, Error> {
    // Any read returns the revision of the moment, so the key is arbitrary.
    let keys_only = true;
    let limit = 1;
    let page = client.list(&Range::Key(vec![0]), keys_only, Some(&moment.text), limit, None).await?;
    client.compact(page.revision).await?;
    Ok(page.revision)
}
