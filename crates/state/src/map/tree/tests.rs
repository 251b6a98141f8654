use std::collections::BTreeMap;

use proptest::prelude::*;

use super::node::{Children, LEAF_SLOTS, LeafEntries};
use super::*;

/// With this number of keys, the tree has three levels.
const KEYS: u16 = 2000;

fn bytes(key: u16) -> [u8; 2] {
    key.to_be_bytes()
}

impl Countable for usize {
    fn is_counted(&self) -> bool {
        self % 2 == 1
    }
}

/// Checks a node and those below it. Returns the depth of the leaves.
fn check<V, S>(node: &TreeNode<V, S>, range: (&[u8], Option<&[u8]>)) -> usize {
    let holds = |key: &Key| range.0 <= &key[..] && range.1.is_none_or(|end| &key[..] < end);
    match &node.slots {
        Slots::Leaf(leaf) => {
            assert!(leaf.is_sorted_by(|(one, _), (next, _)| one < next) && leaf.iter().all(|(key, _)| holds(key)));
            1
        }
        Slots::Inner(inner) => {
            assert_eq!(&inner[0].0[..], range.0, "it begins where its parent says");
            let ends = inner[1..].iter().map(|(key, _)| Some(&key[..])).chain([range.1]);
            let depths = inner.iter().zip(ends).map(|((key, node), end)| check(node, (key, end)));
            let depths: Vec<_> = depths.collect();
            assert!(depths.iter().all(|depth| *depth == depths[0]), "leaves are equally deep: {depths:?}");
            1 + depths[0]
        }
    }
}

fn leaves<V, S>(node: &TreeNode<V, S>) -> usize {
    match &node.slots {
        Slots::Leaf(_) => 1,
        Slots::Inner(inner) => inner.iter().map(|(_, node)| leaves(node)).sum(),
    }
}

#[derive(Debug, Clone)]
enum Step {
    Write,
    Remove,
    RemoveRange,
    Copy,
}

/// Writes and removes ascending and descending runs of keys. Copies do not change.
fn check_random_runs(cases: u32) {
    let config = ProptestConfig::with_cases(cases);
    proptest!(config, |(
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
        )
    )| {
        let (mut tree, mut plain) = (Tree::<usize, Count>::default(), BTreeMap::new());
        let mut copies = Vec::new();
        for (value, (step, start, stride, count)) in runs.into_iter().enumerate() {
            let keys = (0..u32::from(count))
                .map(|n| ((u32::from(start) + n * u32::from(stride)) % u32::from(KEYS)) as u16);
            match step {
                Step::Write => {
                    for key in keys {
                        prop_assert_eq!(tree.replace(&bytes(key), Some(value)), plain.insert(key, value));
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
                let counted = || plain.range(..start).map(|(_, value)| value).filter(|value| value.is_counted());
                let backwards = tree.seek_where(Seek::Before(Some(&bytes(start))), |Count(count)| count > 0);
                prop_assert!(backwards.map(|(_, value)| value).eq(counted().rev()));
                let position = plain.range(..start).count();
                prop_assert_eq!(tree.count_before(Some(&bytes(start))), (position, Count(counted().count())));
                prop_assert_eq!(tree.nth(position), tree.range(&bytes(start)).next());
                prop_assert_eq!(tree.nth(position), tree.first_from(&bytes(start)));
            }
        }
    });
}

#[test]
fn tree_behaves_like_btree_map() {
    check_random_runs(16);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_tree_behaves_like_btree_map() {
    check_random_runs(256);
}

/// Otherwise a search for larger values would visit every leaf that has once held one.
#[test]
fn maximum_falls_when_its_value_is_removed() {
    let mut tree = Tree::<u64, Max>::default();
    (0..KEYS).for_each(|key| tree.insert(bytes(key)[..].into(), if key % 10 == 0 { 9 } else { 1 }));
    (0..KEYS).step_by(10).for_each(|key| assert_eq!(tree.remove(&bytes(key)), Some(9)));
    assert_eq!(tree.count_before(None).1, Max(1));
}

#[test]
fn sequential_keys_fill_their_leaves() {
    let mut tree = Tree::<u16>::default();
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
        assert!(matches!(tree.root.slots, Slots::Leaf(_)));
    }
}

/// Each existing value is touched once.
#[test]
fn values_are_prefetched() {
    let mut tree = Tree::<u16>::default();
    (0..KEYS).step_by(2).for_each(|key| tree.insert(bytes(key)[..].into(), key));
    let touched = std::cell::RefCell::new(Vec::new());
    let keys = [1998, 0, 7, 1000].map(bytes);
    tree.prefetch(keys.iter().map(|key| &key[..]), |value| touched.borrow_mut().push(*value));
    assert_eq!(touched.into_inner(), [1998, 0, 1000]);
}

#[test]
fn nodes_fill_their_allocations() {
    assert_eq!(size_of::<LeafEntries<usize>>() + size_of::<usize>(), 1008);
    assert_eq!(size_of::<Children<usize, Count>>() + size_of::<usize>(), 1528);
}
