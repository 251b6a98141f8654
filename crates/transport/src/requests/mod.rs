//! The requests between members.
//!
//! `forward` and `send_snapshot` send them. `listener` serves them, with `receive_snapshot`.
//! `startup_port` takes its place until raft starts.

pub mod forward;
pub mod listener;
pub mod receive_snapshot;
pub mod send_snapshot;
pub mod startup_port;
