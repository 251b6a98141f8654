//! What one caller can do with the service.

use std::fmt;
use std::net::SocketAddr;

use super::{Consistency, Error, Header, Revisioned, Service};
use crate::store::State;

/// Who asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// The protocol that the client speaks, for people.
    pub protocol: &'static str,
    pub address: SocketAddr,
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} over {}", self.address, self.protocol)
    }
}

/// The operations of a caller. There is no other way to the data, so each operation knows who asks.
#[derive(Debug, Clone, Copy)]
pub struct Session<'a> {
    pub(super) service: &'a Service,
    pub(super) caller: &'a Caller,
}

impl Service {
    /// Returns the operations for this caller.
    pub fn by<'a>(&'a self, caller: &'a Caller) -> Session<'a> {
        Session { service: self, caller }
    }
}

impl Session<'_> {
    /// Refuses an operation at the present position.
    pub(super) fn reject(&self, error: impl Into<Error>) -> Revisioned<Error> {
        Revisioned { header: self.service.position(), value: error.into() }
    }

    /// Says that `value` is true for this state.
    pub(super) fn reply<T>(&self, state: &State, value: T) -> Revisioned<T> {
        let header =
            Header { index: state.applied(), term: self.service.leadership().term, revision: state.revision() };
        Revisioned { header, value }
    }

    pub(super) async fn wait_for(&self, consistency: Consistency) -> Result<(), Revisioned<Error>> {
        match consistency {
            Consistency::Linearizable => self.service.caught_up().await.map_err(|error| self.reject(error)),
            Consistency::Stale => Ok(()),
        }
    }
}
