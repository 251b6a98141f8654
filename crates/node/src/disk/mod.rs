//! The node's side of the disk.
//!
//! `durable_log` tracks the appends in flight and the free space. `hung_disk` notices when appends
//! neither complete nor fail.

pub mod durable_log;
pub mod fetcher;
pub mod hung_disk;
