//! The requests between members.
//!
//! `call` and `send_snapshot` send requests. `listener` serves them, and passes snapshots on to
//! `receive_snapshot`. Until raft starts, `startup_port` serves the peer port instead of
//! `listener`.

pub mod call;
mod join;
pub mod listener;
pub mod receive_snapshot;
pub mod send_snapshot;
pub mod startup_port;
