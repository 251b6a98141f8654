//! The headers that change what a request means.
//!
//! A *condition* is a header that the client relies on, such as `If-Match` or `Idempotency-Key`. Each
//! endpoint lists the conditions that it supports. [`Headers::check_conditions`] rejects the others,
//! so that none is silently ignored.

use hyper::header::{self, ACCEPT, HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use raftkv_front_end::http::error::ApiError;
use raftkv_json_types::StatedOutcome;
use raftkv_store::{Compare, KeyRange, Operand, Relation};

/// Longest `Idempotency-Key`, in bytes.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// The version that the store compares for a key that does not exist.
const MISSING_KEY_VERSION: u64 = 0;

pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
pub const IF_MATCH: &str = "if-match";
const IF_NONE_MATCH: &str = "if-none-match";

/// The conditions that [`Headers::preconditions`] reads.
pub const PRECONDITIONS: &[&str] = &[IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY];

static X_LEADER_TIMEOUT: HeaderName = HeaderName::from_static("x-leader-timeout");
static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// The headers that handlers use. The header map itself is reused for the response.
#[derive(Debug, Default)]
pub struct Headers {
    pub accept: Option<HeaderValue>,
    pub host: Option<HeaderValue>,
    pub last_event_id: Option<HeaderValue>,
    pub leader_timeout: Option<HeaderValue>,
    /// A read's `If-None-Match`: the ETags that the client has cached.
    cached_etags: Option<HeaderValue>,
    conditions: Vec<(HeaderName, HeaderValue)>,
    is_read: bool,
}

/// The preconditions for writing a key.
#[derive(Debug, Default)]
pub struct Preconditions<'k> {
    /// The compares that must all hold.
    pub compares: Vec<Compare<'k>>,
    /// The compares of which one must fail, if there are any. They express an `If-Match` with
    /// several ETags, because a transaction has no "or": each says that the key lacks one ETag.
    pub mismatches: Vec<Compare<'k>>,
    pub idempotency_key: Option<&'k [u8]>,
}

impl Preconditions<'_> {
    pub fn is_unconditional(&self) -> bool {
        self.compares.is_empty() && self.mismatches.is_empty() && self.idempotency_key.is_none()
    }
}

impl Headers {
    pub fn take(method: &Method, headers: &mut HeaderMap) -> Self {
        let is_read = is_read(method);
        let conditions = headers.iter().filter(|(name, value)| is_condition(name, value, is_read));
        Headers {
            conditions: conditions.map(|(name, value)| (name.clone(), value.clone())).collect(),
            cached_etags: if is_read { headers.remove(header::IF_NONE_MATCH) } else { None },
            accept: headers.remove(ACCEPT),
            host: headers.remove(HOST),
            // A client that has not received an event yet may send an empty ID.
            last_event_id: headers.remove(&LAST_EVENT_ID).filter(|id| !id.is_empty()),
            leader_timeout: headers.remove(&X_LEADER_TIMEOUT),
            is_read,
        }
    }

    /// Returns whether the `Accept` header contains `media_type`.
    pub fn accepts(&self, media_type: &str) -> bool {
        accepts(self.accept.as_ref(), media_type)
    }

    /// Returns whether the client has cached the value with this ETag.
    pub fn has_etag(&self, revision: u64) -> bool {
        let Some(cached_etags) = self.cached_etags.as_ref().and_then(|header| header.to_str().ok()) else {
            return false;
        };
        cached_etags.trim() == "*" || cached_etags.split(',').any(|tag| parse_etag(tag) == Some(revision))
    }

    /// Rejects a condition that is not among the `accepted` ones or is duplicated, and an invalid
    /// `Idempotency-Key`.
    pub fn check_conditions(&self, accepted: &[&str]) -> Result<(), ApiError> {
        for (index, (name, value)) in self.conditions.iter().enumerate() {
            if !accepted.contains(&name.as_str()) {
                return Err(self.unsupported(name.as_str()));
            }
            if self.conditions[..index].iter().any(|(earlier, _)| earlier == name) {
                return Err(self.refusal(name.as_str(), "duplicated").advise("; send it once"));
            }
            if name.as_str() == IDEMPOTENCY_KEY {
                check_idempotency_key(value.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns the preconditions for writing `key`.
    pub fn preconditions<'k>(&'k self, key: &'k [u8]) -> Result<Preconditions<'k>, ApiError> {
        let compare = |relation, operand| Compare { keys: KeyRange::One(key.into()), relation, operand };
        let differs = |revision| compare(Relation::NotEqual, Operand::ModRevision(revision));
        let mut compares = Vec::new();
        let mut mismatches = Vec::new();
        if let Some(header) = self.condition(IF_MATCH) {
            match EtagPattern::parse(header)? {
                EtagPattern::Any => compares.push(compare(Relation::NotEqual, Operand::Version(MISSING_KEY_VERSION))),
                EtagPattern::Revisions(revisions) => match revisions[..] {
                    [revision] => compares.push(compare(Relation::Equal, Operand::ModRevision(revision))),
                    _ => mismatches.extend(revisions.into_iter().map(differs)),
                },
            }
        }
        if let Some(header) = self.condition(IF_NONE_MATCH) {
            match EtagPattern::parse(header)? {
                EtagPattern::Any => compares.push(compare(Relation::Equal, Operand::Version(MISSING_KEY_VERSION))),
                EtagPattern::Revisions(revisions) => compares.extend(revisions.into_iter().map(differs)),
            }
        }
        Ok(Preconditions { compares, mismatches, idempotency_key: self.idempotency_key() })
    }

    pub fn idempotency_key(&self) -> Option<&[u8]> {
        self.condition(IDEMPOTENCY_KEY).map(HeaderValue::as_bytes)
    }

    /// Returns whether the request has `If-Match: *`, for a resource without ETags.
    pub fn must_exist(&self) -> Result<bool, ApiError> {
        match self.condition(IF_MATCH) {
            Some(value) if value != "*" => Err(self.unsupported(IF_MATCH)),
            value => Ok(value.is_some()),
        }
    }

    fn condition(&self, name: &str) -> Option<&HeaderValue> {
        self.conditions.iter().find(|(other, _)| other.as_str() == name).map(|(_, value)| value)
    }

    fn unsupported(&self, name: &str) -> ApiError {
        self.refusal(name, "unsupported for this request").advise("; omit it")
    }

    fn refusal(&self, name: &str, why: &str) -> ApiError {
        let outcome = if self.is_read { StatedOutcome::NotRead } else { StatedOutcome::NotApplied };
        let reason = format!("the header {name} is {why}");
        let error = match name {
            "expect" => ApiError::rejected(StatusCode::EXPECTATION_FAILED, reason),
            _ => ApiError::bad_request(reason),
        };
        error.stating(outcome)
    }
}

fn check_idempotency_key(key: &[u8]) -> Result<(), ApiError> {
    if (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic) {
        return Ok(());
    }
    let reason = format!("an Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters");
    Err(ApiError::bad_request(reason).not_applied())
}

/// The value of `If-Match` or `If-None-Match` in a write.
enum EtagPattern {
    /// `*`, which matches if the key exists.
    Any,
    /// One or more ETags, which match if the last write of the key had one of these revisions.
    Revisions(Vec<u64>),
}

impl EtagPattern {
    fn parse(header: &HeaderValue) -> Result<Self, ApiError> {
        let text = header.to_str().unwrap_or_default().trim();
        if text == "*" {
            return Ok(EtagPattern::Any);
        }
        let Some(revisions) = text.split(',').map(parse_etag).collect() else {
            let reason = "If-Match and If-None-Match accept * or ETags of this key, such as \"7\"";
            return Err(ApiError::bad_request(reason).not_applied());
        };
        Ok(EtagPattern::Revisions(revisions))
    }
}

/// Returns whether the value of an `Accept` header contains `media_type`.
pub fn accepts(accept: Option<&HeaderValue>, media_type: &str) -> bool {
    accept.is_some_and(|accept| accept.to_str().is_ok_and(|accept| accept.contains(media_type)))
}

pub fn is_read(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

/// Returns whether a client relies on the server to honor this header.
fn is_condition(name: &HeaderName, value: &HeaderValue, is_read: bool) -> bool {
    match name.as_str() {
        // A read may ignore these and return the whole value, as its status then shows.
        "if-none-match" | "if-modified-since" | "if-range" | "range" => !is_read,
        // These matter only for a write. `If` is the precondition header of WebDAV.
        "idempotency-key" | "content-range" | "if" => !is_read,
        "expect" => !is_read && !value.as_bytes().eq_ignore_ascii_case(b"100-continue"),
        name => name.starts_with("if-"),
    }
}

/// Returns the revision in an ETag, which is never 0. A weak ETag such as `W/"7"` counts too,
/// because proxies add that prefix when they compress a response.
fn parse_etag(tag: &str) -> Option<u64> {
    let tag = tag.trim();
    let tag = tag.strip_prefix("W/").unwrap_or(tag);
    let unquoted = tag.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let revision = unquoted.unwrap_or(tag).parse().ok()?;
    (revision > 0).then_some(revision)
}
