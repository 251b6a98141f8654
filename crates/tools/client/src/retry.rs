//! Decides whether the client retries a request, and which error it reports when it gives up.
//!
//! An *attempt* sends the request to one endpoint. A *round* is one attempt at each endpoint.

use crate::error::Error;
use crate::request::{ClientRequest, Repetition};

/// Counts the attempts that have failed in a row.
#[derive(Debug)]
pub(crate) struct FailedAttempts {
    pub failed: usize,
    /// How many of the latest attempts failed in the TLS handshake.
    failed_handshakes: usize,
    /// The number of endpoints, which is the length of a round.
    endpoints: usize,
}

impl FailedAttempts {
    pub fn new(endpoints: usize) -> Self {
        FailedAttempts { failed: 0, failed_handshakes: 0, endpoints }
    }

    pub fn record_failure(&mut self, error: &Error) {
        self.failed += 1;
        if let Error::Handshake(..) = error {
            self.failed_handshakes += 1;
        } else {
            self.failed_handshakes = 0;
        }
    }

    /// Returns the number of complete rounds.
    pub fn rounds(&self) -> usize {
        self.failed / self.endpoints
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
#[derive(Default)]
pub(crate) struct LastErrors {
    /// An attempt that may have been applied.
    unknown: Option<Error>,
    /// A member's reason for not serving the request.
    rejection: Option<Error>,
    /// Any other error, typically from the connection.
    other: Option<Error>,
}

impl LastErrors {
    pub fn record(&mut self, failure: AttemptFailure) {
        if let Error::Unknown(_) = failure.error() {
            self.unknown = Some(failure.into());
        } else if let AttemptFailure::Rejection(error @ Error::NotApplied(_)) = failure {
            self.rejection = Some(error);
        } else {
            self.other = Some(failure.into());
        }
    }

    /// Returns the error to report when no time is left for another attempt.
    pub fn after_timeout(self, request: &ClientRequest) -> Error {
        self.unknown.or(self.rejection).or(self.other).unwrap_or_else(|| request.not_sent("request timed out"))
    }

    /// Returns the error to report when an attempt has failed with an `error` that no retry can
    /// fix.
    ///
    /// If another attempt may have been applied, the outcome usually stays unknown. For example, one
    /// member rejects the retry as too large, but the first attempt reached a member with higher
    /// limits.
    pub fn after_final_error(self, request: &ClientRequest, error: Error) -> Error {
        let Some(unknown) = self.unknown else { return error };
        // The store gives the same result to all attempts that share an idempotency key. So the
        // other attempt has this result, too, and the outcome is known.
        if request.repetition == Repetition::Recognized && error.is_from_store() { error } else { unknown }
    }
}
