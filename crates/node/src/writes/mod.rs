//! Takes a client's write from the propose channel to its outcome.
//!
//! A write waits in a `queue` until the `window` has room, which depends on the `path` to a quorum.
//! `group_commit` decides when a batch is complete. `proposals` appends it or forwards it to the
//! leader, whose `rules` may reject a command. `forwards` tracks the batches on their way there.
//! `pending` then holds the write until its outcome is known. After a failure, `attempts` tells a
//! rejected write from an unknown outcome. `backlog` notices when the commits fall behind.

pub mod attempts;
pub mod backlog;
pub mod forwards;
pub mod group_commit;
pub mod path;
pub mod pending;
pub mod proposals;
pub mod queue;
pub mod rules;
pub mod window;
