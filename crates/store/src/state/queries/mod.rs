//! The reads that need more than the current value of one key.
//!
//! `range` reads ranges and earlier revisions. `past` finds the revision of a time, and who has
//! changed a key.

pub mod list;
pub mod page;
pub mod past;
pub mod range;
