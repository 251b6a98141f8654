//! The nodes of the copy-on-write B+ [`Tree`](super::Tree), and how they split and merge.
//!
//! A node is a sorted array of *slots*. In a leaf, a slot is a key with its value. In an inner
//! node, it is a separator key with a child. Clones of a tree share their nodes until
//! `Arc::make_mut` copies a node for a write.
//!
//! Each node caches its key count and a [`SubtreeSummary`]: an aggregate of its values, such as a
//! count or a maximum. Inserts and removals update both along their path.

use std::hint::black_box;

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::{CACHE_LINE_BYTES, SubtreeSummary};
use crate::map::key::{Key, SearchKey};

/// The capacities of the nodes. A leaf then takes 1 KiB if a value is a pointer, and an inner node
/// takes 1.5 KiB.
pub const LEAF_SLOTS: usize = 31;
pub const INNER_SLOTS: usize = 27;

/// A subtree. All leaves are equally deep.
#[derive(Debug, Clone)]
pub struct TreeNode<V, S> {
    pub slots: Slots<V, S>,
    /// The number of keys in the subtree, and the summary of their values.
    pub len: usize,
    pub summary: S,
}

#[derive(Debug, Clone)]
pub enum Slots<V, S> {
    Leaf(Arc<LeafEntries<V>>),
    Inner(Arc<Children<V, S>>),
}

pub type LeafEntries<V> = ArrayVec<(Key, V), LEAF_SLOTS>;

/// The children of an inner node, each with its separator.
///
/// A separator is a lower bound for the keys of its child, and is above all keys in earlier
/// children. The first separator equals the node's own separator in its parent, and is empty in the
/// root.
pub type Children<V, S> = ArrayVec<(Key, TreeNode<V, S>), INNER_SLOTS>;

impl<V, S: SubtreeSummary<V>> Default for TreeNode<V, S> {
    fn default() -> Self {
        TreeNode { slots: Slots::Leaf(Arc::new(ArrayVec::new())), len: 0, summary: S::default() }
    }
}

impl<V, S: SubtreeSummary<V>> TreeNode<V, S> {
    pub fn inner(children: Children<V, S>) -> Self {
        let (len, summary) = totals(&children);
        TreeNode { slots: Slots::Inner(Arc::new(children)), len, summary }
    }

    /// Returns the summary of some entries of this leaf.
    pub fn summary_of(&self, entries: &[(Key, V)]) -> S {
        let mut summary = S::default();
        // If the whole leaf has the empty summary, so do the entries. That saves a cache miss for
        // each value.
        if self.summary != summary {
            for (_, value) in entries {
                summary.add(S::of(value));
            }
        }
        summary
    }

    /// Updates the cached totals after `len` keys with this summary were removed or split off.
    fn subtract_from_totals(&mut self, len: usize, summary: S) {
        self.len -= len;
        self.summary = self.summary.without(summary).unwrap_or_else(|| match &self.slots {
            Slots::Leaf(leaf) => self.summary_of(leaf),
            Slots::Inner(inner) => totals(inner).1,
        });
    }

    pub fn slot_count(&self) -> usize {
        match &self.slots {
            Slots::Leaf(leaf) => leaf.len(),
            Slots::Inner(inner) => inner.len(),
        }
    }

    fn slots_max(&self) -> usize {
        match self.slots {
            Slots::Leaf(_) => LEAF_SLOTS,
            Slots::Inner(_) => INNER_SLOTS,
        }
    }

    /// Returns the value of a key in this leaf.
    pub fn value(&self, key: &[u8]) -> Option<&V> {
        match &self.slots {
            Slots::Leaf(leaf) => find(leaf, key).ok().map(|i| &leaf[i].1),
            Slots::Inner(_) => None,
        }
    }

    /// Loads the node into the CPU cache.
    pub fn touch(&self) {
        match &self.slots {
            Slots::Leaf(leaf) => touch(leaf),
            Slots::Inner(inner) => touch(inner),
        }
    }
}

impl<V: Clone, S: SubtreeSummary<V>> TreeNode<V, S> {
    /// Returns the value of a key, and passes the summary of each node on its path to `visit`.
    pub fn descend(&mut self, key: &[u8], visit: impl Fn(&mut S)) -> Option<&mut V> {
        let mut node = self;
        loop {
            visit(&mut node.summary);
            match &mut node.slots {
                Slots::Leaf(leaf) => {
                    let leaf = Arc::make_mut(leaf);
                    return find(leaf, key).ok().map(|i| &mut leaf[i].1);
                }
                Slots::Inner(inner) => {
                    let inner = Arc::make_mut(inner);
                    let i = child(inner, key);
                    node = &mut inner[i].1;
                }
            }
        }
    }

    /// Inserts a new key, whose value has this summary.
    ///
    /// Returns `None` if the node had room. Otherwise the node splits, and returns its new right
    /// sibling with a separator, for the parent to insert.
    ///
    /// `is_rightmost` says that this is the last node of its level, where ascending keys arrive.
    pub fn insert(&mut self, entry: (Key, V), summary: S, is_rightmost: bool) -> Option<(Key, Self)> {
        self.len += 1;
        self.summary.add(summary);
        let key = &entry.0;
        let (separator, upper) = match &mut self.slots {
            Slots::Leaf(leaf) => {
                let leaf = Arc::make_mut(leaf);
                let appends = is_rightmost && is_after(leaf, key);
                let i = if appends { leaf.len() } else { find(leaf, key).expect_err("a key is added once") };
                // Here and below, `?` returns early on success: the node did not have to split.
                let upper = insert_or_split(leaf, i, entry, is_rightmost)?;
                let len = upper.len();
                let summary = self.summary_of(&upper);
                (separator(&upper), TreeNode { slots: Slots::Leaf(Arc::new(upper)), len, summary })
            }
            Slots::Inner(inner) => {
                let inner = Arc::make_mut(inner);
                let appends = is_rightmost && is_after(inner, key);
                let i = if appends { inner.len() - 1 } else { child(inner, key) };
                let is_child_rightmost = is_rightmost && i + 1 == inner.len();
                let (_, subtree) = &mut inner[i];
                let new_sibling = subtree.insert(entry, summary, is_child_rightmost)?;
                let upper = insert_or_split(inner, i + 1, new_sibling, is_child_rightmost)?;
                (separator(&upper), TreeNode::inner(upper))
            }
        };
        self.subtract_from_totals(upper.len, upper.summary);
        Some((separator, upper))
    }

    /// Removes an existing key, whose value has this summary.
    pub fn remove(&mut self, key: &[u8], summary: S) -> V {
        let value = match &mut self.slots {
            Slots::Leaf(leaf) => {
                let i = find(leaf, key).expect("the caller has found it");
                Arc::make_mut(leaf).remove(i).1
            }
            Slots::Inner(inner) => {
                let inner = Arc::make_mut(inner);
                let i = child(inner, key);
                let (_, subtree) = &mut inner[i];
                let value = subtree.remove(key, summary);
                // The child has shrunk, so it may now fit into one node with either neighbor.
                merge_with_next(inner, i);
                merge_with_next(inner, i.saturating_sub(1));
                value
            }
        };
        self.subtract_from_totals(1, summary);
        value
    }

    /// Removes the keys from `start` on while `is_in_range` holds, and passes them to `removed`.
    pub fn remove_range(
        &mut self,
        start: &[u8],
        is_in_range: &impl Fn(&[u8]) -> bool,
        removed: &mut impl FnMut(Key, V),
    ) {
        match &mut self.slots {
            Slots::Leaf(leaf) => {
                let first = find(leaf, start).unwrap_or_else(|i| i);
                let end = first + leaf[first..].partition_point(|(key, _)| is_in_range(key));
                let mut summary = S::default();
                for (key, value) in Arc::make_mut(leaf).drain(first..end) {
                    summary.add(S::of(&value));
                    removed(key, value);
                }
                self.subtract_from_totals(end - first, summary);
            }
            Slots::Inner(inner) => {
                let inner = Arc::make_mut(inner);
                // The range may start before this node, and `child` needs a key within it.
                let first = child(inner, start.max(&inner[0].0));
                let end = first + 1 + inner[first + 1..].partition_point(|(separator, _)| is_in_range(separator));
                for (_, node) in &mut inner[first..end] {
                    node.remove_range(start, is_in_range, removed);
                }

                drop_empty_children(inner);
                // What is left of the first and the last child may fit into their neighbors.
                let neighbors = first.saturating_sub(1)..inner.len().min(first + 2);
                for i in neighbors.rev() {
                    merge_with_next(inner, i);
                }
                (self.len, self.summary) = totals(inner);
            }
        }
    }

    /// Adds everything that the next node holds.
    fn append(&mut self, next: Self) {
        self.len += next.len;
        self.summary.add(next.summary);
        match (&mut self.slots, next.slots) {
            (Slots::Leaf(leaf), Slots::Leaf(next)) => Arc::make_mut(leaf).extend(Arc::unwrap_or_clone(next)),
            (Slots::Inner(inner), Slots::Inner(next)) => Arc::make_mut(inner).extend(Arc::unwrap_or_clone(next)),
            (Slots::Leaf(_), Slots::Inner(_)) | (Slots::Inner(_), Slots::Leaf(_)) => {
                unreachable!("neighbors are equally deep")
            }
        }
    }
}

/// Returns the number of keys below these children, and the summary of their values.
fn totals<V, S: SubtreeSummary<V>>(children: &Children<V, S>) -> (usize, S) {
    let mut summary = S::default();
    let mut len = 0;
    for (_, child) in children {
        len += child.len;
        summary.add(child.summary);
    }
    (len, summary)
}

/// Copies a node's first key for use as its separator. A clone would share the key's allocation,
/// and defragmentation cannot move shared keys.
fn separator<T>(slots: &[(Key, T)]) -> Key {
    Key::from(&slots[0].0[..])
}

/// Returns the index of the key, or an error with its insertion point.
pub fn find<V>(leaf: &[(Key, V)], key: &[u8]) -> Result<usize, usize> {
    let key = SearchKey::new(key);
    leaf.binary_search_by(|(other, _)| other.cmp_with(key))
}

/// Whether the key sorts after all slots. This saves the binary search when keys are inserted in
/// ascending order, as when a snapshot is loaded.
fn is_after<T>(slots: &[(Key, T)], key: &Key) -> bool {
    slots.last().is_some_and(|(last, _)| last < key)
}

/// Returns the index of the child that may contain the key.
pub fn child<T>(inner: &[(Key, T)], key: &[u8]) -> usize {
    let key = SearchKey::new(key);
    inner.partition_point(|(separator, _)| separator.cmp_with(key).is_le()) - 1
}

/// Touches each cache line, so that a search finds the slots in the cache.
fn touch<T>(slots: &[(Key, T)]) {
    let slots_per_line = (CACHE_LINE_BYTES / size_of::<(Key, T)>()).max(1);
    black_box(slots.iter().step_by(slots_per_line).fold(0, |sum, (key, _)| sum ^ key.len()));
}

/// Adds a slot. A full node is split, and its upper part is returned.
///
/// The upper part is normally half of the node. If the new slot comes after all keys of the tree,
/// the upper part has only that slot. The old node then stays full, because keys that are written
/// in ascending order would never fill it again.
fn insert_or_split<T, const N: usize>(
    slots: &mut ArrayVec<(Key, T), N>,
    i: usize,
    slot: (Key, T),
    is_rightmost: bool,
) -> Option<ArrayVec<(Key, T), N>> {
    if !slots.is_full() {
        slots.insert(i, slot);
        return None;
    }
    let middle = if is_rightmost && i == N { N } else { N / 2 };
    let mut upper: ArrayVec<(Key, T), N> = slots.drain(middle..).collect();
    if i < middle {
        slots.insert(i, slot);
    } else {
        upper.insert(i - middle, slot);
    }
    Some(upper)
}

/// Drops the children without keys. The first child stays, because its separator must equal the
/// separator of this node in its parent.
fn drop_empty_children<V, S>(children: &mut Children<V, S>) {
    let mut is_first = true;
    children.retain(|(_, node)| {
        let stays = is_first || node.len > 0;
        is_first = false;
        stays
    });
}

/// Merges the child at `i` and the next one, if they fit into one node.
fn merge_with_next<V: Clone, S: SubtreeSummary<V>>(inner: &mut Children<V, S>, i: usize) {
    if let [(_, one), (_, next), ..] = &inner[i..]
        && one.slot_count() + next.slot_count() <= one.slots_max()
    {
        let (_, next) = inner.remove(i + 1);
        inner[i].1.append(next);
    }
}
