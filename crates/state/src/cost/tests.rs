//! Checks that any command stays within its limits. The allocator, the tree and the history do the
//! counting, so work that bypasses the work limit shows up here.

use std::sync::LazyLock;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::Cost;
use crate::State;
use crate::command::{
    Block, Command, Compare, Envelope, KeyRange, LeaseOption, Op, Operand, Order, OrderBy, Query, Relation,
};
use crate::map::steps::STEPS;

/// Its prefixes serve as idempotency keys.
const IDS: &[u8] = &[b'i'; 300];
const KEYS: [&[u8]; 5] = [b"hot", b"large", b"medium/1", b"number", b"small/1"];

/// A store with something expensive of each kind: many keys, large values, many versions of one key, a
/// long number and a lease with many keys.
static STORE: LazyLock<State> = LazyLock::new(|| {
    let mut state = State::bootstrapped(1);
    let mut apply = |command: Command<'_>| state.apply_one(command).remove(0).result.unwrap();
    apply(Command::Grant { lease: 7, ttl_millis: 1000 });
    apply(Command::Put { key: b"large", value: &vec![b'v'; 3 << 20] });
    apply(Command::Put { key: b"number", value: &vec![b'0'; 1 << 20] });
    (0..500).for_each(|n| drop(apply(Command::Put { key: format!("medium/{n}").as_bytes(), value: &[b'v'; 4000] })));
    (0..5000).for_each(|_| drop(apply(Command::Put { key: b"hot", value: b"1" })));
    let put = |n| Op::Put {
        key: format!("small/{n}").into_bytes().into(),
        value: Some(b"1".into()),
        lease: LeaseOption::Lease(7),
        prev: false,
    };
    apply(Command::Txn(vec![Block { then: (0..10_000).map(put).collect(), ..Block::default() }]));
    state
});

fn op() -> impl Strategy<Value = Op<'static>> {
    let key = || prop::sample::select(&KEYS[..]).prop_map(Into::into);
    let prefix = prop::sample::select(&["", "medium/", "small/"][..]);
    let keys = prop_oneof![
        key().prop_map(KeyRange::One),
        prefix.prop_map(|prefix| KeyRange::Prefix(prefix.as_bytes().into()))
    ];
    let by = prop::sample::select(&[OrderBy::Key, OrderBy::Value, OrderBy::Version][..]);
    let query = (keys.clone(), by, prop::sample::select(&[0, 1, u64::MAX][..]), any::<[bool; 4]>());
    let query = query.prop_map(|(keys, by, limit, [is_past, is_filtered, count, keys_only])| Query {
        revision: is_past.then_some(504),
        created: if is_filtered { u64::MAX } else { 0 }..=u64::MAX,
        order: Order { by, descending: false },
        limit,
        count,
        keys_only,
        ..Query::new(keys)
    });
    prop_oneof![
        4 => query.prop_map(Op::Get),
        1 => (keys, any::<bool>()).prop_map(|(keys, prev)| Op::Delete { keys, prev }),
        1 => (key(), any::<bool>())
            .prop_map(|(key, prev)| Op::Put { key, value: None, lease: LeaseOption::None, prev }),
        1 => key().prop_map(|key| Op::Append { key, value: b"x".into() }),
        1 => key().prop_map(|key| Op::Add { key, by: 1 }),
    ]
}

/// Returns commands that repeat a few operations up to 300 times, in every kind of envelope.
fn command() -> impl Strategy<Value = Envelope<'static>> {
    (prop::collection::vec(op(), 1..3), prop_oneof![Just(1), 1..300_usize], 0..5_u8, any::<[bool; 3]>()).prop_map(
        |(ops, times, shape, [compares, fails, is_long])| {
            let all = Compare { keys: KeyRange::ALL, relation: Relation::Greater, operand: Operand::Version(0) };
            let failing = Op::Put { key: b"k".into(), value: None, lease: LeaseOption::Lease(8), prev: false };
            let txn = |times: usize| {
                let then =
                    ops.iter().cycle().take(times * ops.len()).cloned().chain(fails.then(|| failing.clone())).collect();
                let when = vec![all.clone(); if compares { 16 } else { 0 }];
                Command::Txn(vec![Block { when, then, or_else: Vec::new() }])
            };
            let envelope = match shape {
                0 => Envelope { commands: vec![txn(1); times].into(), ..Envelope::default() },
                1 => Envelope { idempotency_key: Some(&IDS[..times]), ..txn(times).into() },
                2 if times == 1 => Command::Revoke { lease: 7 }.into(),
                _ => txn(times).into(),
            };
            Envelope { is_long, ..envelope }
        },
    )
}

fn check_random_commands(cases: u32) {
    let config =
        ProptestConfig { cases, rng_seed: RngSeed::Fixed(1), max_shrink_iters: 50, ..ProptestConfig::default() };
    proptest!(config, |(commands in prop::collection::vec(command(), 1..5))| {
        let mut state = STORE.clone();
        for envelope in commands {
            let (operations, is_long) = (envelope.operations(), envelope.is_long);
            let limit = if is_long { Cost::LONG } else { Cost::ordinary(operations) };
            let keys_before = state.len();
            STEPS.set(0);
            let memory = allocation_counter::measure(|| drop(state.apply_one(envelope)));
            // Only a long command may delete keys without a limit. Their writes have paid for that.
            let deleted = if is_long { keys_before.saturating_sub(state.len()) } else { 0 };
            let steps_max = 10 * (operations + deleted) + if is_long { 2 } else { 10 } * limit.keys;
            prop_assert!(STEPS.get() <= steps_max, "{} steps, at most {steps_max}", STEPS.get());
            // The first write to a clone copies the last chunk of the history.
            let bytes_max = (2 << 20) + 2 * limit.bytes + 1000 * (operations + deleted);
            prop_assert!(
                memory.bytes_max as usize <= bytes_max,
                "{} bytes at once, at most {bytes_max}",
                memory.bytes_max
            );
            let total_max = 2 * bytes_max + 200 * limit.keys;
            prop_assert!(
                memory.bytes_total as usize <= total_max,
                "{} bytes in all, at most {total_max}",
                memory.bytes_total
            );
        }
    });
}

#[test]
fn any_command_has_bounded_steps_and_memory() {
    check_random_commands(10);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_any_command_has_bounded_steps_and_memory() {
    check_random_commands(100);
}
