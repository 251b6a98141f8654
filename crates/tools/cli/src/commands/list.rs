//! `raftkv list`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Args;
use indicatif::ProgressBar;
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Client, Range};
use raftkv_copy::source::{MomentArg, PAGE_KEYS};
use raftkv_store::state::KEY_OVERHEAD_BYTES;
use serde_json::json;

use super::{ClientCommand, Printer, Result};
use crate::keys;
use crate::printer::{describe_name, escape_line};

const PAGE_NAMES: Threshold = Threshold { normal: 1000, tiny: 2 };

/// Print all keys with a prefix
#[derive(Debug, Args)]
#[command(alias = "ls")]
pub struct List {
    /// The key prefix. Omit it to list all keys
    #[arg(default_value = "")]
    prefix: String,

    /// Print only the number of keys
    #[arg(long)]
    count: bool,

    /// Print the keys without their values
    #[arg(long)]
    keys_only: bool,

    /// List only one level, like a directory: group the keys by their prefix up to the next /
    #[arg(long, conflicts_with_all = ["count", "limit", "at"])]
    shallow: bool,

    /// Print the bytes that each group of keys takes of the quota, the largest first
    ///
    /// A group shares the prefix up to the next / or :. This reads all values under the prefix.
    #[arg(long, conflicts_with_all = ["count", "keys_only", "shallow"])]
    sizes: bool,

    /// Print at most this many keys, or groups with --sizes
    #[arg(long, value_name = "N", conflicts_with = "count")]
    limit: Option<usize>,

    /// List the keys at a revision, a time with a zone, or a duration ago such as 10m
    #[arg(long, alias = "revision", value_name = "MOMENT", value_parser = MomentArg::parse, conflicts_with = "count")]
    at: Option<MomentArg>,

    /// Has no effect, because the argument is always a prefix
    #[arg(long = "prefix", hide = true)]
    _is_prefix: bool,
}

impl ClientCommand for List {
    const ALLOWS_TRUNCATION: bool = true;

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        if self.shallow {
            return list_level(client, self.prefix.as_bytes(), out).await;
        }
        let range = Range::Prefix(self.prefix.clone().into_bytes());
        if self.count {
            let count = client.count(&range).await?;
            return out.result(&json!({ "count": count }), &count.to_string());
        }

        let at = self.at.as_ref().map(|at| at.text.as_str());
        let limit = self.limit.unwrap_or(usize::MAX);
        let mut left = if self.sizes { usize::MAX } else { limit };
        let page_keys = left.clamp(1, PAGE_KEYS.get());
        let mut page = client.list(&range, self.keys_only, at, page_keys, None).await?;
        if page.count == 0 && !self.prefix.is_empty() {
            keys::warn_empty_prefix(self.prefix.as_bytes());
        }

        // Show progress only for several pages, and only if it does not mix with the output.
        let is_hidden = page.cursor.is_none() || page.kvs.len() >= left || out.is_terminal();
        let progress = if is_hidden { ProgressBar::hidden() } else { ProgressBar::new(page.count) };
        let mut sizes = BTreeMap::<Vec<u8>, u64>::new();
        loop {
            if self.sizes {
                for entry in &page.kvs {
                    let bytes = (entry.key.len() + entry.value.len()) as u64 + KEY_OVERHEAD_BYTES;
                    *sizes.entry(group(&entry.key, self.prefix.len()).to_vec()).or_default() += bytes;
                }
            } else {
                out.entries(&page.kvs[..left.min(page.kvs.len())], self.keys_only)?;
            }
            left = left.saturating_sub(page.kvs.len());
            // One table per page keeps memory bounded.
            out.flush()?;
            progress.inc(page.kvs.len() as u64);
            if left == 0 || page.cursor.is_none() {
                break;
            }
            // The cursor keeps the revision of the first page, so `at` is not repeated.
            page = client.list(&range, self.keys_only, None, page_keys, page.cursor.as_deref()).await?;
        }
        progress.finish_and_clear();
        print_sizes(sizes, limit, out)
    }
}

/// Returns a key up to the first separator after the prefix. The first byte does not count, so
/// `/registry/pods/a` belongs to `/registry/`.
fn group(key: &[u8], prefix_len: usize) -> &[u8] {
    let separator = (prefix_len.max(1)..key.len()).find(|at| matches!(key[*at], b'/' | b':'));
    separator.map_or(key, |at| &key[..=at])
}

fn print_sizes(sizes: BTreeMap<Vec<u8>, u64>, limit: usize, out: &mut Printer) -> Result<()> {
    let mut sizes = Vec::from_iter(sizes);
    sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
    for (name, bytes) in sizes.into_iter().take(limit) {
        let mut row = describe_name(&name);
        row["bytes"] = json!(bytes);
        out.row(&row, &["bytes", "key"], &format!("{bytes}\t{}", escape_line(&name)))?;
    }
    Ok(())
}

/// Prints the names for `--shallow`. The keys `a`, `b/1` and `b/2` appear as `a` and `b/`.
async fn list_level(client: &Client, prefix: &[u8], out: &mut Printer) -> Result<()> {
    let mut cursor: Option<String> = None;
    loop {
        let level = client.browse(prefix, PAGE_NAMES.get(), cursor.as_deref()).await?;
        let mut names = Vec::from_iter(level.prefixes.iter().map(|group| &group.key));
        names.extend(level.kvs.iter().map(|listed| &listed.entry.key));
        if names.is_empty() && cursor.is_none() && !prefix.is_empty() {
            keys::warn_empty_prefix(prefix);
        }
        names.sort();
        for name in names {
            out.row(&describe_name(name), &["key"], &escape_line(name))?;
        }
        cursor = level.cursor;
        if cursor.is_none() {
            return Ok(());
        }
    }
}
