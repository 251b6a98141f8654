//! `raftkv put`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use raftkv_base::text::read_limited;
use raftkv_client::{Client, Condition};
use raftkv_config::VALUE_BYTES_MAX;
use raftkv_config::values::duration;
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::{TTL_MAX, TTL_MIN, lease_id, read_input};

const USAGE: &str = "raftkv put [OPTIONS] <KEY> <VALUE>\n       raftkv put [OPTIONS] <KEY> --file <FILE>";

/// Write a key
///
/// Examples:
///   Write a value, or the contents of a file:
///     raftkv put greeting hello
///     raftkv put config --file app.toml
///   Write any value as it is:
///     raftkv put handle -- "$value"
///   Write a new key that expires:
///     raftkv put job me --if-absent --ttl 30s
#[derive(Debug, Args)]
#[command(verbatim_doc_comment, alias = "set", override_usage = USAGE)]
pub struct Put {
    /// The key, 1 to 4096 bytes
    #[arg(required_unless_present = "escaped")]
    key: Option<OsString>,

    /// The value. Put -- before it if it may start with - or @
    ///
    /// The server's --max-value-bytes limits its size, to 1.5 MiB by default.
    #[arg(allow_negative_numbers = true, required_unless_present_any = ["escaped", "file"])]
    value: Option<OsString>,

    /// The arguments after --: the value, or the key and the value
    #[arg(last = true, hide = true)]
    escaped: Vec<OsString>,

    /// Write the contents of this file unchanged, or stdin for -
    ///
    /// The form --file=FILE is an error, because it may be the value in a script.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["value", "literal"])]
    file: Option<PathBuf>,

    /// Write VALUE even if it is - or starts with @. A -- before the value implies this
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
        let (key, value) = self.key_and_value()?;
        let condition = if self.if_absent { Some(Condition::Absent) } else { self.when.condition() };
        let mut put = client.put(&key, value);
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
        out.result(&json!({ "key": key, "mod_revision": revision }), "")
    }
}

impl Put {
    fn key_and_value(&self) -> Result<(String, Vec<u8>)> {
        // Older scripts name a file or stdin in these ways, and must not store the name instead.
        let is_ambiguous = |value: &OsString| value == "-" || value.as_encoded_bytes().starts_with(b"@");
        if !self.literal && self.value.as_ref().is_some_and(is_ambiguous) {
            return Err(CommandError::usage(
                "a value that is - or starts with @ is ambiguous. To write the value itself, put '--' before it. To \
                 read a file, use '--file FILE', or '--file -' for stdin",
            ));
        }
        let words = Vec::from_iter(self.key.iter().chain(&self.value).chain(&self.escaped));
        let (key, value) = match (&words[..], &self.file) {
            ([key, value], None) => (key, value.as_encoded_bytes().to_vec()),
            ([key], Some(file)) => (key, read_input(file, |input| read_limited(input, VALUE_BYTES_MAX))?),
            _ => {
                return Err(CommandError::usage(
                    "put takes a key, and either a value or --file; quote a value with spaces, and put all flags \
                     before '--'",
                ));
            }
        };
        let key = key.to_str().ok_or_else(|| CommandError::usage("the key is not valid UTF-8"))?;
        Ok((key.to_owned(), value))
    }
}
