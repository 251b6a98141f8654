//! The [`Client`] and its settings.
//!
//! The operations are in the other files, such as `keys.rs`. Each builds a request, and most pass it
//! to [`Client::send`] in `send.rs`.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftkv_tls::{ClientConfig, ClientSettings};

use crate::credentials::Credentials;
use crate::error::Error;
use crate::liveness::Liveness;
use crate::pool::{Pool, is_https, is_loopback, parse_endpoints};
use crate::retry::FailedAttempts;

/// The server recognizes a retried write for 60 s. Retries stop after half of that time, so that a
/// delayed retry is not applied twice.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A client for one cluster. Clones share their connections.
///
/// In the examples of its methods, `client` is connected to an empty store.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) pool: Pool,
    pub(crate) credentials: Option<Credentials>,
    endpoints: Arc<[String]>,
    pub(crate) liveness: Liveness,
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
            liveness: Liveness::new(endpoints.len()),
            endpoints: endpoints.into(),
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
        let liveness = Liveness::new(endpoints.len());
        Ok(Client { endpoints: endpoints.into(), liveness, contact: Arc::default(), ..self.clone() })
    }

    /// Returns whether the client has tried to send a request, but no endpoint has ever responded.
    /// Either the endpoints are wrong, or the members are down.
    pub fn is_unreachable(&self) -> bool {
        self.contact.has_tried.load(Ordering::Relaxed) && !self.contact.found_server.load(Ordering::Relaxed)
    }

    pub(crate) fn record_try(&self) {
        self.contact.has_tried.store(true, Ordering::Relaxed);
    }

    pub(crate) fn record_found_server(&self) {
        self.contact.found_server.store(true, Ordering::Relaxed);
    }
}
