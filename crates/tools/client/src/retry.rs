//! Decides whether the client retries a request, and which error it reports when it gives up.
//!
//! An *attempt* sends the request to one endpoint. A *round* is one attempt at each endpoint.

use std::time::Duration;

use raftkv_base::Backoff;

use crate::error::Error;
use crate::request::ClientRequest;

/// How long the first round waits for a connection before it tries the next member.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(300);
/// The connect timeout doubles at most 8 times, to about 77 s.
const CONNECT_TIMEOUT_MAX: Duration = CONNECT_TIMEOUT_MIN.saturating_mul(256);

/// Counts the attempts that have failed in a row.
#[derive(Debug)]
pub(crate) struct FailedAttempts {
    pub failed: usize,
    /// How many of the latest attempts failed in the TLS handshake.
    failed_handshakes: usize,
    /// The number of endpoints, which is the length of a round.
    endpoints: usize,
    /// The connect timeout of the next attempt. It starts short, so that the client skips a dead
    /// machine quickly. It doubles with each round, so that the client reaches slow members too.
    pub connect_timeout: Duration,
    backoff: Backoff,
}

impl FailedAttempts {
    pub fn new(endpoints: usize, request_timeout: Duration) -> Self {
        let mut backoff = if endpoints == 1 {
            // There is no other member to try, so the connection may take the whole timeout.
            Backoff::new(request_timeout, request_timeout)
        } else {
            Backoff::new(CONNECT_TIMEOUT_MIN, CONNECT_TIMEOUT_MAX)
        };
        let connect_timeout = backoff.next_delay();
        FailedAttempts { failed: 0, failed_handshakes: 0, endpoints, connect_timeout, backoff }
    }

    pub fn record_failure(&mut self, error: &Error) {
        self.failed += 1;
        if let Error::Handshake(..) = error {
            self.failed_handshakes += 1;
        } else {
            self.failed_handshakes = 0;
        }
        if self.is_round_complete() {
            self.connect_timeout = self.backoff.next_delay();
        }
    }

    /// Returns whether the latest failure was the last attempt of a round.
    pub fn is_round_complete(&self) -> bool {
        self.failed.is_multiple_of(self.endpoints)
    }

    /// Returns whether another attempt can succeed after `error`. A failed handshake would fail
    /// again, so it is final once it has happened at every endpoint.
    pub fn may_retry(&self, error: &Error) -> bool {
        error.allows_failover() && self.failed_handshakes < self.endpoints
    }
}

/// Why one attempt failed.
pub(crate) enum AttemptFailure {
    /// The request could not be sent, or no complete response arrived.
    Connection(Error),
    /// The member runs an older version, which does not know the request.
    Unsupported(Error),
    /// The member, or a proxy in front of it, responded with an error.
    Rejection(Error),
}

impl AttemptFailure {
    pub fn error(&self) -> &Error {
        match self {
            AttemptFailure::Connection(error)
            | AttemptFailure::Unsupported(error)
            | AttemptFailure::Rejection(error) => error,
        }
    }
}

impl From<AttemptFailure> for Error {
    fn from(failure: AttemptFailure) -> Self {
        match failure {
            AttemptFailure::Connection(error)
            | AttemptFailure::Unsupported(error)
            | AttemptFailure::Rejection(error) => error,
        }
    }
}

/// The latest error of each kind among the attempts of one request, in the order of precedence.
///
/// For example, one member responds with "no leader", and the next two refuse the connection. The
/// caller gets "no leader", because a rejection explains more than a connection error.
pub(crate) struct LastErrors {
    /// An attempt that may have been applied.
    pub unknown: Option<Error>,
    /// A member's reason for not serving the request.
    pub rejection: Option<Error>,
    /// Any other error, typically from the connection.
    pub other: Error,
}

impl LastErrors {
    pub fn record(&mut self, failure: AttemptFailure) {
        if let Error::Unknown(_) = failure.error() {
            self.unknown = Some(failure.into());
        } else if let AttemptFailure::Rejection(error @ Error::NotApplied(_)) = failure {
            self.rejection = Some(error);
        } else {
            self.other = failure.into();
        }
    }

    /// Returns the error to report when no time is left for another attempt.
    pub fn after_timeout(self) -> Error {
        if let Some(unknown) = self.unknown {
            return unknown;
        }
        self.rejection.unwrap_or(self.other)
    }

    /// Returns the error to report when an attempt has failed with an `error` that no retry can
    /// fix.
    ///
    /// If an earlier attempt may have been applied, the outcome usually stays unknown. For example,
    /// a retry of "delete this user" fails precisely because the first attempt succeeded. Or one
    /// member rejects the retry as too large, but the first attempt reached a member with higher
    /// limits.
    pub fn after_final_error(self, request: &ClientRequest, error: Error) -> Error {
        let Some(unknown) = self.unknown else { return error };
        // These errors come from the store, which gives the same result to all attempts that share
        // an idempotency key. So the earlier attempt had this result, too, and the outcome is
        // known.
        let is_from_store = matches!(error, Error::NotFound(_) | Error::Condition(_) | Error::Compacted(_));
        if request.has_idempotency_key && is_from_store { error } else { unknown }
    }
}
