//! Reads the output of `raftkv export`: one JSON object per line, with a key and its value.

use std::io::{self, BufRead};

use raftkv_client::Entry;
use serde::Deserialize;
use serde_json::Value;

use super::Contents;

const FORMATS_HINT: &str = "; it must be a backup, a snapshot of etcd, or the output of `raftkv export`";

/// Returns the keys that `is_wanted`. The revision is the highest one of all lines.
pub fn read(input: impl BufRead, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<Contents> {
    let mut contents = Contents::default();
    let mut has_lines = false;
    for (line, number) in input.split(b'\n').zip(1..) {
        let line = line?;
        if line.trim_ascii().is_empty() {
            continue;
        }
        let entry = parse(&line).map_err(|why| {
            let hint = if number == 1 { FORMATS_HINT } else { "" };
            io::Error::other(format!("line {number} {why}{hint}"))
        })?;
        has_lines = true;
        contents.revision = contents.revision.max(entry.mod_revision);
        if is_wanted(&entry.key) {
            contents.entries.push(entry);
        }
    }
    // A failed export or a truncated backup must not mean that all keys are to be deleted.
    if !has_lines {
        return Err(io::Error::other("it is empty"));
    }
    contents.entries.sort_by(|one, other| one.key.cmp(&other.key));
    match contents.entries.windows(2).find(|pair| pair[0].key == pair[1].key) {
        Some(pair) => Err(io::Error::other(format!("it has the key \"{}\" twice", pair[0].key.escape_ascii()))),
        None => Ok(contents),
    }
}

fn parse(line: &[u8]) -> Result<Entry, String> {
    let json: Value = serde_json::from_slice(line).map_err(|_| "is not a complete JSON object")?;
    // A list without values would otherwise empty all keys.
    for field in ["key", "value"] {
        let has_text = !json[field].is_null();
        let has_base64 = !json[format!("{field}_base64")].is_null();
        if has_text == has_base64 {
            return Err(format!("needs either {field} or {field}_base64"));
        }
    }
    Entry::deserialize(json).map_err(|error| format!("is invalid: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
