//! The arguments that select keys, and the hints for a selection that matches none.

use clap::Args;
use raftkv_client::{Client, Error, Range};

use crate::error::{CommandError, Result, warn};
use crate::printer::escape_line;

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
            Some(prefix) if self.prefix => Range::Prefix(prefix.into_bytes()),
            Some(key) => Range::Key(key.into_bytes()),
            None => Range::Prefix(Vec::new()),
        }
    }
}

impl KeySelection {
    /// Returns disjoint ranges in key order. Without a key, they cover the whole store.
    pub fn ranges(&self) -> Result<Vec<Range>> {
        let mut names = Vec::from_iter(self.names.iter().map(|name| name.clone().into_bytes()));
        // An unset variable in a script must not select the whole store.
        if names.iter().any(Vec::is_empty) {
            return Err(CommandError::usage("a key or a prefix is empty; check for an unset shell variable"));
        }
        if names.is_empty() {
            return Ok(vec![Range::Prefix(Vec::new())]);
        }

        names.sort();
        if self.prefix {
            // For example, `a/` already covers `a/b/`.
            names.dedup_by(|later, earlier| later.starts_with(earlier));
            Ok(names.into_iter().map(Range::Prefix).collect())
        } else {
            names.dedup();
            Ok(names.into_iter().map(Range::Key).collect())
        }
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
    Error::NotFound(format!("{}{hint}", CommandError::no_key(key)).into()).into()
}

/// Whether keys of the cluster start with `name`. This only selects a hint, so a failure means no.
pub async fn is_prefix(client: &Client, name: &[u8]) -> bool {
    client.count(&Range::Prefix(name.to_vec())).await.is_ok_and(|count| count > 0)
}
