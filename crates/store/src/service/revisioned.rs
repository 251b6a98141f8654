//! Results and errors with the revision that they reflect.

use raftkv_log::{Failure, Rejection};
use raftkv_memory_budget::OverBudget;

use super::Error;
use crate::state::{ApplyError, AuthError};
use crate::state_machine::Loading;

/// A position in the history of the store. etcd calls it the response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Index of the last log entry that the result includes.
    pub index: u64,
    /// Term of that entry for a write, and the newest term that this member knows for a read.
    pub term: u64,
    /// Revision of the store after that entry.
    pub revision: u64,
}

/// A result and the revision that it reflects.
///
/// A write returns its own revision, even if others followed. A client that reads and then watches
/// from `header.revision + 1` misses no change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revisioned<T> {
    /// The position of the state that produced the value.
    pub header: Header,
    /// The result.
    pub value: T,
}

impl<T> Revisioned<T> {
    /// Converts the value, and keeps the header.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Revisioned<U> {
        Revisioned { header: self.header, value: change(self.value) }
    }
}

impl<T, E> Revisioned<std::result::Result<T, E>> {
    /// Attaches the header to the value or to the error.
    pub(super) fn split<F>(self) -> Result<T, F>
    where
        Failed<F>: From<E>,
    {
        let Revisioned { header, value } = self;
        match value {
            Ok(value) => Ok(Revisioned { header, value }),
            Err(error) => Err(Failed::from(error).at(header)),
        }
    }
}

/// The error of an operation, with what the service knows about its circumstances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failed<E = Error> {
    /// Why the operation failed.
    pub error: E,
    /// The position of the state that caused the error, if a particular state did.
    pub header: Option<Header>,
    /// The permission that the caller lacks, if this member's own check has denied the request.
    pub lack: Option<Lack>,
}

/// The permission that a user lacks, such as `may not write "a"`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lack(pub(super) Box<str>);

impl<E> Failed<E> {
    /// Adds the position of the state that caused the error.
    pub(super) fn at(self, header: Header) -> Self {
        Failed { header: Some(header), ..self }
    }
}

impl<E> From<E> for Failed<E> {
    fn from(error: E) -> Self {
        Failed { error, header: None, lack: None }
    }
}

/// Lets `?` convert each of these errors by way of [`Error`].
macro_rules! failed_from {
    ($($source:ty),*) => {$(
        impl From<$source> for Failed {
            fn from(error: $source) -> Self {
                Error::from(error).into()
            }
        }
    )*};
}

failed_from!(ApplyError, AuthError, Failure, Loading, OverBudget, Rejection);

impl From<Failed> for Error {
    fn from(failed: Failed) -> Self {
        failed.error
    }
}

/// The outcome of an operation.
pub type Result<T, E = Error> = std::result::Result<Revisioned<T>, Failed<E>>;
