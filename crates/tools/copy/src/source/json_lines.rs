//! The format of `raftkv export`: one JSON object per line, with a key and its value.
//!
//! Scripts expect a key on each line, so the end marker is a field of the last entry:
//!
//! ```text
//! {"key":"app/a","value":"1"}
//! {"export_end":{"checksum":"…","count":2,"ranges":[{"prefix":"app/"}]},"key":"app/b","value":"2"}
//! ```
//!
//! A file is *complete* if the marker of its last entry matches the count and the checksum of all
//! its keys. A complete file has all keys of the marker's ranges. White space and the order of an
//! object's fields do not matter. See `docs/design/backups.md`.
//!
//! Another program may give an entry a `ttl`, as in a transaction's `put`.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead};
use std::time::Duration;

use raftkv_base::message::excerpt;
use raftkv_client::{ListEntry, Range};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::{Deserializer, Map, Value, json};
use xxhash_rust::xxh3::Xxh3Default;

use super::{Contents, Scope};

const FORMATS_HINT: &str =
    "; it must be the output of `raftkv export`, or a regular file with a backup or an etcd snapshot";

/// The longest TTL that the server accepts.
const TTL_MAX: Duration = Duration::from_hours(3660 * 24);

/// Names that other formats use for an expiry, a condition or an encoding. Names with `ttl`, `lease`
/// or `expir` count, too.
const SETTINGS: &[&str] = &[
    "base64", "deadline", "delete", "deleted", "encoding", "ex", "exat", "if", "nx", "px", "pxat", "timeout", "when",
    "xx",
];

/// The field `export_end`.
#[derive(Serialize, Deserialize)]
struct EndMarker {
    #[serde(rename = "count")]
    count: u64,
    #[serde(rename = "checksum")]
    checksum: String,
    #[serde(rename = "ranges")]
    ranges: Vec<Range>,
}

/// The count and the checksum of keys, in order. It omits the values, so that a user can edit them.
#[derive(Default)]
struct KeyDigest {
    count: u64,
    hash: Xxh3Default,
}

impl KeyDigest {
    fn add(&mut self, key: &[u8]) {
        self.count += 1;
        self.hash.update(&(key.len() as u64).to_le_bytes());
        self.hash.update(key);
    }

    fn checksum(&self) -> String {
        format!("{:016x}", self.hash.digest())
    }

    /// Compares the keys of a file with the marker of its last entry.
    fn scope(&self, marker: Option<EndMarker>) -> Scope {
        match marker {
            None => Scope::Incomplete("its last entry has no end marker with a count and a checksum".to_owned()),
            Some(EndMarker { count, .. }) if count != self.count => {
                Scope::Incomplete(format!("its key count is {}, but its end marker says {count}", self.count))
            }
            Some(EndMarker { checksum, .. }) if checksum != self.checksum() => {
                Scope::Incomplete("its keys do not match the checksum in its end marker".to_owned())
            }
            Some(EndMarker { ranges, .. }) => Scope::Complete(ranges),
        }
    }
}

/// Turns entries into lines. It holds the latest entry back, because the last line must carry the
/// end marker.
#[derive(Default)]
pub struct LineEncoder {
    held: Option<Value>,
    digest: KeyDigest,
}

impl LineEncoder {
    /// Adds an entry, and returns the line of the previous one.
    pub fn push(&mut self, entry: &ListEntry) -> Option<String> {
        self.digest.add(&entry.key);
        let previous = self.held.replace(json!(entry))?;
        Some(previous.to_string())
    }

    /// Returns the last line, which says that the export has all keys of `ranges`.
    pub fn finish(self, ranges: Vec<Range>) -> Option<String> {
        let mut last = self.held?;
        last["export_end"] = json!(EndMarker { count: self.digest.count, checksum: self.digest.checksum(), ranges });
        Some(last.to_string())
    }
}

/// Reads a sequence of JSON objects, and keeps the wanted keys.
pub fn read(input: impl BufRead, is_wanted: impl Fn(&[u8]) -> bool) -> io::Result<Contents> {
    let mut entries = Vec::new();
    let mut ttls = BTreeMap::new();
    let mut digest = KeyDigest::default();
    let mut last_marker = None;
    for (json, number) in Deserializer::from_reader(input).into_iter().zip(1_u64..) {
        let json: Result<Object, _> = json;
        let has_key =
            json.as_ref().is_ok_and(|json| json.fields.get("key").or(json.fields.get("key_base64")).is_some());
        let invalid = |why: String| {
            let hint = if number == 1 && !has_key { FORMATS_HINT } else { "" };
            io::Error::other(format!("entry {number} {why}{hint}"))
        };
        let Line { entry, ttl, marker } = match json {
            Ok(json) => parse(json).map_err(invalid)?,
            Err(error) if error.is_io() => return Err(error.into()),
            Err(error) if error.is_data() => return Err(invalid("is not a JSON object".to_owned())),
            Err(error) => return Err(invalid(format!("is not a complete JSON object: {error}"))),
        };
        digest.add(&entry.key);
        last_marker = marker;
        if is_wanted(&entry.key) {
            ttls.extend(ttl.map(|ttl| (entry.key.clone(), ttl)));
            entries.push(entry);
        }
    }

    // An export that failed before its first byte, or a backup that was truncated to nothing.
    if digest.count == 0 {
        return Err(io::Error::other("it is empty"));
    }
    entries.sort_by(|one, other| one.key.cmp(&other.key));
    if let Some(pair) = entries.windows(2).find(|pair| pair[0].key == pair[1].key) {
        return Err(io::Error::other(format!("it has the key \"{}\" twice", pair[0].key.escape_ascii())));
    }
    Ok(Contents { ttls, scope: digest.scope(last_marker), ..Contents::whole(entries, 0) })
}

/// A JSON object. Unlike a [`Value`], it notices a repeated field.
#[derive(Default)]
struct Object {
    fields: Map<String, Value>,
    repeated: Option<String>,
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Object::default())
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = fields.next_entry::<String, Value>()? {
            if self.fields.contains_key(&name) {
                self.repeated = Some(name);
            } else {
                self.fields.insert(name, value);
            }
        }
        Ok(self)
    }
}

struct Line {
    entry: ListEntry,
    ttl: Option<Duration>,
    marker: Option<EndMarker>,
}

fn parse(Object { fields, repeated }: Object) -> Result<Line, String> {
    if let Some(name) = repeated {
        return Err(format!("has the field {:?} twice; remove one of them", excerpt(&name)));
    }
    let json = Value::Object(fields);
    // Require both fields. Otherwise, importing a list of keys without values would overwrite each
    // value with an empty one.
    for field in ["key", "value"] {
        let has_text = !json[field].is_null();
        let has_base64 = !json[format!("{field}_base64")].is_null();
        if has_text == has_base64 {
            return Err(format!("needs either {field} or {field}_base64"));
        }
    }
    if is_from_consul(&json) {
        return Err("has the field \"flags\" of a Consul export, whose values are in base64; convert it with \
                    `jq -c '{key, value_base64: .value}'`, or remove \"flags\" if the values are already decoded"
            .to_owned());
    }
    // A marker without all of its fields proves nothing, so the file counts as incomplete.
    let marker = EndMarker::deserialize(&json["export_end"]).ok();
    let mut fields = json.as_object().into_iter().flatten();
    if let Some((name, _)) = fields.find(|(name, value)| !value.is_null() && is_unsupported_setting(name)) {
        return Err(format!(
            "has the field {:?}, which would have no effect; remove it, or use \"ttl\" for an expiry",
            excerpt(name)
        ));
    }
    // A line from `raftkv watch` would otherwise turn a deletion into an empty value.
    if json["type"] == "delete" {
        return Err("has the type \"delete\", but a line can only write a key; remove that line".to_owned());
    }
    let ttl = parse_ttl(&json["ttl"])?;
    let mut entry: ListEntry = ListEntry::deserialize(json).map_err(|error| format!("is invalid: {error}"))?;
    if entry.key.is_empty() {
        return Err("has an empty key".to_owned());
    }
    if ttl.is_some() {
        // The TTL replaces the lease of an exported key.
        entry.lease = 0;
    }
    Ok(Line { entry, ttl, marker })
}

/// Whether an entry looks like one from `consul kv export`, with a value that is still encoded.
fn is_from_consul(json: &Value) -> bool {
    let decode = || ListEntry::deserialize(json!({ "key": "", "value_base64": json["value"] }));
    json["flags"].is_number() && decode().is_ok_and(|entry: ListEntry| !entry.value.is_empty())
}

fn is_unsupported_setting(field: &str) -> bool {
    let name = field.to_ascii_lowercase();
    let is_expiry =
        name.starts_with("ttl") || name.ends_with("ttl") || name.starts_with("lease") || name.contains("expir");
    let is_condition = name.starts_with("if_") || name.starts_with("if-");
    !matches!(field, "ttl" | "lease") && (is_expiry || is_condition || SETTINGS.contains(&name.as_str()))
}

fn parse_ttl(json: &Value) -> Result<Option<Duration>, String> {
    if json.is_null() {
        return Ok(None);
    }
    let ttl = json.as_str().and_then(raftkv_store::duration::parse);
    let ttl = ttl.filter(|ttl| (Duration::from_millis(1)..=TTL_MAX).contains(ttl));
    ttl.map(Some).ok_or_else(|| {
        format!("has the ttl {}, but needs a duration like \"30s\" or \"2h\", up to 3660d", excerpt(&json.to_string()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(name: &str) -> Range {
        Range::Prefix(name.into())
    }

    /// Returns the lines of an export, each with its newline.
    fn export(name: &str, keys: u8) -> Vec<String> {
        let mut encoder = LineEncoder::default();
        let entry = |nth| ListEntry { key: [name.as_bytes(), &[nth * 60]].concat(), ..ListEntry::default() };
        let mut lines = Vec::from_iter((0..keys).filter_map(|nth| encoder.push(&entry(nth))));
        lines.extend(encoder.finish(vec![prefix(name)]));
        lines.into_iter().map(|line| line + "\n").collect()
    }

    /// Returns the complete ranges, or why the file is incomplete.
    fn judge(text: &str) -> Result<Vec<Range>, String> {
        match read(text.as_bytes(), |_| false).unwrap().scope {
            Scope::Complete(ranges) => Ok(ranges),
            Scope::Incomplete(why) => Err(why),
        }
    }

    #[test]
    fn export_cut_at_any_byte_is_recognized() {
        for keys in 1..=4 {
            let whole = export("a", keys).concat();
            // Without its last newline, as from `$(…)`, an export has lost nothing.
            let whole = whole.trim_end();
            assert_eq!(judge(whole), Ok(vec![prefix("a")]));
            for length in 0..whole.len() {
                if let Ok(contents) = read(&whole.as_bytes()[..length], |_| true) {
                    assert!(matches!(contents.scope, Scope::Incomplete(_)), "{length}");
                }
            }
        }
    }

    #[test]
    fn only_all_lines_are_complete_in_any_layout() {
        let lines = export("a", 4);
        let layouts: [fn(&str) -> String; 4] = [
            |line| line.to_owned(),
            |line| line.replace('\n', "\r\n"),
            |line| line.trim_end().to_owned(),
            |line| format!("{:#}\n\n", line.parse::<Value>().unwrap()),
        ];
        for layout in layouts {
            for kept in 1..=0b1111 {
                let text = String::from_iter((0..4).filter(|nth| kept >> nth & 1 == 1).map(|nth| layout(&lines[nth])));
                assert_eq!(judge(&text).ok(), (kept == 0b1111).then(|| vec![prefix("a")]), "{text}");
            }
        }
    }

    #[test]
    fn changed_export_says_why_it_is_incomplete() {
        let [a, b] = [export("a", 3), export("b", 3)];
        for (text, why) in [
            (a[..2].concat(), "no end marker"),
            (a.concat() + &b[0], "no end marker"),
            (String::from_iter(a.iter().rev().cloned()), "no end marker"),
            (a.concat().replace("\"count\":3,", ""), "no end marker"),
            (a[1..].concat(), "key count is 2, but its end marker says 3"),
            (a.concat() + &b.concat(), "key count is 6, but its end marker says 3"),
            (a[..2].concat() + &b[2], "checksum"),
            (a.concat().replace("\"ax\"", "\"ay\""), "checksum"),
        ] {
            assert!(judge(&text).unwrap_err().contains(why), "{text}");
        }
        assert_eq!(judge(&a.concat().replace("\"value\":\"\"", "\"value\":\"edited\"")), Ok(vec![prefix("a")]));
    }

    #[test]
    fn checksum_is_stable() {
        let line = r#"{"key":"config/db","value":"",
            "export_end":{"ranges":[{"key":"config/db"}],"count":1,"checksum":"7d86cf97e3502588"}}"#;
        assert_eq!(judge(line), Ok(vec![Range::Key("config/db".into())]));
    }

    #[test]
    fn invalid_or_ambiguous_file_is_rejected() {
        let first = r#"{"key":"b","value_base64":"/w=="}"#;
        let with = |second: &str| read(format!("{first}\n\n{second}").as_bytes(), |_| true);
        assert_eq!(with(r#"{"key":"a","value":""}"#).unwrap().entries[1].value, b"\xff");
        let harmless = r#"{"key":"a","value":"","export_start":true,"settled":1,"expires":null,"ttl":null}"#;
        assert!(with(harmless).unwrap().ttls.is_empty());
        for decoded in [r#"{"key":"a","flags":0,"value":"red"}"#, r#"{"key":"a","flags":0,"value_base64":"cmVk"}"#] {
            assert_eq!(with(decoded).unwrap().entries[0].value, b"red");
        }
        assert_eq!(read(&b"\n"[..], |_| true).unwrap_err().to_string(), "it is empty");
        for (second, why) in [
            (r#"{"key":"a"}"#, "entry 2 needs either value"),
            (r#"{"key":"a","value":null}"#, "entry 2 needs either value"),
            (
                r#"{"key":"a","value":"cut"#,
                "entry 2 is not a complete JSON object: EOF while parsing a string at line 3",
            ),
            (r#"{"key":"a","value":5}"#, "entry 2 is invalid"),
            (r#"{"key":"a","value":"","ttl":3600}"#, "has the ttl 3600, but needs a duration"),
            (r#"{"key":"a","value":"","ttl":"0s"}"#, "needs a duration"),
            (r#"{"key":"a","value":"","TTL":"1h"}"#, "the field \"TTL\""),
            (r#"{"key":"a","value":"","expiresAt":1}"#, "the field \"expiresAt\""),
            (r#"{"key":"a","value":"","encoding":"hex"}"#, "the field \"encoding\""),
            (r#"{"key":"a","value":"","type":"delete"}"#, "can only write a key"),
            (r#"{"key":"a","value":"","if_absent":true}"#, "the field \"if_absent\""),
            ("[]", "entry 2 is not a JSON object"),
            (r#"{"key":"a","value":"1","value":"2"}"#, "entry 2 has the field \"value\" twice"),
            (r#"{"key":"a","flags":0,"value":"Ymx1ZQ=="}"#, "Consul export"),
            (r#"{"key":"","value":"1"}"#, "entry 2 has an empty key"),
            (first, "the key \"b\" twice"),
        ] {
            assert!(with(second).unwrap_err().to_string().contains(why), "{second}");
        }
    }
}
