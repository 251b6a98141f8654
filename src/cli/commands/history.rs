//! `raftkv history`.

use clap::Args;
use raftkv_client::{Change, Client, Error};
use serde_json::json;

use super::{Printer, Request, Result};
use crate::cli::keys::OneKey;
use crate::cli::printer::{escape_line, set_bytes};
use crate::cli::source::MomentArg;

const EXAMPLES: &str = "\
Each line has the revision, the time, the user, the change (put, delete or expire), the key and the new value. The user
is - for an expiry, and while authentication is off. JSON output also has the previous value.

The history reaches back to the last compaction, and is limited by --history-bytes.

Examples:
  raftkv history config/db
  raftkv history config/ --prefix --since 2m
  raftkv history --limit 20";

const PAGE_CHANGES: usize = 1000;

/// Show who changed a key and when, the newest change first
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct History {
    #[command(flatten)]
    key: OneKey,

    /// Show only the changes after a revision, an RFC 3339 time, or a duration ago such as 10m
    #[arg(long, value_name = "MOMENT", value_parser = MomentArg::parse)]
    since: Option<MomentArg>,

    /// Show at most this many changes
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
}

impl Request for History {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let range = self.key.range();
        let since = self.since.map(|since| since.text);
        let mut left = self.limit.unwrap_or(usize::MAX);
        let mut cursor = None;
        while left > 0 {
            let page = client.history(&range, since.as_deref(), left.min(PAGE_CHANGES), cursor.as_deref()).await;
            let page = page.map_err(suggest_alternatives)?;
            page.changes.iter().try_for_each(|change| print(out, change))?;
            out.flush()?;
            if page.cursor.is_none() {
                break;
            }
            left -= page.changes.len();
            cursor = page.cursor;
        }
        Ok(())
    }
}

fn suggest_alternatives(error: Error) -> Error {
    let Error::Compacted(why) = error else { return error };
    Error::Compacted(format!("{why}. Omit --since, or read earlier values from backups with `raftkv export --from`"))
}

fn print(out: &mut Printer, change: &Change) -> Result<()> {
    let Change { revision, time, user, kind, entry, prev } = change;
    let mut json = json!({ "revision": revision, "time": time, "user": user, "type": kind });
    set_bytes(&mut json, "key", &entry.key);
    let user = user.as_deref().unwrap_or("-");
    let mut plain = format!("{revision}\t{time}\t{user}\t{kind}\t{}", escape_line(&entry.key));
    if entry.version > 0 {
        set_bytes(&mut json, "value", &entry.value);
        // A value must not be able to forge the next line.
        plain += &format!("\t{}", escape_line(&entry.value));
    }
    if let Some(prev) = prev {
        set_bytes(&mut json, "prev_value", &prev.value);
    }
    out.row(&json, &["revision", "time", "user", "type", "key", "value"], &plain)
}
