//! Why an operation failed.
//!
//! Each front end translates an [`Error`] into its own protocol. The error's [`Outcome`] tells a
//! client whether a retry is safe.

use raftkv_log::{Failure, Rejection};
use raftkv_memory_budget::OverBudget;

use crate::command::{DEPTH_MAX, NAME_BYTES_MAX, OPS_MAX, RANGE_COMPARES_MAX};
use crate::moment::Time;
use crate::state::{ApplyError, OldestMoment};
use crate::state_machine::Loading;

/// Why a read or a write failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("the key is empty")]
    EmptyKey,
    #[error("the key is longer than {max} bytes")]
    KeyTooLong { max: usize },
    #[error("the value is larger than {max} bytes, the limit set by --max-value-bytes")]
    ValueTooLarge { max: usize },
    #[error(
        "the transaction is larger than 4 MiB, or has more than {OPS_MAX} conditions or operations, \
         {RANGE_COMPARES_MAX} conditions on ranges, or {DEPTH_MAX} levels of nesting; split it"
    )]
    TxnTooLarge,
    /// The store is larger than its quota.
    #[error("not applied: the store is full; `raftkv status` shows what fills it, and how to raise the quota")]
    StoreFull,
    /// The store is too large for this member's memory, and a deletion needs additional memory
    /// before it frees any.
    #[error(
        "not applied: this member lacks the memory for such a large deletion; delete at most {keys_max} keys at \
         once, or give the member more memory"
    )]
    DeletionTooLarge { keys_max: u64 },
    #[error("the request needs more than {max} bytes of memory; split it, or raise --client-memory-bytes")]
    OverBudget { max: usize },
    #[error(
        "the position in the request belongs to another cluster: the cluster was re-created, or this address now \
         belongs to a different one; retry without the position"
    )]
    AnotherCluster,
    #[error(
        "the history does not go back that far; it starts at revision {}, at {}",
        .0.revision,
        Time(.0.unix_millis)
    )]
    BeforeHistory(OldestMoment),
    #[error("that time is in the future; the cluster's time is {}", Time(*now_millis))]
    FutureTime { now_millis: u64 },
    #[error("the name of a user or a role must have 1 to {NAME_BYTES_MAX} bytes, and no control characters")]
    InvalidName,
    #[error("a password must have 1 to {max} bytes")]
    InvalidPassword { max: usize },
    #[error("the key range is empty: its end must be greater than its start")]
    EmptyRange,
    #[error("too many passwords are waiting to be checked; try again")]
    TooManyLogins,
    /// The store rejected the command, which changed nothing.
    #[error("{0}")]
    Apply(#[from] ApplyError),
    /// The write was not applied and never will be.
    #[error("not applied: {0}")]
    NotApplied(Rejection),
    #[error("outcome unknown: the write was proposed but timed out, and may still be applied")]
    Unknown,
}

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
