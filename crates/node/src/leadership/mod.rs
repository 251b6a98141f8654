//! Who leads.
//!
//! `election` tracks the leader, and starts an election early if the `failure_detector` suspects
//! it. `succession` decides when a leader transfers leadership, and to which voter.

pub mod election;
pub mod failure_detector;
pub mod succession;
