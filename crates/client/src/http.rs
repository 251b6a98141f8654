//! Sends requests, with retries and failover between members.

use std::fmt::Write;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{ETAG, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, StatusCode, Uri};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::rt::TokioExecutor;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use crate::types::Range;

/// The server keeps a write's result for 60 s, so retries must stop after half of that.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Pause after each member was tried once.
const PAUSE: Duration = Duration::from_millis(100);
/// How long to wait for a connection before trying the next member.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for all addresses of one host name together. A lost packet costs 1 s.
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is not a valid endpoint; use a URL like http://127.0.0.1:9121")]
    InvalidEndpoint(String),
    #[error("{0}")]
    NotFound(String),
    /// The condition did not hold. Nothing was changed.
    #[error("{0}")]
    Condition(String),
    /// The server rejected the request. Nothing was changed.
    #[error("{0}")]
    Rejected(String),
    /// No member could serve the request. Nothing was changed.
    #[error("{0}")]
    NotApplied(String),
    /// The write may have been applied, or may still be.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

impl Error {
    pub(crate) fn unexpected(what: &str) -> Self {
        Error::Unknown(format!("unexpected response from the server: {what}"))
    }
}

/// A client for one cluster. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    http: legacy::Client<HttpConnector, Full<Bytes>>,
    endpoints: std::sync::Arc<[String]>,
    /// The member that responded last.
    current: std::sync::Arc<AtomicUsize>,
    timeout: Duration,
    on_retry: fn(&Error),
}

/// A request before it is sent.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    method: Method,
    target: String,
    headers: HeaderMap,
    body: Bytes,
    writes: bool,
}

/// A successful response.
#[derive(Debug)]
pub(crate) struct Response {
    headers: HeaderMap,
    pub body: Bytes,
}

impl Response {
    /// Returns the revision of the key.
    pub fn revision(&self) -> u64 {
        let etag = self.headers.get(ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default();
        etag.trim_matches('"').parse().unwrap_or(0)
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| Error::unexpected(&error.to_string()))
    }
}

impl Request {
    pub fn new(method: Method, path: &str) -> Self {
        let writes = method != Method::GET;
        Request { method, target: path.to_owned(), headers: HeaderMap::new(), body: Bytes::new(), writes }
    }

    pub fn key(method: Method, key: &[u8]) -> Self {
        Request::new(method, &format!("/v1/kv/{}", percent_encode(key, NON_ALPHANUMERIC)))
    }

    pub fn parameter(mut self, name: &str, value: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        write!(self.target, "{separator}{name}={}", percent_encode(value.as_ref(), NON_ALPHANUMERIC))
            .expect("writing to a String succeeds");
        self
    }

    pub fn range(self, range: &Range) -> Self {
        match range {
            Range::Prefix(prefix) => self.parameter("prefix", prefix),
            Range::Between { start, end } => self.parameter("start", start).parameter("end", end),
        }
    }

    pub fn header(mut self, name: HeaderName, value: &str) -> Self {
        self.headers.insert(name, HeaderValue::from_str(value).expect("the value is plain text"));
        self
    }

    pub fn body(self, body: Bytes) -> Self {
        Request { body, ..self }
    }

    /// Marks the request as read-only, although its method is not GET.
    pub fn reads(self) -> Self {
        Request { writes: false, ..self }
    }

    /// The member did not get the request.
    pub fn not_sent(&self, why: &str) -> Error {
        Error::NotApplied(format!("{}: {why}", if self.writes { "not applied" } else { "not read" }))
    }

    /// The member may have received the request, but no response arrived.
    fn lost(&self, why: String) -> Error {
        if self.writes { Error::Unknown(why) } else { self.not_sent(&why) }
    }
}

impl Client {
    /// Returns a client for a cluster. `endpoints` is a comma-separated list of member URLs.
    pub fn new(endpoints: &str) -> Result<Self, Error> {
        let endpoints = endpoints.split(',').map(|endpoint| {
            let url = endpoint.trim();
            let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
            let url = url.trim_end_matches('/').to_owned();
            let is_valid = url
                .parse::<Uri>()
                .is_ok_and(|uri| uri.scheme_str() == Some("http") && uri.authority().is_some() && uri.path() == "/");
            if is_valid { Ok(url) } else { Err(Error::InvalidEndpoint(endpoint.to_owned())) }
        });
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(HOST_CONNECT_TIMEOUT));
        Ok(Client {
            http: legacy::Client::builder(TokioExecutor::new()).build(connector),
            endpoints: endpoints.collect::<Result<_, _>>()?,
            current: std::sync::Arc::default(),
            timeout: Duration::from_secs(10),
            on_retry: |_| {},
        })
    }

    /// Sets the request timeout, including retries. The maximum is 30 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Client { timeout: timeout.min(TIMEOUT_MAX), ..self }
    }

    /// Calls `callback` when all members have failed and the client keeps retrying, once per
    /// request or outage.
    pub fn on_retry(self, callback: fn(&Error)) -> Self {
        Client { on_retry: callback, ..self }
    }

    /// Reports the error after one failed attempt at each endpoint. `attempts` have failed in a
    /// row.
    pub(crate) fn report(&self, attempts: usize, error: &Error) {
        if attempts == self.endpoints.len() {
            (self.on_retry)(error);
        }
    }

    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Retries a request until a member serves it or the timeout expires.
    pub(crate) async fn send(&self, mut request: Request) -> Result<Response, Error> {
        let deadline = Instant::now() + self.timeout;
        // etcd's gateway has no idempotency keys.
        if request.writes && !request.target.starts_with("/v3/") {
            request.headers.insert(&IDEMPOTENCY_KEY, random_key()?);
        }
        let first = self.current();
        // A hung member must not use up the whole timeout.
        let share = self.timeout / self.endpoints.len() as u32;
        let (mut last, mut unknown) = (request.not_sent("request timed out"), None);
        for nth in 0.. {
            let at = (first + nth) % self.endpoints.len();
            let attempt_deadline = deadline.min(Instant::now() + share);
            let outcome = self.attempt(at, &request, self.connect_timeout(nth), attempt_deadline).await;
            match &outcome {
                Err(error @ (Error::NotApplied(_) | Error::Unknown(_))) if Instant::now() < deadline => {
                    self.report(nth + 1, error);
                }
                Err(Error::NotApplied(_) | Error::Unknown(_)) => {}
                _ => self.current.store(at, Ordering::Relaxed),
            }
            match outcome {
                Ok(response) => return Ok(response),
                Err(error @ Error::NotApplied(_)) => last = error,
                Err(Error::Unknown(why)) => unknown = Some(why),
                // The first attempt may have been applied by a member with different limits.
                Err(Error::Rejected(_)) if unknown.is_some() => break,
                Err(error) => return Err(error),
            }
            if (nth + 1) % self.endpoints.len() == 0 {
                sleep(PAUSE).await;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        // If one attempt may have been applied, the others do not matter.
        Err(unknown.map_or(last, Error::Unknown))
    }

    /// Sends a request once, to one member.
    pub(crate) async fn send_to(&self, endpoint: usize, request: Request) -> Result<Response, Error> {
        self.attempt(endpoint, &request, self.timeout, Instant::now() + self.timeout).await
    }

    /// Returns the member that responded last.
    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Returns the connect timeout after `failures` attempts. It doubles with each round, so that
    /// slow members are reached too.
    pub(crate) fn connect_timeout(&self, failures: usize) -> Duration {
        match self.endpoints.len() {
            1 => self.timeout,
            members => CONNECT_TIMEOUT * (1 << (failures / members).min(8)),
        }
    }

    async fn attempt(
        &self,
        endpoint: usize,
        request: &Request,
        connect_timeout: Duration,
        deadline: Instant,
    ) -> Result<Response, Error> {
        let connect_by = deadline.min(Instant::now() + connect_timeout);
        let response = async {
            let (headers, body) = self.open(endpoint, request, connect_by).await?;
            let body = body.collect().await.map_err(|error| request.lost(error.to_string()))?.to_bytes();
            Ok(Response { headers, body })
        };
        let late = || request.lost(format!("{}: request timed out", self.endpoints[endpoint]));
        timeout_at(deadline, response).await.unwrap_or_else(|_| Err(late()))
    }

    /// Sends a request and returns a successful response before its body arrives. Sends nothing
    /// unless a connection opens before `connect_by`.
    pub(crate) async fn open(
        &self,
        endpoint: usize,
        request: &Request,
        connect_by: Instant,
    ) -> Result<(HeaderMap, Incoming), Error> {
        let url = format!("{}{}", self.endpoints[endpoint], request.target);
        let mut sent = hyper::Request::new(Full::new(request.body.clone()));
        *sent.method_mut() = request.method.clone();
        *sent.uri_mut() = url.parse().map_err(|_| Error::Rejected(format!("{url:?} is not a valid URL")))?;
        *sent.headers_mut() = request.headers.clone();
        let connection = capture_connection(&mut sent);
        let mut response = pin!(self.http.request(sent));
        let response = match timeout_at(connect_by, &mut response).await {
            Ok(response) => response,
            Err(_) if connection.connection_metadata().is_some() => response.await,
            Err(_) => {
                return Err(request.not_sent(&format!("{}: connection timed out", self.endpoints[endpoint])));
            }
        };
        let response = response.map_err(|error| {
            let why = format!("{}: {}", self.endpoints[endpoint], reason(&error));
            if error.is_connect() { request.not_sent(&why) } else { request.lost(why) }
        })?;
        let (parts, body) = response.into_parts();
        if parts.status.is_success() {
            return Ok((parts.headers, body));
        }
        let body = body.collect().await.map_err(|error| request.lost(error.to_string()))?.to_bytes();
        Err(to_error(request, parts.status, &body))
    }
}

/// Converts an error response into an [`Error`].
fn to_error(request: &Request, status: StatusCode, body: &[u8]) -> Error {
    let problem: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    // etcd names the field `message`.
    let why = problem["detail"]
        .as_str()
        .or(problem["message"].as_str())
        .map_or_else(|| String::from_utf8_lossy(body).trim().to_owned(), str::to_owned);
    // A proxy may send any 5xx after the member has applied the write.
    let is_not_applied = problem["outcome"] == "not_applied" || why.starts_with("not applied: ");
    match status {
        StatusCode::NOT_FOUND => Error::NotFound(why),
        StatusCode::PRECONDITION_FAILED => Error::Condition(why),
        // `Error::Unknown` adds this prefix itself.
        _ if status.is_server_error() && request.writes && !is_not_applied => {
            Error::Unknown(why.trim_start_matches("outcome unknown: ").to_owned())
        }
        // A retry may succeed.
        _ if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT => Error::NotApplied(why),
        _ => Error::Rejected(why),
    }
}

/// Returns the root cause, which is the most specific.
fn reason(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

fn random_key() -> Result<HeaderValue, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| Error::NotApplied(format!("no random numbers: {error}")))?;
    let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(HeaderValue::from_str(&text).expect("digits are a header value"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_error_is_unknown_unless_it_says_otherwise() {
        let (write, read) = (Request::key(Method::PUT, b"k"), Request::key(Method::GET, b"k"));
        for status in [500, 502, 503, 504, 507, 520].map(|status| StatusCode::from_u16(status).unwrap()) {
            assert!(matches!(to_error(&write, status, b"<h1>Bad Gateway</h1>"), Error::Unknown(_)), "{status}");
            assert!(matches!(to_error(&read, status, b"<h1>Bad Gateway</h1>"), Error::NotApplied(_)), "{status}");
            for body in [r#"{"outcome":"not_applied"}"#, "not applied: too many connections; try again\n"] {
                assert!(matches!(to_error(&write, status, body.as_bytes()), Error::NotApplied(_)), "{status}");
            }
        }
    }

    #[test]
    fn endpoint_must_be_http_url() {
        let client = Client::new("http://a:1, b:2/,[::1]:3").unwrap();
        assert_eq!(client.endpoints(), ["http://a:1", "http://b:2", "http://[::1]:3"]);
        for invalid in ["", "a:1,", "https://a", "http://", "zzz://", "http://a/path"] {
            assert!(matches!(Client::new(invalid), Err(Error::InvalidEndpoint(_))), "{invalid}");
        }
    }
}
