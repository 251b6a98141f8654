//! Why an operation failed.
//!
//! Each front end translates an [`Error`] into its own protocol. The error's [`Outcome`] tells a
//! client whether a retry is safe.

use std::fmt;

use raftkv_json_types::StatedOutcome;
use raftkv_log::{Failure, Rejection};
use raftkv_memory_budget::OverBudget;

use crate::command::{COMPARES_MAX, DEPTH_MAX, NAME_BYTES_MAX, OPS_MAX, RANGE_COMPARES_MAX};
use crate::moment::Time;
use crate::state::{ApplyError, AuthError, OldestMoment};
use crate::state_machine::Loading;

/// Why a read or a write failed. Its message is the [stated outcome](Error::stated_outcome), if it
/// has one, and the [reason](Error::reason).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "`Error::reason` describes the variants")]
pub enum Error {
    EmptyKey,
    KeyTooLong {
        max: usize,
    },
    ValueTooLarge {
        max: usize,
    },
    TxnTooLarge,
    /// The store is larger than its quota.
    StoreFull,
    /// The store is too large for this member's memory, and a deletion needs additional memory
    /// before it frees any.
    DeletionTooLarge {
        keys_max: u64,
    },
    OverBudget {
        max: usize,
    },
    AnotherCluster,
    BeforeHistory(OldestMoment),
    FutureTime {
        now_millis: u64,
    },
    InvalidName,
    InvalidPassword {
        max: usize,
    },
    EmptyRange,
    TooManyLogins,
    /// The store rejected the command, which changed nothing.
    Apply(ApplyError),
    /// The write was not applied and never will be.
    NotApplied(Rejection),
    Unknown,
}

impl Error {
    /// Returns what went wrong, without the outcome.
    pub fn reason(self) -> String {
        match self {
            Error::EmptyKey => "the key is empty".into(),
            Error::KeyTooLong { max } => format!("the key is longer than {max} bytes"),
            Error::ValueTooLarge { max } => {
                format!("the value is larger than {max} bytes, the limit set by --max-value-bytes")
            }
            Error::TxnTooLarge => format!(
                "the transaction is larger than 4 MiB, or has more than {OPS_MAX} operations, {COMPARES_MAX} \
                 conditions, {RANGE_COMPARES_MAX} conditions on ranges, or {DEPTH_MAX} levels of nesting; split it"
            ),
            Error::StoreFull => {
                "the store is full; `raftkv status` shows what fills it, and how to raise the quota".into()
            }
            Error::DeletionTooLarge { keys_max } => format!(
                "this member lacks the memory for such a large deletion; delete at most {keys_max} keys at once, or \
                 give the member more memory"
            ),
            Error::OverBudget { max } => {
                format!("the request needs more than {max} bytes of memory; split it, or raise --client-memory-bytes")
            }
            Error::AnotherCluster => "the position in the request belongs to another cluster: the cluster was \
                                      re-created, or this address now belongs to a different one; retry without the \
                                      position"
                .into(),
            Error::BeforeHistory(OldestMoment { revision, unix_millis, .. }) => format!(
                "the history does not go back that far; it starts at revision {revision}, at {}",
                Time(unix_millis)
            ),
            Error::FutureTime { now_millis } => {
                format!("that time is in the future; the cluster's time is {}", Time(now_millis))
            }
            Error::InvalidName => {
                format!("the name of a user or a role must have 1 to {NAME_BYTES_MAX} bytes, and no control characters")
            }
            Error::InvalidPassword { max } => format!("a password must have 1 to {max} bytes"),
            Error::EmptyRange => "the key range is empty: its end must be greater than its start".into(),
            Error::TooManyLogins => "too many passwords are waiting to be checked; try again".into(),
            Error::Apply(error) => error.to_string(),
            Error::NotApplied(rejection) => rejection.to_string(),
            Error::Unknown => "the write was proposed but timed out, and may still be applied".into(),
        }
    }

    /// Returns the outcome with which the message starts. An error that blames the request states
    /// none, because reads fail with it too.
    pub fn stated_outcome(self) -> Option<StatedOutcome> {
        match self {
            Error::StoreFull | Error::DeletionTooLarge { .. } | Error::NotApplied(_) => Some(StatedOutcome::NotApplied),
            Error::Unknown => Some(StatedOutcome::Unknown),
            _ => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(outcome) = self.stated_outcome() {
            write!(f, "{outcome}: ")?;
        }
        f.write_str(&self.reason())
    }
}

impl std::error::Error for Error {}

/// What a failed request means for its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Not applied, because the request is invalid or not permitted.
    Rejected,
    /// Not applied, because the member or the cluster cannot serve the request now.
    Unavailable,
    /// The write may still be applied.
    Unknown,
}

impl From<OverBudget> for Error {
    fn from(OverBudget { max }: OverBudget) -> Self {
        Error::OverBudget { max }
    }
}

impl From<ApplyError> for Error {
    fn from(error: ApplyError) -> Self {
        Error::Apply(error)
    }
}

impl From<AuthError> for Error {
    fn from(error: AuthError) -> Self {
        Error::Apply(error.into())
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Error::NotApplied(rejection)
    }
}

impl From<Loading> for Error {
    fn from(Loading: Loading) -> Self {
        Error::NotApplied(Rejection::Behind)
    }
}

impl Error {
    /// Whether a write was rejected because a disk is full. Unlike after the log's other
    /// rejections, reads and deletions still work.
    pub(super) fn is_disk_full(self) -> bool {
        matches!(self, Error::NotApplied(Rejection::DiskFull { .. }))
    }

    /// Returns whether the request may have been applied, and if not, whose fault that is.
    pub fn outcome(&self) -> Outcome {
        use ApplyError::{NoSpace, TooManyLargeResults, TooManyResults};
        match self {
            Error::Unknown => Outcome::Unknown,
            Error::StoreFull
            | Error::TooManyLogins
            | Error::NotApplied(_)
            | Error::Apply(ApplyError::Auth(AuthError::TooManyTokens))
            | Error::Apply(NoSpace | TooManyResults | TooManyLargeResults) => Outcome::Unavailable,
            Error::EmptyKey
            | Error::KeyTooLong { .. }
            | Error::ValueTooLarge { .. }
            | Error::TxnTooLarge
            | Error::OverBudget { .. }
            | Error::DeletionTooLarge { .. }
            | Error::AnotherCluster
            | Error::BeforeHistory(_)
            | Error::FutureTime { .. }
            | Error::InvalidName
            | Error::InvalidPassword { .. }
            | Error::EmptyRange
            | Error::Apply(_) => Outcome::Rejected,
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Rejected(rejection) => Error::NotApplied(rejection),
            Failure::Unknown => Error::Unknown,
        }
    }
}
