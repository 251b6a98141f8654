//! The connections to one peer.
//!
//! `dial` opens one, or `reverse` has the peer open it. `exchange` sends a single request on it, as
//! `discover` and `ping` do. A `stream` carries raft's messages. While DNS is stale, `hints` finds
//! the peer's new address.

pub mod dial;
pub mod discover;
pub mod exchange;
pub mod hints;
pub mod ping;
pub mod reverse;
pub mod stream;
