//! Serializes the state, and rebuilds it.
//!
//! `snapshot` is the format of a whole state, and `replay` that of the changes in the backup
//! archive. `builder` converts the contents of another store.

pub mod builder;
pub mod replay;
pub mod snapshot;
mod versions;
