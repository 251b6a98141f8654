//! The headers that change what a request means.
//!
//! A *condition* is a header that the client relies on, such as `If-Match` or `Idempotency-Key`. A
//! handler consumes the conditions that it supports. [`Headers::reject_unused`] then rejects the
//! others, so that none is silently ignored.

use hyper::header::{ACCEPT, HOST, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use raftkv_front_end::http::error::ApiError;
use raftkv_store::{Compare, KeyRange, Operand, Relation};

/// Longest `Idempotency-Key`, in bytes.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// The version that the store compares for a key that does not exist.
const MISSING_KEY_VERSION: u64 = 0;

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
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
    /// The conditions that no handler has consumed yet.
    conditions: Vec<(HeaderName, HeaderValue)>,
    is_read: bool,
}

/// The preconditions for writing a key.
#[derive(Debug, Default)]
pub struct Preconditions<'k> {
    pub compares: Vec<Compare<'k>>,
    pub idempotency_key: Option<Vec<u8>>,
}

impl Preconditions<'_> {
    pub fn is_unconditional(&self) -> bool {
        self.compares.is_empty() && self.idempotency_key.is_none()
    }
}

impl Headers {
    pub fn take(method: &Method, headers: &mut HeaderMap) -> Self {
        let is_read = is_read(method);
        let conditions = headers.iter().filter(|(name, value)| is_condition(name, value, is_read));
        Headers {
            conditions: conditions.map(|(name, value)| (name.clone(), value.clone())).collect(),
            cached_etags: if is_read { headers.remove(IF_NONE_MATCH) } else { None },
            accept: headers.remove(ACCEPT),
            host: headers.remove(HOST),
            last_event_id: headers.remove(&LAST_EVENT_ID),
            leader_timeout: headers.remove(&X_LEADER_TIMEOUT),
            is_read,
        }
    }

    /// Returns whether the `Accept` header contains `media_type`.
    pub fn accepts(&self, media_type: &str) -> bool {
        self.accept.as_ref().is_some_and(|accept| accept.to_str().is_ok_and(|accept| accept.contains(media_type)))
    }

    /// Returns whether the client has cached the value with this ETag.
    pub fn has_etag(&self, revision: u64) -> bool {
        let Some(cached_etags) = self.cached_etags.as_ref().and_then(|header| header.to_str().ok()) else {
            return false;
        };
        cached_etags.trim() == "*" || cached_etags.split(',').any(|tag| parse_etag(tag) == Some(revision))
    }

    /// Returns whether the request has an `Idempotency-Key`.
    pub fn is_idempotent(&self) -> bool {
        self.conditions.iter().any(|(name, _)| *name == IDEMPOTENCY_KEY)
    }

    /// Consumes the preconditions for writing `key`.
    pub fn preconditions<'k>(&mut self, key: &'k [u8]) -> Result<Preconditions<'k>, ApiError> {
        let mut compares = Vec::new();
        if let Some(header) = self.take_condition(&IF_MATCH) {
            let (relation, operand) = match EtagPattern::parse(&header)? {
                EtagPattern::Revision(revision) => (Relation::Equal, Operand::ModRevision(revision)),
                EtagPattern::Any => (Relation::NotEqual, Operand::Version(MISSING_KEY_VERSION)),
            };
            compares.push(Compare { keys: KeyRange::One(key.into()), relation, operand });
        }
        if let Some(header) = self.take_condition(&IF_NONE_MATCH) {
            let (relation, operand) = match EtagPattern::parse(&header)? {
                EtagPattern::Revision(revision) => (Relation::NotEqual, Operand::ModRevision(revision)),
                EtagPattern::Any => (Relation::Equal, Operand::Version(MISSING_KEY_VERSION)),
            };
            compares.push(Compare { keys: KeyRange::One(key.into()), relation, operand });
        }
        Ok(Preconditions { compares, idempotency_key: self.idempotency_key()? })
    }

    /// Consumes the `Idempotency-Key`.
    pub fn idempotency_key(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
        let Some(id) = self.take_condition(&IDEMPOTENCY_KEY) else { return Ok(None) };
        if (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&id.len()) && id.as_bytes().iter().all(u8::is_ascii_graphic) {
            return Ok(Some(id.as_bytes().to_vec()));
        }
        Err(ApiError::bad_request(format!(
            "not applied: an Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters"
        )))
    }

    /// Consumes `If-Match: *`, for a resource without ETags. Returns whether it was present.
    pub fn must_exist(&mut self) -> bool {
        self.conditions.extract_if(.., |(name, value)| *name == IF_MATCH && *value == "*").count() > 0
    }

    fn take_condition(&mut self, name: &HeaderName) -> Option<HeaderValue> {
        let index = self.conditions.iter().position(|(other, _)| other == name)?;
        Some(self.conditions.swap_remove(index).1)
    }

    /// Rejects the conditions that no handler consumed.
    pub fn reject_unused(&self) -> Result<(), ApiError> {
        let Some((name, _)) = self.conditions.first() else { return Ok(()) };
        let outcome = if self.is_read { "not read" } else { "not applied" };
        let status = if *name == "expect" { StatusCode::EXPECTATION_FAILED } else { StatusCode::BAD_REQUEST };
        let reason = format!("{outcome}: the header {name} is duplicated or unsupported for this request; omit it");
        Err(ApiError::new(status, reason))
    }
}

/// The value of `If-Match` or `If-None-Match` in a write.
enum EtagPattern {
    /// `*`, which matches if the key exists.
    Any,
    /// An ETag, which matches if the last write of the key had this revision.
    Revision(u64),
}

impl EtagPattern {
    fn parse(header: &HeaderValue) -> Result<Self, ApiError> {
        let text = header.to_str().unwrap_or_default().trim();
        if text == "*" {
            return Ok(EtagPattern::Any);
        }
        let Some(revision) = parse_etag(text) else {
            let reason = "not applied: If-Match and If-None-Match accept * or one ETag of this key, such as \"7\"";
            return Err(ApiError::bad_request(reason));
        };
        Ok(EtagPattern::Revision(revision))
    }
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
