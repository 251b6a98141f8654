//! Adds, promotes, replaces and removes members.
//!
//! Each change affects one voter at most (Raft thesis, section 4.1). A new member starts as a
//! learner, so that the cluster stays available while it catches up (section 4.2.1).
//!
//! `changes` tracks each change from request to commit. The leader validates a change with
//! `decision`. Before proposing the change, the leader may have to wait for a `liveness_check`, or
//! for a learner to catch up (`catch_up`).

pub mod catch_up;
pub mod changes;
pub mod decision;
pub mod liveness_check;
