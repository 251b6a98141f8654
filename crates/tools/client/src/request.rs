//! Builds the client's requests, and converts error responses into [`Error`]s.

use std::fmt::{Display, Write};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ETAG, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use raftkv_json_types::{ErrorCode, Problem, Range, StatedOutcome};
use raftkv_tls::HandshakeFailure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Reason};

/// A request before it is sent. It lacks `Debug`, because its body may hold a password.
#[derive(Default)]
pub(crate) struct ClientRequest {
    pub method: Method,
    /// The path and the query.
    pub target: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// Whether the request may change the store, so that a lost response leaves its outcome
    /// unknown.
    writes: bool,
    pub repetition: Repetition,
    /// Whether a member without a leader may reject the request early.
    pub needs_leader: bool,
    /// How long the member may hold back its response on purpose, as in the wait for a lock.
    pub wait: Duration,
}

/// What happens if the cluster gets a request twice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Repetition {
    /// The second copy does no harm, but may have another result.
    #[default]
    Harmless,
    /// The cluster recognizes the second copy by its `Idempotency-Key`, and repeats the result.
    Recognized,
    /// The write could be applied twice. It is sent again only if it was definitely not applied.
    Forbidden,
}

/// A successful response.
#[derive(Debug)]
pub(crate) struct ClientResponse {
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl ClientResponse {
    /// Returns the revision of the key from `ETag`, or 0 without that header.
    pub fn revision(&self) -> u64 {
        let etag = self.headers.get(ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default();
        etag.trim_matches('"').parse().unwrap_or(0)
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| Error::unexpected(&error.to_string()))
    }
}

impl ClientRequest {
    pub fn new(method: Method, path: &str) -> Self {
        let writes = method != Method::GET;
        let target = path.to_owned();
        ClientRequest {
            method,
            target,
            writes,
            repetition: if writes { Repetition::Recognized } else { Repetition::Harmless },
            needs_leader: true,
            ..ClientRequest::default()
        }
    }

    pub fn key(method: Method, key: &[u8]) -> Self {
        ClientRequest::new(method, &format!("/v1/kv/{}", encode(key)))
    }

    pub fn parameter(mut self, name: &str, value: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        write!(self.target, "{separator}{name}={}", encode(value)).expect("writing to a String succeeds");
        self
    }

    /// Adds a parameter if it has a value.
    pub fn optional(self, name: &str, value: Option<&str>) -> Self {
        match value {
            Some(value) => self.parameter(name, value),
            None => self,
        }
    }

    pub fn consistency(self, consistency: &str) -> Self {
        ClientRequest { needs_leader: consistency != "stale", ..self.parameter("consistency", consistency) }
    }

    pub fn range(mut self, range: &Range) -> Self {
        for field in range.fields() {
            self = self.parameter(field.name, field.bytes);
        }
        self
    }

    pub fn header(mut self, name: HeaderName, value: &str) -> Self {
        self.headers.insert(name, HeaderValue::from_str(value).expect("the value is plain text"));
        self
    }

    pub fn body(self, body: Bytes) -> Self {
        ClientRequest { body, ..self }
    }

    pub fn json(self, body: &impl Serialize) -> Self {
        self.body(serde_json::to_vec(body).expect("requests serialize to JSON").into())
    }

    /// Makes this a write that the cluster never gets twice.
    pub fn without_idempotency_key(self) -> Self {
        ClientRequest { repetition: Repetition::Forbidden, ..self }
    }

    /// Treats the request like a read, although its method is not GET: it is safe to repeat, and a
    /// lost response gives `Error::NotApplied`.
    pub fn reads(self) -> Self {
        ClientRequest { writes: false, repetition: Repetition::Harmless, ..self }
    }

    /// Returns the error for a request that the member did not get.
    pub fn not_sent(&self, why: impl Into<Reason>) -> Error {
        let outcome = if self.writes { StatedOutcome::NotApplied } else { StatedOutcome::NotRead };
        Error::NotApplied(why.into().stating(outcome))
    }

    /// Returns the error for a request that the member may have received, but did not respond to.
    pub fn lost(&self, why: impl Into<Reason>) -> Error {
        if self.writes { Error::Unknown(why.into()) } else { self.not_sent(why) }
    }
}

/// Percent-encodes a part of a URL.
pub(crate) fn encode(part: &(impl AsRef<[u8]> + ?Sized)) -> impl Display {
    percent_encode(part.as_ref(), NON_ALPHANUMERIC)
}

/// Returns the error code of a response. Only raftkv itself sends one, and a proxy does not.
pub(crate) fn error_code(headers: &HeaderMap) -> Option<&str> {
    headers.get("x-error-code")?.to_str().ok()
}

/// The JSON of an error response.
#[derive(Deserialize)]
#[serde(untagged)]
enum ErrorBody {
    Native(Problem),
    Etcd { message: String },
}

/// Converts an error response into an [`Error`].
pub(crate) fn to_error(request: &ClientRequest, status: StatusCode, code: Option<&str>, body: &[u8]) -> Error {
    let why = match serde_json::from_slice(body) {
        Ok(ErrorBody::Native(Problem { detail, reason: Some(rest), .. })) => Reason::with_outcome(detail, rest, code),
        Ok(ErrorBody::Native(Problem { detail: message, .. }) | ErrorBody::Etcd { message }) => {
            Reason::new(message, code)
        }
        Err(_) => Reason::new(String::from_utf8_lossy(body).trim(), code),
    };

    let known = code.and_then(|code| code.parse().ok());
    // A 5xx without an error code comes from a proxy, perhaps after the member applied the write.
    let may_be_applied = request.writes && (code.is_none() || known == Some(ErrorCode::OutcomeUnknown));
    match status {
        // Replace the server's message. It only advises `https://`, but the client also needs the
        // CA.
        StatusCode::BAD_REQUEST if known == Some(ErrorCode::TlsRequired) => {
            Error::Handshake(HandshakeFailure::TlsRequired, Reason::new("this port requires TLS", code))
        }
        StatusCode::UNAUTHORIZED => Error::Unauthenticated(why),
        StatusCode::FORBIDDEN => Error::Forbidden(why),
        StatusCode::NOT_FOUND if known == Some(ErrorCode::NotFound) => Error::NotFound(why),
        StatusCode::NOT_FOUND => Error::Rejected(Reason::new(
            "this is not a client port of raftkv (unknown path); check that the endpoint is a client URL, not a peer \
             URL from --cluster",
            code,
        )),
        StatusCode::CONFLICT if known == Some(ErrorCode::Locked) => Error::Condition(why),
        StatusCode::GONE if known == Some(ErrorCode::Compacted) => Error::Compacted(why),
        StatusCode::PRECONDITION_FAILED => Error::Condition(why),
        _ if status.is_server_error() && may_be_applied => Error::Unknown(why),
        // A retry may succeed.
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => Error::NotApplied(why),
        _ if status.is_server_error() => Error::NotApplied(why),
        _ => Error::Rejected(why),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_keeps_the_code_of_the_server() {
        let write = ClientRequest::key(Method::PUT, b"k");
        let responses = [
            (StatusCode::BAD_REQUEST, Some("tls_required")),
            (StatusCode::NOT_FOUND, Some("not_found")),
            (StatusCode::PAYLOAD_TOO_LARGE, Some("too_large")),
            (StatusCode::GATEWAY_TIMEOUT, Some("outcome_unknown")),
            (StatusCode::INSUFFICIENT_STORAGE, Some("storage_full")),
            (StatusCode::BAD_GATEWAY, None),
        ];
        for (status, code) in responses {
            assert_eq!(to_error(&write, status, code, b"the reason").code(), code);
        }
    }

    /// A member states the outcome itself, and a proxy does not.
    #[test]
    fn unknown_outcome_is_stated_once() {
        let write = ClientRequest::key(Method::PUT, b"k");
        let problem = r#"{"code":"outcome_unknown","detail":"outcome unknown: timed out","reason":"timed out",
            "retryable":true,"status":504,"title":"","type":"about:blank"}"#;
        for (code, body) in [(Some("outcome_unknown"), problem), (None, "timed out")] {
            let error = to_error(&write, StatusCode::GATEWAY_TIMEOUT, code, body.as_bytes());
            assert_eq!(error.to_string(), "outcome unknown: timed out", "{body}");
        }
    }

    #[test]
    fn connection_error_keeps_its_parts() {
        let error = ClientRequest::key(Method::GET, b"k").not_sent(Reason::at("http://a", "refused"));
        let reason = error.reason().unwrap();
        assert_eq!(
            [reason, reason.without_outcome(), reason.without_endpoint()],
            ["not read: http://a: refused", "http://a: refused", "refused"]
        );
    }

    #[test]
    fn server_error_is_unknown_unless_it_says_otherwise() {
        let write = ClientRequest::key(Method::PUT, b"k");
        let read = ClientRequest::key(Method::GET, b"k");
        for status in [500, 502, 503, 504, 507, 520].map(|status| StatusCode::from_u16(status).unwrap()) {
            assert!(matches!(to_error(&write, status, None, b"<h1>Bad Gateway</h1>"), Error::Unknown(_)), "{status}");
            assert!(matches!(to_error(&read, status, None, b"<h1>Bad Gateway</h1>"), Error::NotApplied(_)), "{status}");
            assert!(matches!(to_error(&write, status, Some("unavailable"), b""), Error::NotApplied(_)), "{status}");
            assert!(matches!(to_error(&write, status, Some("outcome_unknown"), b""), Error::Unknown(_)), "{status}");
        }
    }
}
