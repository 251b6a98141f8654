//! `raftkv put`.

use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Condition};
use serde_json::json;

use super::{CommandError, Printer, Request};
use crate::cli::client::{TTL_MAX, TTL_MIN, content};
use crate::config::values::duration;

/// Write a key
///
/// Examples:
///   raftkv put greeting hello
///   raftkv put config @app.toml                 write a file
///   raftkv put lock me --if-absent --ttl 30s    acquire a lock for 30 seconds
#[derive(Debug, Args)]
#[command(verbatim_doc_comment)]
pub struct Put {
    /// The key, 1 to 4096 bytes
    key: String,

    /// The value, @FILE to read it from a file, or - for stdin
    ///
    /// The server's --max-value-bytes limits its size, to 1.5 MiB by default.
    #[arg(allow_negative_numbers = true)]
    value: String,

    /// Delete the key after this time, for example 30s. Up to 3660d
    #[arg(long, value_name = "TIME", conflicts_with = "lease", value_parser = duration(TTL_MIN..=TTL_MAX))]
    ttl: Option<Duration>,

    /// Delete the key when this lease expires or is revoked
    #[arg(long, value_name = "ID")]
    lease: Option<u64>,

    #[command(flatten)]
    when: When,
}

// Without a doc comment, which clap would print instead of the command's.
#[derive(Debug, Clone, Copy, Args)]
#[group(multiple = false)]
pub struct When {
    /// Only if the key does not exist
    #[arg(long)]
    if_absent: bool,

    /// Only if the key exists
    #[arg(long)]
    if_exists: bool,

    /// Only if the key was last modified at this revision
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
}

impl When {
    pub fn condition(self) -> Option<Condition> {
        match self {
            When { if_absent: true, .. } => Some(Condition::Absent),
            When { if_exists: true, .. } => Some(Condition::Exists),
            When { if_revision, .. } => if_revision.map(Condition::Revision),
        }
    }
}

impl Request for Put {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let mut put = client.put(&self.key, content(&self.value)?);
        if let Some(condition) = self.when.condition() {
            put = put.when(condition);
        }
        if let Some(ttl) = self.ttl {
            put = put.ttl(ttl);
        }
        if let Some(lease) = self.lease {
            put = put.lease(lease);
        }
        let revision = put.await?;
        out.result(&json!({ "key": self.key, "mod_revision": revision }), "")
    }
}
