//! Calls etcd's API through the JSON gateway.

use serde_json::Value;

use crate::harness::{Node, request};

/// Returns the status and the body of the response.
pub fn call(node: &Node, path: &str, body: &Value) -> (u16, Value) {
    let response = request("POST", node.port, &format!("/v3/{path}"), body.to_string().as_bytes()).unwrap();
    (response.status, response.json())
}

pub fn must_call(node: &Node, path: &str, body: &Value) -> Value {
    let (status, response) = call(node, path, body);
    assert_eq!(status, 200, "{path} {body}: {response}");
    response
}
