//! Prints the keys that `revert`, `import` and `undo` change or skip.

use std::io;

use raftkv_copy::reconcile::{Report, Summary};
use raftkv_store::undo::{Counts, Difference};
use serde_json::json;

use super::value_diff::{Detail, ValueDiff};
use crate::error::{Result, warn};
use crate::printer::{OutputFormat, Printer, escape_line, set_bytes};

/// The maximum number of keys in each printed list. A dry run and JSON output show all keys.
const SHOWN_MAX: usize = 50;

/// The maximum number of lines in each diff. A dry run shows all lines.
const DIFF_LINES_MAX: usize = 20;

/// Prints the results of a command to stdout.
pub struct PrintedReport<'a> {
    pub out: &'a mut Printer,
    pub is_dry_run: bool,
    pub detail: Detail,
}

impl Report for PrintedReport<'_> {
    fn writes(&mut self, writes: &[Difference<'_>]) -> io::Result<()> {
        Ok(self.print_keys(writes, None)?)
    }

    fn skipped(&mut self, keys: &[Difference<'_>], why: &str) -> io::Result<()> {
        Ok(self.print_keys(keys, Some(why))?)
    }

    fn summary(&mut self, summary: Summary) -> io::Result<()> {
        Ok(self.print_summary(summary)?)
    }
}

impl PrintedReport<'_> {
    /// Prints one line for each difference. `skipped` says why the command leaves these keys alone.
    fn print_keys(&mut self, differences: &[Difference<'_>], skipped: Option<&str>) -> Result<()> {
        let PrintedReport { ref mut out, is_dry_run, detail } = *self;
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

    fn print_summary(&mut self, summary: Summary) -> Result<()> {
        let Summary { counts: Counts { created, updated, deleted, .. }, leased, changed, is_atomic, revision } =
            summary;
        let json = json!({
            "created": created,
            "updated": updated,
            "deleted": deleted,
            "leased": leased,
            "changed": changed,
            "atomic": is_atomic,
            "revision": revision,
        });
        let label = if self.is_dry_run { "dry run: " } else { "" };
        let mut plain = format!("{label}{created} created, {updated} updated, {deleted} deleted");
        for (count, kind) in [(leased, "a lease"), (changed, "a newer write")] {
            if count > 0 {
                plain += &format!(", {count} with {kind} left alone");
            }
        }
        self.out.result(&json, &plain)
    }
}
