//! Keeps the service within its memory.
//!
//! `quota` rejects writes to a full store. `results` counts the results of commands toward the
//! clients' memory budget. `memory` and `deletions` are for a server that measures its memory.

mod deletions;
pub mod memory;
pub mod quota;
pub mod results;
