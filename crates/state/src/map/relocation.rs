//! How each part of the state moves to a new allocation. `defragment.rs` runs a pass over all
//! parts.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;

/// A larger allocation has pages of its own, so moving it would free nothing.
pub(crate) const MOVED_BYTES_MAX: usize = 512 << 10;

/// Visiting an entry takes as long as copying this many bytes, because it misses the CPU cache.
pub(crate) const VISIT_BYTES: usize = 512;

/// The progress of one pass over a state. The state may change between its steps.
#[derive(Debug, Default)]
pub struct Defragmentation {
    /// The number of finished trees.
    pub(crate) trees: usize,
    /// The next key of the current tree.
    pub(crate) key: Vec<u8>,
    /// The first revision of the current chunk of the history.
    pub(crate) revision: u64,
    /// The number of finished changes in that chunk.
    pub(crate) changes: usize,
    /// The revision at which the pass ends. Otherwise fast writers could keep it from ending.
    pub(crate) last_revision: Option<u64>,
    /// The work that is left in this step.
    pub(crate) left_bytes: usize,
}

impl Defragmentation {
    /// Counts the visit of an entry, or ends the step before it.
    pub(crate) fn visit(&mut self) -> ControlFlow<()> {
        if self.left_bytes == 0 {
            return Break(());
        }
        self.count(VISIT_BYTES);
        Continue(())
    }

    /// Counts copied bytes.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
    }
}

/// A tree with any type of values.
pub trait Defragment {
    /// Relocates the entries from `pass.key` on. Returns `Break` when the step's work is used up.
    fn defragment(&mut self, pass: &mut Defragmentation) -> ControlFlow<()>;
}

/// A key or a value in a tree.
pub trait Relocate {
    /// Moves each unshared allocation to a new address. The default does nothing, for types without
    /// allocations.
    fn relocate(&mut self, _pass: &mut Defragmentation) {}
}

impl Relocate for () {}
impl Relocate for u64 {}

impl Relocate for Arc<str> {
    fn relocate(&mut self, _: &mut Defragmentation) {
        if Arc::strong_count(self) == 1 {
            *self = Arc::from(&**self);
        }
    }
}
