//! The connections to one peer.
//!
//! `dial` opens a connection, and `reverse` lets the peer open it instead. `exchange` sends a
//! single request on a connection; `discover` and `ping` build on it. A `stream` carries raft's
//! messages. While the peer's DNS record is stale, `hints` finds the peer's new address.

pub mod dial;
pub mod discover;
pub mod exchange;
pub mod hints;
pub mod ping;
pub mod reverse;
pub mod stream;
