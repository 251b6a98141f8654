//! Active defragmentation: copies each part of the state to a new allocation, in short steps.
//!
//! An allocator returns a page to the system only when all its blocks are free. If a client deletes
//! nine in ten values, each survivor pins a page. The allocator fills one page after another with
//! the copies, so the other pages become empty:
//!
//! ```text
//! before: [a . . .] [. . b .] [. c . .]
//! after:  [. a b c]
//! ```
//!
//! A pass changes nothing that a reader or a command can see, so each member runs it on its own.
//! It skips whatever a copy of the state shares, because moving that would double its memory.
//!
//! A *pass* covers first the state's trees, then the values in the history. The history stores its
//! changes in *chunks* of consecutive revisions. Stored results are packed and short-lived, so they
//! stay where they are.

use std::ops::ControlFlow::{self, Continue};
use std::sync::{Arc, Weak};

use super::State;
use super::history::Side;
use super::map::key::Key;
use super::map::relocation::{Defragment, Defragmentation, Relocate};

impl State {
    /// Returns whether a snapshot, a backup, a long read or a script holds a copy of this state.
    pub fn has_copies(&self) -> bool {
        Arc::strong_count(&self.copies) > 1
    }

    /// Drops this state. The returned `Weak` has a nonzero strong count while any copy still
    /// exists.
    pub fn free(self) -> Weak<()> {
        Arc::downgrade(&self.copies)
    }

    /// Continues a pass for about as long as it takes to copy `step_bytes`. Returns whether the
    /// pass is complete.
    pub fn defragment(&mut self, pass: &mut Defragmentation, step_bytes: usize) -> bool {
        pass.left_bytes = step_bytes;
        self.defragment_trees(pass).is_continue() && self.defragment_changes(pass).is_continue()
    }

    fn defragment_trees(&mut self, pass: &mut Defragmentation) -> ControlFlow<()> {
        let mut trees: Vec<&mut dyn Defragment> =
            vec![&mut self.keys, &mut self.tombstones, self.history.tree(), self.deletions.tree()];
        trees.extend(self.leases.trees());
        while let Some(tree) = trees.get_mut(pass.trees) {
            tree.defragment(pass)?;
            pass.trees += 1;
            pass.key.clear();
        }
        Continue(())
    }

    /// Relocates the values that the history points to, and keeps them shared.
    ///
    /// A value has up to two owners in this state: the change that wrote it, and either the key's
    /// next change or the map of keys. Any further owner is a reader or a copy of the state.
    fn defragment_changes(&mut self, pass: &mut Defragmentation) -> ControlFlow<()> {
        let last_revision = *pass.last_revision.get_or_insert(self.revision);
        while pass.revision <= last_revision {
            let Some(chunk) = self.history.chunks_from(pass.revision).next() else { break };
            pass.visit()?;
            if chunk.first != pass.revision {
                pass.revision = chunk.first;
                pass.changes = 0;
            }
            // Only large values have allocations of their own. Small ones move with their chunk.
            if chunk.large.is_empty() || pass.changes >= chunk.len() {
                pass.revision = chunk.last() + 1;
                pass.changes = 0;
                continue;
            }
            let change = chunk.nth(pass.changes);
            let revision = change.revision;
            let key = Key::from(change.key);
            self.relocate_replaced(revision, &key, change.previous, pass);
            self.relocate_written(revision, &key, pass);
            pass.changes += 1;
        }
        Continue(())
    }

    /// Relocates the value that was written at `previous`, and replaced at `revision`.
    fn relocate_replaced(&mut self, revision: u64, key: &[u8], previous: u64, pass: &mut Defragmentation) {
        let written_address = self.history.value_mut(previous, key, Side::After).map(|written| written.address());
        let Some(replaced) = self.history.value_mut(revision, key, Side::Before) else { return };
        if replaced.owners() == 2 && written_address == Some(replaced.address()) {
            pass.move_value(replaced);
            let moved = replaced.clone();
            *self.history.value_mut(previous, key, Side::After).expect("it has an address") = moved;
        } else {
            replaced.relocate(pass);
        }
    }

    /// Relocates the value that was written at `revision`, unless a later change shares it.
    fn relocate_written(&mut self, revision: u64, key: &[u8], pass: &mut Defragmentation) {
        let Some(written) = self.history.value_mut(revision, key, Side::After) else { return };
        match self.keys.get_mut(key) {
            Some(current) if written.owners() == 2 && current.address() == written.address() => {
                pass.move_value(written);
                *current = written.clone();
            }
            Some(_) | None => written.relocate(pass),
        }
    }
}

#[cfg(test)]
mod tests;
