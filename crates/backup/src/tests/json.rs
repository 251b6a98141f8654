//! Pins the JSON that other versions read. Its names come from Rust fields, and its readers treat
//! unknown content as empty, so only these tests notice every rename.

use serde_json::{Value, json};

use crate::StatusRecord;
use crate::listing::timeline::Timelines;

const TIME: &str = "2026-03-01T14:00:00.250Z";

fn timeline() -> Value {
    let ancestor = json!({ "id": "00000000", "archive_index": 9, "backup_index": 5 });
    json!({ "id": "5e1f09c2", "ancestors": [ancestor] })
}

#[test]
fn record_keeps_its_field_names() {
    let point = json!({ "revision": 7, "time": TIME });
    let failure = json!({ "time": TIME, "member": 1, "message": "why" });
    let success = json!({
        "time": TIME, "member": 1, "url": "/file", "size_bytes": 6, "revision": 7, "checksum": "ab", "recipients": "cd",
    });
    let damaged = |damage: &str| json!({ "name": "file", "damage": damage, "files": 1 });
    let written = json!({
        "last": success,
        "error": failure,
        "archive": success,
        "gaps": [{ "after": point, "until": point, "reason": "why" }],
        "oldest": point,
        "newest": point,
        "requires_encryption": true,
        "checked": TIME,
        "verified": TIME,
        "verify_error": failure,
        "unverifiable_files": 1,
        "damaged_files": 3,
        "damaged": [damaged("missing"), damaged("wrong_size"), damaged("corrupt")],
        "last_loss": TIME,
        "timeline": timeline(),
        "other_histories": [{ "id": "00000000000000aa-00000000", "is_live": true }],
        "receipts": [{ "name": "file", "clock_millis": 100 }],
        "tokens": [{ "number": 1, "nonce": 2 }],
        "round": { "number": 1, "clock_millis": 100 },
        "has_diverged": true,
    });
    assert_eq!(json!(StatusRecord::parse(&written.to_string())), written);
}

#[test]
fn timelines_keep_their_field_names() {
    let token = json!({ "number": 1, "nonce": 2 });
    let claim = json!({
        "timeline": timeline(), "token": token, "renewed": 3, "oldest": "file", "newest_since": TIME,
        "machines": ["kv1"], "last_write": { "revision": 7, "time": TIME }, "is_deleted": true,
    });
    let written = json!({ "claims": [claim] });
    let timelines: Timelines = serde_json::from_value(written.clone()).unwrap();
    assert_eq!(json!(timelines), written);
}
