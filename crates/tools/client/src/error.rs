//! Why a request failed, and whether it may have been applied.

use std::fmt;
use std::ops::Deref;

use raftkv_json_types::StatedOutcome;
use raftkv_tls::HandshakeFailure;

/// Why a request failed.
///
/// The variant says what became of the request, and [`Error::code`] gives the server's reason. Do
/// not match the message, which may change in any version.
///
/// # Common errors
///
/// Each method documents its own errors. In addition, any request can fail with these:
///
/// - [`Error::NotApplied`] if no member serves the request within the timeout, for example because
///   the cluster has no leader or the store is full.
/// - [`Error::Unknown`] if a write gets no definite response, or if a response cannot be parsed.
/// - [`Error::Handshake`] if the TLS handshake fails at every endpoint.
/// - [`Error::Unauthenticated`] or [`Error::Forbidden`] if the credentials do not permit the
///   request.
/// - [`Error::Rejected`] if an argument is invalid or exceeds a limit, such as an empty key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An endpoint is not a valid URL.
    #[error("{0}")]
    InvalidEndpoint(String),
    /// A secret, a certificate or a key cannot be used.
    #[error(transparent)]
    InvalidTls(#[from] raftkv_tls::Error),
    /// The TLS handshake failed, or only one side uses TLS. Nothing was changed.
    #[error("{1}")]
    Handshake(HandshakeFailure, Reason),
    /// The credentials are missing or wrong. Nothing was changed.
    #[error("{0}")]
    Unauthenticated(Reason),
    /// The user lacks a permission. Nothing was changed.
    #[error("{0}")]
    Forbidden(Reason),
    /// The key, lease, member, user or role does not exist.
    #[error("{0}")]
    NotFound(Reason),
    /// The condition did not hold. Nothing was changed.
    #[error("{0}")]
    Condition(Reason),
    /// The history no longer has the revision or the time.
    #[error("{0}")]
    Compacted(Reason),
    /// The server rejected the request. Nothing was changed.
    #[error("{0}")]
    Rejected(Reason),
    /// No member could serve the request. Nothing was changed.
    #[error("{0}")]
    NotApplied(Reason),
    /// The write may have been applied, or may still be.
    #[error("{}: {}", StatedOutcome::Unknown, .0.without_outcome())]
    Unknown(Reason),
}

impl Error {
    /// Returns the server's error code, such as `too_large` or `storage_full`.
    ///
    /// Returns `None` if the error comes from the client, the connection or a proxy. A later server
    /// may add codes.
    pub fn code(&self) -> Option<&str> {
        self.reason()?.code.as_deref()
    }

    /// Returns the parts of the message, unless the client's own configuration is at fault.
    pub fn reason(&self) -> Option<&Reason> {
        match self {
            Error::InvalidEndpoint(_) | Error::InvalidTls(_) => None,
            Error::Handshake(_, reason)
            | Error::Unauthenticated(reason)
            | Error::Forbidden(reason)
            | Error::NotFound(reason)
            | Error::Condition(reason)
            | Error::Compacted(reason)
            | Error::Rejected(reason)
            | Error::NotApplied(reason)
            | Error::Unknown(reason) => Some(reason),
        }
    }

    pub(crate) fn unexpected(what: &str) -> Self {
        Error::Unknown(format!("unexpected response from the server: {what}").into())
    }

    /// Whether the error is the store's result of the request, rather than a refusal to run it.
    pub(crate) fn is_from_store(&self) -> bool {
        matches!(self, Error::NotFound(_) | Error::Condition(_) | Error::Compacted(_))
    }

    /// Whether another member may serve the request.
    pub(crate) fn allows_failover(&self) -> bool {
        match self {
            Error::NotApplied(_) | Error::Unknown(_) | Error::Handshake(..) => true,
            Error::InvalidEndpoint(_)
            | Error::InvalidTls(_)
            | Error::Unauthenticated(_)
            | Error::Forbidden(_)
            | Error::NotFound(_)
            | Error::Condition(_)
            | Error::Compacted(_)
            | Error::Rejected(_) => false,
        }
    }
}

/// The message of an [`Error`], and the server's [error code](Error::code) if it has sent one.
///
/// It dereferences to the message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    message: Box<str>,
    code: Option<Box<str>>,
    /// The message without the outcome, if it starts with one.
    without_outcome: Option<Box<str>>,
    /// The message without the outcome and the endpoint, if it names one.
    without_endpoint: Option<Box<str>>,
}

impl Reason {
    pub(crate) fn new(message: impl Into<String>, code: Option<&str>) -> Self {
        let message = message.into().into();
        Reason { message, code: code.map(Into::into), without_outcome: None, without_endpoint: None }
    }

    /// Returns a failure of the connection to `endpoint`.
    pub(crate) fn at(endpoint: &str, why: impl fmt::Display) -> Self {
        Reason { without_endpoint: Some(why.to_string().into()), ..format!("{endpoint}: {why}").into() }
    }

    /// Returns a server's message that starts with an outcome. `rest` follows that outcome.
    pub(crate) fn with_outcome(message: String, rest: String, code: Option<&str>) -> Self {
        Reason { without_outcome: Some(rest.into()), ..Reason::new(message, code) }
    }

    /// Starts the message with an outcome.
    pub(crate) fn stating(self, outcome: StatedOutcome) -> Self {
        Reason { message: format!("{outcome}: {self}").into(), without_outcome: Some(self.message), ..self }
    }

    /// Returns the message without a leading outcome, such as `not applied:`.
    pub fn without_outcome(&self) -> &str {
        self.without_outcome.as_deref().unwrap_or(&self.message)
    }

    /// Like [`Reason::without_outcome`], but also without the endpoint whose connection has failed.
    pub fn without_endpoint(&self) -> &str {
        self.without_endpoint.as_deref().unwrap_or(self.without_outcome())
    }
}

impl From<String> for Reason {
    fn from(message: String) -> Self {
        Reason::new(message, None)
    }
}

impl From<&str> for Reason {
    fn from(message: &str) -> Self {
        Reason::new(message, None)
    }
}

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        &self.message
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
