//! The body of an error response.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a request has failed, as RFC 9457 problem details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// Identifies the error. Later versions may add codes.
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = <ErrorCode as strum::VariantNames>::VARIANTS)))]
    pub code: String,
    /// What has failed, and what to do.
    pub detail: String,
    /// `detail` without the outcome, if it starts with one, such as `not applied:`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For a write, either `not_applied` or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = ["not_applied", "unknown"])))]
    pub outcome: Option<String>,
    /// Whether the same request is safe to repeat, and may then succeed.
    pub retryable: bool,
    /// The HTTP status code.
    pub status: u16,
    /// The name of the status code.
    pub title: String,
    /// Always `about:blank`.
    pub r#type: String,
}

/// The outcome with which an error message starts, as in `not applied: the store is full`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatedOutcome {
    /// The write was not applied, and never will be.
    NotApplied,
    /// The read was not served.
    NotRead,
    /// The write may have been applied, or may still be.
    Unknown,
}

impl fmt::Display for StatedOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StatedOutcome::NotApplied => "not applied",
            StatedOutcome::NotRead => "not read",
            StatedOutcome::Unknown => "outcome unknown",
        })
    }
}

/// The error codes of this version. A [`Problem`] carries its code as a string, because a later
/// version may send others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum ErrorCode {
    /// The request is malformed, or has an invalid parameter.
    InvalidRequest,
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// The user or the web page lacks a permission.
    Forbidden,
    /// The key, lease, member, user or role does not exist.
    NotFound,
    /// This version has no such endpoint.
    UnknownPath,
    /// The path does not support the method.
    MethodNotAllowed,
    /// The body has arrived too slowly.
    RequestTimeout,
    /// The current state does not permit the request.
    Conflict,
    /// Another client holds the lock.
    Locked,
    /// The history no longer has the revision or the time.
    Compacted,
    /// The revision belongs to another cluster.
    AnotherCluster,
    /// The condition does not hold.
    ConditionFailed,
    /// The request or its result exceeds a limit.
    TooLarge,
    /// The key exceeds its limit.
    KeyTooLong,
    /// Another request has used the idempotency key.
    IdempotencyKeyReused,
    /// There are too many logins or tokens.
    TooManyRequests,
    /// The member cannot serve the request now.
    Unavailable,
    /// The write may have been applied, or may still be.
    OutcomeUnknown,
    /// The store or a disk is full.
    StorageFull,
    /// A key cannot be undone.
    UndoBlocked,
    /// The undo has stopped after it began to write.
    UndoIncomplete,
    /// The undo would push its revision out of the history.
    HistoryTooSmall,
    /// The port requires TLS.
    TlsRequired,
    /// Only the HTTP status identifies the error.
    Rejected,
}

impl ErrorCode {
    /// Returns the code as a response has it, such as `not_found`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
