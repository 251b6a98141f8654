//! A sorted map: a copy-on-write B+ tree. A clone is cheap, and a later write copies only the nodes
//! on its path.
//!
//! In a large map, a search mostly waits for cache misses, one node after another. Independent
//! loads can overlap. So [`Tree::get`] touches all cache lines of a node before searching it, and
//! [`Tree::prefetch`] descends for all writes of an entry together.

use std::hint::black_box;

use arrayvec::ArrayVec;
use triomphe::Arc;

use super::key::Key;
use super::value::CACHE_LINE_BYTES;

/// The usual number of keys in a log entry under load.
const PREFETCHED_KEYS: usize = 64;

/// A node takes about a kilobyte. For leaves, this holds if a value is a pointer.
const LEAF_SLOTS: usize = 31;
const INNER_SLOTS: usize = 25;

/// Ordered by key.
#[derive(Debug, Clone)]
pub struct Tree<V> {
    root: Node<V>,
    len: usize,
}

/// All leaves are equally deep.
#[derive(Debug)]
enum Node<V> {
    Leaf(Arc<Slots<V, LEAF_SLOTS>>),
    /// Each child with its separator: a lower bound for its keys that is above all keys in earlier
    /// children. The first separator is empty.
    Inner(Arc<Slots<Node<V>, INNER_SLOTS>>),
}

type Slots<T, const N: usize> = ArrayVec<(Key, T), N>;

impl<V> Default for Tree<V> {
    fn default() -> Self {
        Tree { root: Node::Leaf(Arc::new(ArrayVec::new())), len: 0 }
    }
}

impl<V> Clone for Node<V> {
    fn clone(&self) -> Self {
        match self {
            Node::Leaf(leaf) => Node::Leaf(leaf.clone()),
            Node::Inner(inner) => Node::Inner(inner.clone()),
        }
    }
}

impl<V: PartialEq> PartialEq for Tree<V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<V> Tree<V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = &self.root;
        node.touch();
        #[cfg(test)]
        super::cost::tests::count_step();
        while let Node::Inner(inner) = node {
            node = &inner[child(inner, key)].1;
            node.touch();
        }
        node.value(key)
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns all entries in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = &(Key, V)> {
        self.range(&[])
    }

    /// Returns the entries from the first key that is not before `start`.
    pub fn range<'t>(&'t self, start: &[u8]) -> impl Iterator<Item = &'t (Key, V)> + use<'t, V> {
        let (mut node, mut ahead) = (&self.root, Vec::new());
        while let Node::Inner(inner) = node {
            let i = child(inner, start);
            ahead.extend(inner[i + 1..].iter().rev().map(|(_, node)| node));
            node = &inner[i].1;
        }
        let mut leaf = match node {
            Node::Leaf(leaf) => leaf[find(leaf, start).unwrap_or_else(|i| i)..].iter(),
            Node::Inner(_) => unreachable!("the loop ends at a leaf"),
        };
        std::iter::from_fn(move || {
            loop {
                if let Some(slot) = leaf.next() {
                    #[cfg(test)]
                    super::cost::tests::count_step();
                    return Some(slot);
                }
                match ahead.pop()? {
                    Node::Leaf(next) => leaf = next.iter(),
                    Node::Inner(inner) => ahead.extend(inner.iter().rev().map(|(_, node)| node)),
                }
            }
        })
    }

    /// Loads everything that [`Tree::get_mut`] will read for these keys into the caches. `touch`
    /// reads the memory of a value.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, touch: impl Fn(&V)) {
        let mut cursors = Vec::with_capacity(PREFETCHED_KEYS);
        keys.for_each(|key| cursors.push((key, &self.root)));
        while let Some((_, Node::Inner(_))) = cursors.first() {
            for (key, node) in &mut cursors {
                if let Node::Inner(inner) = node {
                    *node = &inner[child(inner, key)].1;
                }
            }
            // Touch one cache line of each node first. With few instructions between the loads,
            // their misses overlap.
            black_box(cursors.iter().fold(0, |sum, (_, node)| sum ^ node.len()));
            cursors.iter().for_each(|(_, node)| node.touch());
        }
        let values: Vec<_> = cursors.into_iter().filter_map(|(key, node)| node.value(key)).collect();
        values.into_iter().for_each(touch);
    }
}

impl<V: Clone> Tree<V> {
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let leaf = Arc::make_mut(leaf);
                    return find(leaf, key).ok().map(|i| &mut leaf[i].1);
                }
                Node::Inner(inner) => {
                    let inner = Arc::make_mut(inner);
                    let i = child(inner, key);
                    node = &mut inner[i].1;
                }
            }
        }
    }

    /// Inserts a key, which must not be present.
    pub fn insert(&mut self, key: Key, value: V) {
        if let Some(upper) = self.root.insert(key, value, true) {
            let lower = std::mem::replace(&mut self.root, Node::Leaf(Arc::new(ArrayVec::new())));
            let children = [(Key::from(&[][..]), lower), upper];
            self.root = Node::Inner(Arc::new(children.into_iter().collect()));
        }
        self.len += 1;
    }

    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        // Do not copy the path if the key does not exist.
        self.get(key)?;
        let value = self.root.remove(key)?;
        self.len -= 1;
        self.remove_idle_roots();
        Some(value)
    }

    /// Removes the keys from `start` on that `reach` accepts, and passes them to `removed` in order.
    /// After a key that `reach` rejects, it must reject all.
    pub fn remove_range(&mut self, start: &[u8], reach: impl Fn(&[u8]) -> bool, removed: &mut impl FnMut(Key, V)) {
        if self.range(start).next().is_some_and(|(key, _)| reach(key)) {
            self.root.remove_range(start, &reach, &mut |key, value| {
                self.len -= 1;
                removed(key, value);
            });
            self.remove_idle_roots();
        }
    }

    /// Removes roots with a single child.
    fn remove_idle_roots(&mut self) {
        while let Node::Inner(inner) = &self.root
            && let [(_, only)] = &inner[..]
        {
            self.root = only.clone();
        }
    }
}

impl<V> Node<V> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.len(),
            Node::Inner(inner) => inner.len(),
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.is_empty(),
            Node::Inner(inner) => inner.iter().all(|(_, node)| node.is_empty()),
        }
    }

    /// Returns the value of a key in this leaf.
    fn value(&self, key: &[u8]) -> Option<&V> {
        match self {
            Node::Leaf(leaf) => find(leaf, key).ok().map(|i| &leaf[i].1),
            Node::Inner(_) => None,
        }
    }

    fn touch(&self) {
        match self {
            Node::Leaf(leaf) => touch(leaf),
            Node::Inner(inner) => touch(inner),
        }
    }
}

impl<V: Clone> Node<V> {
    /// Inserts a key. If the node was full, returns its upper part for the parent. `is_last` says
    /// that no key of the tree comes after this node.
    fn insert(&mut self, key: Key, value: V, is_last: bool) -> Option<(Key, Self)> {
        match self {
            Node::Leaf(leaf) => {
                let leaf = Arc::make_mut(leaf);
                let i = match is_last && is_after(leaf, &key) {
                    true => leaf.len(),
                    false => find(leaf, &key).expect_err("a key is added once"),
                };
                let upper = insert_or_split(leaf, i, (key, value), is_last)?;
                Some((upper[0].0.clone(), Node::Leaf(Arc::new(upper))))
            }
            Node::Inner(inner) => {
                let inner = Arc::make_mut(inner);
                let i = if is_last && is_after(inner, &key) { inner.len() - 1 } else { child(inner, &key) };
                let is_last = is_last && i + 1 == inner.len();
                let split = inner[i].1.insert(key, value, is_last)?;
                let upper = insert_or_split(inner, i + 1, split, is_last)?;
                Some((upper[0].0.clone(), Node::Inner(Arc::new(upper))))
            }
        }
    }

    fn remove(&mut self, key: &[u8]) -> Option<V> {
        match self {
            Node::Leaf(leaf) => {
                let leaf = Arc::make_mut(leaf);
                find(leaf, key).ok().map(|i| leaf.remove(i).1)
            }
            Node::Inner(inner) => {
                let inner = Arc::make_mut(inner);
                let i = child(inner, key);
                let value = inner[i].1.remove(key)?;
                merge(inner, i);
                merge(inner, i.saturating_sub(1));
                Some(value)
            }
        }
    }

    fn remove_range(&mut self, start: &[u8], reach: &impl Fn(&[u8]) -> bool, removed: &mut impl FnMut(Key, V)) {
        match self {
            Node::Leaf(leaf) => {
                let first = find(leaf, start).unwrap_or_else(|i| i);
                let end = first + leaf[first..].partition_point(|(key, _)| reach(key));
                Arc::make_mut(leaf).drain(first..end).for_each(|(key, value)| removed(key, value));
            }
            Node::Inner(inner) => {
                let inner = Arc::make_mut(inner);
                let first = child(inner, start.max(&inner[0].0));
                let end = first + 1 + inner[first + 1..].partition_point(|(separator, _)| reach(separator));
                inner[first..end].iter_mut().for_each(|(_, node)| node.remove_range(start, reach, removed));
                // The first child stays, because its separator is also that of this node.
                let mut nth = 0..;
                inner.retain(|(_, node)| nth.next() == Some(0) || !node.is_empty());
                // What is left of the first and the last child may fit into their neighbors.
                (first.saturating_sub(1)..inner.len().min(first + 2)).rev().for_each(|i| merge(inner, i));
            }
        }
    }

    /// Adds everything that the next node holds.
    fn append(&mut self, next: Self) {
        match (self, next) {
            (Node::Leaf(leaf), Node::Leaf(next)) => Arc::make_mut(leaf).extend(Arc::unwrap_or_clone(next)),
            (Node::Inner(inner), Node::Inner(next)) => Arc::make_mut(inner).extend(Arc::unwrap_or_clone(next)),
            (Node::Leaf(_), Node::Inner(_)) | (Node::Inner(_), Node::Leaf(_)) => {
                unreachable!("neighbors are equally deep")
            }
        }
    }

    fn slots_max(&self) -> usize {
        match self {
            Node::Leaf(_) => LEAF_SLOTS,
            Node::Inner(_) => INNER_SLOTS,
        }
    }
}

/// Returns the index of the key, or an error with its insertion point.
fn find<V>(leaf: &[(Key, V)], key: &[u8]) -> Result<usize, usize> {
    leaf.binary_search_by(|(other, _)| other[..].cmp(key))
}

/// Whether the key is after all slots. Keys in order, as in a snapshot, then need no search.
fn is_after<T>(slots: &[(Key, T)], key: &Key) -> bool {
    slots.last().is_some_and(|(last, _)| last < key)
}

/// Returns the child that may contain the key.
fn child<T>(inner: &[(Key, T)], key: &[u8]) -> usize {
    inner.partition_point(|(separator, _)| separator[..] <= *key) - 1
}

/// Touches each cache line, so that a search finds the slots in the cache.
fn touch<T>(slots: &[(Key, T)]) {
    let slots_a_line = (CACHE_LINE_BYTES / size_of::<(Key, T)>()).max(1);
    black_box(slots.iter().step_by(slots_a_line).fold(0, |sum, (key, _)| sum ^ key.len()));
}

/// Adds a slot. A full node is split, and its upper part is returned.
///
/// The upper part is half of the node. If keys are written in order, the node stays full instead,
/// because it will receive no further keys.
fn insert_or_split<T, const N: usize>(
    slots: &mut Slots<T, N>,
    i: usize,
    slot: (Key, T),
    is_last: bool,
) -> Option<Slots<T, N>> {
    if !slots.is_full() {
        slots.insert(i, slot);
        return None;
    }
    let middle = if is_last && i == N { N } else { N / 2 };
    let mut upper: Slots<T, N> = slots.drain(middle..).collect();
    if i < middle {
        slots.insert(i, slot);
    } else {
        upper.insert(i - middle, slot);
    }
    Some(upper)
}

/// Joins the child at `i` and the next one, if they fit into one node.
fn merge<V: Clone>(inner: &mut Slots<Node<V>, INNER_SLOTS>, i: usize) {
    if let [(_, one), (_, next), ..] = &inner[i..]
        && one.len() + next.len() <= one.slots_max()
    {
        let (_, next) = inner.remove(i + 1);
        inner[i].1.append(next);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// With this number of keys, the tree has three levels.
    const KEYS: u16 = 2000;

    fn bytes(key: u16) -> [u8; 2] {
        key.to_be_bytes()
    }

    /// Checks a node and those below it. Returns the depth of the leaves.
    fn check<V>(node: &Node<V>, range: (&[u8], Option<&[u8]>)) -> usize {
        let holds = |key: &Key| range.0 <= &key[..] && range.1.is_none_or(|end| &key[..] < end);
        match node {
            Node::Leaf(leaf) => {
                assert!(leaf.is_sorted_by(|(one, _), (next, _)| one < next) && leaf.iter().all(|(key, _)| holds(key)));
                1
            }
            Node::Inner(inner) => {
                assert_eq!(&inner[0].0[..], range.0, "it begins where its parent says");
                let ends = inner[1..].iter().map(|(key, _)| Some(&key[..])).chain([range.1]);
                let depths = inner.iter().zip(ends).map(|((key, node), end)| check(node, (key, end)));
                let depths: Vec<_> = depths.collect();
                assert!(depths.iter().all(|depth| *depth == depths[0]), "leaves are equally deep: {depths:?}");
                1 + depths[0]
            }
        }
    }

    fn leaves<V>(node: &Node<V>) -> usize {
        match node {
            Node::Leaf(_) => 1,
            Node::Inner(inner) => inner.iter().map(|(_, node)| leaves(node)).sum(),
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        Write,
        Remove,
        RemoveRange,
        Copy,
    }

    proptest! {
        /// Writes and removes ascending and descending runs of keys. Copies do not change.
        #[test]
        fn tree_behaves_like_btree_map(
            runs in prop::collection::vec(
                (
                    prop_oneof![
                        3 => Just(Step::Write),
                        2 => Just(Step::Remove),
                        1 => Just(Step::RemoveRange),
                        1 => Just(Step::Copy),
                    ],
                    0..KEYS,
                    1..KEYS,
                    1..KEYS,
                ),
                1..20,
            ),
        ) {
            let (mut tree, mut plain) = (Tree::default(), BTreeMap::new());
            let mut copies = Vec::new();
            for (value, (step, start, stride, count)) in runs.into_iter().enumerate() {
                let keys = (0..u32::from(count))
                    .map(|n| ((u32::from(start) + n * u32::from(stride)) % u32::from(KEYS)) as u16);
                match step {
                    Step::Write => {
                        for key in keys {
                            let there = plain.insert(key, value).is_some();
                            match tree.get_mut(&bytes(key)) {
                                Some(old) => {
                                    prop_assert!(there);
                                    *old = value
                                }
                                None => {
                                    prop_assert!(!there);
                                    tree.insert(bytes(key)[..].into(), value)
                                }
                            }
                        }
                    }
                    Step::Remove => {
                        for key in keys {
                            prop_assert_eq!(tree.remove(&bytes(key)), plain.remove(&key));
                        }
                    }
                    Step::RemoveRange => {
                        let end = start.saturating_add(count);
                        let mut removed = Vec::new();
                        tree.remove_range(&bytes(start), |key| key < &bytes(end)[..], &mut |key, value| {
                            removed.push((key, value))
                        });
                        let expected = plain
                            .extract_if(start..end, |_, _| true)
                            .map(|(key, value)| (bytes(key)[..].into(), value));
                        prop_assert_eq!(removed, expected.collect::<Vec<_>>());
                    }
                    Step::Copy => copies.push((tree.clone(), plain.clone())),
                }
                check(&tree.root, (&[], None));
            }
            copies.push((tree, plain));
            for (tree, plain) in &copies {
                prop_assert!(
                    tree.iter()
                        .map(|(key, value)| (key.to_vec(), *value))
                        .eq(plain.iter().map(|(key, value)| (bytes(*key).to_vec(), *value)))
                );
                prop_assert_eq!(tree.len(), plain.len());
                for key in 0..KEYS {
                    prop_assert_eq!(tree.get(&bytes(key)), plain.get(&key));
                }
                for start in (0..KEYS).step_by(97) {
                    prop_assert!(
                        tree.range(&bytes(start))
                            .map(|(_, value)| value)
                            .eq(plain.range(start..).map(|(_, value)| value))
                    );
                }
            }
        }
    }

    #[test]
    fn sequential_keys_fill_their_leaves() {
        let mut tree = Tree::default();
        (0..KEYS).for_each(|key| tree.insert(bytes(key)[..].into(), key));
        assert_eq!(leaves(&tree.root), usize::from(KEYS).div_ceil(LEAF_SLOTS));
        let upwards: Vec<_> = (0..KEYS).collect();
        let downwards = upwards.iter().copied().rev().collect();
        for order in [upwards, downwards] {
            let mut tree = tree.clone();
            for key in order {
                assert_eq!(tree.remove(&bytes(key)), Some(key));
                assert!(leaves(&tree.root) <= 1 + 2 * tree.len().div_ceil(LEAF_SLOTS), "{} keys", tree.len());
            }
            assert!(matches!(tree.root, Node::Leaf(_)));
        }
    }

    /// Each existing value is touched once.
    #[test]
    fn values_are_prefetched() {
        let mut tree = Tree::default();
        (0..KEYS).step_by(2).for_each(|key| tree.insert(bytes(key)[..].into(), key));
        let touched = std::cell::RefCell::new(Vec::new());
        let keys = [1998, 0, 7, 1000].map(bytes);
        tree.prefetch(keys.iter().map(|key| &key[..]), |value| touched.borrow_mut().push(*value));
        assert_eq!(touched.into_inner(), [1998, 0, 1000]);
    }

    #[test]
    fn node_takes_one_kilobyte() {
        assert_eq!(size_of::<Slots<usize, LEAF_SLOTS>>() + size_of::<usize>(), 1008);
        assert_eq!(size_of::<Slots<Node<usize>, INNER_SLOTS>>() + size_of::<usize>(), 1016);
    }
}
