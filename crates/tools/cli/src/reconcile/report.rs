//! Prints the keys that `revert`, `import` and `undo` change or skip.

use raftkv_base::counted;
use raftkv_client::ListEntry;
use serde_json::json;

use super::difference::Difference;
use crate::error::{Result, warn};
use crate::printer::{OutputFormat, Printer, escape_line, set_bytes};

/// The maximum number of keys in each printed list. A dry run and JSON output show all keys.
const SHOWN_MAX: usize = 50;

/// Longer values are truncated.
const PREVIEW_CHARS_MAX: usize = 60;

/// Prints one line for each difference. `skipped` says why the command leaves these keys alone.
pub fn print(out: &mut Printer, differences: &[Difference<'_>], skipped: Option<&str>, is_dry_run: bool) -> Result<()> {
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
        } else if is_dry_run || out.is_terminal() {
            // Values stay out of the log of a script, because they may be secrets.
            let values = difference.found.as_deref().into_iter().chain(difference.wanted).map(preview);
            plain += &format!("\t{}", Vec::from_iter(values).join(" -> "));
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

/// Returns the start of a text value, or the size of a binary one.
fn preview(ListEntry { value, .. }: &ListEntry) -> String {
    let size = counted(value.len(), "byte");
    let text = match str::from_utf8(value) {
        Ok(text) if !text.contains('\0') => text,
        Ok(_) | Err(_) => return format!("({size})"),
    };
    match text.char_indices().nth(PREVIEW_CHARS_MAX) {
        Some((end, _)) => format!("{:?}… ({size})", &text[..end]),
        None => format!("{text:?}"),
    }
}
