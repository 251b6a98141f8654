//! Keeps the service within its memory.
//!
//! `quota` rejects writes to a full store, and `results` charges the results of commands. `memory`
//! and `deletions` are for a server that measures its memory.

mod deletions;
pub mod memory;
pub mod quota;
pub mod results;
