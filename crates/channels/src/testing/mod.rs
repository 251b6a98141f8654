//! Constructors for tests.

use bytes::Bytes;

use crate::clock::Stamp;
use crate::{RequestId, Writes};

impl Writes {
    /// Returns an entry with a single write, at time 0.
    pub fn one(request: RequestId, command: Bytes) -> Self {
        Writes::single(Stamp::default(), request, command)
    }
}
