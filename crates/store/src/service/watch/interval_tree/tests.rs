use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;
use crate::state::STEPS;

/// Returns a short key, so that ranges often share a bound.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    (0..rng.usize(..4)).map(|_| [0, 1, 2, 255][rng.usize(..4)]).collect()
}

/// Returns a range of any kind. A span may be empty, or end before its start.
fn random_range(rng: &mut Rng) -> KeyRange<'static> {
    let start = random_key(rng).into();
    match rng.u8(..8) {
        0 | 1 => KeyRange::One(start),
        2 | 3 => KeyRange::Prefix(start),
        4 => KeyRange::Span { start, end: None },
        _ => KeyRange::Span { start, end: Some(random_key(rng).into()) },
    }
}

#[test]
fn search_agrees_with_a_list_of_ranges() {
    for seed in 0..100 {
        let mut rng = Rng::with_seed(seed);
        let (mut tree, mut model) = (IntervalTree { root: None, seed }, BTreeMap::new());
        for _ in 0..200 {
            let id = rng.u64(..=seed);
            if let Some(keys) = model.remove(&id) {
                tree.remove(&keys, id);
            } else {
                tree.insert(model.entry(id).or_insert(random_range(&mut rng)), id, id);
            }

            let mut items = Vec::from_iter((0..rng.usize(..5)).map(|nth| (random_key(&mut rng), nth)));
            items.sort();
            let mut found = Vec::new();
            tree.search(&items, |id, contained| found.push((*id, contained.to_vec())));
            found.sort();
            let contained = |keys: &KeyRange<'_>| items.iter().filter(|(key, _)| keys.contains(key)).cloned().collect();
            let mut expected: Vec<(_, Vec<_>)> = model.iter().map(|(id, keys)| (*id, contained(keys))).collect();
            expected.retain(|(_, contained)| !contained.is_empty());
            assert_eq!(found, expected, "seed {seed}");
        }
    }
}

/// Each range overlaps 5,000 others or more, and they arrive in the order of their keys.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "only a debug build counts steps")]
fn work_follows_the_matches_among_10_000_ranges() {
    let key = |number: u64| number.to_be_bytes().to_vec();
    let range = |id: u64| KeyRange::between(key(1 + id), Some(key(5002 + id)));
    let mut tree = IntervalTree { root: None, seed: 1 };
    let check_steps = |steps_max: usize| {
        let steps = STEPS.replace(0);
        assert!(steps <= steps_max, "{steps} steps, at most {steps_max}");
    };
    for id in 0..10_000 {
        tree.insert(&range(id), id, ());
        check_steps(100);
    }
    for (changed, expected) in [(0..1, 0), (3..4, 3), (14_998..14_999, 3), (20_000..21_000, 0), (5000..10_001, 10_000)]
    {
        let mut matches = 0;
        tree.search(&Vec::from_iter(changed.map(|number| (key(number), ()))), |(), _| matches += 1);
        assert_eq!(matches, expected);
        check_steps(100 + matches);
    }
    for id in 0..10_000 {
        tree.remove(&range(id), id);
        check_steps(100);
    }
    assert!(tree.is_empty());
}
