//! The arguments that select keys, and the hints for a selection that matches none.

use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Error, Range};
use raftkv_copy::source::{MomentArg, Source};

use crate::error::{CommandError, Result, warn};
use crate::printer::escape_line;

pub const PREFIX_HINT: &str = "; to select the keys that start with it, add --prefix";
const WILDCARD_HINT: &str = "; * is not a wildcard, so omit it and add --prefix";

/// The timeout for a request that only decides whether to print a warning.
const WARNING_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct KeySelection {
    /// Keys, or with --prefix, key prefixes
    #[arg(value_name = "KEY")]
    pub names: Vec<String>,

    /// Select all keys that start with a KEY
    #[arg(long, requires = "names")]
    pub prefix: bool,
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

/// Returns the end of a message about a name that selects nothing. `is_prefix` means that it would
/// match with `--prefix`.
pub fn hint(name: &[u8], is_prefix: bool) -> &'static str {
    if name.ends_with(b"*") {
        WILDCARD_HINT
    } else if is_prefix {
        PREFIX_HINT
    } else {
        ""
    }
}

/// Warns if a single key was probably meant as a prefix. It is for commands that also make sense
/// for a key that does not exist yet, so it needs more evidence than [`is_prefix`].
pub async fn warn_if_prefix(client: &Client, range: &Range) {
    let Range::Key(key) = range else { return };
    let client = client.clone().timeout(WARNING_TIMEOUT).on_retry(|_| {});
    let is_absent = client.count(range).await.is_ok_and(|count| count == 0);
    if is_absent && (looks_like_prefix(key) || is_prefix(&client, &[key, &b"/"[..]].concat()).await) {
        warn(format_args!("warning: this selects only the key \"{}\"{}", escape_line(key), hint(key, true)));
    }
}

/// Whether a name ends like a directory or a pattern.
pub fn looks_like_prefix(name: &[u8]) -> bool {
    matches!(name.last(), Some(b'/' | b':' | b'*'))
}

/// Adds a hint to the denial of a command that needs all keys unless it has a `prefix`.
pub fn suggest_narrowing(error: impl Into<CommandError>, prefix: Option<&str>) -> CommandError {
    let advice = if prefix.is_none() { "; add --prefix with a prefix that the user may read and write" } else { "" };
    CommandError::advise_if_forbidden(error, advice)
}

/// Warns about the `empty` ranges, which matched no key. Fails if no selected range matched.
pub async fn check_empty(
    client: &Client,
    source: &Source,
    at: Option<&MomentArg>,
    empty: &[Range],
    selected_count: usize,
) -> Result<()> {
    for range in empty {
        match range {
            Range::Key(key) => {
                // The user may have forgotten --prefix.
                let under_prefix = source.read(client, at, &[Range::Prefix(key.clone())]).await;
                let was_prefix = under_prefix.is_ok_and(|found| !found.entries.is_empty());
                let is_prefix = source.from.is_none() && is_prefix(client, key).await;
                warn_no_match(key, was_prefix || is_prefix);
            }
            Range::Prefix(prefix) if !prefix.is_empty() => warn_empty_prefix(prefix),
            // An empty store is not a mistake in the selection.
            Range::Prefix(_) | Range::Between { .. } => return Ok(()),
        }
    }
    if empty.len() == selected_count {
        Err(CommandError::failed("no keys match; check the key names and prefixes"))
    } else {
        Ok(())
    }
}

/// Says that no key starts with a prefix.
pub fn warn_empty_prefix(prefix: &[u8]) {
    let hint = if prefix.ends_with(b"*") { "; * is not a wildcard, so omit it" } else { "" };
    warn(format_args!("no key matches \"{}\"{hint}", escape_line(prefix)));
}

/// Says that a single key does not exist. `is_prefix` means that it would match with `--prefix`.
pub fn warn_no_match(name: &[u8], is_prefix: bool) {
    warn(format_args!("no key matches \"{}\"{}", escape_line(name), hint(name, is_prefix)));
}

/// Returns the error for a key that the cluster lacks.
pub async fn missing(client: &Client, key: &str) -> CommandError {
    no_key(key, is_prefix(client, key.as_bytes()).await)
}

/// Returns the error for a key that does not exist.
pub fn no_key(key: &str, is_prefix: bool) -> CommandError {
    Error::NotFound(format!("{}{}", CommandError::no_key(key), hint(key.as_bytes(), is_prefix)).into()).into()
}

/// Whether any key in the cluster starts with `name`. The result only selects a hint, so a failed
/// request counts as `false`.
pub async fn is_prefix(client: &Client, name: &[u8]) -> bool {
    client.count(&Range::Prefix(name.to_vec())).await.is_ok_and(|count| count > 0)
}
