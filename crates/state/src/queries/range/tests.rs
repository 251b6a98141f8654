//! Checks that reads of a large store are right, and take steps in proportion to their result.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use proptest::prelude::*;

use super::*;
use crate::command::Order;
use crate::command::{Block, Command, LeaseOption, Op};
use crate::map::steps::STEPS;

/// With this size, the tree has three levels, and the history several chunks.
static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| fixture(3000));

/// The store, and the mod revision of each key at some of its revisions.
struct Fixture {
    state: State,
    past: Vec<(u64, BTreeMap<Vec<u8>, u64>)>,
    /// The number of keys that the directory `b` starts with.
    size: u32,
}

fn key(directory: &str, number: u32) -> Vec<u8> {
    format!("{directory}/{number:05}").into_bytes()
}

/// Returns a store with all that a read could wade through: many keys, deleted keys, a hot key, and
/// many creations and deletions since the older revisions.
fn fixture(size: u32) -> Fixture {
    let (mut state, mut model, mut past) = (State::bootstrapped(1), BTreeMap::new(), Vec::new());
    let mut phase = |writes: &mut dyn Iterator<Item = (Vec<u8>, bool)>| {
        for (key, exists) in writes {
            let op = match exists {
                true => {
                    Op::Put { key: key[..].into(), value: Some(b"v".into()), lease: LeaseOption::None, prev: false }
                }
                false => Op::Delete { keys: KeyRange::One(key[..].into()), prev: false },
            };
            state.apply_one(Command::Txn(vec![Block { then: vec![op], ..Block::default() }]));
            if exists {
                model.insert(key, state.revision())
            } else {
                model.remove(&key)
            };
        }
        past.push((state.revision(), model.clone()));
    };
    let queue = (0..size / 3).flat_map(|number| [(key("a", number), true), (key("a", number), number % 1000 == 0)]);
    phase(&mut (0..size).map(|number| (key("b", number), true)).chain(queue));
    phase(&mut (0..size / 3).map(|_| (key("b", 7), true)));
    phase(&mut (0..size / 3).map(|number| (key("b", 0), number % 2 == 1)));
    phase(&mut (0..size / 3).map(|number| (key("b", number * 3), number % 2 == 0)));
    // Keys that come and go among the deleted ones, and new keys.
    let returning =
        (1..size / 3).step_by(20).flat_map(|number| [true, false, true].map(|exists| (key("a", number), exists)));
    let new = (size..size + size / 10).map(|number| (key("b", number), true));
    phase(&mut (0..size / 10).map(|number| (key("b", number * 9), true)).chain(returning).chain(new));
    Fixture { state, past, size }
}

fn keys(size: u32) -> impl Strategy<Value = KeyRange<'static>> {
    let key = || (prop::sample::select(&["a", "b"][..]), prop_oneof![0..10_u32, 0..size]).prop_map(|(d, n)| key(d, n));
    prop_oneof![
        key().prop_map(|key| KeyRange::One(key.into())),
        (key(), 0..6_usize).prop_map(|(key, len)| KeyRange::Prefix(key[..len].to_vec().into())),
        (key(), prop::option::of(key())).prop_map(|(start, end)| KeyRange::between(start, end)),
    ]
}

fn check_reads(Fixture { state, past, size }: &Fixture) {
    proptest!(|(
        keys in keys(*size),
        phase in 0..5_usize,
        limit in prop_oneof![Just(0), 1..50_u64],
        descending in any::<bool>()
    )| {
        let (revision, model) = &past[phase];
        let order = Order { by: OrderBy::Key, descending };
        let query = Query { revision: Some(*revision), limit, order, count: true, ..Query::new(keys.clone()) };
        let read = || state.read(&query, usize::MAX, &WorkLimit::new(Cost::LONG)).unwrap();
        // The first read builds the indexes of the chunks that it needs.
        let page = read();

        let mut expected = Vec::from_iter(model.iter().filter(|(key, _)| keys.contains(key)));
        prop_assert_eq!((page.count, page.more), (Some(expected.len() as u64), expected.len() as u64 > limit));
        if descending {
            expected.reverse();
        }
        let found = page.entries.iter().map(|entry| (&entry.key[..], entry.found.revisions.modify));
        prop_assert!(found.eq(expected.iter().take(limit as usize).map(|(key, modify)| (&key[..], **modify))));

        STEPS.set(0);
        read();
        // An older revision adds searches for each chunk since then, and the scan of one chunk.
        let chunks = Vec::from_iter(state.history.chunks_from(revision + 1));
        let history = 10 * chunks.len() + chunks.first().map_or(0, |chunk| 200 + chunk.position(revision + 1));
        // A page also passes over the keys that were created later.
        let is_in_page = |key: &[u8]| match expected.get(limit as usize) {
            Some((next, _)) => limit > 0 && (key < &next[..]) != descending,
            None => limit > 0,
        };
        let newer = past[4].1.keys().filter(|key| keys.contains(key) && is_in_page(key) && !model.contains_key(*key));
        let steps_max = 200 + 40 * page.entries.len() + 10 * newer.count() + history;
        prop_assert!(STEPS.get() <= steps_max, "{} steps, at most {steps_max}", STEPS.get());
    });
}

fn check_counts(Fixture { state, past, size }: &Fixture) {
    proptest!(|(keys in keys(*size), position in any::<prop::sample::Index>())| {
        let expected = Vec::from_iter(past[4].1.keys().filter(|key| keys.contains(key)));
        STEPS.set(0);
        prop_assert_eq!(state.count(&keys).keys, expected.len());
        if !expected.is_empty() {
            let position = position.index(expected.len());
            prop_assert_eq!(state.key_at(&keys, position), Some(&expected[position][..]));
        }
        prop_assert!(STEPS.get() <= 4, "{} steps", STEPS.get());
    });
}

#[test]
fn read_takes_steps_in_proportion_to_its_result() {
    check_reads(&FIXTURE);
}

#[test]
fn count_and_position_take_a_few_steps() {
    check_counts(&FIXTURE);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_reads_of_a_large_store_take_few_steps() {
    let fixture = fixture(30_000);
    check_reads(&fixture);
    check_counts(&fixture);
}
