//! The [`Client`]: its settings, and how it sends a request with retries and failover.
//!
//! The operations are in the other files, such as `keys.rs`. Each builds a [`ClientRequest`], and
//! most pass it to [`Client::send`].

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::capture_connection;
use raftkv_base::hex;
use raftkv_tls::{ClientConfig, ClientSettings, HandshakeFailure};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use crate::credentials::Credentials;
use crate::error::{Error, Reason};
use crate::pool::{Pool, is_https, is_loopback, parse_endpoints};
use crate::request::{ClientRequest, ClientResponse, error_code, to_error};
use crate::retry::{AttemptFailure, FailedAttempts, LastErrors};

/// The server recognizes a retried write for 60 s. Retries stop after half of that time, so that a
/// delayed retry is not applied twice.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Timeout for a request whose duration depends on the size of the store.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(3600);
/// Pause after each member was tried once.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// A retry starts only if at least this much time is left. With a short request timeout, the
/// minimum shrinks to an eighth of one endpoint's share of that timeout.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(500);

static X_LEADER_TIMEOUT: HeaderName = HeaderName::from_static("x-leader-timeout");
static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// A client for one cluster. Clones share their connections.
///
/// In the examples of its methods, `client` is connected to an empty store.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) pool: Pool,
    pub(crate) credentials: Option<Credentials>,
    endpoints: Arc<[String]>,
    /// The index of the endpoint that responded last. The next request starts there.
    current: Arc<AtomicUsize>,
    contact: Arc<Contact>,
    timeout: Duration,
    on_retry: RetryCallback,
}

/// Whether a client and its clones have tried to reach a server, and whether they have found one.
#[derive(Debug, Default)]
struct Contact {
    has_tried: AtomicBool,
    /// Whether a server was found. A failed TLS handshake or an open but silent connection counts.
    found_server: AtomicBool,
}

#[derive(Clone)]
struct RetryCallback(Arc<dyn Fn(&Error) + Send + Sync>);

impl fmt::Debug for RetryCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RetryCallback")
    }
}

impl Client {
    /// Returns a client for a cluster. `endpoints` is a comma-separated list of member URLs.
    ///
    /// For `https://`, the client trusts the system's CAs. A URL without a scheme means `http://`.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidEndpoint`] if a URL is invalid, or the list mixes `http://` and
    ///   `https://`.
    /// - [`Error::InvalidTls`] if the system's CAs are needed and cannot be loaded.
    pub fn new(endpoints: &str) -> Result<Self, Error> {
        Client::build(parse_endpoints(endpoints, "http")?, &ClientSettings::default())
    }

    /// Like [`Client::new`], with your own certificates. A URL without a scheme means `https://`.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidEndpoint`] as for [`Client::new`], and for `http://` if `tls` has a
    ///   secret, a CA or a certificate.
    /// - [`Error::InvalidTls`] if a certificate or a key cannot be read or used.
    pub fn with_tls(endpoints: &str, tls: &ClientSettings) -> Result<Self, Error> {
        let endpoints = parse_endpoints(endpoints, "https")?;
        if !is_https(&endpoints[0]) && (tls.secrets.is_some() || tls.ca.is_some() || tls.identity.is_some()) {
            return Err(Error::InvalidEndpoint(format!(
                "{} has no TLS, so it cannot use a secret or a certificate; use https://, or remove those credentials",
                endpoints[0]
            )));
        }
        Client::build(endpoints, tls)
    }

    /// Returns a client for the health check of a member on this machine. It does not verify the
    /// member's certificate.
    #[doc(hidden)]
    pub fn for_health_check(address: &str, tls: &ClientSettings) -> Result<Self, Error> {
        Ok(Client::with_config(parse_endpoints(address, "https")?, Some(tls.health_check_config()?)))
    }

    fn build(endpoints: Vec<String>, tls: &ClientSettings) -> Result<Self, Error> {
        let tls = if is_https(&endpoints[0]) { Some(tls.config()?) } else { None };
        Ok(Client::with_config(endpoints, tls))
    }

    fn with_config(endpoints: Vec<String>, tls: Option<ClientConfig>) -> Self {
        Client {
            pool: Pool::new(tls),
            credentials: None,
            endpoints: endpoints.into(),
            current: Arc::default(),
            contact: Arc::default(),
            timeout: Duration::from_secs(10),
            on_retry: RetryCallback(Arc::new(|_| {})),
        }
    }

    /// Sends these credentials with each request. `http://` does not encrypt them.
    pub fn credentials(self, credentials: Credentials) -> Self {
        Client { credentials: Some(credentials), ..self }
    }

    /// Returns the TLS configuration, or `None` for `http://`.
    pub fn tls(&self) -> Option<&ClientConfig> {
        self.pool.tls()
    }

    /// Returns the credentials that each request carries.
    pub fn current_credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Sets the request timeout, including retries. The maximum is 30 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Client { timeout: timeout.min(TIMEOUT_MAX), ..self }
    }

    /// Returns the request timeout.
    pub fn current_timeout(&self) -> Duration {
        self.timeout
    }

    /// Calls `callback` when all members have failed and the client keeps retrying, once per
    /// request or outage.
    pub fn on_retry(self, callback: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        Client { on_retry: RetryCallback(Arc::new(callback)), ..self }
    }

    /// Calls the retry callback if the first round of attempts has just failed.
    pub(crate) fn report_outage(&self, attempts: &FailedAttempts, error: &Error) {
        if attempts.failed == self.endpoints.len() {
            (self.on_retry.0)(error);
        }
    }

    /// Returns the URLs of the members. All have the same scheme.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns a client with the same settings for one URL that a member advertises.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidEndpoint`] if the URL is invalid, or has another scheme than the endpoints.
    /// Also if all endpoints are on this machine, and the new client would send the credentials to
    /// another machine without TLS.
    pub fn for_member(&self, url: &str) -> Result<Self, Error> {
        let endpoints = parse_endpoints(url, "http")?;
        if is_https(&endpoints[0]) != is_https(&self.endpoints[0]) {
            return Err(Error::InvalidEndpoint(format!("{url} has another scheme than the endpoints")));
        }
        let leaves_machine = is_loopback(&self.endpoints.join(",")) && !is_loopback(url);
        if self.credentials.is_some() && self.tls().is_none() && leaves_machine {
            return Err(Error::InvalidEndpoint(format!("{url} would get the credentials without TLS")));
        }
        Ok(Client { endpoints: endpoints.into(), current: Arc::default(), contact: Arc::default(), ..self.clone() })
    }

    /// Returns whether the client has tried to send a request, but no endpoint has ever responded.
    /// Either the endpoints are wrong, or the members are down.
    pub fn is_unreachable(&self) -> bool {
        self.contact.has_tried.load(Ordering::Relaxed) && !self.contact.found_server.load(Ordering::Relaxed)
    }

    /// Retries a request until a member serves it or the timeout expires.
    pub(crate) async fn send(&self, mut request: ClientRequest) -> Result<ClientResponse, Error> {
        let deadline = Instant::now() + self.timeout;
        if request.has_idempotency_key {
            request.headers.insert(&IDEMPOTENCY_KEY, random_idempotency_key()?);
        }

        let first = self.current();
        let time_per_endpoint = self.time_per_endpoint();
        let mut last = LastErrors { unknown: None, rejection: None, other: request.not_sent("request timed out") };
        let mut attempts = self.attempts();
        loop {
            let endpoint = (first + attempts.failed) % self.endpoints.len();
            let time = time_per_endpoint.min(deadline - Instant::now());
            if request.needs_leader {
                // The member must report a missing leader before the attempt times out, so it waits
                // for an election for only half of the time.
                request = request.header(X_LEADER_TIMEOUT.clone(), &format!("{}ms", time.as_millis() / 2));
            }
            let outcome = self.attempt(endpoint, &request, attempts.connect_timeout, Instant::now() + time).await;
            let failure = match outcome {
                Ok(response) => {
                    self.current.store(endpoint, Ordering::Relaxed);
                    return Ok(response);
                }
                Err(failure) => failure,
            };

            let error = failure.error();
            if !error.allows_failover() {
                self.current.store(endpoint, Ordering::Relaxed);
            }
            attempts.record_failure(error);
            if !attempts.may_retry(error) {
                return Err(last.after_final_error(&request, failure.into()));
            }
            if Instant::now() < deadline {
                self.report_outage(&attempts, error);
            }
            last.record(failure);

            if attempts.is_round_complete() {
                sleep(ROUND_PAUSE).await;
            }
            // Stop if too little time is left. Another attempt would time out, and turn a write
            // that was definitely not applied into one with an unknown outcome.
            if Instant::now() + ATTEMPT_TIME_MIN.min(time_per_endpoint / 8) >= deadline {
                break;
            }
        }
        Err(last.after_timeout())
    }

    /// Sends a request, and parses its JSON response.
    pub(crate) async fn fetch<T: DeserializeOwned>(&self, request: ClientRequest) -> Result<T, Error> {
        self.send(request).await?.json()
    }

    /// Returns the timeout of one attempt. A hung member must not use up the whole request timeout.
    pub(crate) fn time_per_endpoint(&self) -> Duration {
        self.timeout / self.endpoints.len() as u32
    }

    /// Sends a request once, to one member.
    pub(crate) async fn send_to(&self, endpoint: usize, request: ClientRequest) -> Result<ClientResponse, Error> {
        self.attempt(endpoint, &request, self.timeout, Instant::now() + self.timeout).await.map_err(Error::from)
    }

    /// Sends a slow request once, to the member that responded last.
    pub(crate) async fn send_long(&self, request: ClientRequest) -> Result<ClientResponse, Error> {
        self.attempt(self.current(), &request, self.timeout, Instant::now() + LONG_TIMEOUT).await.map_err(Error::from)
    }

    /// Returns the member that responded last.
    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Returns the retry state for a new request.
    pub(crate) fn attempts(&self) -> FailedAttempts {
        FailedAttempts::new(self.endpoints.len(), self.timeout)
    }

    /// Sends a request to one member, and reads the whole response.
    async fn attempt(
        &self,
        endpoint: usize,
        request: &ClientRequest,
        connect_timeout: Duration,
        deadline: Instant,
    ) -> Result<ClientResponse, AttemptFailure> {
        let connect_by = deadline.min(Instant::now() + connect_timeout);
        let response = async {
            let (headers, body) = self.open(endpoint, request, connect_by).await?;
            let body = read_body(request, body).await?;
            Ok(ClientResponse { headers, body })
        };
        match timeout_at(deadline, response).await {
            Ok(outcome) => outcome,
            Err(_) => {
                let why = Reason::at(&self.endpoints[endpoint], "request timed out");
                Err(AttemptFailure::Connection(request.lost(why)))
            }
        }
    }

    /// Sends a request and returns a successful response before its body arrives. Sends nothing
    /// unless a connection opens before `connect_by`.
    pub(crate) async fn open(
        &self,
        endpoint: usize,
        request: &ClientRequest,
        connect_by: Instant,
    ) -> Result<(HeaderMap, Incoming), AttemptFailure> {
        let endpoint = &self.endpoints[endpoint];
        let response = self.exchange(endpoint, request, connect_by).await.map_err(AttemptFailure::Connection)?;
        self.contact.found_server.store(true, Ordering::Relaxed);
        let (head, body) = response.into_parts();
        if head.status.is_success() {
            return Ok((head.headers, body));
        }

        let body = read_body(request, body).await?;
        let code = error_code(&head.headers);
        if code == Some("unknown_path") {
            // During a rolling upgrade, another member may know the request.
            let why = format!("{endpoint} does not support this request; upgrade that member");
            return Err(AttemptFailure::Unsupported(request.not_sent(Reason::new(why, code))));
        }
        Err(AttemptFailure::Rejection(to_error(request, head.status, code, &body)))
    }

    /// Sends a request, and waits for the head of the response, whatever its status.
    async fn exchange(
        &self,
        endpoint: &str,
        request: &ClientRequest,
        connect_by: Instant,
    ) -> Result<hyper::Response<Incoming>, Error> {
        let url = format!("{endpoint}{}", request.target);
        let mut sent = hyper::Request::new(Full::new(request.body.clone()));
        *sent.method_mut() = request.method.clone();
        *sent.uri_mut() = url.parse().map_err(|_| Error::Rejected(format!("{url:?} is not a valid URL").into()))?;
        *sent.headers_mut() = request.headers.clone();
        if let Some(credentials) = &self.credentials {
            sent.headers_mut().insert(AUTHORIZATION, sensitive(&credentials.authorization())?);
        }

        self.contact.has_tried.store(true, Ordering::Relaxed);
        let connection = capture_connection(&mut sent);
        let mut response = pin!(self.pool.request(sent));
        let response = match timeout_at(connect_by, &mut response).await {
            Ok(response) => response,
            // The connection is open, so the connect timeout no longer applies.
            Err(_) if connection.connection_metadata().is_some() => {
                self.contact.found_server.store(true, Ordering::Relaxed);
                response.await
            }
            Err(_) => return Err(request.not_sent(Reason::at(endpoint, "connection timed out"))),
        };
        response.map_err(|error| self.connection_error(endpoint, request, &error))
    }

    /// Converts hyper's error into an error that says whether the request may have been applied.
    fn connection_error(&self, endpoint: &str, request: &ClientRequest, error: &legacy::Error) -> Error {
        if let Some(why) = raftkv_tls::explain(error) {
            let why = Reason::at(endpoint, why);
            // In TLS 1.3, the server rejects a certificate after the client has sent its request.
            if error.is_connect() || raftkv_tls::is_rejection(error) {
                self.contact.found_server.store(true, Ordering::Relaxed);
                return Error::Handshake(HandshakeFailure::of(error), why);
            }
            return request.lost(why);
        }
        let why = Reason::at(endpoint, root_cause(error));
        if error.is_connect() { request.not_sent(why) } else { request.lost(why) }
    }
}

/// Reads the whole body of the response to `request`.
async fn read_body(request: &ClientRequest, body: Incoming) -> Result<Bytes, AttemptFailure> {
    let collected =
        body.collect().await.map_err(|error| AttemptFailure::Connection(request.lost(error.to_string())))?;
    Ok(collected.to_bytes())
}

/// Returns a header value that debug output hides.
pub(crate) fn sensitive(text: &str) -> Result<HeaderValue, Error> {
    let invalid = |_| Error::Unauthenticated("the token has invalid characters".into());
    let mut value = HeaderValue::from_str(text).map_err(invalid)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the message of the innermost error, which is the most specific.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.last().unwrap_or(error).to_string()
}

fn random_idempotency_key() -> Result<HeaderValue, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::NotApplied(format!("cannot generate random numbers: {error}").into()))?;
    let text = hex(&bytes);
    Ok(HeaderValue::from_str(&text).expect("digits are a header value"))
}
