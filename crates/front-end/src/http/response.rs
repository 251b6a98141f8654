//! Builds HTTP responses.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{BoxStream, Stream, StreamExt, TryStreamExt};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderName};
use hyper::http::HeaderValue;
use hyper::{HeaderMap, Response, StatusCode};
use raftkv_log::MemberId;
use raftkv_memory_budget::Account;
use raftkv_store::Header;

use super::error::{ApiError, PROBLEM, X_ERROR_CODE};

/// Memory for a chunk that waits for the client, besides its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 512;

pub type HttpResponse = Response<ResponseBody>;

/// A body: bytes that exist already, followed by frames that are produced as the client reads.
#[derive(Default)]
pub struct ResponseBody {
    pub first: Bytes,
    pub rest: Option<BoxStream<'static, Result<Frame<Bytes>, StreamAborted>>>,
}

/// Why the server ended a stream early. The client sees a broken connection.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StreamAborted(pub String);

impl ResponseBody {
    pub fn stream(chunks: impl Stream<Item = Result<Bytes, StreamAborted>> + Send + 'static) -> Self {
        ResponseBody { first: Bytes::new(), rest: Some(chunks.map_ok(Frame::data).boxed()) }
    }

    /// Charges each chunk that is longer than `free_bytes` to the account, until the client has
    /// read it.
    pub fn charged(self, account: &Account, free_bytes: usize) -> Self {
        let charge = move |account: &Account, chunk: Bytes| {
            if chunk.len() <= free_bytes {
                return chunk;
            }
            account.charge_unsent(chunk.len() + CHUNK_OVERHEAD_BYTES).attach(chunk)
        };
        let rest = self.rest.map(|rest| {
            let account = account.clone();
            rest.map_ok(move |frame| frame.map_data(|chunk| charge(&account, chunk))).boxed()
        });
        ResponseBody { first: charge(account, self.first), rest }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = StreamAborted;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        match &mut self.rest {
            Some(rest) => rest.poll_next_unpin(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_empty() && self.rest.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_none() { SizeHint::with_exact(self.first.len() as u64) } else { SizeHint::default() }
    }
}

pub const EVENTS: HeaderValue = HeaderValue::from_static("text/event-stream; charset=utf-8");
pub const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
pub const CLOSE: HeaderValue = HeaderValue::from_static("close");
pub const BYTES: HeaderValue = HeaderValue::from_static("application/octet-stream");
pub const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub const BEARER_CHALLENGE: HeaderValue = HeaderValue::from_static(r#"Bearer realm="raftkv""#);

/// Ends a stream of server-sent events, and tells the client to reconnect in a second. A browser's
/// `EventSource` gets this text instead of status 503, because it never reconnects after a 503.
pub const RECONNECT: &str = ": this member is unavailable\nretry: 1000\n\n";

const ANY: HeaderValue = HeaderValue::from_static("*");
/// Allows all request headers in CORS. `Authorization` is listed, because browsers exclude it from
/// the wildcard.
const ALL_HEADERS: HeaderValue = HeaderValue::from_static("*, authorization");
const CHALLENGE: HeaderValue = HeaderValue::from_static(r#"Basic realm="raftkv", charset="UTF-8""#);

static X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
static X_RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
static X_RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
static X_RAFT_REVISION: HeaderName = HeaderName::from_static("x-raft-revision");
static X_ESTIMATED_LENGTH: HeaderName = HeaderName::from_static("x-estimated-length");
static X_RAFT_LEADER: HeaderName = HeaderName::from_static("x-raft-leader");

/// Builds a response in the request's header map. hyper reuses the map, which saves an allocation.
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

    /// Adds the index and term of the result, and the leader's ID if it is known.
    pub fn raft(mut self, header: Header, leader: Option<MemberId>) -> Self {
        self.headers.insert(&X_RAFT_INDEX, number(header.index));
        self.headers.insert(&X_RAFT_TERM, number(header.term));
        if let Some(MemberId(leader)) = leader {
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

    /// Lets a cross-origin page read the response.
    pub fn readable_by(self, origin: HeaderValue) -> Self {
        self.with(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin).with(header::ACCESS_CONTROL_EXPOSE_HEADERS, ANY)
    }

    /// Responds to a CORS preflight request.
    pub fn preflight(self, origin: HeaderValue) -> HttpResponse {
        self.readable_by(origin)
            .with(header::ACCESS_CONTROL_ALLOW_METHODS, ANY)
            .with(header::ACCESS_CONTROL_ALLOW_HEADERS, ALL_HEADERS)
            .empty(StatusCode::NO_CONTENT)
    }

    pub fn empty(self, status: StatusCode) -> HttpResponse {
        self.respond(status, ResponseBody::default())
    }

    /// Responds to a HEAD request for a value.
    pub fn value_length(self, kind: HeaderValue, length: usize) -> HttpResponse {
        self.with(header::CONTENT_LENGTH, length.into()).with(header::CONTENT_TYPE, kind).empty(StatusCode::OK)
    }

    pub fn content(self, status: StatusCode, kind: HeaderValue, content: impl Into<Bytes>) -> HttpResponse {
        self.with(header::CONTENT_TYPE, kind).respond(status, ResponseBody { first: content.into(), rest: None })
    }

    /// Returns an error as one line of plain text. `problem` returns it as JSON.
    pub fn rejection(self, rejection: &ApiError) -> HttpResponse {
        self.reject(rejection, TEXT, rejection.line())
    }

    fn reject(self, rejection: &ApiError, kind: HeaderValue, content: String) -> HttpResponse {
        let mut builder = self.with(X_ERROR_CODE.clone(), HeaderValue::from_static(rejection.code.as_str()));
        if let Some(allow) = rejection.allow.as_deref() {
            builder = builder.with(header::ALLOW, allow.clone());
        }
        if rejection.status == StatusCode::UNAUTHORIZED {
            builder = builder.with(header::WWW_AUTHENTICATE, CHALLENGE);
        }
        if rejection.retries {
            builder = builder.with(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if rejection.closes {
            builder = builder.with(header::CONNECTION, CLOSE);
        }
        if let Some(revision) = rejection.revision {
            builder = builder.revision(revision);
        }
        let mut response = builder.content(rejection.status, kind, content);
        // For the metrics.
        if let Some(outcome) = rejection.service_outcome() {
            response.extensions_mut().insert(outcome);
        }
        response
    }

    /// Returns an error as JSON, see [`ApiError::problem`].
    pub fn problem(self, rejection: &ApiError, writes: bool, is_idempotent: bool) -> HttpResponse {
        self.reject(rejection, HeaderValue::from_static(PROBLEM), rejection.problem(writes, is_idempotent))
    }

    /// Adds a stream's estimated size, for progress bars.
    pub fn estimated_length(self, bytes: u64) -> Self {
        self.with(X_ESTIMATED_LENGTH.clone(), number(bytes))
    }

    /// Streams a body. The headers stop proxies from buffering the body. nginx buffers by default,
    /// and other proxies buffer in order to compress.
    pub fn stream(self, status: StatusCode, kind: HeaderValue, stream: ResponseBody) -> HttpResponse {
        self.with(header::CONTENT_TYPE, kind)
            .with(header::CACHE_CONTROL, HeaderValue::from_static("no-store, no-transform"))
            .with(X_ACCEL_BUFFERING.clone(), HeaderValue::from_static("no"))
            .respond(status, stream)
    }

    fn respond(self, status: StatusCode, body: ResponseBody) -> HttpResponse {
        let mut response = Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = self.headers;
        response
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
