//! Sends requests to one member after the other until one succeeds.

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

use crate::is_temporary;
use crate::types::Range;

/// The server keeps the answer to a write for 60 s. So a write must not be repeated for longer than
/// half of that.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Pause after each member was tried once.
const PAUSE: Duration = Duration::from_millis(100);
/// Time in which a connection must open before the next member is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Time to connect to all addresses of one host name. A lost packet costs 1 s.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(3);

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0:?} is no endpoint; use a URL like http://127.0.0.1:9121")]
    InvalidEndpoint(String),
    #[error("{0}")]
    NotFound(String),
    /// The key was not as the condition says. Nothing was changed.
    #[error("{0}")]
    Condition(String),
    /// The server does not accept the request. Nothing was changed.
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
        Error::Unknown(format!("the server sent an answer that this client does not understand: {what}"))
    }
}

/// A client of one cluster. Clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    http: legacy::Client<HttpConnector, Full<Bytes>>,
    endpoints: std::sync::Arc<[String]>,
    /// The member that answered last.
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

/// An answer with a status below 300.
#[derive(Debug)]
pub(crate) struct Answer {
    headers: HeaderMap,
    pub body: Bytes,
}

impl Answer {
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

    pub fn parameter(self, name: &str, value: &str) -> Self {
        self.bytes_parameter(name, value.as_bytes())
    }

    fn bytes_parameter(mut self, name: &str, value: &[u8]) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        write!(self.target, "{separator}{name}={}", percent_encode(value, NON_ALPHANUMERIC))
            .expect("writing to a String succeeds");
        self
    }

    pub fn range(self, range: &Range) -> Self {
        range.parameters().into_iter().fold(self, |request, (name, value)| request.bytes_parameter(name, value))
    }

    pub fn header(mut self, name: HeaderName, value: &str) -> Self {
        self.headers.insert(name, HeaderValue::from_str(value).expect("the value is plain text"));
        self
    }

    pub fn body(self, body: Bytes) -> Self {
        Request { body, ..self }
    }

    /// Says that the request changes nothing, although its method is not GET.
    pub fn reads(self) -> Self {
        Request { writes: false, ..self }
    }

    /// The member did not get the request.
    pub fn not_sent(&self, why: &str) -> Error {
        Error::NotApplied(format!("{}: {why}", if self.writes { "not applied" } else { "not read" }))
    }

    /// The member may have got the request, and its answer did not arrive.
    fn lost(&self, why: String) -> Error {
        if self.writes { Error::Unknown(why) } else { self.not_sent(&why) }
    }
}

impl Client {
    /// Returns a client for a cluster. `endpoints` are the URLs of some members, with commas between
    /// them.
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
        connector.set_connect_timeout(Some(CONNECT_TIME_MAX));
        Ok(Client {
            http: legacy::Client::builder(TokioExecutor::new()).build(connector),
            endpoints: endpoints.collect::<Result<_, _>>()?,
            current: std::sync::Arc::default(),
            timeout: Duration::from_secs(10),
            on_retry: |_| {},
        })
    }

    /// Sets the time for each request with all its repeats, at most 30 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Client { timeout: timeout.min(TIMEOUT_MAX), ..self }
    }

    /// Calls `tell` when all members have failed and the client goes on trying, once for each request
    /// or outage.
    pub fn on_retry(self, tell: fn(&Error)) -> Self {
        Client { on_retry: tell, ..self }
    }

    /// Reports the error after one failed attempt at each endpoint. `attempts` have failed in a row.
    pub(crate) fn report(&self, attempts: usize, error: &Error) {
        if attempts == self.endpoints.len() {
            (self.on_retry)(error);
        }
    }

    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Sends a request until a member answers it.
    pub(crate) async fn send(&self, mut request: Request) -> Result<Answer, Error> {
        let deadline = Instant::now() + self.timeout;
        if request.writes {
            request.headers.insert(&IDEMPOTENCY_KEY, random_key()?);
        }
        let first = self.current();
        // A member that hangs must not use up the time of the others.
        let share = self.timeout / self.endpoints.len() as u32;
        let (mut last, mut unknown) = (request.not_sent("no answer in time"), None);
        for nth in 0.. {
            let at = (first + nth) % self.endpoints.len();
            let deadline_of_member = deadline.min(Instant::now() + share);
            let outcome = self.attempt(at, &request, self.connect_timeout(nth), deadline_of_member).await;
            match &outcome {
                Err(error @ (Error::NotApplied(_) | Error::Unknown(_))) if Instant::now() < deadline => {
                    self.report(nth + 1, error);
                }
                Err(Error::NotApplied(_) | Error::Unknown(_)) => {}
                _ => self.current.store(at, Ordering::Relaxed),
            }
            match outcome {
                Ok(answer) => return Ok(answer),
                Err(error @ Error::NotApplied(_)) => last = error,
                Err(Error::Unknown(why)) => unknown = Some(why),
                // This member may have other limits than the one that has applied the first attempt.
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
    pub(crate) async fn send_to(&self, endpoint: usize, request: Request) -> Result<Answer, Error> {
        self.attempt(endpoint, &request, self.timeout, Instant::now() + self.timeout).await
    }

    /// Returns the member that answered last.
    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Returns the time in which a connection must open after this number of failed attempts. It
    /// doubles with each round, so that a slow member is reached as well.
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
    ) -> Result<Answer, Error> {
        let connect_by = deadline.min(Instant::now() + connect_timeout);
        let answer = async {
            let (status, headers, body) = self.open(endpoint, request, connect_by).await?;
            let body = body.collect().await.map_err(|error| request.lost(error.to_string()))?.to_bytes();
            check(status, &body)?;
            Ok(Answer { headers, body })
        };
        let late = || request.lost(format!("{}: no answer in time", self.endpoints[endpoint]));
        timeout_at(deadline, answer).await.unwrap_or_else(|_| Err(late()))
    }

    /// Sends a request and returns the answer before its body has arrived. Does not send it if no
    /// connection opens until `connect_by`.
    pub(crate) async fn open(
        &self,
        endpoint: usize,
        request: &Request,
        connect_by: Instant,
    ) -> Result<(StatusCode, HeaderMap, Incoming), Error> {
        let url = format!("{}{}", self.endpoints[endpoint], request.target);
        let mut sent = hyper::Request::new(Full::new(request.body.clone()));
        *sent.method_mut() = request.method.clone();
        *sent.uri_mut() = url.parse().map_err(|_| Error::Rejected(format!("{url:?} is no URL")))?;
        *sent.headers_mut() = request.headers.clone();
        let connection = capture_connection(&mut sent);
        let mut answer = pin!(self.http.request(sent));
        let answer = match timeout_at(connect_by, &mut answer).await {
            Ok(answer) => answer,
            Err(_) if connection.connection_metadata().is_some() => answer.await,
            Err(_) => {
                return Err(request.not_sent(&format!("{}: no connection in time", self.endpoints[endpoint])));
            }
        };
        let answer = answer.map_err(|error| {
            let why = format!("{}: {}", self.endpoints[endpoint], reason(&error));
            if error.is_connect() { request.not_sent(&why) } else { request.lost(why) }
        })?;
        let (parts, body) = answer.into_parts();
        Ok((parts.status, parts.headers, body))
    }
}

/// Returns the error that an answer describes, if any.
pub(crate) fn check(status: StatusCode, body: &[u8]) -> Result<(), Error> {
    if status.is_success() {
        return Ok(());
    }
    let problem: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    // etcd calls it a message.
    let why = problem["detail"]
        .as_str()
        .or(problem["message"].as_str())
        .map_or_else(|| String::from_utf8_lossy(body).trim().to_owned(), str::to_owned);
    Err(match status {
        StatusCode::NOT_FOUND => Error::NotFound(why),
        StatusCode::PRECONDITION_FAILED => Error::Condition(why),
        // The error says that itself.
        StatusCode::GATEWAY_TIMEOUT => Error::Unknown(why.trim_start_matches("outcome unknown: ").to_owned()),
        status if is_temporary(status) => Error::NotApplied(why),
        _ => Error::Rejected(why),
    })
}

/// Returns the innermost cause, which says most.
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
    fn endpoint_must_be_http_url() {
        let client = Client::new("http://a:1, b:2/,[::1]:3").unwrap();
        assert_eq!(client.endpoints(), ["http://a:1", "http://b:2", "http://[::1]:3"]);
        for invalid in ["", "a:1,", "https://a", "http://", "zzz://", "http://a/path"] {
            assert!(matches!(Client::new(invalid), Err(Error::InvalidEndpoint(_))), "{invalid}");
        }
    }
}
