//! The reads that need more than the current value of one key.
//!
//! `range` reads ranges and earlier revisions. `past` finds the revision of a time, and who has
//! changed a key. `list` reads a long range in parts. `sorted` orders the keys of a read, and `page`
//! limits them.

pub mod list;
pub mod page;
pub mod past;
pub mod range;
mod sorted;
