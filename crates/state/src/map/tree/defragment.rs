//! Moves the nodes and entries of a tree to new allocations, so that the allocator can return
//! sparse pages to the system.
//!
//! This is the tree's part of a [`Defragmentation`] pass. A pass runs in short steps: `Break` ends
//! a step, and the next step resumes at `pass.key`.

use std::mem;
use std::ops::ControlFlow::{self, Break, Continue};

use triomphe::Arc;

use super::Tree;
use super::node::{Children, LeafEntries, Slots, TreeNode, find};
use crate::map::relocation::{Defragment, Defragmentation, Relocate};

impl<V: Relocate, S> Defragment for Tree<V, S> {
    fn defragment(&mut self, pass: &mut Defragmentation) -> ControlFlow<()> {
        defragment_node(&mut self.root, pass)
    }
}

/// Relocates the entries of a node, and then the node itself. A subtree that another tree shares is
/// skipped, because moving it would not free its memory.
fn defragment_node<V: Relocate, S>(node: &mut TreeNode<V, S>, pass: &mut Defragmentation) -> ControlFlow<()> {
    match &mut node.slots {
        Slots::Leaf(leaf) => {
            if let Some(entries) = Arc::get_mut(leaf) {
                defragment_entries(entries, pass)?;
                *leaf = Arc::new(mem::take(entries));
            }
        }
        Slots::Inner(inner) => {
            if let Some(children) = Arc::get_mut(inner) {
                defragment_children(children, pass)?;
                *inner = Arc::new(mem::take(children));
            }
        }
    }
    Continue(())
}

fn defragment_entries<V: Relocate>(entries: &mut LeafEntries<V>, pass: &mut Defragmentation) -> ControlFlow<()> {
    let first = find(entries, &pass.key).unwrap_or_else(|next| next);
    for (key, value) in &mut entries[first..] {
        if pass.visit().is_break() {
            pass.key = key.to_vec();
            return Break(());
        }
        key.relocate(pass);
        value.relocate(pass);
    }
    Continue(())
}

fn defragment_children<V: Relocate, S>(children: &mut Children<V, S>, pass: &mut Defragmentation) -> ControlFlow<()> {
    // A separator is the lower bound of its child, so a key between two separators belongs to the
    // earlier child.
    let first = find(children, &pass.key).unwrap_or_else(|next| next.saturating_sub(1));
    for (separator, child) in &mut children[first..] {
        defragment_node(child, pass)?;
        separator.relocate(pass);
    }
    Continue(())
}
