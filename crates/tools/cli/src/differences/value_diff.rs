//! Shows how the two values of a key differ.

use std::time::Duration;

use raftkv_base::counted;
use raftkv_client::ListEntry;
use raftkv_store::undo::Difference;
use similar::{ChangeTag, DiffOp, TextDiff};

use crate::printer::escape;

/// A longer value is truncated, or is shown as a diff.
const INLINE_CHARS_MAX: usize = 60;

/// The unchanged lines around each change.
const CONTEXT_LINES: usize = 2;

/// A line up to this length is shown whole.
const LINE_BYTES_MAX: usize = 160;

/// The unchanged bytes that a longer line keeps around its change.
const CONTEXT_BYTES: usize = 40;

/// After this time, the search settles for a diff that is correct, but not the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);

/// What the line of a write shows, besides its action.
#[derive(Debug, Clone, Copy)]
pub enum Detail {
    Names,
    Sizes,
    Values,
}

/// The preview of one write.
pub struct ValueDiff {
    /// The values or their sizes, such as `"64" -> "8"`.
    pub summary: String,
    /// A unified diff with control characters escaped, if the summary does not show both texts.
    pub lines: Vec<String>,
}

impl ValueDiff {
    pub fn with_detail(difference: &Difference<'_>, detail: Detail) -> Option<Self> {
        match detail {
            Detail::Names => None,
            Detail::Sizes => Some(ValueDiff { summary: join(difference, size), lines: Vec::new() }),
            Detail::Values => Some(ValueDiff::of(difference)),
        }
    }

    fn of(difference: &Difference<'_>) -> Self {
        let found = difference.found.as_deref();
        if found.zip(difference.wanted).is_some_and(|(found, wanted)| found.value == wanted.value) {
            return ValueDiff { summary: "(only the lease or the TTL differs)".to_owned(), lines: Vec::new() };
        }
        match (found.and_then(text), difference.wanted.and_then(text)) {
            (Some(old), Some(new)) if old.chars().count().max(new.chars().count()) > INLINE_CHARS_MAX => {
                ValueDiff { summary: join(difference, size), lines: unified(old, new) }
            }
            _ => ValueDiff { summary: join(difference, start), lines: Vec::new() },
        }
    }
}

/// Describes the value in the cluster, and then the wanted one.
fn join(difference: &Difference<'_>, describe: fn(&ListEntry) -> String) -> String {
    let sides = difference.found.as_deref().into_iter().chain(difference.wanted);
    Vec::from_iter(sides.map(describe)).join(" -> ")
}

fn text(entry: &ListEntry) -> Option<&str> {
    str::from_utf8(&entry.value).ok().filter(|text| !text.contains('\0'))
}

fn size(entry: &ListEntry) -> String {
    format!("({})", counted(entry.value.len(), "byte"))
}

/// Returns the start of a text value, or the size of a binary one.
fn start(entry: &ListEntry) -> String {
    let Some(text) = text(entry) else { return size(entry) };
    match text.char_indices().nth(INLINE_CHARS_MAX) {
        Some((end, _)) => format!("{:?}… {}", &text[..end], size(entry)),
        None => format!("{text:?}"),
    }
}

fn unified(old: &str, new: &str) -> Vec<String> {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    let is_final_newline_changed = old.ends_with('\n') != new.ends_with('\n');
    let mut lines = Vec::new();
    for hunk in diff.unified_diff().context_radius(CONTEXT_LINES).iter_hunks() {
        lines.push(hunk.header().to_string());
        for op in hunk.ops() {
            let changes = Vec::from_iter(diff.iter_changes(op));
            for change in &changes {
                let line = change.value();
                let shown = match (op, &changes[..]) {
                    _ if line.len() <= LINE_BYTES_MAX => line.to_owned(),
                    (DiffOp::Equal { .. }, _) => format!("{}…", &line[..line.floor_char_boundary(LINE_BYTES_MAX)]),
                    (DiffOp::Replace { .. }, [old, new]) => around_change(line, old.value(), new.value()),
                    _ => line.to_owned(),
                };
                lines.push(format!("{}{}", change.tag(), escape(shown.trim_end_matches('\n').as_bytes(), &['\t'])));
                if is_final_newline_changed && change.tag() != ChangeTag::Equal && change.missing_newline() {
                    lines.push("\\ No newline at the end".to_owned());
                }
            }
        }
    }
    lines
}

/// Shortens the start and the end that the `old` and the `new` line share. `line` is one of them.
fn around_change(line: &str, old: &str, new: &str) -> String {
    let shared_start = old.bytes().zip(new.bytes()).take_while(|(one, other)| one == other).count();
    let from_end = old.bytes().skip(shared_start).rev().zip(new.bytes().skip(shared_start).rev());
    let shared_end = from_end.take_while(|(one, other)| one == other).count();
    let start = line.floor_char_boundary(shared_start.saturating_sub(CONTEXT_BYTES));
    let end = line.ceil_char_boundary(line.len() - shared_end.saturating_sub(CONTEXT_BYTES));
    let ellipsis = |is_cut| if is_cut { "…" } else { "" };
    format!("{}{}{}", ellipsis(start > 0), &line[start..end], ellipsis(end < line.len()))
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::*;

    fn show(old: impl Into<Vec<u8>>, new: impl Into<Vec<u8>>) -> String {
        let [old, new] = [old.into(), new.into()].map(|value| ListEntry { value, ..ListEntry::default() });
        let diff = ValueDiff::of(&Difference { wanted: Some(&new), found: Some(Cow::Borrowed(&old)) });
        [vec![diff.summary], diff.lines].concat().join("\n")
    }

    #[test]
    fn one_changed_line_of_many_shows_only_its_hunk() {
        let old = String::from_iter((1..=1200).map(|line| format!("{line}\n")));
        let diff = show(old.clone(), old.replace("\n151\n", "\n\x1b[2J\r\n"));
        let hunk = "@@ -149,5 +149,5 @@\n 149\n 150\n-151\n+\\u{1b}[2J\\r\n 152\n 153";
        assert_eq!(diff, format!("(4893 bytes) -> (4895 bytes)\n{hunk}"));
        assert!(show(old.clone(), old.trim_end()).ends_with("-1200\n+1200\n\\ No newline at the end"));
    }

    #[test]
    fn long_line_is_shown_around_its_change() {
        let line = |middle: &str, repeats| format!("{0}{middle}{0}", "é".repeat(repeats));
        let shown = format!("-…{}…\n+…{}…", line("7777", 20), line("8888", 20));
        assert!(show(line("7777", 5000), line("8888", 5000)).ends_with(&shown));
        assert!(show("a".repeat(300), "a".repeat(301)).ends_with(&format!("+…{}", "a".repeat(41))));
    }

    #[test]
    fn short_and_binary_values_take_one_line() {
        assert_eq!(show("64", "8"), r#""64" -> "8""#);
        assert_eq!(show([0xff; 100], [0; 101]), "(100 bytes) -> (101 bytes)");
    }
}
