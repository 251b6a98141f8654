//! Handles elections and leadership transfers.
//!
//! `election` tracks the leader, and starts an election early if the `failure_detector` suspects
//! that the leader has failed. `succession` decides when a leader transfers leadership, and to
//! which voter.

pub mod election;
pub mod failure_detector;
pub mod succession;
