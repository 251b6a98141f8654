//! Takes the scheduled backups.
//!
//! `schedule` is what the leader does, with the `policy` that all voters share. `retention` selects
//! the files that have expired. Every member reports the outcome of the backups in its `status` and
//! its `metrics`. `backlog` notices when the leader falls behind. `deletion` removes a whole
//! timeline at the request of an operator.

pub mod backlog;
pub mod deletion;
pub mod metrics;
pub mod policy;
pub mod retention;
pub mod schedule;
pub mod status;
