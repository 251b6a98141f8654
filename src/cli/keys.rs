//! The arguments that select keys.

use clap::Args;
use raftkv_client::Range;

use super::error::{CommandError, Result};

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
