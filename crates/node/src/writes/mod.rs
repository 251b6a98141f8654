//! Takes a client's write from the propose channel to its outcome.
//!
//! `pending` holds the writes that wait, and `group_commit` decides when a batch is complete.
//! `proposals` appends it or forwards it to the leader, whose `rules` may reject a command. After a
//! failure, `attempts` tells a rejected write from an unknown outcome. `backlog` notices when the
//! commits fall behind.

pub mod attempts;
pub mod backlog;
pub mod group_commit;
pub mod pending;
pub mod proposals;
pub mod rules;
