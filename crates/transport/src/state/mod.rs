//! What the tasks of the transport share.
//!
//! `shared` holds all of it: the `known_peers`, the `inbound_peers`, the `tasks`, and each `peer`
//! with its `outbox`, its `reverse_slot` and its `timings`.

pub mod inbound_peers;
pub mod known_peers;
pub mod outbox;
pub mod peer;
pub mod reverse_slot;
pub mod shared;
pub mod tasks;
pub mod timings;
