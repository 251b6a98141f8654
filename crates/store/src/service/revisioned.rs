//! Results with the revision that they reflect.

use super::Error;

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
    /// The result, or the error.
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
    pub(super) fn split<F: From<E>>(self) -> Result<T, F> {
        let Revisioned { header, value } = self;
        match value {
            Ok(value) => Ok(Revisioned { header, value }),
            Err(error) => Err(Revisioned { header, value: error.into() }),
        }
    }
}

impl From<Revisioned<Error>> for Error {
    fn from(error: Revisioned<Error>) -> Self {
        error.value
    }
}

/// The outcome of an operation. An error carries a revision, too.
pub type Result<T, E = Error> = std::result::Result<Revisioned<T>, Revisioned<E>>;
