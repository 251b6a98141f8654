//! `raftkv history`.

use std::ffi::OsString;

use clap::Args;
use raftkv_base::rare_paths::Threshold;
use raftkv_client::{Change, Client, Error, KeyVersion, ListEntry, OldestMoment, Range};
use raftkv_copy::source::{self, MomentArg};
use raftkv_store::PastChange;
use raftkv_store::moment::Time;
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;
use crate::keys;
use crate::keys::OneKey;
use crate::printer::{escape_line, set_bytes};
use crate::source::BackupArgs;

const EXAMPLES: &str = "\
Each line has the revision, the time, the user, the change (put, delete or expire), the key and the new value. The user
is - for an expiry, and while authentication is off. JSON output also has the previous value.

The history reaches back to the last compaction, and is limited by --history-bytes. With --from, it reaches as far as
the backups, and needs no running cluster.

Examples:
  raftkv history config/db
  raftkv history config/ --prefix --since 2m
  raftkv history config/ --prefix --from s3://backups/prod
  raftkv history --limit 20";

const PAGE_CHANGES: Threshold = Threshold { normal: 1000, tiny: 2 };

const EARLIER_CHANGES: &str = "for earlier changes, add --from with the URL of the backups";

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

    /// Read the changes from the backups in this directory or s3://BUCKET/PREFIX
    #[arg(long, value_name = "URL", help_heading = "Backups")]
    from: Option<OsString>,

    #[command(flatten, next_help_heading = "Backups")]
    access: BackupArgs,
}

impl ClientCommand for History {
    const ALLOWS_TRUNCATION: bool = true;

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let range = self.key.range();
        let limit = self.limit.unwrap_or(usize::MAX);
        let Some(url) = self.from else {
            return print_history(client, out, &range, self.since.map(|since| since.text), limit).await;
        };
        let mut is_empty = true;
        let visit = |change| {
            is_empty = false;
            Ok(print(out, &convert(&change))?)
        };
        let since = self.since.map(|since| since.moment);
        self.access.open().visit_changes(&url, since, limit, &|key| range.contains(key), visit).await?;
        if is_empty {
            let hint =
                if matches!(range, Range::Key(_)) { "; for the keys that start with it, add --prefix" } else { "" };
            warn(format_args!("no change matches{hint}"));
        }
        Ok(())
    }
}

/// Prints up to `left` changes from the cluster, and warns if earlier ones are compacted.
async fn print_history(
    client: &Client,
    out: &mut Printer,
    range: &Range,
    mut since: Option<String>,
    mut left: usize,
) -> Result<()> {
    let mut cursor: Option<String> = None;
    while left > 0 {
        let page = client.history(range, since.as_deref(), left.min(PAGE_CHANGES.get()), cursor.as_deref()).await;
        if matches!(page, Err(Error::Compacted(_))) && cursor.is_none() && since.is_some() {
            // `since` is before the last compaction, so show the whole history.
            since = None;
            continue;
        }
        let page = page.map_err(CommandError::suggest_backups)?;
        page.changes.iter().try_for_each(|change| print(out, change))?;
        out.flush()?;
        // This is the last page. If `cursor` is `None`, it is also the first.
        if page.cursor.is_none() {
            if page.changes.is_empty() && cursor.is_none() {
                let hint = match range {
                    // The key has not changed within the history.
                    Range::Key(_) if client.count(range).await.is_ok_and(|count| count > 0) => "",
                    // All keys under the prefix may have been deleted.
                    Range::Key(key) => {
                        keys::hint(key, keys::looks_like_prefix(key) || keys::is_prefix(client, key).await)
                    }
                    Range::Prefix(_) | Range::Between { .. } => "",
                };
                warn(format_args!("no change matches{hint}"));
            }
            let OldestMoment { revision, time } = page.oldest;
            if since.is_none() && revision > 1 {
                warn(format_args!("the history begins at revision {revision}, at {time}; {EARLIER_CHANGES}"));
            }
            break;
        }
        left -= page.changes.len();
        cursor = page.cursor;
    }
    Ok(())
}

/// Converts a change from the backups into the form in which a cluster reports its history.
fn convert(change: &PastChange) -> Change {
    let PastChange { revision, origin, key, before, after } = change;
    let version = |stored| {
        let ListEntry { value, mod_revision, version, lease, .. } = source::entry(key, stored);
        KeyVersion { value, mod_revision, version, lease }
    };
    Change {
        revision: *revision,
        time: Time(origin.unix_millis).to_string(),
        user: change.user().map(str::to_owned),
        kind: change.kind().to_owned(),
        key: key.to_vec(),
        after: after.as_ref().map(version),
        prev: before.as_ref().map(version),
    }
}

fn print(out: &mut Printer, change: &Change) -> Result<()> {
    let Change { revision, time, user, kind, key, after, prev } = change;
    let mut json = json!({ "revision": revision, "time": time, "user": user, "type": kind });
    set_bytes(&mut json, "key", key);
    let user = user.as_deref().unwrap_or("-");
    let mut plain = format!("{revision}\t{time}\t{user}\t{kind}\t{}", escape_line(key));
    if let Some(after) = after {
        set_bytes(&mut json, "value", &after.value);
        // Escape the value, so that a newline in it cannot forge another line of the history.
        plain += &format!("\t{}", escape_line(&after.value));
    }
    if let Some(prev) = prev {
        set_bytes(&mut json, "prev_value", &prev.value);
    }
    Ok(out.stream_row(&json, &["revision", "time", "user", "type", "key", "value"], &plain)?)
}
