//! The arguments that select keys.

use clap::Args;
use raftkv_client::{Client, Error, Range};

use super::error::{CommandError, Result, warn};
use super::printer::escape_line;

pub const PREFIX_HINT: &str = "; to select the keys that start with it, add --prefix";

#[derive(Debug, Args)]
pub struct KeySelection {
    /// Keys, or with --prefix, key prefixes
    #[arg(value_name = "KEY")]
    names: Vec<String>,

    /// Select all keys that start with a KEY
    #[arg(long, requires = "names")]
    prefix: bool,
}

// Like `KeySelection`, for a command that takes only one.
#[derive(Debug, Args)]
pub struct OneKey {
    /// The key. Omit it for all keys
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    key: Option<String>,

    /// Select all keys that start with KEY
    #[arg(long)]
    prefix: bool,
}

impl OneKey {
    pub fn range(self) -> Range {
        match self.key {
            Some(key) if !self.prefix => Range::Key(key.into_bytes()),
            prefix => Range::Prefix(prefix.unwrap_or_default().into_bytes()),
        }
    }
}

impl KeySelection {
    /// Returns disjoint ranges in key order. Without a key, they cover the whole store.
    pub fn ranges(&self) -> Result<Vec<Range>> {
        let mut names = Vec::from_iter(self.names.iter().map(|name| name.clone().into_bytes()));
        // An unset variable in a script must not select the whole store.
        if names.iter().any(Vec::is_empty) {
            return Err(CommandError::usage("a key or a prefix is empty; check the variables in the command"));
        }
        names.sort();
        names.dedup_by(|later, first| if self.prefix { later.starts_with(first) } else { later == first });
        if names.is_empty() {
            return Ok(vec![Range::Prefix(Vec::new())]);
        }
        Ok(names.into_iter().map(if self.prefix { Range::Prefix } else { Range::Key }).collect())
    }
}

/// Says that a selection is empty. `is_prefix` means that it would match with `--prefix`.
pub fn warn_no_match(name: &[u8], is_prefix: bool) {
    let hint = if is_prefix { PREFIX_HINT } else { "" };
    warn(format_args!("no key matches \"{}\"{hint}", escape_line(name)));
}

/// Returns the error for a key that the cluster lacks.
pub async fn missing(client: &Client, key: &str) -> CommandError {
    let hint = if is_prefix(client, key.as_bytes()).await { PREFIX_HINT } else { "" };
    Error::NotFound(format!("{}{hint}", CommandError::no_key(key))).into()
}

/// Whether keys of the cluster start with `name`. This only selects a hint, so a failure means no.
pub async fn is_prefix(client: &Client, name: &[u8]) -> bool {
    client.count(&Range::Prefix(name.to_vec())).await.is_ok_and(|count| count > 0)
}
