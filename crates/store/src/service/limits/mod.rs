//! Keeps the service within its memory.
//!
//! `quota` rejects writes to a full store, and `results` charges the results of commands. `memory`
//! and `deletions` are for a server that measures its memory. `large_writes` paces a bulk load,
//! with the help of `latency_window`.

mod deletions;
pub mod large_writes;
mod latency_window;
pub mod memory;
pub mod quota;
pub mod results;
