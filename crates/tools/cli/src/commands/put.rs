//! `raftkv put`.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Condition};
use raftkv_config::values::duration;
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::{TTL_MAX, TTL_MIN, content, lease_id};

/// Write a key
///
/// Examples:
///   Write a value, or the contents of a file:
///     raftkv put greeting hello
///     raftkv put config @app.toml
///   Write any value as it is:
///     raftkv put handle -- "$value"
///   Write a new key that expires:
///     raftkv put job me --if-absent --ttl 30s
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, alias = "set")]
pub struct Put {
    /// The key, 1 to 4096 bytes
    key: String,

    /// The value, @FILE to read it from a file, or - for stdin
    ///
    /// The server's --max-value-bytes limits its size, to 1.5 MiB by default.
    #[arg(allow_negative_numbers = true)]
    value: OsString,

    /// Write VALUE as it is, even if it is - or starts with @. A -- before the value implies this
    #[arg(long)]
    literal: bool,

    /// Delete the key after this time, for example 30s. Up to 3660d
    #[arg(long, value_name = "TIME", conflicts_with = "lease", value_parser = duration(TTL_MIN..=TTL_MAX))]
    ttl: Option<Duration>,

    /// Delete the key when this lease expires or is revoked
    #[arg(long, value_name = "ID", value_parser = lease_id)]
    lease: Option<u64>,

    /// Only if the key does not exist
    #[arg(long, conflicts_with = "When")]
    if_absent: bool,

    #[command(flatten)]
    when: When,
}

// The conditions that `put` and `del` share. clap would print a doc comment as the command's help.
#[derive(Debug, Clone, Copy, Args)]
#[group(multiple = false)]
pub struct When {
    /// Only if the key exists
    #[arg(long)]
    if_exists: bool,

    /// Only if the key was last modified at this revision. 0 means that it does not exist
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,
}

impl When {
    pub fn condition(self) -> Option<Condition> {
        match self.if_revision {
            Some(0) => Some(Condition::Absent),
            Some(revision) => Some(Condition::Revision(revision)),
            None if self.if_exists => Some(Condition::Exists),
            None => None,
        }
    }
}

impl ClientCommand for Put {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let value = if self.literal { self.value.into_encoded_bytes() } else { read_value(&self.value)? };
        let condition = if self.if_absent { Some(Condition::Absent) } else { self.when.condition() };
        let mut put = client.put(&self.key, value);
        if let Some(condition) = condition {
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

/// Like [`content`], with a tip for a value such as `@daily` that was not meant as a file.
fn read_value(argument: &OsStr) -> Result<Vec<u8>> {
    let tip = "to write the argument itself, put '--' before it";
    match content(argument) {
        Err(error) if argument != "-" => Err(CommandError::Usage(format!("{error}\n  tip: {tip}"))),
        read => read,
    }
}
