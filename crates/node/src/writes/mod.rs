//! Takes a client's write from the propose channel to its outcome.
//!
//! `proposals` is the entry point. It holds the writes of this member's clients (`own_writes`), and
//! the state of the member's current role.
//!
//! A write waits in a `queue` until the `window` has room. The size of the window depends on the
//! `path` to a quorum. `group_commit` decides when a batch is complete. A `follower` forwards the
//! batch, and the `leader` appends it, unless the `rules` reject a command. `pending` tracks the
//! write until its outcome is known. After a failure, `attempts` decides whether the write is
//! rejected or has an unknown outcome.
//!
//! On the leader, `pacing` leaves bandwidth for a follower that has fallen behind, and `backlog`
//! detects entries that stay uncommitted for too long.

pub mod attempts;
pub mod backlog;
pub mod follower;
pub mod group_commit;
pub mod leader;
pub mod own_writes;
pub mod pacing;
pub mod path;
pub mod pending;
pub mod proposals;
pub mod queue;
pub mod rules;
pub mod window;
