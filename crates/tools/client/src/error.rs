//! Why a request failed, and whether it may have been applied.

use raftkv_tls::HandshakeFailure;

/// Why a request failed.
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
pub enum Error {
    /// An endpoint is not a valid URL.
    #[error("{0}")]
    InvalidEndpoint(String),
    /// A secret, a certificate or a key cannot be used.
    #[error(transparent)]
    InvalidTls(#[from] raftkv_tls::Error),
    /// The TLS handshake failed, or only one side uses TLS. Nothing was changed.
    #[error("{1}")]
    Handshake(HandshakeFailure, String),
    /// The credentials are missing or wrong. Nothing was changed.
    #[error("{0}")]
    Unauthenticated(String),
    /// The user lacks a permission. Nothing was changed.
    #[error("{0}")]
    Forbidden(String),
    /// The key, lease, member, user or role does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The condition did not hold. Nothing was changed.
    #[error("{0}")]
    Condition(String),
    /// The history no longer has the revision or the time.
    #[error("{0}")]
    Compacted(String),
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
