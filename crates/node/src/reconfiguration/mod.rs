//! Adds, promotes, replaces and removes members.
//!
//! `changes` tracks each change from request to commit. The leader validates it with `decision`,
//! and waits for a `liveness_check` or a learner's `catch_up`. `replaced` is the view of a member
//! that was removed.

pub mod catch_up;
pub mod changes;
pub mod decision;
pub mod liveness_check;
pub mod replaced;
