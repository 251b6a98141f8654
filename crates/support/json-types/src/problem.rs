//! The body of an error response.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a request has failed, as RFC 9457 problem details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// Identifies the error. Later versions may add codes.
    #[cfg_attr(feature = "schema", schemars(extend("x-extensible-enum" = CODES)))]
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

#[cfg(feature = "schema")]
const CODES: &[&str] = &[
    "invalid_request",
    "unauthenticated",
    "forbidden",
    "not_found",
    "unknown_path",
    "method_not_allowed",
    "request_timeout",
    "conflict",
    "locked",
    "compacted",
    "another_cluster",
    "condition_failed",
    "too_large",
    "key_too_long",
    "idempotency_key_reused",
    "too_many_requests",
    "unavailable",
    "outcome_unknown",
    "storage_full",
    "undo_blocked",
    "undo_incomplete",
    "history_too_small",
    "tls_required",
    "rejected",
];
