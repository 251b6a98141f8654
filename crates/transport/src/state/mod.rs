//! The state that the tasks of the transport share.
//!
//! `shared` holds the state that spans all peers: the `known_peers`, the `inbound_peers`, the
//! `address_hints` and the `tasks`. `peer` holds the state of a single peer, including its
//! `outbox`, its `timings` and its `connection_slot`s.

pub mod address_hints;
pub mod connection_slot;
pub mod inbound_peers;
pub mod known_peers;
pub mod outbox;
pub mod peer;
pub mod shared;
pub mod tasks;
pub mod timings;
