//! The same reads and writes as clients of etcd make them, as JSON.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use crate::harness::{Response, request_with};
use crate::history::Call;

/// Sends one request. Returns the answer with the status that raftkv's own API gives to the same
/// outcome.
pub fn request(agent: &ureq::Agent, port: u16, key: &str, call: &Call, value: &[u8]) -> Result<Response, ureq::Error> {
    let key = BASE64_STANDARD.encode(key);
    let (path, body) = match call {
        Call::Put(_) => ("/v3/kv/put", json!({ "key": key, "value": BASE64_STANDARD.encode(value) })),
        Call::Get => ("/v3/kv/range", json!({ "key": key })),
        Call::Delete => ("/v3/kv/deleterange", json!({ "key": key })),
    };
    let response = request_with(agent, "POST", port, path, body.to_string().as_bytes())?;
    let answer = response.json();
    let (status, body) = match (call, response.status) {
        (Call::Get, 200) => match answer["kvs"][0].as_object() {
            Some(found) => {
                let value = found.get("value").and_then(|value| value.as_str()).unwrap_or_default();
                (200, BASE64_STANDARD.decode(value).expect("a value is base64"))
            }
            None => (404, Vec::new()),
        },
        (_, 200) => (204, Vec::new()),
        // The only text for an unknown outcome.
        _ if answer["message"] == "etcdserver: request timed out" => (504, response.body),
        (_, status) => (status, response.body),
    };
    Ok(Response { status, headers: BTreeMap::new(), body })
}
