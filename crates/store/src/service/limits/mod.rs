//! Keeps the service within its memory.
//!
//! `quota` rejects writes to a full store, and `results` charges the results of commands. `memory`
//! is for a server that measures its memory.

pub mod memory;
pub mod quota;
pub mod results;
