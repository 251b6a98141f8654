//! Rejects a body that the endpoint would ignore.
//!
//! `curl -XDELETE '…/v1/kv?start=a' -d end=b` puts `end` into the body. If the body were ignored,
//! the request would delete every key from `a` on.

use hyper::body::Body;
use raftkv_base::text::decode_body;
use raftkv_front_end::http::body;
use raftkv_front_end::http::error::ApiError;
use serde_json::Value;

use super::parameters::decode;
use super::request::ApiRequest;

/// The longest body that a request may have if its endpoint needs none.
const UNUSED_BYTES_MAX: usize = 1024;

/// What an endpoint accepts as the body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BodyRule {
    /// A read ignores the body. A write accepts an empty one, `{}`, or a copy of the URL's
    /// parameters.
    Unused,
    /// Anything but a parameter that the URL lacks. This is more lenient with writes, because a
    /// rejected renewal would cost a client its locks.
    NoParameters,
    /// The handler reads or checks the body.
    Handled,
}

impl BodyRule {
    /// Reads the body and rejects it, unless this rule allows it.
    pub async fn check(self, request: &mut ApiRequest<'_>) -> Result<(), ApiError> {
        let is_unchecked = match self {
            BodyRule::Unused => request.method.is_safe(),
            BodyRule::NoParameters => false,
            BodyRule::Handled => true,
        };
        if is_unchecked || request.body.is_end_stream() {
            return Ok(());
        }
        let unused = || {
            ApiError::bad_request("this request takes no body; put its parameters into the URL's query").not_applied()
        };
        let body = body::read(request.client, request.body, UNUSED_BYTES_MAX, unused).await?;
        if self.is_harmless(request, &body.bytes) { Ok(()) } else { Err(unused()) }
    }

    /// Whether ignoring `body` leaves the meaning of the request unchanged.
    pub fn is_harmless(self, request: &ApiRequest<'_>, body: &[u8]) -> bool {
        let path_id = request.pattern.argument(request.uri.path(), "id");
        let is_in_url = |name: &[u8], value: &[u8]| {
            let is_in_path = matches!(name, b"lease" | b"id") && path_id.is_some_and(|id| id.as_bytes() == value);
            is_in_path || request.parameters.contains(name, value)
        };
        fields(body).iter().all(|(name, value)| match value {
            Some(value) => is_in_url(name, value),
            None => self == BodyRule::NoParameters || is_in_url(name, b""),
        })
    }
}

/// Returns the names and values of a JSON object, or else those of a form. Any other text is a name
/// without a value.
fn fields(body: &[u8]) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let body = decode_body(body);
    let mut fields = Vec::new();
    match serde_json::from_slice(&body) {
        Ok(Value::Object(object)) => {
            for (name, value) in object {
                let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                fields.push((name.into_bytes(), Some(value.into_bytes())));
            }
        }
        // Some libraries send these for a request without a body.
        Ok(Value::Null) => {}
        Ok(Value::String(text)) if text.is_empty() => {}
        Ok(Value::Array(items)) if items.is_empty() => {}
        Ok(_) | Err(_) => {
            for pair in String::from_utf8_lossy(&body).trim().split('&').filter(|pair| !pair.is_empty()) {
                let (name, value) = pair.split_once('=').map_or((pair, None), |(name, value)| (name, Some(value)));
                fields.push((decode(name).into_owned(), value.map(|value| decode(value).into_owned())));
            }
        }
    }
    fields
}
