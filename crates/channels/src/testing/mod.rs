//! Constructors for tests.

use bytes::Bytes;

use crate::clock::Stamp;
use crate::{Payload, RequestId};

impl Payload {
    /// Returns an entry with a single write, at time 0.
    pub fn one(request: RequestId, command: Bytes) -> Self {
        Payload::single(Stamp::default(), request, command)
    }
}
