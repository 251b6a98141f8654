//! Reads the responses of other versions.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::*;

/// Each line has a request, and a response with the fields that the client must keep reading.
const RECORDED: &str = include_str!("responses.txt");

/// These objects are maps, in which another field would be another entry.
const MAPS: [&str; 4] = ["addresses", "disagreement", "positions", "settings"];

#[test]
fn responses_with_new_fields_lose_nothing() {
    check::<AuthSetting>("GET /v1/auth");
    check::<DeleteResult>("DELETE /v1/kv?prefix=n");
    check::<Directory>("GET /v1/browse?preview=true");
    check::<HistoryPage>("GET /v1/history");
    check::<Lease>("GET /v1/leases/7");
    check::<LeaseList>("GET /v1/leases");
    check::<LeaseTtl>("POST /v1/leases/7");
    check::<Lock>("GET /v1/locks/job");
    check::<MemberList>("GET /v1/members");
    check::<Page>("GET /v1/kv?limit=2");
    check::<PositionList>("GET /v1/positions");
    check::<Problem>("DELETE /v1/kv/missing");
    check::<RoleList>("GET /v1/roles");
    check::<Status>("GET /status");
    check::<TxnResult>("POST /v1/txn");
    check::<UserList>("GET /v1/users");
    check::<Verdict>("GET /v1/verdict");
    check::<Verification>("POST /v1/verify");
}

fn check<T: Serialize + DeserializeOwned>(request: &str) {
    let text = RECORDED.lines().find_map(|line| line.strip_prefix(request)?.strip_prefix(' ')).unwrap();
    let recorded: Value = serde_json::from_str(text).unwrap();
    let mut extended = recorded.clone();
    add_fields("", &mut extended);
    let parsed: T = serde_json::from_str(&extended.to_string()).expect(request);
    assert_contains(&json!(parsed), &recorded, request);
}

/// Adds an unknown field to each object.
fn add_fields(name: &str, json: &mut Value) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(|item| add_fields("", item)),
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(name, field)| add_fields(name, field));
            if !MAPS.contains(&name) {
                fields.insert("a_later_field".to_owned(), 1.into());
            }
        }
        _ => {}
    }
}

fn assert_contains(found: &Value, expected: &Value, path: &str) {
    match expected {
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                assert_contains(&found[index], item, path);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                let path = format!("{path} {name}");
                assert_contains(found.get(name).expect(&path), field, &path);
            }
        }
        _ => assert_eq!(found, expected, "{path}"),
    }
}
