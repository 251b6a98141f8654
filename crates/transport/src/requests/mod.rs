//! The requests between members.
//!
//! `call` and `send_snapshot` send them. `listener` serves them, with `receive_snapshot`.
//! `startup_port` takes its place until raft starts.

pub mod call;
mod join;
pub mod listener;
pub mod receive_snapshot;
pub mod send_snapshot;
pub mod startup_port;
