//! Answers, and where in the history of the store they are true.

use super::Error;

/// A position in the history of the store. etcd calls it the response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Index of the last log entry that the answer includes.
    pub index: u64,
    /// Term of that entry for a write, and the newest term that this member knows for a read.
    pub term: u64,
    /// Revision of the store after that entry.
    pub revision: u64,
}

/// An answer, and where it is true.
///
/// A write returns its own revision, even if others followed. A client that reads and then watches
/// from `header.revision + 1` on misses no change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revisioned<T> {
    pub header: Header,
    pub value: T,
}

impl<T> Revisioned<T> {
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Revisioned<U> {
        Revisioned { header: self.header, value: change(self.value) }
    }
}

/// The outcome of an operation. A refusal says where it is true, too.
pub type Result<T, E = Error> = std::result::Result<Revisioned<T>, Revisioned<E>>;
