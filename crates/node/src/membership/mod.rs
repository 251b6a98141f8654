//! Tracks the cluster membership and the health of each member.
//!
//! `members` holds the membership as the log records it. `peer_table` holds what this member has
//! observed about each peer. Membership changes are in the sibling module `reconfiguration`.

pub mod members;
pub mod peer_table;
pub mod trends;
