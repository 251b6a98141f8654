//! Prints the keys that `revert`, `import` and `undo` change or skip.

use raftkv_store::undo::{Counts, Difference};
use serde_json::json;

use super::value_diff::ValueDiff;
use crate::error::{Result, warn};
use crate::printer::{OutputFormat, Printer, escape_line, set_bytes};

/// The maximum number of keys in each printed list. A dry run and JSON output show all keys.
const SHOWN_MAX: usize = 50;

/// The maximum number of lines in each diff. A dry run shows all lines.
const DIFF_LINES_MAX: usize = 20;

/// How much a list of differences shows.
#[derive(Debug, Clone, Copy)]
pub struct Preview {
    pub is_dry_run: bool,
    pub detail: Detail,
}

impl Preview {
    /// For the keys that a command has left alone.
    pub const NAMES: Preview = Preview { is_dry_run: false, detail: Detail::Names };
}

/// What the line of a write shows, besides its action.
#[derive(Debug, Clone, Copy)]
pub enum Detail {
    Names,
    Sizes,
    Values,
}

/// Prints one line for each difference. `skipped` says why the command leaves these keys alone.
pub fn print(out: &mut Printer, differences: &[Difference<'_>], skipped: Option<&str>, preview: Preview) -> Result<()> {
    let Preview { is_dry_run, detail } = preview;
    // Deletions come first, so that a confirmation never hides them behind other lines.
    let mut sorted = Vec::from_iter(differences);
    sorted.sort_by_key(|difference| !difference.is_deletion());
    let shown = if is_dry_run || out.output() == OutputFormat::Json { usize::MAX } else { SHOWN_MAX };
    for difference in sorted.into_iter().take(shown) {
        let action = difference.action();
        let key = difference.key();
        let mut json = json!({ "action": action, "skipped": skipped });
        set_bytes(&mut json, "key", key);
        let label = if skipped.is_some() { "skip" } else { action };
        let mut plain = format!("{label}\t{}", escape_line(key));
        if let Some(why) = skipped {
            plain += &format!("\tnot {action}d: {why}");
        } else if let Some(ValueDiff { summary, lines }) = ValueDiff::with_detail(difference, detail) {
            plain += &format!("\t{summary}");
            let shown = if is_dry_run { usize::MAX } else { DIFF_LINES_MAX };
            lines.iter().take(shown).for_each(|line| plain += &format!("\n\t{line}"));
            if lines.len() > shown {
                plain += "\n\t…; --dry-run shows the whole diff";
            }
            if matches!(detail, Detail::Sizes) {
                json["bytes"] = difference.wanted.map(|wanted| wanted.value.len()).into();
                json["prev_bytes"] = difference.found.as_ref().map(|found| found.value.len()).into();
            }
            if is_dry_run && !lines.is_empty() {
                json["diff"] = lines.join("\n").into();
            }
        }
        out.row(&json, &["action", "key", "skipped"], &plain)?;
    }
    out.flush()?;
    if differences.len() > shown {
        let more = differences.len() - shown;
        warn(format_args!("… and {more} more; --dry-run lists all"));
    }
    Ok(())
}

/// The last line of a command.
pub struct Summary {
    pub counts: Counts,
    /// The number of keys that are left alone because they have a lease or a TTL.
    pub leased: usize,
    /// The number of keys that `undo --exclude-changed` leaves alone.
    pub changed: usize,
    pub is_atomic: bool,
    pub revision: u64,
}

impl Summary {
    pub fn print(&self, out: &mut Printer, is_dry_run: bool) -> Result<()> {
        let Summary { counts: Counts { created, updated, deleted, .. }, leased, changed, is_atomic, revision } = *self;
        let json = json!({
            "created": created,
            "updated": updated,
            "deleted": deleted,
            "leased": leased,
            "changed": changed,
            "atomic": is_atomic,
            "revision": revision,
        });
        let label = if is_dry_run { "dry run: " } else { "" };
        let mut plain = format!("{label}{created} created, {updated} updated, {deleted} deleted");
        for (count, kind) in [(leased, "a lease"), (changed, "a newer write")] {
            if count > 0 {
                plain += &format!(", {count} with {kind} left alone");
            }
        }
        out.result(&json, &plain)
    }
}
