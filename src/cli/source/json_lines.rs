//! The format of `raftkv export`: one JSON object per line, with a key and its value.
//!
//! Scripts expect a key on each line, so the start and the end are fields of the first and the last
//! entry:
//!
//! ```text
//! {"export_start": true,"key":"app/a","value":"1"}
//! {"key":"app/b","value":"2"}
//! {"export_end":{"checksum":"…","ranges":[{"prefix":"app/"}]},"key":"app/c","value":"3"}
//! ```
//!
//! If the checksum matches the keys since the start, the file has all keys of those ranges. Several
//! exports may follow each other. See `docs/design/backups.md`.

use std::io::{self, BufRead};

use raftkv_client::{Entry, Range};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use xxhash_rust::xxh3::Xxh3Default;

use super::Contents;
use crate::cli::printer::describe;

/// The first bytes of an export. A tool such as jq changes the spacing, so a file that it has
/// filtered is not mistaken for a truncated one.
const START: &str = r#"{"export_start": true,""#;

const FORMATS_HINT: &str = "; it must be a backup, a snapshot of etcd, or the output of `raftkv export`";

/// The field `export_end`.
#[derive(Serialize, Deserialize)]
struct End {
    #[serde(rename = "checksum")]
    checksum: String,
    #[serde(rename = "ranges")]
    ranges: Vec<Range>,
}

/// The fields that a line may have besides those of its entry.
#[derive(Deserialize)]
struct Markers {
    #[serde(rename = "export_start", default)]
    export_start: bool,
    #[serde(rename = "export_end")]
    export_end: Option<End>,
}

/// A hash of the keys of an export, in order. It omits the values, so that a user can edit them.
#[derive(Default)]
struct Checksum(Xxh3Default);

impl Checksum {
    fn add(&mut self, key: &[u8]) {
        self.0.update(&(key.len() as u64).to_le_bytes());
        self.0.update(key);
    }

    fn to_hex(&self) -> String {
        format!("{:016x}", self.0.digest())
    }
}

/// Turns entries into lines. It holds one entry back, because that may be the last one.
#[derive(Default)]
pub struct Encoder {
    held: Option<Value>,
    has_started: bool,
    checksum: Checksum,
}

impl Encoder {
    /// Adds an entry, and returns the line of the previous one.
    pub fn push(&mut self, entry: &Entry) -> Option<String> {
        self.checksum.add(&entry.key);
        let previous = self.held.replace(describe(entry))?;
        Some(self.line(&previous))
    }

    /// Returns the last line, which says that the export has all keys of `ranges`.
    pub fn finish(mut self, ranges: Vec<Range>) -> Option<String> {
        let mut last = self.held.take()?;
        last["export_end"] = json!(End { checksum: self.checksum.to_hex(), ranges });
        Some(self.line(&last))
    }

    /// Returns an entry as a line. The first line begins with [`START`].
    fn line(&mut self, json: &Value) -> String {
        let line = json.to_string();
        if self.has_started {
            return line;
        }
        self.has_started = true;
        line.replacen("{\"", START, 1)
    }
}

/// Reads an export, and keeps the wanted keys. The revision is the highest one of all lines.
pub fn read(input: impl BufRead, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<Contents> {
    let mut contents = Contents::default();
    let mut has_lines = false;
    let mut checksum = Checksum::default();
    // Starts minus ends. It is negative for a file that jq has reformatted, because only the exact
    // bytes of `START` count as a start.
    let mut unfinished_exports = 0_i64;
    for (line, number) in input.split(b'\n').zip(1..) {
        let line = line?;
        if line.trim_ascii().is_empty() {
            continue;
        }
        let (entry, markers) = parse(&line).map_err(|why| {
            let hint = if number == 1 { FORMATS_HINT } else { "" };
            io::Error::other(format!("line {number} {why}{hint}"))
        })?;
        has_lines = true;

        if line.starts_with(START.as_bytes()) {
            unfinished_exports += 1;
        }
        if markers.export_start {
            checksum = Checksum::default();
        }
        checksum.add(&entry.key);
        if let Some(end) = markers.export_end {
            unfinished_exports -= 1;
            if end.checksum == checksum.to_hex() {
                contents.complete.extend(end.ranges);
            }
        }

        contents.revision = contents.revision.max(entry.mod_revision);
        if is_wanted(&entry.key) {
            contents.entries.push(entry);
        }
    }

    // A failed export or a truncated backup must not mean that all keys are to be deleted.
    if !has_lines {
        return Err(io::Error::other("it is empty"));
    }
    contents.is_truncated = unfinished_exports > 0;
    contents.entries.sort_by(|one, other| one.key.cmp(&other.key));
    match contents.entries.windows(2).find(|pair| pair[0].key == pair[1].key) {
        Some(pair) => Err(io::Error::other(format!("it has the key \"{}\" twice", pair[0].key.escape_ascii()))),
        None => Ok(contents),
    }
}

fn parse(line: &[u8]) -> Result<(Entry, Markers), String> {
    let json: Value = serde_json::from_slice(line).map_err(|_| "is not a complete JSON object")?;
    // A list without values would otherwise empty all keys.
    for field in ["key", "value"] {
        let has_text = !json[field].is_null();
        let has_base64 = !json[format!("{field}_base64")].is_null();
        if has_text == has_base64 {
            return Err(format!("needs either {field} or {field}_base64"));
        }
    }
    let invalid = |error| format!("is invalid: {error}");
    let markers = Markers::deserialize(&json).map_err(invalid)?;
    Ok((Entry::deserialize(json).map_err(invalid)?, markers))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(name: &str) -> Range {
        Range::Prefix(name.into())
    }

    /// Returns the lines of an export, each with its newline.
    fn export(name: &str, keys: u8) -> Vec<String> {
        let mut encoder = Encoder::default();
        let entry = |nth| Entry { key: [name.as_bytes(), &[nth * 60]].concat(), ..Entry::default() };
        let mut lines = Vec::from_iter((0..keys).filter_map(|nth| encoder.push(&entry(nth))));
        lines.extend(encoder.finish(vec![prefix(name)]));
        lines.into_iter().map(|line| line + "\n").collect()
    }

    /// Returns the complete ranges, and whether the file is truncated.
    fn judge(text: &str) -> (Vec<Range>, bool) {
        let contents = read(text.as_bytes(), |_| false).unwrap();
        (contents.complete, contents.is_truncated)
    }

    #[test]
    fn export_cut_at_any_byte_is_recognized() {
        for keys in 1..=4 {
            let whole = export("a", keys).concat();
            // Without its last newline, as from `$(…)`, an export has lost nothing.
            let whole = whole.trim_end();
            assert_eq!(judge(whole), (vec![prefix("a")], false));
            for length in 0..whole.len() {
                if let Ok(contents) = read(&whole.as_bytes()[..length], |_| true) {
                    assert!(contents.is_truncated && contents.complete.is_empty(), "{length}");
                }
            }
        }
    }

    #[test]
    fn export_without_any_line_proves_nothing() {
        let lines = export("a", 4);
        for kept in 1..=0b1111 {
            let grep = Vec::from_iter((0..4).filter(|nth| kept >> nth & 1 == 1).map(|nth| &lines[nth][..]));
            let jq = String::from_iter(grep.iter().map(|line| format!("{}\n", line.parse::<Value>().unwrap())));
            let complete = Vec::from_iter((kept == 0b1111).then(|| prefix("a")));
            assert_eq!(judge(&grep.concat()), (complete.clone(), kept & 0b1001 == 1));
            assert_eq!(judge(&jq), (complete, false));
        }
        assert_eq!(judge(&lines.concat().replace("\"ax\"", "\"ay\"")), (vec![], false));
        assert_eq!(judge(&String::from_iter(lines.into_iter().rev())), (vec![], false));
    }

    #[test]
    fn concatenated_exports_prove_their_own_ranges() {
        let [a, b] = [export("a", 3), export("b", 3)];
        assert_eq!(judge(&(b.concat() + &a.concat())), (vec![prefix("b"), prefix("a")], false));
        assert_eq!(judge(&(a[..2].concat() + &b.concat())), (vec![prefix("b")], true));
        assert_eq!(judge(&(a.concat() + &b[0])), (vec![prefix("a")], true));
        assert_eq!(judge(&(a[..2].concat() + &b[2])).0, []);
    }

    #[test]
    fn checksum_is_stable() {
        let line = r#"{"export_end":{"checksum":"7d86cf97e3502588","ranges":[{"key":"config/db"}]},"key":"config/db","value":""}"#;
        assert_eq!(judge(line).0, [Range::Key("config/db".into())]);
    }

    #[test]
    fn incomplete_or_ambiguous_file_is_rejected() {
        let first = r#"{"key":"b","value_base64":"/w==","mod_revision":7}"#;
        let with = |second: &str| read(format!("{first}\n\n{second}").as_bytes(), |_| true);
        let contents = with(r#"{"key":"a","value":""}"#).unwrap();
        assert_eq!((contents.revision, &contents.entries[1].value[..]), (7, &b"\xff"[..]));
        assert_eq!(read(&b"\n"[..], |_| true).unwrap_err().to_string(), "it is empty");
        for (second, why) in [
            (r#"{"key":"a"}"#, "line 3 needs either value"),
            (r#"{"key":"a","value":null}"#, "line 3 needs either value"),
            (r#"{"key":"a","value":"cut"#, "line 3 is not a complete"),
            (r#"{"key":"a","value":5}"#, "line 3 is invalid"),
            (first, "the key \"b\" twice"),
        ] {
            assert!(with(second).unwrap_err().to_string().contains(why), "{second}");
        }
    }
}
