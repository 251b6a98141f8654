//! Builds answers, and maps errors to statuses. An error says whether anything was applied, and what
//! to do.

use std::borrow::Cow;

use bytes::Bytes;
use http_body_util::channel::{Channel, Sender};
use http_body_util::{Either, Full};
use hyper::header::{self, HeaderName};
use hyper::http::HeaderValue;
use hyper::{HeaderMap, Response, StatusCode};

use super::HEADER_BYTES_MAX;
use crate::origin::OriginError as RefusedPage;
use raftkv_kv::{self as kv, ApplyError, ChangeFailure, Header, Rejection};

/// Most answers are there as a whole. Lists and watches can be longer than the memory.
pub type HttpResponse = Response<ResponseBody>;
pub type ResponseBody = Either<Full<Bytes>, Stream>;

/// A body that is written while it is sent.
pub type Stream = Channel<Bytes, Cut>;
pub type StreamSender = Sender<Bytes, Cut>;

/// Why the server ended a stream early. The client sees a broken connection.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Cut(pub &'static str);

pub const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
pub const CLOSE: HeaderValue = HeaderValue::from_static("close");
pub const BYTES: HeaderValue = HeaderValue::from_static("application/octet-stream");
pub const JSON: HeaderValue = HeaderValue::from_static("application/json");
const PROBLEM: HeaderValue = HeaderValue::from_static("application/problem+json");

const ANY: HeaderValue = HeaderValue::from_static("*");

static X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
static X_RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
static X_RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
static X_RAFT_REVISION: HeaderName = HeaderName::from_static("x-raft-revision");
static X_ABOUT_LENGTH: HeaderName = HeaderName::from_static("x-about-length");
static X_RAFT_LEADER: HeaderName = HeaderName::from_static("x-raft-leader");

/// Builds an answer in the header map of the request. hyper uses the map again, so no request
/// allocates one.
pub struct ResponseBuilder {
    headers: HeaderMap,
}

impl ResponseBuilder {
    pub fn new(mut headers: HeaderMap) -> Self {
        headers.clear();
        // Browsers must not show values as pages, and caches must not keep linearizable reads.
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        ResponseBuilder { headers }
    }

    /// Adds where the answer is true, and the leader that this member knows, 0 for none.
    pub fn raft(mut self, header: Header, leader: u64) -> Self {
        self.headers.insert(&X_RAFT_INDEX, number(header.index));
        self.headers.insert(&X_RAFT_TERM, number(header.term));
        if leader != 0 {
            self.headers.insert(&X_RAFT_LEADER, number(leader));
        }
        self
    }

    /// Adds the revision of the store.
    pub fn store_revision(mut self, revision: u64) -> Self {
        self.headers.insert(&X_RAFT_REVISION, number(revision));
        self
    }

    /// Adds the revision of a key's last write.
    pub fn revision(self, revision: u64) -> Self {
        self.with(header::ETAG, quoted_number(revision))
    }

    pub fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Lets a web page of another origin read the answer.
    pub fn readable_by(self, origin: HeaderValue) -> Self {
        self.with(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin).with(header::ACCESS_CONTROL_EXPOSE_HEADERS, ANY)
    }

    /// Answers a browser that asks whether such a page may send a request at all.
    pub fn preflight(self, origin: HeaderValue) -> HttpResponse {
        self.readable_by(origin)
            .with(header::ACCESS_CONTROL_ALLOW_METHODS, ANY)
            .with(header::ACCESS_CONTROL_ALLOW_HEADERS, ANY)
            .empty(StatusCode::NO_CONTENT)
    }

    pub fn empty(self, status: StatusCode) -> HttpResponse {
        self.send(status, Bytes::new())
    }

    pub fn content(self, status: StatusCode, kind: HeaderValue, content: impl Into<Bytes>) -> HttpResponse {
        self.with(header::CONTENT_TYPE, kind).send(status, content.into())
    }

    pub fn rejection(self, rejection: &ApiError) -> HttpResponse {
        self.reject(rejection, TEXT, rejection.line())
    }

    fn reject(self, rejection: &ApiError, kind: HeaderValue, content: String) -> HttpResponse {
        let mut reply = self;
        if let Some(allow) = rejection.allow {
            reply = reply.with(header::ALLOW, HeaderValue::from_static(allow));
        }
        if rejection.retries {
            reply = reply.with(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if rejection.closes {
            reply = reply.with(header::CONNECTION, CLOSE);
        }
        if let Some(revision) = rejection.revision {
            reply = reply.revision(revision);
        }
        reply.content(rejection.status, kind, content)
    }

    /// Returns an error as RFC 9457 describes it. `writes` says whether the request could change
    /// anything, and `may_repeat` whether it has an `Idempotency-Key`.
    pub fn problem(self, rejection: &ApiError, writes: bool, may_repeat: bool) -> HttpResponse {
        let status = rejection.status;
        let is_unknown = status == StatusCode::GATEWAY_TIMEOUT;
        let mut problem = serde_json::json!({
            "type": "about:blank",
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "code": rejection.code(),
            "detail": rejection.reason,
            "retryable": status == StatusCode::SERVICE_UNAVAILABLE || is_unknown && (may_repeat || !writes),
        });
        if writes {
            problem["outcome"] = if is_unknown { "unknown" } else { "not_applied" }.into();
        }
        self.reject(rejection, PROBLEM, format!("{problem}\n"))
    }

    /// Tells about how long a stream is, for progress bars.
    pub fn about_length(self, bytes: u64) -> Self {
        self.with(X_ABOUT_LENGTH.clone(), number(bytes))
    }

    /// Sends a body while it is written. Proxies must pass on each piece at once: nginx would collect
    /// them, and others would to compress them.
    pub fn stream(self, status: StatusCode, kind: HeaderValue, stream: Stream) -> HttpResponse {
        self.with(header::CONTENT_TYPE, kind)
            .with(header::CACHE_CONTROL, HeaderValue::from_static("no-store, no-transform"))
            .with(X_ACCEL_BUFFERING.clone(), HeaderValue::from_static("no"))
            .respond(status, Either::Right(stream))
    }

    fn send(self, status: StatusCode, content: Bytes) -> HttpResponse {
        self.respond(status, Either::Left(Full::new(content)))
    }

    fn respond(self, status: StatusCode, body: ResponseBody) -> HttpResponse {
        let mut answer = Response::new(body);
        *answer.status_mut() = status;
        *answer.headers_mut() = self.headers;
        answer
    }
}

/// Formats a number with one allocation. `HeaderValue::from` needs two.
fn number(number: u64) -> HeaderValue {
    HeaderValue::from_str(itoa::Buffer::new().format(number)).expect("digits are a header value")
}

fn quoted_number(number: u64) -> HeaderValue {
    let quoted = ["\"", itoa::Buffer::new().format(number), "\""].concat();
    HeaderValue::try_from(quoted).expect("digits in quotes are a header value")
}

/// Why a request was not served.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    /// One line, without its end.
    reason: Cow<'static, str>,
    /// A word for programs, if the status alone does not say enough.
    code: Option<&'static str>,
    /// The methods that are served.
    allow: Option<&'static str>,
    /// Whether the client should try again in a second.
    retries: bool,
    /// The present revision of the key.
    revision: Option<u64>,
    /// Where the refusal is true, if the service has refused.
    header: Option<Header>,
    closes: bool,
}

impl ApiError {
    pub fn new(status: StatusCode, reason: impl Into<Cow<'static, str>>) -> Self {
        ApiError {
            status,
            reason: reason.into(),
            code: None,
            allow: None,
            retries: false,
            revision: None,
            header: None,
            closes: false,
        }
    }

    /// The key is not as the client expects it. `revision` is its present one, if it exists.
    pub fn condition(revision: Option<u64>) -> Self {
        let reason = match revision {
            Some(revision) => {
                format!("not applied: the condition does not hold; the ETag of the key is \"{revision}\"")
            }
            None => "not applied: the key does not exist".to_owned(),
        };
        ApiError { revision, ..ApiError::new(StatusCode::PRECONDITION_FAILED, reason) }
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }

    pub fn header(self, header: Header) -> Self {
        ApiError { header: Some(header), ..self }
    }

    /// Returns where the refusal is true, if the service has refused.
    pub fn position(&self) -> Option<Header> {
        self.header
    }

    /// Returns a word for programs.
    fn code(&self) -> &'static str {
        if let Some(code) = self.code {
            return code;
        }
        match self.status {
            StatusCode::BAD_REQUEST => "invalid_request",
            StatusCode::FORBIDDEN => "forbidden",
            StatusCode::NOT_FOUND => "not_found",
            StatusCode::METHOD_NOT_ALLOWED => "method_not_allowed",
            StatusCode::REQUEST_TIMEOUT => "request_timeout",
            StatusCode::CONFLICT => "conflict",
            StatusCode::GONE => "compacted",
            StatusCode::PRECONDITION_FAILED => "condition_failed",
            StatusCode::PAYLOAD_TOO_LARGE => "too_large",
            StatusCode::URI_TOO_LONG => "key_too_long",
            StatusCode::UNPROCESSABLE_ENTITY => "idempotency_key_reused",
            StatusCode::SERVICE_UNAVAILABLE => "unavailable",
            StatusCode::GATEWAY_TIMEOUT => "outcome_unknown",
            StatusCode::INSUFFICIENT_STORAGE => "storage_full",
            _ => "refused",
        }
    }

    pub fn bad_request(reason: impl Into<Cow<'static, str>>) -> Self {
        ApiError::new(StatusCode::BAD_REQUEST, reason)
    }

    /// There is nothing under this path of `/v1`.
    pub fn no_path() -> Self {
        ApiError::new(StatusCode::NOT_FOUND, "there is no such path; /v1/openapi.json lists all")
    }

    pub fn method(allow: &'static str) -> Self {
        let mut rejection = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("only {allow} are served here"));
        rejection.allow = Some(allow);
        rejection
    }

    /// A web page sent the request, and may not use this server.
    pub fn page(refused: &RefusedPage) -> Self {
        let status = match refused {
            RefusedPage::ForeignPage(_) | RefusedPage::UnnamedPage => StatusCode::FORBIDDEN,
            RefusedPage::UnknownHost(_) => StatusCode::MISDIRECTED_REQUEST,
        };
        ApiError::new(status, format!("not applied: {refused}"))
    }

    pub fn large_headers() -> Self {
        let reason = format!("more than 100 headers, or more than {HEADER_BYTES_MAX} bytes of them");
        ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, reason)
    }

    pub fn too_many_connections() -> Self {
        let reason = "not applied: too many connections; try again";
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason).retry()
    }

    /// Tells the client to try again in a second.
    pub fn retry(mut self) -> Self {
        self.retries = true;
        self
    }

    /// The service has refused a write.
    pub fn write(refused: kv::Revisioned<kv::Error>) -> Self {
        ApiError::unwritten(refused.value).header(refused.header)
    }

    /// The service has refused a read.
    pub fn read(refused: kv::Revisioned<kv::Error>) -> Self {
        ApiError::unread(refused.value).header(refused.header)
    }

    /// Explains why a write was not done.
    pub fn unwritten(error: kv::Error) -> Self {
        let hint = match error {
            kv::Error::NotApplied(Rejection::NoLeader | Rejection::Busy) => "; try again",
            kv::Error::NotApplied(Rejection::Stopping | Rejection::Behind | Rejection::DiskHung) => {
                "; try another member"
            }
            kv::Error::NotApplied(Rejection::DiskFull) => {
                "; reads and deletes still work. Delete keys, then send POST /v1/compact?revision=N with the revision of \
                 the last delete: the history keeps deleted values until then"
            }
            kv::Error::Unknown => "; read the key before writing it again",
            kv::Error::NotApplied(Rejection::NotUnderstood { .. })
            | kv::Error::EmptyKey
            | kv::Error::KeyTooLong { .. }
            | kv::Error::ValueTooLarge { .. }
            | kv::Error::TxnTooLarge
            | kv::Error::StoreFull
            | kv::Error::TooManyLists
            | kv::Error::BackupRuns
            | kv::Error::AnotherCluster
            | kv::Error::Apply(_) => "",
        };
        // These errors say nothing about the outcome, because reads have them, too.
        let outcome = match error {
            kv::Error::StoreFull | kv::Error::NotApplied(_) | kv::Error::Unknown => "",
            _ => "not applied: ",
        };
        ApiError::of(error, format!("{outcome}{error}{hint}"))
    }

    /// Explains why a read was not answered.
    pub fn unread(error: kv::Error) -> Self {
        let reason = match error {
            kv::Error::NotApplied(rejection @ Rejection::NoLeader) => {
                format!(
                    "not read: {rejection}; try again, or read keys from this member's own state with \
                     ?consistency=stale"
                )
            }
            kv::Error::NotApplied(rejection) => format!("not read: {rejection}; try again"),
            kv::Error::TooManyLists => format!("not read: {error}; try again"),
            other => other.to_string(),
        };
        ApiError::of(error, reason)
    }

    /// A change of the membership was not made.
    pub fn change(refused: kv::Revisioned<ChangeFailure>) -> Self {
        let reason = refused.value.to_string();
        let rejection = match refused.value {
            ChangeFailure::Invalid(_) => ApiError::bad_request(reason),
            ChangeFailure::Conflict(_) => ApiError::new(StatusCode::CONFLICT, reason),
            ChangeFailure::Rejected(rejection) => ApiError::of(kv::Error::NotApplied(rejection), reason),
            ChangeFailure::Unknown => ApiError::of(kv::Error::Unknown, reason),
        };
        rejection.header(refused.header)
    }

    fn of(error: kv::Error, reason: String) -> Self {
        let mut rejection = ApiError::new(status(error), reason);
        if error == kv::Error::AnotherCluster {
            rejection.code = Some("another_store");
        }
        if rejection.status == StatusCode::SERVICE_UNAVAILABLE { rejection.retry() } else { rejection }
    }

    /// Closes the connection, because the rest of the request cannot be read.
    pub fn close(mut self) -> Self {
        self.closes = true;
        self
    }

    /// Returns the body.
    pub fn line(&self) -> String {
        format!("{}\n", self.reason)
    }

    /// Returns the whole answer, for a connection without a request.
    pub fn raw(&self) -> String {
        let line = self.line();
        let mut raw = format!(
            "HTTP/1.1 {}\r\ncontent-type: text/plain; charset=utf-8\r\nx-content-type-options: nosniff\r\n\
             cache-control: no-store\r\nconnection: close\r\ncontent-length: {}\r\n",
            self.status,
            line.len()
        );
        if self.retries {
            raw += "retry-after: 1\r\n";
        }
        raw + "\r\n" + &line
    }
}

fn status(error: kv::Error) -> StatusCode {
    match error {
        kv::Error::EmptyKey => StatusCode::BAD_REQUEST,
        kv::Error::KeyTooLong { .. } => StatusCode::URI_TOO_LONG,
        kv::Error::ValueTooLarge { .. } | kv::Error::TxnTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        kv::Error::AnotherCluster => StatusCode::GONE,
        kv::Error::Apply(refused) => match refused {
            ApplyError::LeaseNotFound(_) | ApplyError::KeyNotFound => StatusCode::NOT_FOUND,
            ApplyError::LeaseExists(_) | ApplyError::NotANumber | ApplyError::Overflow => StatusCode::CONFLICT,
            ApplyError::ValueTooLarge | ApplyError::ResultTooLarge | ApplyError::TooManyBytes => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            ApplyError::Compacted { .. } => StatusCode::GONE,
            ApplyError::FutureRevision { .. } => StatusCode::BAD_REQUEST,
            ApplyError::OtherCommand => StatusCode::UNPROCESSABLE_ENTITY,
            ApplyError::TooManyResults | ApplyError::TooManyLargeResults => StatusCode::SERVICE_UNAVAILABLE,
        },
        kv::Error::NotApplied(
            Rejection::NoLeader
            | Rejection::Busy
            | Rejection::Stopping
            | Rejection::Behind
            | Rejection::DiskHung
            | Rejection::NotUnderstood { .. },
        )
        | kv::Error::TooManyLists
        | kv::Error::BackupRuns => StatusCode::SERVICE_UNAVAILABLE,
        kv::Error::NotApplied(Rejection::DiskFull) | kv::Error::StoreFull => StatusCode::INSUFFICIENT_STORAGE,
        kv::Error::Unknown => StatusCode::GATEWAY_TIMEOUT,
    }
}
