//! The headers that change what a request means.
//!
//! A handler takes the conditions that it obeys. Then [`Headers::end`] refuses the others, so that
//! none is ever ignored.

use hyper::header::{ACCEPT, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, StatusCode};

use super::reply::ApiError;
use raftkv_kv::{Compare, KeyRange, Operand, Relation};

/// Longest `Idempotency-Key`, in bytes.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The headers that have a meaning here. The rest of the map is used for the answer.
#[derive(Debug, Default)]
pub struct Headers {
    pub accept: Option<HeaderValue>,
    pub last_event_id: Option<HeaderValue>,
    /// The ETags that the client of a read has already: `If-None-Match`.
    known: Option<HeaderValue>,
    conditions: Vec<(HeaderName, HeaderValue)>,
    is_read: bool,
}

/// What a write of a key depends on.
#[derive(Debug, Default)]
pub struct When<'k> {
    pub compares: Vec<Compare<'k>>,
    /// The client's ID of a write that may come twice.
    pub once: Option<Vec<u8>>,
}

impl When<'_> {
    pub fn is_always(&self) -> bool {
        self.compares.is_empty() && self.once.is_none()
    }
}

impl Headers {
    pub fn take(method: &Method, headers: &mut HeaderMap) -> Self {
        let is_read = is_read(method);
        let conditions = headers.iter().filter(|(name, value)| is_condition(name, value, is_read));
        Headers {
            conditions: conditions.map(|(name, value)| (name.clone(), value.clone())).collect(),
            known: headers.remove(IF_NONE_MATCH).filter(|_| is_read),
            accept: headers.remove(ACCEPT),
            last_event_id: headers.remove(&LAST_EVENT_ID),
            is_read,
        }
    }

    /// Returns whether the client of a read has the value with this ETag.
    pub fn know(&self, revision: u64) -> bool {
        let known = self.known.as_ref().and_then(|known| known.to_str().ok()).unwrap_or_default();
        known.trim() == "*" || known.split(',').any(|tag| parse_tag(tag) == Some(revision))
    }

    /// Returns whether the request has an `Idempotency-Key`.
    pub fn may_repeat(&self) -> bool {
        self.conditions.iter().any(|(name, _)| *name == IDEMPOTENCY_KEY)
    }

    /// Takes all conditions that a write of `key` can have.
    pub fn when<'k>(&mut self, key: &'k [u8]) -> Result<When<'k>, ApiError> {
        let mut compares = Vec::new();
        for (name, same, other) in
            [(IF_MATCH, Relation::Equal, Relation::NotEqual), (IF_NONE_MATCH, Relation::NotEqual, Relation::Equal)]
        {
            let Some(value) = self.condition(&name) else { continue };
            let text = value.to_str().unwrap_or_default().trim();
            let (relation, operand) = match parse_tag(text) {
                Some(revision) => (same, Operand::ModRevision(revision)),
                // Any version of the key. A missing one has version 0.
                None if text == "*" => (other, Operand::Version(0)),
                None => {
                    let reason =
                        "not applied: If-Match and If-None-Match take * or one ETag of this key, such as \"7\"";
                    return Err(ApiError::bad_request(reason));
                }
            };
            compares.push(Compare { keys: KeyRange::One(key.into()), relation, operand });
        }
        Ok(When { compares, once: self.once()? })
    }

    /// Takes the client's ID of a write that may come twice.
    pub fn once(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
        match self.condition(&IDEMPOTENCY_KEY) {
            None => Ok(None),
            Some(id)
                if (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&id.len())
                    && id.as_bytes().iter().all(u8::is_ascii_graphic) =>
            {
                Ok(Some(id.as_bytes().to_vec()))
            }
            Some(_) => Err(ApiError::bad_request(format!(
                "not applied: an Idempotency-Key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters"
            ))),
        }
    }

    fn condition(&mut self, name: &HeaderName) -> Option<HeaderValue> {
        let header = self.conditions.iter().position(|(other, _)| other == name)?;
        Some(self.conditions.swap_remove(header).1)
    }

    /// Refuses the conditions that were not taken.
    pub fn end(&self) -> Result<(), ApiError> {
        let Some((name, _)) = self.conditions.first() else { return Ok(()) };
        let outcome = if self.is_read { "not read" } else { "not applied" };
        let status = if *name == "expect" { StatusCode::EXPECTATION_FAILED } else { StatusCode::BAD_REQUEST };
        let reason = format!("{outcome}: this request cannot obey the header {name}, or has it twice; leave it out");
        Err(ApiError::new(status, reason))
    }
}

pub fn is_read(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// Returns whether a client relies on the server to obey this header.
fn is_condition(name: &HeaderName, value: &HeaderValue, is_read: bool) -> bool {
    match name.as_str() {
        // A read may answer with the whole value instead, and its status says so.
        "if-none-match" | "if-modified-since" | "if-range" | "range" => !is_read,
        "idempotency-key" | "content-range" | "if" => !is_read,
        "expect" => !is_read && !value.as_bytes().eq_ignore_ascii_case(b"100-continue"),
        name => name.starts_with("if-"),
    }
}

/// Reads an ETag, which is never 0. Proxies mark it as weak when they compress an answer.
fn parse_tag(tag: &str) -> Option<u64> {
    let tag = tag.trim();
    let tag = tag.strip_prefix("W/").unwrap_or(tag);
    tag.strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .unwrap_or(tag)
        .parse()
        .ok()
        .filter(|revision| *revision > 0)
}
