//! Who the members are.
//!
//! `members` has what the log says about each, and `peer_table` what this member has observed.
//! `reconfiguration`, beside this folder, changes the membership.

pub mod members;
pub mod peer_table;
pub mod trends;
