//! A sorted map: a copy-on-write B+ tree. A clone is cheap, and a later write copies only the nodes
//! on its path.
//!
//! Each node knows the number of its keys and a [`SubtreeSummary`] of its values. So counting a
//! range, or finding the key at a position, takes one descent (an order statistic tree).
//!
//! In a large map, a search mostly waits for cache misses, one node after another. Independent
//! loads can overlap. So [`Tree::get`] touches all cache lines of a node before searching it, and
//! [`Tree::prefetch`] descends for all writes of an entry together.

mod defragment;
mod node;
#[cfg(test)]
mod tests;

use std::hint::black_box;
use std::slice;

use self::node::{Slots, TreeNode, child, find};
use super::key::Key;
use super::steps::count_step;

/// The size of a CPU cache line.
pub const CACHE_LINE_BYTES: usize = 64;

/// The usual number of keys in a log entry under load.
const PREFETCHED_KEYS: usize = 64;

/// A property of a set of values, which the tree maintains for each subtree. The default is that of
/// the empty set.
pub trait SubtreeSummary<V>: Copy + Default + PartialEq {
    /// Returns the summary of a single value.
    fn of(value: &V) -> Self;

    /// Includes further values.
    fn add(&mut self, other: Self);

    /// Returns the summary without some of the values. Returns `None` if it must be recomputed from
    /// the remaining values, as when the maximum is removed.
    fn without(self, other: Self) -> Option<Self>;
}

impl<V> SubtreeSummary<V> for () {
    fn of(_: &V) {}

    fn add(&mut self, (): ()) {}

    fn without(self, (): ()) -> Option<()> {
        Some(())
    }
}

/// A value with a yes-or-no property that the tree can count.
pub trait Countable {
    fn is_counted(&self) -> bool;
}

/// The number of values that are [counted](Countable).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Count(pub usize);

impl<V: Countable> SubtreeSummary<V> for Count {
    fn of(value: &V) -> Self {
        Count(value.is_counted().into())
    }

    fn add(&mut self, other: Self) {
        self.0 += other.0;
    }

    fn without(self, other: Self) -> Option<Self> {
        Some(Count(self.0 - other.0))
    }
}

/// The largest of the numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Max(pub u64);

impl SubtreeSummary<u64> for Max {
    fn of(value: &u64) -> Self {
        Max(*value)
    }

    fn add(&mut self, other: Self) {
        self.0 = self.0.max(other.0);
    }

    fn without(self, other: Self) -> Option<Self> {
        (other.0 < self.0).then_some(self)
    }
}

/// Where an iteration begins, and in which direction it goes.
#[derive(Debug, Clone, Copy)]
pub enum Seek<'k> {
    /// Ascending, from the first key that is not before this one.
    From(&'k [u8]),
    /// Descending, from the last key before this one, or from the last key of all.
    Before(Option<&'k [u8]>),
}

/// A sorted map from keys to values of type `V`, with a [`SubtreeSummary`] of type `S` for each
/// subtree.
#[derive(Debug, Clone)]
pub struct Tree<V, S = ()> {
    root: TreeNode<V, S>,
}

impl<V, S: SubtreeSummary<V>> Default for Tree<V, S> {
    fn default() -> Self {
        Tree { root: TreeNode::default() }
    }
}

impl<V: PartialEq, S: SubtreeSummary<V>> PartialEq for Tree<V, S> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<V, S: SubtreeSummary<V>> Tree<V, S> {
    pub fn len(&self) -> usize {
        self.root.len
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = &self.root;
        node.touch();
        count_step();
        while let Slots::Inner(inner) = &node.slots {
            node = &inner[child(inner, key)].1;
            node.touch();
        }
        node.value(key)
    }

    /// Returns the first entry of [`Tree::range`], usually without allocating an iterator.
    pub fn first_from(&self, start: &[u8]) -> Option<&(Key, V)> {
        count_step();
        let mut node = &self.root;
        loop {
            match &node.slots {
                Slots::Inner(inner) => node = &inner[child(inner, start)].1,
                Slots::Leaf(leaf) => {
                    let in_leaf = leaf.get(find(leaf, start).unwrap_or_else(|i| i));
                    return in_leaf.or_else(|| self.range(start).next());
                }
            }
        }
    }

    /// Returns the number and the summary of the entries before `end`, or of all entries.
    pub fn count_before(&self, end: Option<&[u8]>) -> (usize, S) {
        count_step();
        let Some(end) = end else { return (self.root.len, self.root.summary) };
        let mut node = &self.root;
        let mut len = 0;
        let mut summary = S::default();
        loop {
            match &node.slots {
                Slots::Inner(inner) => {
                    let i = child(inner, end);
                    for (_, earlier) in &inner[..i] {
                        len += earlier.len;
                        summary.add(earlier.summary);
                    }
                    node = &inner[i].1;
                }
                Slots::Leaf(leaf) => {
                    let earlier = &leaf[..find(leaf, end).unwrap_or_else(|i| i)];
                    summary.add(node.summary_of(earlier));
                    return (len + earlier.len(), summary);
                }
            }
        }
    }

    /// Returns the entry that has `position` entries before it.
    pub fn nth(&self, mut position: usize) -> Option<&(Key, V)> {
        count_step();
        let mut node = &self.root;
        loop {
            match &node.slots {
                Slots::Leaf(leaf) => return leaf.get(position),
                Slots::Inner(inner) => {
                    let mut children = inner.iter().map(|(_, child)| child);
                    node = children.next()?;
                    while position >= node.len {
                        position -= node.len;
                        node = children.next()?;
                    }
                }
            }
        }
    }

    /// Returns all entries in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = &(Key, V)> {
        self.range(&[])
    }

    /// Like [`Tree::iter`], without the first `position` entries.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = &(Key, V)> {
        self.nth(position).into_iter().flat_map(|(first, _)| self.range(first))
    }

    /// Returns the entries from the first key that is not before `start`.
    pub fn range<'t>(&'t self, start: &[u8]) -> impl Iterator<Item = &'t (Key, V)> + use<'t, V, S> {
        self.seek(Seek::From(start))
    }

    /// Returns the entries from a key on, in either direction.
    pub fn seek<'t>(&'t self, seek: Seek<'_>) -> impl Iterator<Item = &'t (Key, V)> + use<'t, V, S> {
        self.walk(seek, |_| true)
    }

    /// Returns the entries whose summary `is_wanted`, and skips whole subtrees whose summary is
    /// not.
    pub fn seek_where<'t, F: Fn(S) -> bool + Copy>(
        &'t self,
        seek: Seek<'_>,
        is_wanted: F,
    ) -> impl Iterator<Item = &'t (Key, V)> + use<'t, V, S, F> {
        self.walk(seek, is_wanted).filter(move |(_, value)| is_wanted(S::of(value)))
    }

    /// Returns the entries, except for some of the subtrees whose summary is not wanted. It reads no
    /// value, because each one is a cache miss.
    fn walk<'t, F: Fn(S) -> bool>(
        &'t self,
        seek: Seek<'_>,
        is_wanted: F,
    ) -> impl Iterator<Item = &'t (Key, V)> + use<'t, V, S, F> {
        fn next<'t, T>(slots: &mut slice::Iter<'t, T>, is_descending: bool) -> Option<&'t T> {
            if is_descending { slots.next_back() } else { slots.next() }
        }
        let (key, is_descending) = match seek {
            Seek::From(start) => (Some(start), false),
            Seek::Before(end) => (end, true),
        };

        // Descend to the first leaf. `levels` is the stack of the children still to visit.
        let mut node = &self.root;
        let mut levels = Vec::new();
        let mut leaf = loop {
            match &node.slots {
                Slots::Inner(inner) => {
                    let i = key.map_or(inner.len() - 1, |key| child(inner, key));
                    levels.push(if is_descending { inner[..i].iter() } else { inner[i + 1..].iter() });
                    node = &inner[i].1;
                }
                Slots::Leaf(leaf) => {
                    let i = key.map_or(leaf.len(), |key| find(leaf, key).unwrap_or_else(|i| i));
                    break if is_descending { leaf[..i].iter() } else { leaf[i..].iter() };
                }
            }
        };

        std::iter::from_fn(move || {
            loop {
                if let Some(slot) = next(&mut leaf, is_descending) {
                    count_step();
                    return Some(slot);
                }
                // The leaf is exhausted, so move on to the next subtree.
                match next(levels.last_mut()?, is_descending).map(|(_, node)| node) {
                    None => {
                        levels.pop();
                    }
                    Some(node) if !is_wanted(node.summary) => {}
                    Some(TreeNode { slots: Slots::Leaf(next), .. }) => leaf = next.iter(),
                    Some(TreeNode { slots: Slots::Inner(inner), .. }) => levels.push(inner.iter()),
                }
            }
        })
    }

    /// Loads everything that [`Tree::get_mut`] will read for these keys into the caches. `touch`
    /// reads the memory of a value.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, touch: impl Fn(&V)) {
        let mut cursors = Vec::with_capacity(PREFETCHED_KEYS);
        keys.for_each(|key| cursors.push((key, &self.root)));
        // All leaves are equally deep, so all cursors reach them in the same round.
        while let Some((_, TreeNode { slots: Slots::Inner(_), .. })) = cursors.first() {
            for (key, node) in &mut cursors {
                if let Slots::Inner(inner) = &node.slots {
                    *node = &inner[child(inner, key)].1;
                }
            }
            // Touch one cache line of each node first. With few instructions between the loads,
            // their misses overlap.
            black_box(cursors.iter().fold(0, |sum, (_, node)| sum ^ node.slot_count()));
            cursors.iter().for_each(|(_, node)| node.touch());
        }
        let values: Vec<_> = cursors.into_iter().filter_map(|(key, node)| node.value(key)).collect();
        values.into_iter().for_each(touch);
    }
}

impl<V: Clone, S: SubtreeSummary<V>> Tree<V, S> {
    /// Returns a value to change. Its summary must stay the same, or [`Tree::update_count`] must
    /// follow.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        self.root.descend(key, |_| {})
    }

    /// Inserts a key, which must not be present.
    pub fn insert(&mut self, key: Key, value: V) {
        let summary = S::of(&value);
        // The root is the only node of its level.
        let is_rightmost = true;
        if let Some(upper) = self.root.insert((key, value), summary, is_rightmost) {
            // The root has split, so the tree grows by one level.
            let lower = (Key::from(&[][..]), std::mem::take(&mut self.root));
            self.root = TreeNode::inner([lower, upper].into_iter().collect());
        }
    }

    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        // Do not copy the path if the key does not exist.
        let summary = S::of(self.get(key)?);
        Some(self.remove_existing(key, summary))
    }

    /// Like [`Tree::remove`] with one search instead of two. The key must exist, and its value must
    /// have this summary.
    pub fn remove_existing(&mut self, key: &[u8], summary: S) -> V {
        let value = self.root.remove(key, summary);
        self.collapse_root();
        value
    }

    /// Removes the keys from `start` on while `is_in_range` holds, and passes them to `removed` in
    /// order. Once `is_in_range` is false for a key, it must be false for all later keys.
    pub fn remove_range(
        &mut self,
        start: &[u8],
        is_in_range: impl Fn(&[u8]) -> bool,
        removed: &mut impl FnMut(Key, V),
    ) {
        if self.range(start).next().is_some_and(|(key, _)| is_in_range(key)) {
            self.root.remove_range(start, &is_in_range, removed);
            self.collapse_root();
        }
    }

    /// Replaces the root by its child while it has only one.
    fn collapse_root(&mut self) {
        while let Slots::Inner(inner) = &self.root.slots
            && let [(_, only)] = &inner[..]
        {
            self.root = only.clone();
        }
    }
}

impl<V: Clone + Countable> Tree<V, Count> {
    /// Records that a key's value has begun or ceased to be counted.
    pub fn update_count(&mut self, key: &[u8], old: Count, new: Count) {
        if old != new {
            self.root.descend(key, |Count(count)| *count = *count - old.0 + new.0);
        }
    }

    /// Sets or removes a key, and returns its previous value.
    pub fn replace(&mut self, key: &[u8], value: Option<V>) -> Option<V> {
        let Some(value) = value else { return self.remove(key) };
        let Some(entry) = self.get_mut(key) else {
            self.insert(key.into(), value);
            return None;
        };
        let new = Count::of(&value);
        let old = std::mem::replace(entry, value);
        self.update_count(key, Count::of(&old), new);
        Some(old)
    }
}
