//! What `revert`, `import` and `undo` tell their caller about the keys.

use std::io;

use raftkv_store::undo::{Counts, Difference};

/// Gets the results of a command while it runs. An error ends the command.
pub trait Report {
    /// Gets the keys that the command would change, before it changes any.
    fn writes(&mut self, writes: &[Difference<'_>]) -> io::Result<()>;

    /// Gets keys that the command leaves alone, although they differ.
    fn skipped(&mut self, keys: &[Difference<'_>], why: &str) -> io::Result<()>;

    /// Gets the totals, after all keys.
    fn summary(&mut self, summary: Summary) -> io::Result<()>;
}

/// What a command has done, or what a dry run would do.
pub struct Summary {
    pub counts: Counts,
    /// The number of keys that are left alone because they have a lease or a TTL.
    pub leased: usize,
    /// The number of keys that `undo --exclude-changed` leaves alone.
    pub changed: usize,
    pub is_atomic: bool,
    pub revision: u64,
}
