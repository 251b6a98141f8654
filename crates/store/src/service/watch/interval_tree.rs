//! Finds the key ranges that a batch of changes concerns.
//!
//! This is an *interval tree*: a binary search tree of ranges, ordered by their start, in which
//! each node knows the largest end in its subtree. A search skips the subtrees that end before a
//! key or start after it. Random priorities keep the tree balanced (a *treap*).
//!
//! One search serves a whole batch, and visits each range at most once. With a search for each key,
//! as libraries offer, deleting 1,000 keys inside 10,000 ranges would take ten million steps.

use std::cmp::Ordering;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::KeyRange;
use crate::state::count_step;

/// Key ranges, each with a unique ID and a value.
#[derive(Debug)]
pub struct IntervalTree<V> {
    root: Subtree<V>,
    /// Hides the priorities from clients, which could otherwise unbalance the tree.
    seed: u64,
}

type Subtree<V> = Option<Box<Node<V>>>;

#[derive(Debug)]
struct Node<V> {
    start: Box<[u8]>,
    end: End,
    id: u64,
    value: V,
    /// No node has a higher priority than its parent.
    priority: u64,
    /// The largest end of this node and its descendants.
    subtree_end: End,
    left: Subtree<V>,
    right: Subtree<V>,
}

/// The end of a range. A later end compares as greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Arc<[u8]>),
    Unbounded,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < &end[..],
            End::Unbounded => true,
        }
    }
}

impl<V> Default for IntervalTree<V> {
    fn default() -> Self {
        IntervalTree { root: None, seed: getrandom::u64().expect("the system provides random numbers") }
    }
}

impl<V> IntervalTree<V> {
    pub fn insert(&mut self, keys: &KeyRange<'_>, id: u64, value: V) {
        let end = keys.end().map_or(End::Unbounded, |end| End::Before(end.into()));
        let priority = xxh3_64_with_seed(&id.to_le_bytes(), self.seed);
        let start = keys.start().into();
        let node = Node { start, subtree_end: end.clone(), end, id, value, priority, left: None, right: None };
        let (before, after) = split(self.root.take(), node.position());
        self.root = merge(merge(before, Some(Box::new(node))), after);
    }

    /// Removes the range that was inserted with these keys and this ID.
    pub fn remove(&mut self, keys: &KeyRange<'_>, id: u64) {
        self.root = remove(self.root.take(), (keys.start(), id));
    }

    /// Calls `found` once for each range that contains a key of `items`, with the range's value and
    /// the items in it. `items` must be sorted by key.
    pub fn search<T>(&self, items: &[(Vec<u8>, T)], mut found: impl FnMut(&V, &[(Vec<u8>, T)])) {
        search(self.root.as_deref(), items, &mut found);
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }
}

impl<V> Node<V> {
    /// Returns what the tree is ordered by.
    fn position(&self) -> (&[u8], u64) {
        (&self.start, self.id)
    }

    /// Restores `subtree_end` after a child has changed.
    fn update(&mut self) {
        count_step();
        let children = self.left.iter().chain(&self.right);
        self.subtree_end = children.map(|child| &child.subtree_end).fold(&self.end, Ord::max).clone();
    }
}

/// Returns the nodes before `position`, and the other nodes.
fn split<V>(tree: Subtree<V>, position: (&[u8], u64)) -> (Subtree<V>, Subtree<V>) {
    let Some(mut node) = tree else { return (None, None) };
    if node.position() < position {
        let (before, after) = split(node.right.take(), position);
        node.right = before;
        node.update();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), position);
        node.left = after;
        node.update();
        (before, Some(node))
    }
}

/// Joins two trees. All nodes of `before` must precede those of `after`.
fn merge<V>(before: Subtree<V>, after: Subtree<V>) -> Subtree<V> {
    let mut root = match (before, after) {
        (None, only) | (only, None) => return only,
        (Some(mut before), Some(after)) if before.priority >= after.priority => {
            before.right = merge(before.right.take(), Some(after));
            before
        }
        (before, Some(mut after)) => {
            after.left = merge(before, after.left.take());
            after
        }
    };
    root.update();
    Some(root)
}

fn remove<V>(tree: Subtree<V>, position: (&[u8], u64)) -> Subtree<V> {
    let mut node = tree?;
    match position.cmp(&node.position()) {
        Ordering::Less => node.left = remove(node.left.take(), position),
        Ordering::Greater => node.right = remove(node.right.take(), position),
        Ordering::Equal => return merge(node.left, node.right),
    }
    node.update();
    Some(node)
}

fn search<V, T>(tree: Option<&Node<V>>, items: &[(Vec<u8>, T)], found: &mut impl FnMut(&V, &[(Vec<u8>, T)])) {
    let Some(node) = tree else { return };
    count_step();
    let items = &items[..items.partition_point(|(key, _)| node.subtree_end.is_after(key))];
    if items.is_empty() {
        return;
    }
    search(node.left.as_deref(), items, found);

    // No range on the right starts before this node's range.
    let items = &items[items.partition_point(|(key, _)| key[..] < node.start[..])..];
    let contained = &items[..items.partition_point(|(key, _)| node.end.is_after(key))];
    if !contained.is_empty() {
        found(&node.value, contained);
    }
    search(node.right.as_deref(), items, found);
}

#[cfg(test)]
mod tests;
