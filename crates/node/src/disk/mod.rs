//! The node's side of the disk.
//!
//! `durable_log` tracks the appends in flight and the free space. `latency` measures them, and
//! `hung_disk` notices when they neither complete nor fail.

pub mod durable_log;
pub mod fetcher;
pub mod hung_disk;
pub mod latency;
